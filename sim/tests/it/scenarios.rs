//! The small scenarios are within their limits and have the committed results: every change of the protocol's cost is
//! visible. `COVEY_WRITE_GOLDEN=1 cargo test -p covey-simulator --test it scenarios` writes the results.

use std::path::Path;

use covey_simulator::compare::compare;
use covey_simulator::scenario::presets::{Preset, SMALL};
use rayon::prelude::*;
use serde_json::{Value, json};

/// Runs a scenario, which must pass, and returns the results to commit.
fn run(preset: &Preset) -> Value {
    let comparison = compare(&preset.scenario(), &|_, _| ()).unwrap();
    let results = &comparison.methods[0].mean;
    let checks = results.checks.as_ref().unwrap();
    let verdicts = &comparison.expectations;
    assert!(
        comparison.has_passed() && !verdicts.is_empty(),
        "{}: {verdicts:?}\n{:?}",
        preset.name,
        checks.violations
    );

    let mesh = results.mesh.as_ref().unwrap();
    json!({
        "name": preset.name,
        "ops": checks.ops,
        "frames": checks.frames,
        "bytes": checks.bytes,
        "replica_ids": checks.replica_ids,
        "replication": checks.replication,
        "converge_s": mesh.converge_s,
        "heal_bytes": mesh.heal_bytes.round(),
        "propagation_p99_s": mesh.whole.propagation_p99_s,
        "undelivered": mesh.whole.undelivered,
    })
}

#[test]
fn small_scenarios_are_within_their_limits_and_have_the_committed_results() {
    let all: Vec<Value> = SMALL.par_iter().map(run).collect();
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/scenarios.json");
    let now = serde_json::to_string_pretty(&all).unwrap() + "\n";
    if std::env::var_os("COVEY_WRITE_GOLDEN").is_some() {
        std::fs::write(&file, &now).unwrap();
    }
    let committed = std::fs::read_to_string(&file).unwrap();
    assert!(
        committed == now,
        "the results differ from those committed in {}; now they are\n{now}",
        file.display()
    );
}
