//! A request for the base model starts at once while vLLM runs one LoRA adapter and defers the requests for another.

use std::time::{Duration, Instant};

use reqwest::RequestBuilder;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::engine::Engine;
use super::installation::{Installation, Options};
use super::model::Model;
use super::report::Report;
use crate::kit::*;

const STREAMS_PER_ADAPTER: u32 = 4;
const RUNNING: &str = "vllm:num_requests_running";
const WAITING: &str = "vllm:num_requests_waiting";
/// A gateway learns a slot count from three reports. The attempts cover that time even at the default probe interval.
const ATTEMPTS: usize = 5;
const ATTEMPT_PAUSE: Duration = Duration::from_secs(2);
const ADDED_LATENCY_MAX: Duration = Duration::from_secs(1);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

pub(crate) async fn check(report: &mut Report, installation: &Installation) {
    // vLLM's LoRA layers need 16-bit weights.
    let model = Model::with_weights().with_dtype("bfloat16");
    let options = Options {
        adapters: &["x", "y"],
        ..Options::new(&model)
    };
    let engines = Engine::start_all(installation, &[options]).await;
    let engine = &engines[0];
    let gateway = Process::at(&[engine.url()], &[NO_MODELS]).await;
    let gateway_url = gateway.url("");

    let mut streams = JoinSet::new();
    for (adapter, gauge) in [("x", RUNNING), ("y", WAITING)] {
        for _ in 0..STREAMS_PER_ADAPTER {
            streams.spawn(text_of(completion(&gateway_url, adapter, 8_000)));
        }
        let has_all = |requests: &f64| *requests == f64::from(STREAMS_PER_ADAPTER);
        until_read(gauge, async || engine.metric(gauge).await, has_all).await;
    }

    let mut failures = Vec::new();
    for _ in 0..ATTEMPTS {
        pace(ATTEMPT_PAUSE).await;
        let running = engine.metric(RUNNING).await;
        let waiting = engine.metric(WAITING).await;
        let proxied = base_model_latency(&gateway_url).await;
        let direct = base_model_latency(&engine.url()).await;

        let result = format!(
            "{running} running, {waiting} waiting: {direct:.2?} directly, {proxied:.2?} through the gateway"
        );
        report.progress(&result);
        if waiting < f64::from(STREAMS_PER_ADAPTER) {
            failures.push("the long streams ended too early".to_owned());
        } else if proxied >= RESPONSE_TIMEOUT.min(direct + ADDED_LATENCY_MAX) {
            failures.push(result);
        }
    }
    streams.shutdown().await;

    report.add(
        "base model requests that start at once while an adapter is deferred",
        1.0,
        ATTEMPTS,
        &failures,
    );
}

/// Returns the time until a response of one token is complete, or until [`RESPONSE_TIMEOUT`] has passed.
async fn base_model_latency(url: &str) -> Duration {
    let started = Instant::now();
    let response = timeout(RESPONSE_TIMEOUT, text_of(completion(url, MODEL, 1))).await;
    if let Ok((status, body)) = response {
        assert!(status == 200 && body.ends_with(DONE), "{status}: {body}");
    }
    started.elapsed()
}

fn completion(url: &str, model: &str, tokens: u32) -> RequestBuilder {
    let body = json!({"model": model, "prompt": "Hello", "stream": true, "max_tokens": tokens, "ignore_eos": true});
    client().post(format!("{url}/v1/completions")).json(&body)
}
