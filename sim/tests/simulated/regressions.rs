//! Plans that had a violation in the past have none, both as committed and without their end time.

use std::path::Path;

use covey_sim::cli::Regression;
use covey_sim::cluster::run;
use covey_sim::scenario::Plan;

fn all() -> Vec<(String, Regression)> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("regressions");
    let mut files: Vec<_> = std::fs::read_dir(folder)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    files.sort();
    let read = |file: &Path| {
        let name = file.file_name().unwrap().to_str().unwrap().to_owned();
        let text = std::fs::read_to_string(file).unwrap();
        let regression = serde_json::from_str(&text)
            .unwrap_or_else(|error| panic!("{name} does not parse: {error}"));
        (name, regression)
    };
    files
        .iter()
        .filter(|file| file.extension().is_some_and(|end| end == "json"))
        .map(|file| read(file))
        .collect()
}

#[test]
fn plans_with_past_violations_have_none() {
    let all = all();
    assert!(all.len() >= 3, "the files are found");
    for (name, Regression { why, plan }) in all {
        plan.check().unwrap_or_else(|bad| panic!("{name}: {bad}"));
        assert!(
            !why.is_empty() && why.lines().count() == 1,
            "{name} describes the violation in one line"
        );
        let complete = Plan {
            end_us: None,
            ..plan.clone()
        };
        for plan in [plan, complete] {
            let outcome = run(&plan);
            assert!(
                outcome.violations.is_empty(),
                "{name} ({why}): {:?}",
                outcome.violations
            );
            assert!(
                plan.end_us.is_some() || outcome.converged_ms.is_some(),
                "{name} converges"
            );
        }
    }
}
