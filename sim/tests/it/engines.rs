//! Engine variants: external KV stores, incomplete reports, and the KV cache metrics in results.

use covey_mesh::input::RoutingStats;
use covey_simulator::world::{Checks, RunOptions, World};

use super::routing::{results, scenario, served_from};

const SMALL_FLEET: &str = "gateways = 1\nworkers = 4\nwarmup = '0s'\nduration = '20s'";
const RANDOM: &str = "compare = ['random']";

fn run_covey(keys: &str) -> World {
    let options = RunOptions {
        checks: Checks::Off,
        ..RunOptions::default()
    };
    let mut world = World::new(scenario(&[SMALL_FLEET, keys]).plan, options);
    world.run_to_end();
    world
}

fn gateway_statistics(keys: &str) -> RoutingStats {
    let mut view = run_covey(keys).snapshot(None).unwrap().view;
    view.gateways.remove(0).summary.routing.clone().unwrap()
}

#[test]
fn a_gateway_sees_cached_tokens_only_if_the_response_includes_them() {
    assert_eq!(gateway_statistics("").measured, 0);

    for (keys, is_reported) in [
        ("workload.streaming = '100%'", true),
        (
            "workload = { streaming = '100%', stream_usage = false }",
            false,
        ),
        (
            "workload = { streaming = '0%', stream_usage = false }",
            true,
        ),
    ] {
        let keys = format!("engine.omit_cached_tokens = false\n{keys}");
        assert_eq!(
            gateway_statistics(&keys).measured > 0,
            is_reported,
            "{keys}"
        );
    }
}

#[test]
fn conversations_keep_their_cache_without_usage() {
    for format in ["", "workload.token_ids = true"] {
        let keys = "compare = ['covey']\nworkload.stream_usage = false";
        let [run] = results(&[SMALL_FLEET, keys, format]);
        assert_eq!(run.whole.errors, 0.0);
        assert!(
            run.whole.followup_cache_hit_rate > Some(0.88),
            "{:?}",
            run.whole
        );
    }
}

#[test]
fn gateways_learn_the_reported_cache_size() {
    let world = run_covey(
        "engine.cache_tokens = 300_000\ngroup = [{ engine.reported_cache_tokens = 900_000 }, {}]",
    );
    let capacities = world.snapshot(None).unwrap().view.capacities;
    let sizes: Vec<_> = capacities.into_values().flatten().collect();
    assert_eq!(sizes, [900_000, 900_000, 300_000, 300_000]);
}

#[test]
fn an_external_store_is_shared_across_groups_and_survives_restarts() {
    let fleet = "group = [{}, {}]\nfault = [{ kill = 'w*', at = '10s', for = '100ms' }]\nworkload.retries = 5";
    let store = "engine.external_store_tokens = 10_000_000";
    let [without] = results(&[SMALL_FLEET, RANDOM, fleet]);
    let [with] = results(&[SMALL_FLEET, RANDOM, fleet, store]);

    assert!(
        without.whole.followup_cache_hit_rate < Some(0.7),
        "{:?}",
        without.whole
    );
    assert!(
        with.whole.followup_cache_hit_rate > Some(0.89),
        "{:?}",
        with.whole
    );
    assert_eq!(
        without.groups[0].engines.external_prefix_cache_hit_rate,
        None
    );
    assert!(with.groups[0].engines.external_prefix_cache_hit_rate > Some(0.4));
}

#[test]
fn results_show_a_full_cache_and_its_preemptions() {
    let workload = "workload = { kind = 'uniform', sessions = '20/s', prompt_tokens = 200, output_tokens = 600 }";
    let [small, large] = ["8_000", "800_000"].map(|tokens| {
        let [run] = results(&[
            SMALL_FLEET,
            RANDOM,
            workload,
            &format!("engine.cache_tokens = {tokens}"),
        ]);
        run.groups[0].engines
    });

    assert!(
        small.kv_cache_usage > Some(0.7) && small.preemptions > 0.0,
        "{small:?}"
    );
    assert!(
        large.kv_cache_usage < Some(0.05) && large.preemptions == 0.0,
        "{large:?}"
    );
}

#[test]
fn random_routing_is_uniform_and_ignores_the_previous_request() {
    let served = served_from(&[SMALL_FLEET, RANDOM], 0);
    let is_a_quarter = |count: usize| (0.19..0.31).contains(&(count as f64 / served.len() as f64));

    for worker in 0..4 {
        let requests = served
            .iter()
            .filter(|request| request.worker == Some(worker));
        assert!(is_a_quarter(requests.count()), "worker {worker}");
    }

    let repeats = served
        .windows(2)
        .filter(|pair| pair[0].worker == pair[1].worker);
    assert!(is_a_quarter(repeats.count()));
}

#[test]
fn requests_that_bypass_the_cache_are_neither_queries_nor_hits() {
    let [run] = results(&[
        SMALL_FLEET,
        RANDOM,
        "workload = { bypass_cache = true, sessions = '2/s' }",
    ]);

    assert_eq!(run.whole.errors, 0.0);
    assert_eq!(run.whole.cache_hit_rate, Some(0.0));
    assert_eq!(run.groups[0].engines.prefix_cache_hit_rate, None);
}
