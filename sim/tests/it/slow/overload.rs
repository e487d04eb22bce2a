//! The scenario files of overloads.

use std::path::Path;

use covey_simulator::compare::compare;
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
