//! [`Stubs`]: workers that answer the probes of vLLM, count them, and stream tokens at a fixed rate.
//!
//! They have no engine model, so that thousands of them fit into this process.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::serve::ListenerExt as _;
use axum::{Json, Router};
use bytes::Bytes;
use covey::Api;
use futures_util::stream::{self, StreamExt as _};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::MODEL;

/// Lines of histograms in the metrics. With them, the page has about 50 kB, like that of vLLM.
const BUCKETS: usize = 550;

/// Running workers. Dropping them closes their ports.
pub(super) struct Stubs {
    pub(super) urls: Vec<String>,
    shared: Arc<Shared>,
    _servers: JoinSet<std::io::Result<()>>,
}

struct Shared {
    token_interval: Duration,
    histograms: String,
    probes: AtomicU64,
    metrics_reads: AtomicU64,
    tokens: AtomicU64,
}

impl Stubs {
    pub(super) async fn start(count: usize, token_interval: Duration) -> Result<Self, String> {
        let bucket = |bound| {
            format!(
                "vllm:e2e_request_latency_seconds_bucket{{engine=\"0\",le=\"{bound}.0\",model_name=\"{MODEL}\"}} 0.0\n"
            )
        };
        let shared = Arc::new(Shared {
            token_interval,
            histograms: (0..BUCKETS).map(bucket).collect(),
            probes: AtomicU64::new(0),
            metrics_reads: AtomicU64::new(0),
            tokens: AtomicU64::new(0),
        });
        let routes = Router::new().fallback(get(probe).post(generate));
        let routes = routes.with_state(Arc::clone(&shared));
        let (mut urls, mut servers) = (Vec::new(), JoinSet::new());
        let cannot = |why| format!("a worker cannot listen: {why}");
        for _ in 0..count {
            let listener = TcpListener::bind("127.0.0.1:0").await.map_err(cannot)?;
            urls.push(format!("http://{}", listener.local_addr().map_err(cannot)?));
            // Otherwise, several tokens could share a packet.
            let listener = listener.tap_io(|stream| drop(stream.set_nodelay(true)));
            servers.spawn(axum::serve(listener, routes.clone()).into_future());
        }
        Ok(Self {
            urls,
            shared,
            _servers: servers,
        })
    }

    /// Returns the number of GET requests to all workers.
    pub(super) fn probes(&self) -> u64 {
        self.shared.probes.load(Ordering::Relaxed)
    }

    /// Returns how many of the probes have read metrics.
    pub(super) fn metrics_reads(&self) -> u64 {
        self.shared.metrics_reads.load(Ordering::Relaxed)
    }
}

/// A streaming chat request.
pub(super) struct Chat {
    /// Requests with different numbers have no shared prefix.
    pub(super) number: usize,
    pub(super) prompt_bytes: usize,
    pub(super) output_tokens: usize,
}

impl Chat {
    /// Sends the request to a gateway, and waits for the head of a successful response.
    pub(super) async fn send(
        self,
        http: &reqwest::Client,
        gateway: std::net::SocketAddr,
    ) -> reqwest::Result<reqwest::Response> {
        let content = format!("{:07} ", self.number).repeat(self.prompt_bytes.div_ceil(8));
        let body = json!({
            "model": MODEL, "stream": true, "max_tokens": self.output_tokens,
            "messages": [{"role": "user", "content": content}],
        });
        let request = http.post(format!("http://{gateway}{}", Api::Chat.path()));
        request.json(&body).send().await?.error_for_status()
    }
}

async fn probe(State(shared): State<Arc<Shared>>, uri: Uri) -> Response {
    shared.probes.fetch_add(1, Ordering::Relaxed);
    match uri.path() {
        "/health" => StatusCode::OK.into_response(),
        "/v1/models" => {
            let card = json!({"id": MODEL, "object": "model", "owned_by": "vllm", "max_model_len": 1 << 20});
            Json(json!({"object": "list", "data": [card]})).into_response()
        }
        "/kv_event_sources" => Json(json!({})).into_response(),
        path if path.starts_with("/metrics") => {
            shared.metrics_reads.fetch_add(1, Ordering::Relaxed);
            let mut page = metrics(shared.tokens.load(Ordering::Relaxed));
            // vLLM selects metrics by name only if the path has this slash.
            if path != "/metrics/" || uri.query().is_none() {
                page.push_str(&shared.histograms);
            }
            page.into_response()
        }
        _ => StatusCode::NOT_FOUND.into_response(),
    }
}

/// Returns the metrics of an engine that is never full.
fn metrics(tokens: u64) -> String {
    let labels = format!("engine=\"0\",model_name=\"{MODEL}\"");
    format!(
        "process_start_time_seconds 1764400000.5\n\
         vllm:cache_config_info{{block_size=\"16\",num_gpu_blocks=\"1000000\"}} 1.0\n\
         vllm:num_requests_running{{{labels}}} 0.0\n\
         vllm:num_requests_waiting{{{labels}}} 0.0\n\
         vllm:engine_sleep_state{{{labels},sleep_state=\"awake\"}} 1.0\n\
         vllm:prompt_tokens_total{{{labels}}} 0.0\n\
         vllm:generation_tokens_total{{{labels}}} {tokens}.0\n"
    )
}

async fn generate(State(shared): State<Arc<Shared>>, Json(request): Json<Value>) -> Response {
    let event = |finish_reason: Option<&str>| {
        let choice = json!({"index": 0, "delta": {"content": " the"}, "logprobs": null, "finish_reason": finish_reason});
        let chunk = json!({
            "id": "chatcmpl-9f1c2b7e5d3a4c60", "object": "chat.completion.chunk", "created": 1_764_400_000,
            "model": MODEL, "choices": [choice],
        });
        format!("data: {chunk}\n\n")
    };
    let count = request["max_tokens"].as_u64().unwrap_or(1) as usize;
    let events = std::iter::repeat_n(Bytes::from(event(None)), count.saturating_sub(1))
        .chain([(event(Some("length")) + "data: [DONE]\n\n").into()]);
    let events = stream::iter(events.enumerate()).then(move |(nth, event)| {
        shared.tokens.fetch_add(1, Ordering::Relaxed);
        let pause = shared.token_interval * u32::from(nth > 0);
        async move {
            sleep(pause).await;
            Ok::<_, Infallible>(event)
        }
    });
    (
        [(CONTENT_TYPE, "text/event-stream")],
        Body::from_stream(events),
    )
        .into_response()
}
