//! Requests that an engine defers because of their LoRA adapter must not block the requests that it can start.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::key_limits::{keys, secret_text};
use crate::kit::*;

/// The metrics with which the engine explains its queue.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Gauges {
    Vllm,
    OlderVllm,
    Sglang,
    None,
}

/// An engine that runs requests for adapter `x` forever, defers those for `y`, and answers those for the base model.
struct Engine {
    gauges: Gauges,
    running: AtomicUsize,
    deferred: AtomicUsize,
    reports: AtomicUsize,
}

impl Engine {
    fn respond(&self, request: &Recorded) -> Vec<Step> {
        let page = match request.path() {
            CHAT => return self.generate(request),
            "/health" => String::new(),
            "/v1/models" => self.models().to_string(),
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

    fn models(&self) -> Value {
        let owner = match self.gauges {
            Gauges::Vllm | Gauges::OlderVllm | Gauges::None => "vllm",
            Gauges::Sglang => "sglang",
        };
        json!({"data": [
            {"id": MODEL, "owned_by": owner},
            {"id": "x", "owned_by": owner, "parent": MODEL},
            {"id": "y", "owned_by": owner, "parent": MODEL},
        ]})
    }

    fn metrics(&self) -> String {
        self.reports.fetch_add(1, Ordering::Relaxed);
        let running = self.running.load(Ordering::Relaxed);
        let deferred = self.deferred.load(Ordering::Relaxed);
        if self.gauges == Gauges::Sglang {
            return format!(
                "sglang:num_running_reqs {running}\nsglang:num_queue_reqs {deferred}\n\
                 sglang:lora_pool_slots_used 1\nsglang:lora_pool_slots_total 2\n"
            );
        }

        let mut page =
            format!("vllm:num_requests_running {running}\nvllm:num_requests_waiting {deferred}\n");
        if self.gauges == Gauges::None {
            return page;
        }

        page += "# TYPE vllm:lora_requests_info gauge\n";
        if self.gauges == Gauges::Vllm {
            page +=
                &format!("vllm:num_requests_waiting_by_reason{{reason=\"deferred\"}} {deferred}\n");
        } else if deferred > 0 {
            page += r#"vllm:lora_requests_info{max_lora="1",running_lora_adapters="x",waiting_lora_adapters="y"} 1"#;
        }
        page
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

/// Gateway processes in front of an engine that runs four streams for adapter `x`.
struct Scenario {
    engine: Arc<Engine>,
    gateways: Vec<Process>,
    streams: JoinSet<(u16, String)>,
    _worker: FakeWorker,
    _mesh: Mesh,
}

impl Scenario {
    async fn start(gauges: Gauges, gateways: usize, extra: &[&str]) -> Self {
        let engine = Arc::new(Engine {
            gauges,
            running: AtomicUsize::new(0),
            deferred: AtomicUsize::new(0),
            reports: AtomicUsize::new(0),
        });
        let served = Arc::clone(&engine);
        let worker = FakeWorker::for_all_paths(move |request| served.respond(request)).await;

        let mesh = Mesh::new().unwrap();
        let settings = Process::settings("gateway", &[worker.url()])
            .with(&[NO_MODELS, "limits.probe_interval = '200ms'"])
            .with(extra);
        let mut scenario = Self {
            engine,
            gateways: Process::members(&mesh, gateways, &settings).await,
            streams: JoinSet::new(),
            _worker: worker,
            _mesh: mesh,
        };

        scenario.open_streams("x", 4).await;
        scenario
    }

    async fn open_streams(&mut self, adapter: &str, count: usize) {
        for number in 0..count {
            let body = streamed(chat(adapter, number, 4));
            let request = self.gateways[0].post(CHAT).bearer_auth(secret_text(0));
            self.streams.spawn(text_of(request.json(&body)));
        }
        self.engine.until_reported().await;
    }

    async fn assert_base_model_is_served(&self, key: usize) {
        for gateway in &self.gateways {
            let request = gateway.post(CHAT).bearer_auth(secret_text(key));
            let status = timeout(TIMEOUT, status_of(request.json(&chat(MODEL, 0, 4)))).await;
            assert_eq!(status, Ok(200), "the base model is blocked");
        }
        assert!(self.engine.deferred.load(Ordering::Relaxed) >= 4);
    }
}

#[tokio::test]
async fn deferred_requests_block_no_gateway_of_a_mesh() {
    // Only two gateways probe a worker. The third one depends on their reports.
    let mut scenario = Scenario::start(Gauges::Vllm, 3, &[]).await;
    scenario.open_streams("y", 4).await;
    scenario.assert_base_model_is_served(0).await;
}

#[tokio::test]
async fn deferred_requests_do_not_use_up_configured_slots() {
    let mut scenario = Scenario::start(Gauges::Vllm, 1, &["w0.slots = 16"]).await;
    scenario.open_streams("y", 40).await;
    scenario.assert_base_model_is_served(0).await;
}

#[tokio::test]
async fn deferred_requests_block_neither_their_own_key_nor_another() {
    let keys = keys(&["weight = 1", "weight = 1"]);
    let mut scenario = Scenario::start(Gauges::Vllm, 1, &[&keys.setting]).await;
    scenario.open_streams("y", 40).await;
    scenario.assert_base_model_is_served(0).await;
    scenario.assert_base_model_is_served(1).await;
}

#[tokio::test]
async fn a_vllm_without_waiting_reasons_is_not_full_at_its_adapter_limit() {
    let mut scenario = Scenario::start(Gauges::OlderVllm, 1, &[]).await;
    scenario.open_streams("y", 4).await;
    scenario.assert_base_model_is_served(0).await;
}

#[tokio::test]
async fn an_engine_without_adapter_metrics_is_not_full_while_an_adapter_waits() {
    let mut scenario = Scenario::start(Gauges::None, 1, &[]).await;
    scenario.open_streams("y", 4).await;
    scenario.assert_base_model_is_served(0).await;
}

#[tokio::test]
async fn sglang_is_not_full_at_its_adapter_limit() {
    let mut scenario = Scenario::start(Gauges::Sglang, 1, &[]).await;
    scenario.open_streams("y", 4).await;
    scenario.assert_base_model_is_served(0).await;
}

#[tokio::test]
async fn a_full_batch_still_keeps_requests_in_the_gateway() {
    let mut scenario = Scenario::start(Gauges::OlderVllm, 1, &["w0.slots = 4"]).await;
    scenario.open_streams("y", 20).await;

    // Gateways let a few requests wait in a full engine, so that no slot becomes idle.
    let sent = scenario.engine.deferred.load(Ordering::Relaxed);
    assert!(sent <= 4, "{sent} requests wait in the engine");
}
