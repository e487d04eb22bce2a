//! The autoscaling signal, at a fixed pool size and in a closed loop.

use covey_simulator::compare::{Results, ScalingResults, compare};

use crate::routing::scenario;

/// Each worker's cache holds the conversations of about ten of these agents.
const AGENTS: &str = r#"
engine = { block_tokens = 64, cache_tokens = 40_000, prefill_tokens_per_s = 2_500, decode_step = "50ms" }

[workload]
prefixes = 1
shared_tokens = 200
prompt_tokens = "1500..2500"
followup_tokens = 100
output_tokens = "30..130"
turns = "4..14"
pause = { mean = "1s" }
token_ids = true
"#;
const SLO: &str = "slo = { ttft = '4s', tpot = '200ms', target = '95%' }";

fn run(keys: &[&str], clients: u32) -> (Results, ScalingResults) {
    let clients = format!("clients = {clients}");
    let scenario = scenario(&["gateways = 2", &keys.join("\n"), AGENTS, &clients]);
    let comparison = compare(&scenario, &|_, _| {}).unwrap();
    assert_eq!(comparison.failures().count(), 0);

    let results = comparison.methods[0].runs[0].results.clone();
    let scaling = results.autoscaling.clone().unwrap();
    (results, scaling)
}

#[test]
fn with_admission_control_the_signal_is_steady_at_twice_the_capacity() {
    let fixed =
        "admission_control = true\nworkers = 4\nautoscaler = { min_workers = 4, max_workers = 4 }";
    let (_, scaling) = run(&[fixed, SLO, "warmup = '3m'\nduration = '7m'"], 80);

    let samples = scaling.over_time.iter();
    let mut needed: Vec<_> = samples
        .map(|sample| sample.needed_workers.unwrap())
        .collect();
    needed.sort_by(f64::total_cmp);
    let median = needed[needed.len() / 2];

    assert!((6.0..10.0).contains(&median), "{median}");
    assert!(
        needed
            .iter()
            .all(|value| (value / median - 1.0).abs() < 0.2),
        "{needed:?}"
    );
    assert!((scaling.gpu_hours - 4.0 * 4.0 / 60.0).abs() < 1e-9);
}

#[test]
fn a_pool_that_is_too_small_grows_until_it_meets_the_slo() {
    let fleet = "workers = 1\nautoscaler = { max_workers = 16, startup = '1m' }";
    let (results, scaling) = run(&[fleet, SLO, "warmup = '6m'\nduration = '9m'"], 30);

    assert!(results.whole.goodput_ratio > Some(0.95), "{results:?}");
    assert!((3.0..=6.0).contains(&scaling.peak_workers), "{scaling:?}");
}

#[test]
fn an_unreachable_slo_does_not_keep_a_pool_from_shrinking() {
    let fleet = "workers = 4\nautoscaler = { scale_down_window = '2m', scale_down_period = '30s', grace = '5s' }";

    for slo in [
        "slo = { ttft = '500ms', target = '95%' }",
        "slo.tpot = '30ms'",
    ] {
        let (results, scaling) = run(&[fleet, slo, "warmup = '0s'\nduration = '5m'"], 12);

        assert_eq!(results.whole.errors, 0.0, "{slo}");
        assert_eq!(scaling.peak_workers, 4.0, "{slo}");
        assert!(scaling.final_workers < 4.0, "{slo}");
    }
}

#[test]
fn the_invariants_hold_while_an_engine_metric_replaces_workers() {
    let fleet = "workers = 3\nautoscaler = { metric = 'engine-running', threshold = 3, startup = '5s', scale_down_window = '0s', grace = '1s' }";
    let (results, scaling) = run(
        &[fleet, SLO, "check = true\nwarmup = '0s'\nduration = '1m'"],
        16,
    );

    assert_eq!(results.whole.errors, 0.0);
    assert!(scaling.over_time.iter().any(|sample| sample.workers < 3));
    assert!(scaling.peak_workers > 3.0);
}
