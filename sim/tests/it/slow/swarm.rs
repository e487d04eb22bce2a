//! The long swarm.

use covey_simulator::search::swarm::{CHECKED_SEEDS, swarm};

#[test]
#[expect(clippy::print_stdout, reason = "shows the distance to the limits")]
fn five_hundred_seeds_have_no_violation_take_every_rare_path_and_converge_quickly() {
    let report = swarm(CHECKED_SEEDS, 0, |_, _| {});
    println!("{}", report.convergence);
    assert!(report.failures.is_empty(), "{:?}", report.failures);
    assert_eq!(
        (report.seeds, report.determinism_checks),
        (500, 10),
        "2 % run twice"
    );
    assert!(
        report.counters_missing().is_empty(),
        "missing: {:?}; present: {:?}",
        report.counters_missing(),
        report.coverage_counters
    );
    assert_eq!(report.convergence.exceeded(), Vec::<String>::new());
}
