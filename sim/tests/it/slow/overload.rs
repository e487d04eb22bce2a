//! The scenario files of overloads, and some seeds of the workload swarm.

use std::path::Path;

use covey_simulator::compare::{Method, compare, compare_random_scenario};
use covey_simulator::scenario::file::{Description, Overrides};

#[test]
fn each_file_meets_its_expectations_with_its_first_seed() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("scenarios/overload");
    for file in std::fs::read_dir(folder)
        .unwrap()
        .map(|entry| entry.unwrap().path())
    {
        let mut scenario = Description::read(&file, Overrides::default())
            .unwrap()
            .scenario()
            .unwrap();
        scenario.methods.truncate(1);
        scenario.seeds = 1;
        let verdicts = compare(&scenario, &|_, _| {}).unwrap().expectations;
        assert!(
            !verdicts.is_empty() && verdicts.iter().all(|it| it.is_met),
            "{file:?}: {verdicts:?}"
        );
    }
}

#[test]
fn the_workload_swarm_reports_a_loss_only_if_there_is_one() {
    let mut comparison = compare_random_scenario(2, &[Method::NoAdmission]).unwrap();
    assert_eq!(comparison.loss(), None);

    let passing = comparison.standings().clone();
    let mut losing = passing.clone();
    losing.covey.turns_per_min = Some(1.0);

    // The reruns overrule the first run.
    comparison.first_run = losing.clone();
    comparison.reruns = Some(passing);
    assert_eq!(comparison.loss(), None);

    comparison.reruns = Some(losing);
    assert!(comparison.loss().unwrap().starts_with("throughput 1 "));
}
