//! The checks of waiting times and fair shares (I16) report a broken KV budget, and accept fair queueing.

use std::path::Path;

use covey_simulator::compare::{CheckResults, measure};
use covey_simulator::scenario::file::{Overrides, Scenario};

fn check(text: &str) -> CheckResults {
    let scenario = Scenario::parse(text, Path::new("test.toml"), Overrides::default()).unwrap();
    let results = measure(&scenario, scenario.plan.clone(), |_| {}).unwrap();
    results.checks.unwrap()
}

#[test]
fn a_wait_next_to_an_empty_cache_is_reported_although_the_router_awaits_headroom() {
    let checks = check(include_str!("../../scenarios/checks/broken-kv-budget.toml"));

    let violation = &checks.violations[0];
    assert_eq!(violation.invariant, "I16");
    assert!(violation.message.contains("free slot"), "{violation:?}");
}

#[test]
fn neither_clock_skew_nor_a_late_start_changes_the_shares() {
    for text in [
        include_str!("../../scenarios/checks/tenant-clock-skew.toml"),
        include_str!("../../scenarios/checks/tenant-joins-late.toml"),
    ] {
        let checks = check(text);
        assert_eq!(checks.violations, [], "{text}");
        assert!(
            checks.activity.contention_checked_us > 20_000_000,
            "{}",
            checks.activity
        );
    }
}
