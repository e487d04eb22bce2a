//! The small scenarios are within their limits and have the committed results: every change of the protocol's cost is
//! visible. `COVEY_WRITE_GOLDEN=1 cargo test -p covey-simulator --test it scenarios` writes the results.

use std::path::Path;

use covey_simulator::check::run::{CheckedRun, Results};
use covey_simulator::scenario::presets::{Preset, SMALL};
use rayon::prelude::*;

#[test]
fn small_scenarios_are_within_their_limits_and_have_the_committed_results() {
    let run = |preset: &Preset| {
        let checked = CheckedRun::from(preset.scenario());
        let (_, results) = checked.run(preset.name, None, None, |_| {});
        let verdicts = checked.evaluate(&results);
        let are_met = !verdicts.is_empty() && verdicts.iter().all(|it| it.is_met);
        assert!(
            are_met && results.violations.is_empty(),
            "{verdicts:#?}\n{results:#?}"
        );
        results
    };
    let all: Vec<Results> = SMALL.par_iter().map(run).collect();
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
