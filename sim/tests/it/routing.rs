//! Routing in the simulated world: what the mesh gains, how the policy compares with other rules, and what faults do to
//! requests.

use std::path::Path;

use covey_simulator::compare::{Results, compare};
use covey_simulator::scenario::file::{Overrides, START_MS, Scenario};
use covey_simulator::world::{Checks, RunOptions, Served, World};

const INTERACTIVE_SLO: &str =
    "slo = { ttft = '1s', ttft_per_1000_tokens = '62.5ms', tpot = '50ms' }";
const NO_DECODING: &str = r#"
[engine]
block_tokens = 64
prefill_tokens_per_s = 10_000
attention_tokens = 0
decode_step = "0s"
decode_read_tokens_per_s = 0
"#;
const AGENTS: &str = r#"
workers = 12
workload = { kind = "agents", sessions = "20/s" }
warmup = "4s"
"#;

/// Joins the parts of a file. Unless they set an SLO, adds one that is tight enough to tell routing methods apart.
pub(crate) fn scenario_text(parts: &[&str]) -> String {
    let text = parts.join("\n");
    if ["slo.", "slo =", "[slo]"]
        .iter()
        .any(|key| text.contains(key))
    {
        return text;
    }
    format!("{INTERACTIVE_SLO}\n{text}")
}

pub(crate) fn scenario(parts: &[&str]) -> Scenario {
    let parsed = Scenario::parse(
        &format!("seeds = 1\n{}", scenario_text(parts)),
        Path::new("test.toml"),
        Overrides::default(),
    );
    parsed.unwrap_or_else(|error| panic!("{error}"))
}

/// Returns the results of the methods of a file, which is given in parts.
pub(crate) fn results<const METHODS: usize>(parts: &[&str]) -> [Results; METHODS] {
    let methods = compare(&scenario(parts), &|_, _| {}).unwrap().methods;
    let means: Vec<_> = methods.into_iter().map(|method| method.mean).collect();
    means.try_into().unwrap()
}

fn followups(results: &Results) -> f64 {
    results.whole.followup_cache_hit_rate.unwrap()
}

#[test]
fn eight_gateways_have_the_results_of_one_and_of_exact_state() {
    let methods = "compare = ['covey', 'covey-events', 'no-mesh', 'llm-d', 'llm-d-syncer']";
    let [mesh, events, no_mesh, exact, syncer] = results(&[
        AGENTS,
        "gateways = 8\nduration = '16s'",
        methods,
        NO_DECODING,
    ]);
    let [alone] = results(&[
        AGENTS,
        "gateways = 1\nduration = '16s'\ncompare = ['covey']",
        NO_DECODING,
    ]);
    for covey in [&mesh, &events] {
        assert!(
            (followups(covey) - followups(&alone)).abs() < 0.01,
            "{covey:?} and {alone:?}"
        );
        assert!(
            followups(covey) >= 0.985 * followups(&exact),
            "{covey:?} and {exact:?}"
        );
        let ratio = covey.whole.ttft_mean_s.unwrap() / exact.whole.ttft_mean_s.unwrap();
        assert!(
            ratio <= 1.15 && covey.whole.errors == 0.0,
            "{covey:?} and {exact:?}"
        );
    }
    assert!(followups(&no_mesh) < followups(&mesh) - 0.1, "{no_mesh:?}");
    assert!(
        (followups(&syncer) - followups(&exact)).abs() < 0.02,
        "the syncer has no disadvantage: {syncer:?}"
    );
    let sent = |results: &Results| results.gateway.unwrap().sent_bytes_per_s;
    assert!(
        sent(&events) > 1.1 * sent(&mesh),
        "the events are replicated"
    );
}

/// Without the cost of delayed streams, long prefills land on the workers with the most streams.
#[test]
fn goodput_near_saturation_is_that_of_the_best_rival() {
    let fleet = r#"
        gateways = 2
        workers = 4
        workload = { kind = "hot-prefix", sessions = "36/s", streaming = true }
        warmup = "10s"
        duration = "24s"
        compare = ["covey", "lmetric", "smetric", "llm-d", "dynamo", "smg", "dualmap"]
    "#;
    let [covey, rivals @ ..] = results::<7>(&[fleet]).map(|it| it.whole.goodput_per_s.unwrap());
    let best = rivals.into_iter().fold(0.0, f64::max);
    assert!(covey >= 0.98 * best, "{covey} and {rivals:?}");
    assert!(
        rivals.iter().any(|rival| *rival < 0.8 * best),
        "the load separates the rules: {rivals:?}"
    );
}

/// In Mooncake's conversations, all requests have the first block. A router that selects the longest match would send
/// all of them to one worker.
#[test]
fn a_block_that_all_requests_have_does_not_attract_them() {
    let line = |nth: u64| {
        let (timestamp, own) = (nth * 15, 10 * nth + 1..10 * nth + 3);
        let ids: Vec<_> = std::iter::once(0).chain(own).collect();
        format!("{{\"timestamp\": {timestamp}, \"input_length\": 1536, \"hash_ids\": {ids:?}}}\n")
    };
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, (0..1_000).map(line).collect::<String>()).unwrap();
    let workload = format!("workload.trace = '{}'", file.path().display());
    let fleet = "gateways = 8\nworkers = 8\nwarmup = '0s'\ncompare = ['covey', 'lmetric']";
    let [covey, exact] = results(&[fleet, &workload, NO_DECODING]).map(|it| it.whole);
    assert!(covey.balance_requests.unwrap() < 1.15, "{covey:?}");
    assert!(
        covey.ttft_mean_s.unwrap() <= 1.25 * exact.ttft_mean_s.unwrap(),
        "{covey:?} and {exact:?}"
    );
}

#[test]
fn partitioned_gateways_fail_no_request_and_do_better_than_gateways_without_a_mesh() {
    let fleet = r#"
        gateways = 4
        compare = ["covey", "no-mesh"]
        fault = [{ partition = "gw-0..1", at = "8s", for = "12s" }]
    "#;
    let [mesh, no_mesh] = results(&[AGENTS, fleet, NO_DECODING]);
    let [during, without] = [&mesh, &no_mesh].map(|it| it.faults[0].during);
    assert!(
        during.followup_cache_hit_rate.unwrap() > without.followup_cache_hit_rate.unwrap() + 0.05,
        "{during:?} and {without:?}"
    );
    assert!(
        during.ttft_mean_s <= without.ttft_mean_s,
        "{during:?} and {without:?}"
    );
    assert!(
        during.cache_hit_rate < mesh.fault_free.cache_hit_rate,
        "the partition has an effect"
    );
    assert!(
        mesh.whole.errors == 0.0 && mesh.faults[0].converge_s.unwrap() < 3.0,
        "{mesh:?}"
    );
}

/// Runs the first method of a file. Returns the requests that arrived from a second on.
pub(crate) fn served_from(parts: &[&str], from_s: u64) -> Vec<Served> {
    let watch = RunOptions {
        checks: Checks::Off,
        ..RunOptions::default()
    };
    let mut world = World::new(scenario(parts).plan, watch);
    while world.step() {}
    let from_us = (START_MS + from_s * 1_000) * 1_000;
    let served = world.served().iter().filter(|it| it.arrived_us >= from_us);
    served.copied().collect()
}

#[test]
fn a_restarted_gateway_has_the_hits_of_the_others_from_its_first_requests() {
    let fleet = "gateways = 4\nfault = [{ restart = 'gw-0', at = '8s' }]\nduration = '12s'";
    let loss = |method: &str| {
        let served = served_from(&[AGENTS, fleet, method, NO_DECODING], 8);
        assert!(served.iter().all(|it| it.completed_us.is_some()));
        let [restarted, others] = [true, false].map(|is_restarted| {
            let selected = served
                .iter()
                .filter(|it| it.is_followup && (it.gateway == 0) == is_restarted);
            let (cached, all) = selected.fold((0, 0), |sum, it| {
                (sum.0 + it.cached_tokens, sum.1 + it.prompt_tokens)
            });
            f64::from(cached) / f64::from(all)
        });
        others - restarted
    };
    assert!(loss("compare = ['covey']") < 0.03);
    assert!(loss("compare = ['covey-events']") < 0.03);
    assert!(
        loss("compare = ['no-mesh']") > 0.05,
        "it starts with an empty index"
    );
}

#[test]
fn killed_workers_fail_only_the_requests_that_they_have_and_get_new_ones_after_their_start() {
    let fleet =
        "gateways = 2\nfault = [{ kill = 'w0..3', at = '6s', for = '4s' }]\nduration = '16s'";
    let served = served_from(&[AGENTS, fleet], 0);
    let at_us = |seconds: u64| (START_MS + seconds * 1_000) * 1_000;
    let failed: Vec<_> = served.iter().filter(|it| it.has_failed()).collect();
    assert!(!failed.is_empty());
    assert!(
        failed
            .iter()
            .all(|it| it.arrived_us < at_us(6) && it.worker < Some(4)),
        "{failed:?}"
    );
    let late = served.iter().filter(|it| it.arrived_us > at_us(12));
    let (all, at_restarted) = (
        late.clone().count(),
        late.filter(|it| it.worker < Some(4)).count(),
    );
    assert!(
        5 * at_restarted > all,
        "a third of the workers got {at_restarted} of {all} requests"
    );
}

/// The engines run two requests at a time, so that the gateways learn their slots and queue the rest.
#[test]
fn requests_that_wait_in_a_gateway_are_all_served() {
    let fleet = r#"
        gateways = 2
        workers = 2
        workload = { kind = "uniform", sessions = "8/s" }
        warmup = "0s"
        duration = "20s"
        engine.slots = 2
    "#;
    let served = served_from(&[fleet], 0);
    assert!(served.iter().all(|it| it.completed_us.is_some()));
    let longest_us = served.iter().filter_map(|it| it.first_token_us).max();
    assert!(longest_us > Some(5_000_000), "the fleet is overloaded");
}

/// All conversations have the same first 32 blocks, whose hash was their affinity key. So one worker was the fallback
/// of all of them.
#[test]
fn a_shared_prefix_does_not_attract_requests_to_one_worker_in_a_partition() {
    let fleet = r#"
        gateways = 2
        workers = 24
        workload = { kind = "hot-prefix", sessions = "100/s" }
        warmup = "4s"
        compare = ["covey"]
        fault = [{ partition = "gw-0", at = "6s", for = "10s" }]
        duration = "17s"
    "#;
    let [mesh] = results(&[fleet]);
    let during = mesh.faults[0].during;
    assert!(
        during.balance_requests < Some(1.5) && during.goodput_ratio > Some(0.99),
        "{during:?}"
    );
}

#[test]
fn equal_workers_with_unknown_slots_get_equal_load() {
    let [covey] = results(&[r#"
        gateways = 1
        workers = 20
        warmup = "30s"
        duration = "60s"
        compare = ["covey"]
        engine.preset = "gpt-oss-120b-h200"
        workload = { kind = "uniform", sessions = "40/s", prompt_tokens = 1_000, output_tokens = 1_000 }
    "#]);

    let variation = covey.whole.load_variation.unwrap();
    assert!(variation < 0.06, "{variation}");
}
