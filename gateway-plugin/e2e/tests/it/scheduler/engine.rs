//! [`Engine`]: a mock of vLLM that has a fixed number of slots, reports its true load, and lets a test decide when
//! requests end.
//!
//! Tests identify a request by its `user` field, called its *label*.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use covey_engine::TOKEN_BYTES;
use futures_util::{StreamExt as _, stream};
use parking_lot::{Mutex, MutexGuard};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::kit::*;

/// The concurrency limit of a worker with the default 8 slots.
pub(super) const LIMIT: usize = 12;
/// An endpoint that runs the model without generating text.
pub(super) const SCORING: &str = "/generative_scoring";

const OUTPUT_TOKEN_TIME: Duration = Duration::from_millis(10);
const PROMPT_TOKEN_TIME: Duration = Duration::from_micros(125);
/// More requests than any test sends.
const ALL_REQUESTS: usize = 1 << 24;

/// An engine's size.
#[derive(Clone, Copy)]
pub(super) struct Capacity {
    pub(super) slots: usize,
    pub(super) cache_tokens: usize,
    pub(super) context_tokens: usize,
}

impl Capacity {
    pub(super) const DEFAULT: Self = Self {
        slots: 8,
        cache_tokens: 160_000,
        context_tokens: 32_768,
    };
}

/// What an engine has seen so far, and the faults that a test has injected.
#[derive(Default)]
pub(super) struct Activity {
    /// The labels of all requests, in arrival order.
    pub(super) arrivals: Vec<String>,
    /// The requests that have a slot.
    pub(super) running: usize,
    /// The requests that have a slot or wait for one.
    pub(super) in_flight: usize,
    /// The highest value that `in_flight` has had.
    pub(super) peak: usize,
    /// Makes the metrics show an idle engine, up to and including the first scrape with this many requests in flight.
    /// A real engine does not count the requests that it is still tokenizing.
    pub(super) hidden_burst: Option<usize>,
    scrapes: usize,
    last_scrape: Option<Instant>,
    kv_tokens: usize,
    prompt_tokens: usize,
    generated_tokens: f64,
}

/// A running engine. It stops with the test's runtime.
pub(super) struct Engine {
    pub(super) address: SocketAddr,
    pub(super) capacity: Capacity,
    activity: Mutex<Activity>,
    slots: Arc<Semaphore>,
    /// Held during a prefill, because prompts are computed one after the other.
    prefill: tokio::sync::Mutex<()>,
    /// A request keeps running until it can take one of these permits.
    completions: Semaphore,
}

impl Engine {
    pub(super) async fn start(capacity: Capacity) -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let engine = Arc::new(Self {
            address: listener.local_addr().unwrap(),
            capacity,
            activity: Mutex::default(),
            slots: Arc::new(Semaphore::new(capacity.slots)),
            prefill: tokio::sync::Mutex::default(),
            completions: Semaphore::new(ALL_REQUESTS),
        });

        let card =
            json!({"id": MODEL, "owned_by": "vllm", "max_model_len": capacity.context_tokens});
        let routes = axum::Router::new()
            .route("/health", get(StatusCode::OK))
            .route("/v1/models", get(Json(json!({"data": [card]}))))
            .route("/metrics", get(metrics))
            .route(CHAT, post(infer))
            .route(SCORING, post(infer))
            .with_state(Arc::clone(&engine));
        tokio::spawn(axum::serve(listener, routes).into_future());
        engine
    }

    pub(super) async fn fleet(count: usize, capacity: Capacity) -> Vec<Arc<Self>> {
        futures_util::future::join_all((0..count).map(|_| Self::start(capacity))).await
    }

    pub(super) fn activity(&self) -> MutexGuard<'_, Activity> {
        self.activity.lock()
    }

    /// Returns how many requests with this label have arrived.
    pub(super) fn received(&self, label: &str) -> usize {
        let arrivals = &self.activity().arrivals;
        arrivals.iter().filter(|other| *other == label).count()
    }

    /// Keeps all requests running until [`Self::release`].
    pub(super) fn hold(&self) {
        self.completions.forget_permits(usize::MAX);
    }

    pub(super) fn release(&self) {
        self.completions.add_permits(ALL_REQUESTS);
    }

    /// Lets held requests end one by one until the gateway sends another request. Returns that request's label.
    pub(super) async fn next_arrival(&self) -> String {
        let position = self.activity().arrivals.len();
        let end_one = async || {
            self.completions.add_permits(1);
            pace(Duration::from_millis(300)).await;
            self.activity().arrivals.get(position).cloned()
        };
        let label = until_read("another request", end_one, Option::is_some).await;
        label.unwrap()
    }

    /// Waits until the metrics have been read `times` more times.
    pub(super) async fn until_scraped(&self, times: usize) {
        let wanted = self.activity().scrapes + times;
        until("scrapes", || self.activity().scrapes >= wanted).await;
    }

    /// Asserts that the engine has never had more than [`LIMIT`] requests at once.
    #[track_caller]
    pub(super) fn assert_within_limit(&self) {
        let peak = self.activity().peak;
        assert!(peak <= LIMIT, "the engine had {peak} requests at once");
    }
}

/// A request inside an engine. Dropping it frees its slot and its KV cache.
struct Job {
    engine: Arc<Engine>,
    slot: Option<OwnedSemaphorePermit>,
    prompt_tokens: usize,
    /// The size of the last message. Earlier messages count as cached.
    uncached_tokens: usize,
    output_tokens: u32,
}

impl Job {
    fn arrive(engine: &Arc<Engine>, body: &Value) -> Self {
        let label = body["user"].as_str().unwrap();
        let mut activity = engine.activity();
        activity.arrivals.push(label.to_owned());
        activity.in_flight += 1;
        activity.peak = activity.peak.max(activity.in_flight);

        let messages = body["messages"].as_array().unwrap();
        let tokens = |message: &Value| message["content"].as_str().unwrap().len() / TOKEN_BYTES;
        Self {
            engine: Arc::clone(engine),
            slot: None,
            prompt_tokens: messages.iter().map(tokens).sum(),
            uncached_tokens: messages.last().map_or(0, tokens),
            output_tokens: body["max_tokens"].as_u64().unwrap() as u32,
        }
    }

    /// Waits for a slot, and computes the prompt.
    async fn prefill(&mut self) {
        let slots = Arc::clone(&self.engine.slots);
        self.slot = Some(slots.acquire_owned().await.unwrap());
        self.engine.activity().running += 1;
        self.engine.activity().kv_tokens += self.prompt_tokens;

        let _turn = self.engine.prefill.lock().await;
        pace(PROMPT_TOKEN_TIME * self.uncached_tokens as u32).await;
        self.engine.activity().prompt_tokens += self.prompt_tokens;
    }

    /// Generates the output, and returns the usage. The job ends before its response does, so the engine never counts
    /// a completed request for longer than the gateway.
    async fn decode(self) -> Value {
        pace(OUTPUT_TOKEN_TIME * self.output_tokens).await;
        self.engine.completions.acquire().await.unwrap().forget();
        json!({"prompt_tokens": self.prompt_tokens, "completion_tokens": self.output_tokens})
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        let mut activity = self.engine.activity();
        activity.in_flight -= 1;
        if self.slot.is_some() {
            activity.running -= 1;
            activity.kv_tokens -= self.prompt_tokens;
        }
    }
}

async fn infer(State(engine): State<Arc<Engine>>, Json(body): Json<Value>) -> Response {
    let mut job = Job::arrive(&engine, &body);
    job.prefill().await;

    if body["stream"] == true {
        let ending = stream::once(async move {
            let usage = json!({"choices": [], "usage": job.decode().await});
            format!("{}data: {usage}\n\n{DONE}", finish("stop"))
        });
        let events = stream::iter([delta("hi")]).chain(ending);
        let body = Body::from_stream(events.map(Ok::<_, Infallible>));
        return ([("content-type", "text/event-stream")], body).into_response();
    }

    let usage = job.decode().await;
    let choice = json!({"message": {"content": "hi"}, "finish_reason": "stop"});
    Json(json!({"choices": [choice], "usage": usage})).into_response()
}

async fn metrics(State(engine): State<Arc<Engine>>) -> String {
    let mut activity = engine.activity();
    activity.scrapes += 1;

    if let Some(burst) = activity.hidden_burst {
        if activity.in_flight >= burst {
            activity.hidden_burst = None;
        }
        return metrics_page(&Activity::default(), engine.capacity);
    }

    if let Some(last_scrape) = activity.last_scrape.replace(Instant::now()) {
        let steps = last_scrape.elapsed().div_duration_f64(OUTPUT_TOKEN_TIME);
        activity.generated_tokens += steps * activity.running as f64;
    }
    metrics_page(&activity, engine.capacity)
}

fn metrics_page(activity: &Activity, capacity: Capacity) -> String {
    format!(
        "process_start_time_seconds 1764400000\n\
         vllm:cache_config_info{{block_size=\"16\",num_gpu_blocks=\"{blocks}\"}} 1\n\
         vllm:num_requests_running {running}\n\
         vllm:num_requests_waiting {waiting}\n\
         vllm:kv_cache_usage_perc {kv_usage}\n\
         vllm:prompt_tokens_total {prompt_tokens}\n\
         vllm:generation_tokens_total {generated_tokens:.0}\n",
        blocks = capacity.cache_tokens / 16,
        running = activity.running,
        waiting = activity.in_flight - activity.running,
        kv_usage = (activity.kv_tokens as f64 / capacity.cache_tokens as f64).min(1.0),
        prompt_tokens = activity.prompt_tokens,
        generated_tokens = activity.generated_tokens,
    )
}
