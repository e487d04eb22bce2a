//! A worker that fails valid requests is avoided. Invalid requests eject nobody, and are rarely sent twice.

use covey_prompt::Api;
use serde_json::json;

use super::{Call, Cluster, Engine, Response};
use crate::Policy;

#[test]
fn a_failing_worker_does_not_attract_traffic() {
    let mut engines = Engine::serving(&["m"; 3]);
    engines[0].response = Response::Status(500);
    let mut cluster = Cluster::new(1, engines);

    let call = Call::new("chat").prompt_tokens(250);
    for round in 1..=30 {
        cluster.send(10, &call);
        cluster.expect(10 * round, "chat", 200);
    }

    let attracted = cluster.engines[0].received("chat");
    assert!(
        attracted <= 15,
        "the worker got {attracted} of 300 requests"
    );
}

#[test]
fn failures_in_another_pool_do_not_prevent_an_ejection() {
    let mut engines = Engine::serving(&["a", "a", "b", "b", "b", "b"]);
    for engine in &mut engines[2..] {
        engine.response = Response::BrokenOff;
    }
    let mut cluster = Cluster::new(1, engines);
    let stream = |model| {
        Call::new(model)
            .model(model)
            .with("stream", true)
            .prompt_tokens(100)
    };

    for _ in 0..40 {
        let answer = cluster.ask(&stream("b"));
        assert_eq!(answer.status, 502, "a pool never ejects all of its workers");
    }
    while cluster.engines[1].received("a") < 16 {
        cluster.engine_for(&stream("a"));
    }

    cluster.engines[0].response = Response::BrokenOff;
    let mut failed = 0;
    while cluster.eligibility(0).is_ok() {
        failed += usize::from(cluster.ask(&stream("a")).status != 200);
        assert!(failed <= 9, "the worker is not ejected");
    }
}

#[test]
fn invalid_requests_that_all_reach_one_worker_do_not_eject_it() {
    for (response, status) in [(Response::Status(400), 400), (Response::Empty, 200)] {
        let mut cluster = Cluster::new(1, Engine::serving(&["m"; 4]));
        // A long first message ties the requests to one worker. Only the short last one takes prefill time.
        let messages = ["word".repeat(2_000), "Why?".to_owned()]
            .map(|content| json!({"role": "user", "content": content}));
        let call = Call::new("chat").with("messages", messages.to_vec());
        cluster.engine_for(&call);

        for engine in &mut cluster.engines {
            engine.response = response;
        }
        let started = cluster.now();
        for _ in 0..60 {
            assert_eq!(cluster.ask(&call).status, status);
            assert!((0..4).all(|engine| cluster.eligibility(engine).is_ok()));
        }

        // Each worker's client errors are cross-checked once per second. A successful response is never retried.
        let retries = cluster.received("chat") as u64 - 61;
        let retries_max = 4 * ((cluster.now() - started).as_secs() + 1);
        assert!(retries <= retries_max, "{retries} retries");
        assert_eq!(retries > 0, status == 400);
    }
}

#[test]
fn requests_with_side_effects_are_not_cross_checked() {
    for (tools, is_cross_checked) in [(json!([{"type": "mcp"}]), false), (json!([]), true)] {
        let mut engines = Engine::serving(&["m"; 2]);
        engines[0].response = Response::Status(400);
        let mut cluster = Cluster::with_config(1, engines, |config| {
            config.policy = Policy::RoundRobin;
        });

        let mut call = Call::new("agent").with("input", "hi").with("tools", tools);
        call.api = Api::Responses;
        for _ in 0..20 {
            cluster.ask(&call);
        }

        assert_eq!(cluster.received("agent") > 20, is_cross_checked);
        if !is_cross_checked {
            assert_eq!(cluster.engines[0].received("agent"), 10);
        }
    }
}
