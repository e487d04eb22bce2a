//! Stub workers with fixed responses, for benchmarks that measure a gateway's overhead.
//!
//! Stubs do not run the engine model, so they need less CPU time than the gateway under test, and thousands of them fit
//! into one process. [`StubWorkers`] starts such a fleet. `covey-sim worker --fixed-responses` serves the same inference
//! routes in front of a regular worker.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::{DefaultBodyLimit, State};
use axum::http::header::CONTENT_TYPE;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::serve::ListenerExt as _;
use axum::{Json, Router};
use covey_engine::TOKEN_BYTES;
use covey_prompt::Api;
use futures_util::stream::{self, StreamExt as _};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::sleep;
use xxhash_rust::xxh3::xxh3_64;

use crate::BODY_BYTES_MAX;

/// The text of every non-streaming response.
pub const TEXT: &str =
    "The test fails because the \"limit\" is checked after the write.\nI will move the check.";
/// Number of histogram lines that pad the metrics page to about 50 kB, the size of vLLM's page.
const HISTOGRAM_LINES: usize = 550;
/// How many trailing request bytes are hashed into a response ID.
const ID_INPUT_BYTES: usize = 64;

/// A fleet of stubs that look like idle vLLM workers, and stream chat responses at a fixed token rate. Dropping the
/// fleet closes its ports.
pub struct StubWorkers {
    /// Each worker's base URL.
    pub urls: Vec<String>,
    state: Arc<FleetState>,
    _servers: JoinSet<io::Result<()>>,
}

/// Settings and counters shared by all workers in a fleet.
pub(crate) struct FleetState {
    model: String,
    token_interval: Duration,
    histograms: String,
    probes: AtomicU64,
    metrics_reads: AtomicU64,
    generated_tokens: AtomicU64,
}

/// How chat responses are sent. Chosen up front, because finding the `stream` flag would mean parsing large requests.
#[derive(Clone)]
pub(crate) enum Delivery {
    /// As a single JSON body.
    Immediate,
    /// As server-sent events, at the fleet's token rate.
    Streamed(Arc<FleetState>),
}

impl StubWorkers {
    /// Starts `count` workers for `model` on free loopback ports. Each stream gets one token per `token_interval`.
    ///
    /// # Errors
    /// If a port cannot be bound.
    pub async fn start(model: &str, count: usize, token_interval: Duration) -> io::Result<Self> {
        let state = Arc::new(FleetState {
            model: model.to_owned(),
            token_interval,
            histograms: histograms(model),
            probes: AtomicU64::new(0),
            metrics_reads: AtomicU64::new(0),
            generated_tokens: AtomicU64::new(0),
        });
        let probe_routes = get(probe).with_state(Arc::clone(&state));
        let routes =
            inference_routes(Delivery::Streamed(Arc::clone(&state))).fallback_service(probe_routes);

        let mut urls = Vec::new();
        let mut servers = JoinSet::new();
        for _ in 0..count {
            let listener = TcpListener::bind("127.0.0.1:0").await?;
            urls.push(format!("http://{}", listener.local_addr()?));
            let server = axum::serve(listener.tap_io(crate::disable_nagle), routes.clone());
            servers.spawn(server.into_future());
        }

        Ok(Self {
            urls,
            state,
            _servers: servers,
        })
    }

    /// Returns the total number of probes (GET requests) that the workers received.
    #[must_use]
    pub fn probes(&self) -> u64 {
        self.state.probes.load(Ordering::Relaxed)
    }

    /// Returns how many of the probes were metrics scrapes.
    #[must_use]
    pub fn metrics_reads(&self) -> u64 {
        self.state.metrics_reads.load(Ordering::Relaxed)
    }
}

/// Returns routes with fixed responses for the Chat Completions, Messages and Responses APIs.
pub(crate) fn inference_routes(delivery: Delivery) -> Router {
    Router::new()
        .route(Api::Chat.path(), post(chat))
        .route(Api::Messages.path(), post(messages))
        .route(Api::Responses.path(), post(responses))
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        .with_state(delivery)
}

/// Handles OpenAI's Chat Completions API. A non-streaming response reports the whole prompt as cached.
async fn chat(State(delivery): State<Delivery>, request: Bytes) -> Response {
    if let Delivery::Streamed(state) = delivery {
        return stream_chat(state, &request);
    }

    let prompt_tokens = request.len() / TOKEN_BYTES;
    let body = json!({
        "id": "chatcmpl-1",
        "object": "chat.completion",
        "choices": [{"index": 0, "message": {"role": "assistant", "content": TEXT}, "finish_reason": "stop"}],
        "usage": {
            "prompt_tokens": prompt_tokens,
            "prompt_tokens_details": {"cached_tokens": prompt_tokens},
            "completion_tokens": TEXT.len() / TOKEN_BYTES,
        },
    });
    Json(body).into_response()
}

/// Handles Anthropic's Messages API, reporting the whole prompt as cached.
async fn messages(request: Bytes) -> Json<Value> {
    Json(json!({
        "id": "msg_1",
        "type": "message",
        "role": "assistant",
        "content": [{"type": "text", "text": TEXT}],
        "stop_reason": "end_turn",
        "usage": {
            "input_tokens": 0,
            "cache_read_input_tokens": request.len() / TOKEN_BYTES,
            "output_tokens": TEXT.len() / TOKEN_BYTES,
        },
    }))
}

/// Handles OpenAI's Responses API, reporting the whole prompt as cached.
async fn responses(request: Bytes) -> Json<Value> {
    // Gateways remember which worker stores each response ID, so the IDs have to vary.
    let id = xxh3_64(&request[request.len().saturating_sub(ID_INPUT_BYTES)..]);
    let prompt_tokens = request.len() / TOKEN_BYTES;

    Json(json!({
        "id": format!("resp_{id:x}"),
        "object": "response",
        "status": "completed",
        "output": [{
            "id": "msg_1",
            "type": "message",
            "role": "assistant",
            "status": "completed",
            "content": [{"type": "output_text", "text": TEXT, "annotations": []}],
        }],
        "usage": {
            "input_tokens": prompt_tokens,
            "input_tokens_details": {"cached_tokens": prompt_tokens},
            "output_tokens": TEXT.len() / TOKEN_BYTES,
        },
    }))
}

/// Streams the request's `max_tokens` tokens: the first one immediately, and the rest at the fleet's token rate.
fn stream_chat(state: Arc<FleetState>, request: &[u8]) -> Response {
    let Ok(request) = serde_json::from_slice::<Value>(request) else {
        return StatusCode::BAD_REQUEST.into_response();
    };
    let tokens = request["max_tokens"].as_u64().unwrap_or(1) as usize;

    let event = Bytes::from(token_event(&state.model, None));
    let last_event = Bytes::from(token_event(&state.model, Some("length")) + "data: [DONE]\n\n");
    let events = std::iter::repeat_n(event, tokens.saturating_sub(1)).chain([last_event]);

    let paced_events = stream::iter(events.enumerate()).then(move |(index, event)| {
        state.generated_tokens.fetch_add(1, Ordering::Relaxed);
        let pause = if index == 0 {
            Duration::ZERO
        } else {
            state.token_interval
        };
        async move {
            sleep(pause).await;
            Ok::<_, Infallible>(event)
        }
    });

    let headers = [(CONTENT_TYPE, "text/event-stream")];
    (headers, Body::from_stream(paced_events)).into_response()
}

fn token_event(model: &str, finish_reason: Option<&str>) -> String {
    let chunk = json!({
        "id": "chatcmpl-9f1c2b7e5d3a4c60",
        "object": "chat.completion.chunk",
        "created": 1_764_400_000,
        "model": model,
        "choices": [{"index": 0, "delta": {"content": " the"}, "logprobs": null, "finish_reason": finish_reason}],
    });
    format!("data: {chunk}\n\n")
}

/// Counts and serves a gateway's health checks, discovery requests and metrics scrapes.
async fn probe(State(state): State<Arc<FleetState>>, uri: Uri) -> Response {
    state.probes.fetch_add(1, Ordering::Relaxed);

    match uri.path() {
        "/health" => StatusCode::OK.into_response(),
        "/v1/models" => {
            let card = json!({"id": state.model, "object": "model", "owned_by": "vllm", "max_model_len": 1 << 20});
            Json(json!({"object": "list", "data": [card]})).into_response()
        }
        "/kv_event_sources" => Json(json!({})).into_response(),
        path if path.starts_with("/metrics") => {
            state.metrics_reads.fetch_add(1, Ordering::Relaxed);
            let mut page = metrics(&state);

            // vLLM only filters metrics by name if the path has a trailing slash.
            let is_filtered = path == "/metrics/" && uri.query().is_some();
            if !is_filtered {
                page.push_str(&state.histograms);
            }
            page.into_response()
        }
        _ => StatusCode::NOT_FOUND.into_response(),
    }
}

/// Returns the metrics of an engine that always has spare capacity.
fn metrics(state: &FleetState) -> String {
    let labels = format!("engine=\"0\",model_name=\"{}\"", state.model);
    let tokens = state.generated_tokens.load(Ordering::Relaxed);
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

fn histograms(model: &str) -> String {
    let name = "vllm:e2e_request_latency_seconds_bucket";
    (0..HISTOGRAM_LINES)
        .map(|bound| {
            format!("{name}{{engine=\"0\",le=\"{bound}.0\",model_name=\"{model}\"}} 0.0\n")
        })
        .collect()
}
