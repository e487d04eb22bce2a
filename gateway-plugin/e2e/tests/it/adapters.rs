//! Requests that an engine defers because of their LoRA adapter must not block the requests that it can start.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::kit::*;

/// An engine that runs requests for adapter `x` forever, defers those for `y`, and answers those for the base model.
#[derive(Default)]
struct Engine {
    running: AtomicUsize,
    deferred: AtomicUsize,
    reports: AtomicUsize,
}

impl Engine {
    fn respond(&self, request: &Recorded) -> Vec<Step> {
        let page = match request.path() {
            CHAT => return self.generate(request),
            "/health" => String::new(),
            "/v1/models" => models().to_string(),
            "/metrics" => self.metrics(),
            "/metrics/" => self.filtered_metrics(request),
            _ => return vec![reply("404 Not Found", "text/plain", "")],
        };
        vec![reply("200 OK", "text/plain", &page)]
    }

    fn generate(&self, request: &Recorded) -> Vec<Step> {
        let body: Value = serde_json::from_slice(&request.body).unwrap();
        let model = body["model"].as_str().unwrap();
        if model == MODEL {
            vec![chat_json("hi")]
        } else if model.ends_with('x') {
            self.running.fetch_add(1, Ordering::Relaxed);
            vec![sse_head(), raw(&delta("hi")), Step::Await]
        } else {
            self.deferred.fetch_add(1, Ordering::Relaxed);
            vec![sse_head(), Step::Await]
        }
    }

    fn metrics(&self) -> String {
        self.reports.fetch_add(1, Ordering::Relaxed);
        let running = self.running.load(Ordering::Relaxed);
        let deferred = self.deferred.load(Ordering::Relaxed);
        format!(
            "vllm:num_requests_running {running}\n\
             vllm:num_requests_waiting {deferred}\n\
             # TYPE vllm:lora_requests_info gauge\n\
             vllm:num_requests_waiting_by_reason{{reason=\"deferred\"}} {deferred}\n"
        )
    }

    /// Returns only the series that the query names, as vLLM does.
    fn filtered_metrics(&self, request: &Recorded) -> String {
        let requested: Vec<&str> = request.head.split(['=', '&', ' ']).collect();
        self.metrics()
            .split_inclusive('\n')
            .filter(|line| requested.contains(&line.split(['{', ' ']).next().unwrap()))
            .collect()
    }

    /// Waits until the gateways have read enough reports to learn a slot count from them.
    async fn until_reported(&self) {
        let goal = self.reports.load(Ordering::Relaxed) + 10;
        until("more reports", || {
            self.reports.load(Ordering::Relaxed) >= goal
        })
        .await;
    }
}

fn models() -> Value {
    json!({"data": [
        {"id": MODEL, "owned_by": "vllm"},
        {"id": "x", "owned_by": "vllm", "parent": MODEL},
        {"id": "y", "owned_by": "vllm", "parent": MODEL},
    ]})
}

#[tokio::test]
async fn deferred_requests_block_no_gateway_of_a_mesh() {
    let engine = Arc::new(Engine::default());
    let served = Arc::clone(&engine);
    let worker = FakeWorker::for_all_paths(move |request| served.respond(request)).await;

    // Only two gateways probe a worker. The third one depends on their reports.
    let mesh = Mesh::new().unwrap();
    let settings = Process::settings("gateway", &[worker.url()])
        .with(&[NO_MODELS, "limits.probe_interval = '200ms'"]);
    let gateways = Process::members(&mesh, 3, &settings).await;

    let mut streams = JoinSet::new();
    for adapter in ["x", "y"] {
        for number in 0..4 {
            let body = streamed(chat(adapter, number, 4));
            streams.spawn(text_of(gateways[0].post(CHAT).json(&body)));
        }
        engine.until_reported().await;
    }

    for gateway in &gateways {
        let request = gateway.post(CHAT).json(&chat(MODEL, 0, 4));
        let status = timeout(TIMEOUT, status_of(request)).await;
        assert_eq!(status, Ok(200), "the base model is blocked");
    }
    assert_eq!(engine.deferred.load(Ordering::Relaxed), 4);
}
