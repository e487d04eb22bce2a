//! Plans that had a violation in the past have none, and converge.

use std::path::Path;

use covey_simulator::scenario::Plan;
use covey_simulator::scenario::file::{Overrides, Scenario};
use covey_simulator::world::run;
use rayon::prelude::*;

/// Returns the name, the past violation and the plan of each file.
fn all() -> Vec<(String, String, Plan)> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("scenarios/regressions");
    let mut files: Vec<_> = std::fs::read_dir(folder)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    files.sort();
    let read = |file: &Path| {
        let name = file.file_name().unwrap().to_str().unwrap().to_owned();
        let text = std::fs::read_to_string(file).unwrap();
        let scenario = Scenario::parse(&text, file, Overrides::default()).unwrap();
        let why = text.lines().next().and_then(|line| line.strip_prefix("# "));
        let why = why.unwrap_or_else(|| panic!("the first line of {name} describes the violation"));
        (name, why.to_owned(), scenario.plan)
    };
    files.iter().map(|file| read(file)).collect()
}

#[test]
fn plans_with_past_violations_have_none() {
    let all = all();
    assert!(all.len() >= 3, "the files are found");
    all.into_par_iter().for_each(|(name, why, plan)| {
        // An end time only stops a run, so the complete run includes the committed one.
        let outcome = run(&Plan {
            end_us: None,
            ..plan
        });
        assert_eq!(outcome.violations, [], "{name} ({why})");
        assert!(outcome.converged_ms.is_some(), "{name} converges");
    });
}
