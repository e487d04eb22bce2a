//! The automatic warm-up, and the verdict on runs that have no steady state.

use covey_simulator::compare::Unsettled;

use super::routing::results;

const DOCUMENTS: &str = "gateways = 1\nworkers = 4\nworkload = { kind = 'documents', sessions = '3/s' }\ncompare = ['covey']\nduration = '300s'";

#[test]
fn the_default_warmup_fills_a_host_tier() {
    let host = "engine.host_tokens = 4_000_000";
    let ([without], [with], [cold]) = (
        results(&[DOCUMENTS]),
        results(&[DOCUMENTS, host]),
        results(&[DOCUMENTS, host, "warmup = '15s'"]),
    );
    assert!(
        without.whole.cache_hit_rate < Some(0.77) && with.whole.cache_hit_rate > Some(0.95),
        "{without:?} {with:?}"
    );
    let unsettled = [without, with, cold].map(|it| it.workloads[0].unsettled);
    assert_eq!(unsettled, [None, None, Some(Unsettled::Caches)]);
}

#[test]
fn a_queue_grows_by_the_arrivals_that_the_fleet_does_not_complete() {
    let fleet = "workers = 1\ncompare = ['stick-table']\nworkload.kind = 'uniform'";
    let [overloaded] = results(&[fleet, "workload.sessions = '30/s'"]);
    let excess = 30.0 - overloaded.whole.throughput_per_s.unwrap();
    let growth = overloaded.workloads[0].queue_growth_per_s.unwrap();
    assert!(
        excess > 10.0 && (growth - excess).abs() < 1.0,
        "{growth} {excess}"
    );
    assert!(overloaded.whole.utilization > Some(0.97));
    for load in ["workload.sessions = '12/s'", "workload.clients = 500"] {
        let [steady] = results(&[fleet, load]);
        assert_eq!(
            (
                steady.workloads[0].queue_growth_per_s,
                steady.workloads[0].unsettled
            ),
            (None, None)
        );
    }
}

/// This load for each worker was once published as a good result.
#[test]
fn the_start_of_an_overload_is_not_measured() {
    let fleet = "gateways = 1\nworkers = 4\ncompare = ['covey']\nworkload = { kind = 'hot-prefix', sessions = '36.25/s' }";
    let ([early], [late]) = (
        results(&[fleet, "warmup = '15s'\nduration = '40s'"]),
        results(&[fleet]),
    );
    assert!(early.workloads[0].unsettled.is_some());
    assert!(late.whole.goodput_ratio < Some(0.1), "{:?}", late.whole);
}

#[test]
fn long_sessions_reach_their_full_length_before_they_are_measured() {
    let fleet =
        "workers = 1\ncompare = ['stick-table']\nengine.cache_tokens = 20_000\nduration = '5m'";
    let sessions = "workload = { kind = 'uniform', sessions = '0.5/s', turns = 10, pause = '60s' }";
    let [run] = results(&[fleet, sessions]);
    assert!(
        run.warmup_s > 600.0 && run.whole.throughput_per_s > Some(4.3),
        "{run:?}"
    );
}

#[test]
fn faults_count_from_the_end_of_the_warmup_and_methods_get_the_same_sessions() {
    let fleet = "gateways = 1\nworkers = 3\ncompare = ['lmetric', 'stick-table']\nduration = '30s'";
    let load = "workload = { kind = 'documents', prefixes = 90, turns = 1, sessions = '5/s' }";
    let [one, other] = results(&[
        fleet,
        load,
        "fault = [{ kill = 'w*', at = '10s', for = '5s' }]",
    ]);
    assert_ne!(one.warmup_s, other.warmup_s);
    assert_eq!(one.whole.requests, other.whole.requests);
    assert_eq!(
        (one.fault_free.errors, one.faults[0].during.goodput_ratio),
        (0.0, Some(0.0))
    );
}
