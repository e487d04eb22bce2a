//! The scenario files of overloads, and some seeds of the workload swarm.

use std::path::Path;

use covey_sim::compare::{compare, compare_random_scenario};
use covey_sim::scenario::file::{Description, Overrides};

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
    let mut comparison = compare_random_scenario(2).unwrap();
    assert_eq!(comparison.loss(), None);
    comparison.covey.tpot_median_s = Some(1.0);
    comparison.load = 0.5;
    assert!(comparison.loss().unwrap().contains("per output token"));
    comparison.covey.goodput_ratio = Some(0.9);
    assert!(comparison.loss().unwrap().starts_with("goodput 90.0 %"));
}
