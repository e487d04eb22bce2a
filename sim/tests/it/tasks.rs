//! Side calls, sub-agents, rollout groups, images and abandoned tasks, and the metrics that describe them.

use std::path::Path;

use covey_simulator::compare::compare;
use covey_simulator::scenario::file::{Overrides, Scenario, to_toml};
use covey_simulator::workload::{DistributionFamily, RequestRole, Sessions};
use covey_simulator::world::{RunOptions, Served, World};

use super::routing::{results, scenario, served_from};

const FLEET: &str = "gateways = 1\nworkers = 1\ncompare = ['covey']";
/// Two consecutive tasks of three turns. A response and a pause each take about a second.
const TWO_TASKS: &str = "[workload]\nclients = 1\ntotal_sessions = 2\nturns = 3\npause = '1s'
    shared_tokens = 0\nprompt_tokens = 1_300\noutput_tokens = 100\nstreaming = true";

fn ended_us(request: &Served) -> u64 {
    request.arrived_us + request.completed_us.unwrap()
}

#[test]
fn side_calls_are_not_turns_and_leave_the_conversation_unchanged() {
    let file = [FLEET, TWO_TASKS, "side_calls.probability = '100%'"];
    let [run] = results(&file);
    let turns = run.whole.turns_per_min.unwrap() * run.measured_s / 60.0;
    assert_eq!(
        [run.whole.requests, turns.round(), run.whole.tasks_finished],
        [10.0, 6.0, 2.0]
    );

    let main_turns = |parts: &[&str]| -> Vec<_> {
        served_from(parts, 0)
            .iter()
            .filter(|request| request.role == RequestRole::Main)
            .map(|request| (request.prompt_tokens, request.cached_tokens))
            .collect()
    };
    assert_eq!(main_turns(&file), main_turns(&[FLEET, TWO_TASKS]));
}

#[test]
fn a_turn_waits_for_all_of_its_concurrent_sub_agents() {
    let sub_agents = "sub_agents = { probability = '100%', count = 3, turns = 2 }";
    let served = served_from(&[FLEET, TWO_TASKS, sub_agents], 0);
    assert_eq!(served.len(), 2 * (3 + 2 * 6));
    assert_eq!(
        served
            .iter()
            .filter(|request| request.is_first_turn)
            .count(),
        2
    );

    let children = &served[1..7];
    assert!(
        children
            .iter()
            .all(|request| request.role == RequestRole::SubAgent)
    );
    assert_eq!(children[0].arrived_us, children[2].arrived_us);
    assert_eq!(
        children.iter().map(ended_us).max(),
        Some(served[7].arrived_us - 1)
    );
    assert_eq!(
        served[8].cached_tokens, 2_048,
        "only the system prompt is shared"
    );
}

#[test]
fn rollouts_share_their_prompt_only_within_their_group() {
    let file = [FLEET, "engine.slots = 1", TWO_TASKS, "rollouts = 4"];
    let served = served_from(&file, 0);
    let (first, second) = served.split_at(12);
    assert!(
        first
            .iter()
            .all(|request| ended_us(request) < second[0].arrived_us)
    );

    for group in [first, second] {
        let hits: Vec<_> = group.iter().map(|request| request.cached_tokens).collect();
        assert_eq!(hits[..4], [0, 1_280, 1_280, 1_280]);
        assert_eq!(hits[4..8], [1_344; 4], "the second messages differ");
    }
    assert_eq!(results::<1>(&file)[0].whole.tasks_finished, 8.0);
}

#[test]
fn the_engine_sees_image_tokens_and_the_gateway_sees_image_bytes() {
    let text = served_from(&[FLEET, TWO_TASKS], 0);
    let images = served_from(
        &[FLEET, TWO_TASKS, "images = { count = 2, tokens = 100 }"],
        0,
    );
    assert_eq!(images[2].prompt_tokens, text[2].prompt_tokens + 600);

    let fleet = "gateways = 2\nworkers = 4\ncompare = ['covey']";
    let [[small], [large]] = ["images.size = '10kB'", "images.size = '1MB'"]
        .map(|size| results(&[fleet, TWO_TASKS, "session_ids = false", size]));
    assert!(large.whole.followup_cache_hit_rate > Some(0.7));
    assert_eq!(small.whole.cache_hit_rate, large.whole.cache_hit_rate);
    assert!(
        large.gateway.unwrap().memory_estimate_bytes > small.gateway.unwrap().memory_estimate_bytes,
        "larger images take more blocks in the gateway's index"
    );
}

#[test]
fn the_first_failed_turn_decides_the_outcome_of_a_task() {
    let abandon = "timeout = '1s'\non_failure = 'abandon'";
    let slow_turn = "followup_tokens = 30_000";
    let slow_side_call = "side_calls = { probability = '100%', prompt_tokens = 30_000 }";
    let slow_sub_agents = "sub_agents = { probability = '100%', prompt_tokens = 30_000 }";

    // The counts are requests, and tasks that finished, were abandoned and were turned away.
    for (client, keys, expected) in [
        (abandon, "", [6, 2, 0, 0]),
        (abandon, slow_turn, [4, 0, 2, 0]),
        ("timeout = '1s'", slow_turn, [6, 0, 2, 0]),
        (abandon, slow_side_call, [10, 2, 0, 0]),
        (abandon, slow_sub_agents, [8, 0, 2, 0]),
        (abandon, "images.tokens = 30_000", [2, 0, 0, 2]),
    ] {
        let [whole] = results(&[FLEET, TWO_TASKS, client, keys]).map(|run| run.whole);
        let counts = [
            whole.requests,
            whole.tasks_finished,
            whole.tasks_abandoned,
            whole.tasks_turned_away,
        ];
        assert_eq!(counts, expected.map(f64::from), "{client}\n{keys}");
    }
}

#[test]
fn a_task_whose_first_turn_the_gateway_rejects_is_turned_away() {
    let [run] = results(&["
        gateways = 1
        workers = 1
        compare = ['covey']
        warmup = '0s'
        duration = '30s'
        engine = { slots = 1, queue = 1 }
        advanced.serving.gateway_waiting_max = 1
        workload = { kind = 'uniform', sessions = '10/s', on_failure = 'abandon' }"]);

    assert!(run.whole.tasks_turned_away > 100.0, "{:?}", run.whole);
    assert!(run.whole.tasks_finished > 0.0);
    assert_eq!(run.whole.tasks_abandoned, 0.0);
}

#[test]
fn expectations_measure_the_workload_that_they_name() {
    let rest = "[[workload]]\nkind = 'uniform'\nprompt_tokens = 10\noutput_tokens = 1\nclients = 1\ntotal_sessions = 9
        [expect]\ntasks_finished = '== 11'
        [expect.by_workload.custom]\nttft = '< 1s'\nfirst_turn_ttft = '< 1s'\ne2e_latency = '< 1s'
        task_time = '< 1s'\ntasks_finished = '== 2'";
    let agents = TWO_TASKS.replace("[workload]", "[[workload]]");
    let comparison = compare(&scenario(&[FLEET, &agents, rest]), &|_, _| {}).unwrap();

    let ranges = [
        11.0..=11.0,
        0.01..=0.04,
        0.06..=0.08,
        1.0..=1.1,
        5.0..=5.3,
        2.0..=2.0,
    ];
    assert_eq!(comparison.expectations.len(), ranges.len());
    for (verdict, range) in comparison.expectations.iter().zip(ranges) {
        assert!(range.contains(&verdict.result.unwrap()), "{verdict:?}");
    }
}

#[test]
fn all_features_together_uphold_the_invariants_and_survive_saving() {
    let keys = "gateways = 2\nworkers = 2\nwarmup = '0s'\nfault = [{ kill = 'w0', for = '2s' }]
        [workload]\nclients = 3\nrollouts = 2\nside_calls = {}\nsub_agents = {}\non_failure = 'abandon'
        images = { probability = '50%', size = '20kB' }";

    for method in ["compare = ['covey']", "compare = ['covey-events']"] {
        let plan = scenario(&[method, keys]).plan;
        assert_eq!(scenario(&[&to_toml(&plan, "saved")]).plan, plan);

        let mut world = World::new(plan, RunOptions::default());
        while world.step() {}
        let violations = &world.outcome().violations;
        assert!(violations.is_empty(), "{violations:?}");
    }
}

#[test]
fn sigma_sets_the_tail_of_a_log_normal_distribution() {
    let plan = scenario(&["workload.pause = { median = '1s', sigma = 1.8, max = '30s' }"]).plan;
    let Sessions::Generated(shape) = &plan.traffic()[0].sessions else {
        panic!("the sessions should be generated");
    };
    assert!(matches!(
        shape.pause_us.family,
        DistributionFamily::LogNormal {
            p99: 65e6..66e6,
            ..
        }
    ));
}

#[test]
fn invalid_keys_are_explained() {
    for (text, expected) in [
        ("workload.rollouts = 0", "workload.rollouts: 0 is out"),
        ("workload.images.size = 330", "images.size: expected a size"),
        ("workload.sub_agents.count = 0", "sub_agents.count: 0 is"),
        ("workload = { turns = 1, side_calls = {} }", "between turns"),
        (
            "workload = { token_ids = true, images = {} }",
            "remove `token_ids`",
        ),
        ("expect.by_workload.agent.ttft = '< 1s'", "mean `agents`"),
        ("expect.by_workload.agents.converge = '< 1s'", "to [expect]"),
    ] {
        let error =
            Scenario::parse(text, Path::new("test.toml"), Overrides::default()).unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}
