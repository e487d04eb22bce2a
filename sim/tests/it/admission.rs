//! Admission control must do no harm to short questions, rollouts, started tasks, or clients with timeouts.

use covey_simulator::compare::Results;

use crate::routing::results;

/// A fleet whose caches hold about 24 conversations. It ends with a workload that each test completes.
const FLEET: &str = r#"
admission_control = true
gateways = 2
workers = 2
warmup = "120s"
duration = "300s"
engine = { cache_tokens = 40_000, prefill_tokens_per_s = 5_000 }

[[workload]]
name = "agents"
prefixes = 1
shared_tokens = 200
prompt_tokens = 2_000
followup_tokens = 100
output_tokens = "30..90"
"#;
const OVERLOAD: &str = "clients = 72\nturns = '4..14'\npause = { mean = '300ms' }";
const OTHERS: &str = "[[workload]]\nname = 'others'\nshared_tokens = 0\noutput_tokens = 30";
const SHORT_QUEUE_TIMEOUT: &str = "[limits]\nqueue_timeout = '5s'";
const SMALL_ENGINE: &str = include_str!("../../scenarios/admission/small-engine.toml");

fn run(method: &str, parts: &[&str]) -> Results {
    let [results] = results(&[&format!("compare = ['{method}']"), FLEET, &parts.join("\n")]);
    results
}

fn turns_per_min(results: &Results) -> f64 {
    results.whole.turns_per_min.unwrap()
}

#[test]
fn short_questions_do_not_wait_behind_new_conversations() {
    let results = run(
        "covey",
        &[
            OVERLOAD,
            OTHERS,
            "sessions = '30/min'\nprompt_tokens = 100\nturns = 1",
        ],
    );

    let agents = results.workloads[0].whole;
    let questions = results.workloads[1].whole;
    assert!(agents.first_turn_ttft_median_s > Some(10.0), "{agents:?}");
    assert!(questions.ttft_p90_s < Some(2.0), "{questions:?}");
}

#[test]
fn a_flood_of_cheap_requests_does_not_evict_the_agents() {
    let results = run(
        "covey",
        &[
            OVERLOAD,
            OTHERS,
            "clients = 200\nprompt_tokens = 300\nturns = 1",
        ],
    );

    let agents = results.workloads[0].whole;
    assert!(agents.followup_cache_hit_rate > Some(0.75), "{agents:?}");
}

#[test]
fn rollouts_are_charged_once_for_their_prompt() {
    let rollouts = ["clients = 10\nrollouts = 8\nturns = '4..8'\npause = { mean = '1s' }"];

    let with = turns_per_min(&run("covey", &rollouts));
    let without = turns_per_min(&run("no-admission", &rollouts));
    assert!(with >= 0.95 * without, "{with} and {without}");
}

#[test]
fn started_tasks_finish_although_slow_tools_let_them_be_evicted() {
    let tasks = run(
        "covey",
        &[
            "sessions = '1.5/s'\nturns = '8..14'\npause = { median = '300ms', sigma = 1.8 }",
            "timeout = '30s'\non_failure = 'abandon'",
            SHORT_QUEUE_TIMEOUT,
        ],
    )
    .whole;

    assert!(tasks.tasks_turned_away > 20.0, "{tasks:?}");
    assert!(
        tasks.tasks_abandoned < 0.03 * tasks.tasks_finished,
        "{tasks:?}"
    );
}

#[test]
fn a_short_queue_timeout_keeps_the_workers_useful_when_clients_time_out() {
    for client in ["streaming = '100%'", "streaming = '0%'", "retries = 2"] {
        let requests = "sessions = '6/s'\nturns = 1\ntimeout = '20s'";

        let with = turns_per_min(&run("covey", &[requests, client, SHORT_QUEUE_TIMEOUT]));
        let without = turns_per_min(&run("no-admission", &[requests, client]));
        assert!(
            with >= 1.2 * without && with > 220.0,
            "{client}: {with} and {without}"
        );
    }
}

#[test]
fn patient_clients_are_not_rejected_because_others_cancel() {
    let results = run(
        "covey",
        &[
            OVERLOAD,
            OTHERS,
            "sessions = '30/min'\nprompt_tokens = 2_000\nturns = 1\ntimeout = '2s'",
        ],
    );

    let agents = results.workloads[0].whole;
    assert!(results.workloads[1].whole.errors > 50.0);
    assert!(agents.errors == 0.0, "{agents:?}");
}

#[test]
fn a_new_conversation_starts_although_the_running_ones_never_end() {
    let [results] = results(&[include_str!(
        "../../scenarios/admission/endless-conversations.toml"
    )]);

    let ttft_s = results.workloads[1].whole.ttft_p90_s.unwrap();
    assert!((150.0..165.0).contains(&ttft_s), "{ttft_s}");
}

#[test]
fn a_new_conversation_starts_although_the_running_ones_outgrow_the_cache() {
    let [results] = results(&[include_str!(
        "../../scenarios/admission/growing-conversations.toml"
    )]);

    let ttft_s = results.workloads[1].whole.ttft_p90_s.unwrap();
    assert!((150.0..460.0).contains(&ttft_s), "{ttft_s}");
}

#[test]
fn short_prompts_from_several_gateways_do_not_make_cache_misses_look_free() {
    let [mesh] = results(&[SMALL_ENGINE]);
    let [alone] = results(&[&SMALL_ENGINE.replace("gateways = 6", "gateways = 1")]);

    let ratio = turns_per_min(&mesh) / turns_per_min(&alone);
    assert!(ratio > 0.9, "{ratio}");
}

#[test]
fn clients_that_never_pause_keep_their_caches() {
    for streaming in ["100%", "0%"] {
        let scenario = SMALL_ENGINE
            .replace(r#"pause = "50ms""#, r#"pause = "0s""#)
            .replace(
                r#"decode_step = "60ms""#,
                "decode_step = '40ms'\nchunk_tokens = 512",
            )
            .replace("output_tokens = 8", "output_tokens = 24")
            .replace("100%", streaming);
        let [results] = results(&[&scenario]);

        // Without any eviction, the hit rate would be about 86 %.
        let hit_rate = results.whole.cache_hit_rate.unwrap();
        assert!(hit_rate > 0.78, "{streaming} streaming: {hit_rate}");
    }
}

#[test]
fn tiny_prompts_that_slowly_fill_the_slots_do_not_delay_another_tenant() {
    let [results] = results(&[r#"
gateways = 1
workers = 1
compare = ["covey"]
warmup = "60s"
duration = "180s"
engine = { cache_tokens = 250_000, slots = 70, decode_step = "30ms" }

[[workload]]
name = "flood"
tenant = "flood"
clients = 80
load = [{ at = "0s", factor = 0.02 }, { at = "50s", factor = 1 }]
kind = "uniform"
prompt_tokens = "10..30"
output_tokens = "300..900"

[[workload]]
name = "light"
tenant = "light"
sessions = "0.5/s"
kind = "uniform"
prompt_tokens = 20
output_tokens = "20..60"
"#]);

    let light = results.workloads[1].whole;
    assert!(light.ttft_median_s.unwrap() < 1.0, "{light:?}");
}
