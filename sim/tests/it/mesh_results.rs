//! The mesh's figures do not flatter it, and invariant checks change no result.

use covey_simulator::compare::{Comparison, MeshResults, Results, compare};

use crate::routing::scenario;

const FLEET: &str = "gateways = 3\nworkers = 3\nengine.cache_tokens = 20_000";
const LOAD: &str = "workload.sessions = '2/s'";
const WINDOW: &str = "warmup = '0s'\nduration = '20s'";

fn run(parts: &[&str]) -> Comparison {
    compare(&scenario(&[&[FLEET], parts].concat()), &|_, _| ()).unwrap()
}

fn results(keys: &str) -> Results {
    let mut comparison = run(&[LOAD, WINDOW, "compare = ['covey']", keys]);
    comparison.methods.remove(0).runs.remove(0).results
}

fn mesh(keys: &str) -> MeshResults {
    results(keys).mesh.unwrap()
}

/// Asserts that a scenario has the same results with and without checks. Returns the violated invariant, if any.
fn compare_with_checks(parts: &[&str]) -> Option<&'static str> {
    let mut checked = run(&[parts, &["check = true"]].concat());
    let violated = checked
        .failures()
        .next()
        .map(|failure| failure.checks.violations[0].invariant);

    for method in &mut checked.methods {
        method.mean.checks = None;
        let checks = method.runs[0].results.checks.take();
        assert_eq!(checks.is_some(), method.method.has_mesh());
    }
    assert!(checked == run(parts), "the results differ for {parts:?}");
    violated
}

#[test]
fn checks_change_no_result() {
    let methods = "compare = ['covey', 'covey-events', 'hash', 'stick-table']";
    let faults = "network = { delay = '10ms', loss = '2%' }
        fault = [{ partition = 'gw-0', at = '2s', for = '5s' }, { restart = 'gw-1', at = '9s' },
            { kill = 'w0', at = '12s', for = '2s' }, { clock = 'gw-2', at = '15s', for = '5s' }]";

    assert_eq!(compare_with_checks(&[LOAD, WINDOW, methods, faults]), None);
}

#[test]
fn checks_change_neither_the_automatic_warmup_nor_the_end_of_a_finite_workload() {
    assert_eq!(compare_with_checks(&[LOAD, "duration = '10s'"]), None);
    assert_eq!(
        compare_with_checks(&["workload = { clients = 2, total_sessions = 6 }"]),
        None
    );
}

#[test]
fn checks_do_not_reorder_queued_requests() {
    let keys = "compare = ['covey']\nwarmup = '0s'\nduration = '45s'
        workload = [{ name = 'a', kind = 'coding-agents', clients = 12, tenant = 'a', timeout = '10s', retries = 1 },
            { name = 'b', sessions = '2/s', tenant = 'b' }]
        fault = [{ pause = 'gw-0', for = '5s' }, { slow = 'w0', for = '5s' }, { surge = 2, for = '4s' }]";

    assert_eq!(compare_with_checks(&[keys]), None);
}

#[test]
fn a_violation_changes_no_result() {
    let violated = compare_with_checks(&[LOAD, WINDOW, "network.delay = '20s'"]);
    assert_eq!(violated, Some("I10"));
}

#[test]
fn no_delay_is_shorter_than_the_network_allows_even_with_wrong_clocks() {
    for method in ["compare = ['covey']", "compare = ['covey-events']"] {
        let keys = "network.delay = '40ms'\nadvanced.offsets_ms = [0, 200, -200]";
        let comparison = run(&[LOAD, WINDOW, method, keys]);
        let whole = &comparison.methods[0].runs[0]
            .results
            .mesh
            .as_ref()
            .unwrap()
            .whole;

        let (shortest_s, _) = whole.distribution[0];
        assert!(shortest_s >= 0.04, "{whole:?}");
        assert!(whole.propagation_p50_s.unwrap() < 0.05, "{whole:?}");
        assert_eq!(whole.undelivered, 0.0);
    }
}

#[test]
fn the_engines_block_size_determines_the_traffic_for_token_ids_and_kv_events_but_not_for_text() {
    // Returns how many times as large a gateway's updates are as they would be with 64-token blocks.
    // The two runs route differently, and need thousands of requests for that to average out.
    let growth = |keys: &str, block_size: &str| {
        let [small, large] = [block_size, "engine.block_tokens = 64"].map(|block_size| {
            let window = "warmup = '0s'\nduration = '480s'";
            let mut comparison = run(&[LOAD, window, keys, block_size]);
            comparison.methods.remove(0).mean.mesh.unwrap().whole
        });
        small.bytes_per_s_by_kind.updates / large.bytes_per_s_by_kind.updates
    };

    let token_ids = growth("compare = ['covey']\nworkload.token_ids = true", "");
    let kv_events = growth("compare = ['covey-events']", "");
    let text = growth("compare = ['covey']", "engine.block_tokens = 16");

    assert!(
        token_ids > 1.3 && kv_events > 1.3,
        "{token_ids} {kv_events}"
    );
    assert!((0.95..1.05).contains(&text), "{text}");
}

#[test]
fn updates_that_arrive_through_repair_after_the_requests_have_ended_count_in_full() {
    let results = results(
        "fault = [{ partition = 'gw-0', at = '5s', for = '15s' }]\nadvanced.sizes.log_age_ms = 2_000",
    );
    let mesh = results.mesh.unwrap();

    assert!(mesh.has_converged && results.faults[0].converge_s.is_some());
    assert!(mesh.before_faults.propagation_p50_s.unwrap() < 0.01);
    assert!(mesh.faults[0].propagation_p99_s.unwrap() > 13.0);
    assert_eq!(mesh.whole.undelivered, 0.0);
    assert!(
        mesh.over_time
            .iter()
            .any(|sample| sample.lags_s[0] > Some(13.0))
    );
}

#[test]
fn updates_that_die_with_their_gateway_have_no_percentile() {
    let mesh = mesh(
        "fault = [{ partition = 'gw-0', at = '1s', for = '10s' }, { kill = 'gw-0', at = '9s', for = '3s' }]",
    );

    assert!(mesh.has_converged && mesh.whole.undelivered > 0.0);
    assert_eq!(mesh.whole.propagation_p99_s, None);
    let final_lags_s = &mesh.over_time.last().unwrap().lags_s;
    assert!(final_lags_s.iter().all(|lag_s| lag_s.unwrap() < 1.0));
}

#[test]
fn disconnected_gateways_have_not_converged_even_without_faults_or_requests() {
    let keys = "workload.sessions = '0.001/s'\nnetwork.delay = '20s'\nexpect.converge = '<= 1h'";
    let comparison = run(&[WINDOW, keys]);
    let mesh = comparison.methods[0].mean.mesh.as_ref().unwrap();

    assert!(!mesh.has_converged && !comparison.has_passed());
    assert_eq!(
        mesh.divergence.as_deref(),
        Some("gw-0 and gw-1 are not connected (their round trip exceeds the handshake timeout)")
    );
}

#[test]
fn expectations_test_the_figures_of_the_mesh() {
    let keys = "network.delay = '40ms'
        expect = { propagation_p50 = '< 50ms', propagation_p99 = '< 40ms', mesh_traffic = '< 1Mbit/s' }";
    let verdicts = run(&[LOAD, WINDOW, keys]).expectations;

    let are_met: Vec<_> = verdicts.iter().map(|verdict| verdict.is_met).collect();
    assert_eq!(are_met, [true, false, true], "{verdicts:?}");
}

#[test]
fn a_restarted_gateway_has_its_own_hit_rate() {
    let results = results(
        "fault = [{ kill = 'gw-0', at = '8s', for = '2s' }, { kill = 'w0', at = '16s', for = '1s' }]",
    );

    assert!(results.faults[0].restarted_cache_hit_rate > Some(0.0));
    assert_eq!(results.faults[1].restarted_cache_hit_rate, None);
}
