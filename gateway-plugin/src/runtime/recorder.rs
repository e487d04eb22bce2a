//! Sends test requests to one engine, and records them together with its KV events as a [capture](crate::capture).
//!
//! The events include the token IDs of every prompt that the engine has served, including those from other clients. A
//! *replay* asks the engine to resend event batches from its buffer.

mod events;
mod prompts;

use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, Write};
use std::time::{Duration, Instant, SystemTime};

use covey_router::KvEventSource;
use covey_router::engine::{ModelList, OTHER};
use http::header::AUTHORIZATION;
use http::{HeaderValue, Method};
use serde_json::{Value, json};
use tokio::time::sleep;

use self::events::Events;
use crate::WorkerSpec;
use crate::capture::FILE_BYTES_MAX;
use crate::capture::line::cached_tokens;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The request timeout, which is generous enough for engines that run on a CPU.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum size of a response.
const BODY_BYTES_MAX: usize = 16 << 20;
/// How much of an error response is quoted in the error message.
const EXCERPT_BYTES_MAX: usize = 300;

/// Why a recording ended early. The lines written so far are still a valid capture.
#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    /// A request failed. Check the engine, its address and the API key.
    #[error("{url}: {reason}")]
    Request {
        /// The URL.
        url: String,
        /// The reason, which may quote the engine's response.
        reason: String,
    },
    /// No KV event endpoint is configured, and the engine does not report one.
    #[error("the worker reports no endpoint for KV events")]
    NoEndpoint,
    /// The subscription has failed or ended.
    #[error("no KV events from {0}: {1}")]
    Events(covey_router::Endpoint, io::Error),
    /// The file cannot be written, or has reached its limit.
    #[error("the capture cannot be written: {0}")]
    Write(io::Error),
}

/// A summary of a finished recording.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recorded {
    /// Number of event batches.
    pub batches: usize,
    /// Number of probe requests.
    pub requests: usize,
    /// Whether any response included a cached token count.
    pub has_cached_tokens: bool,
    /// The reason why earlier events could not be requested.
    pub replay_problem: Option<String>,
}

/// Records a capture from a running engine.
pub struct Recorder {
    engine: Engine,
    model: String,
    context_tokens: Option<u64>,
    events: Events,
}

impl Recorder {
    /// Subscribes to a worker's KV events. If `worker` does not specify the model, context length or event endpoint,
    /// they are discovered from the engine.
    ///
    /// # Errors
    /// [`RecordError`] if the worker or its events cannot be reached.
    pub async fn connect(
        worker: WorkerSpec,
        authorization: Option<HeaderValue>,
    ) -> Result<Self, RecordError> {
        let client = super::client::new(Some(CONNECT_TIMEOUT))
            .map_err(|error| request_error(&worker.url, &error))?;
        let engine = Engine {
            client,
            worker,
            authorization,
        };

        let list = engine
            .send(Method::GET, "/v1/models", None)
            .await
            .map(|body| ModelList::parse(&body).filter(|list| !list.cards.is_empty()));
        let (model, list) = match (engine.worker.models.first(), list) {
            (Some(model), list) => (model.clone(), list.ok().flatten()),
            (None, Ok(Some(list))) => (list.cards[0].name.clone(), Some(list)),
            (None, Ok(None)) => {
                return Err(RecordError::Request {
                    url: format!("{}/v1/models", engine.worker.url),
                    reason: "no model is listed; set `models` for this worker".to_owned(),
                });
            }
            (None, Err(error)) => return Err(error),
        };

        let source = engine.source().await.ok_or(RecordError::NoEndpoint)?;
        Ok(Self {
            model: model.to_string(),
            context_tokens: engine
                .worker
                .context_tokens
                .or(list.and_then(|list| list.context_tokens)),
            events: Events::subscribe(source).await?,
            engine,
        })
    }

    /// Writes the engine's buffered events to `out`, and then records the test requests one at a time. `pause` is how
    /// long to wait for each request's events.
    ///
    /// # Errors
    /// [`RecordError`] if a request, the subscription or `out` fails.
    pub async fn record(
        mut self,
        pause: Duration,
        out: &mut dyn Write,
    ) -> Result<Recorded, RecordError> {
        let mut lines = LineWriter::new(out);
        let mut recorded = Recorded::default();
        self.events.replay(&mut lines).await?;
        // Give the subscription time to take effect (ZeroMQ's slow joiner problem).
        self.events.record_during(sleep(pause), &mut lines).await?;

        // Use fresh prompts, because those from an earlier recording may still be cached while their events are gone.
        let seed = RandomState::new().hash_one(());
        for tokens in prompts::conversations(seed, self.context_tokens) {
            let time = lines.now();
            let body =
                json!({"model": self.model, "prompt": tokens, "max_tokens": 1, "temperature": 0});
            let response = self
                .engine
                .send(Method::POST, "/v1/completions", Some(&body));
            let response = self.events.record_during(response, &mut lines).await??;

            let response: Value = serde_json::from_slice(&response).unwrap_or_default();
            let cached = cached_tokens(&response["usage"]);
            lines.write(&json!({"op": "request", "t": time, "tokens": tokens, "hit_tokens": cached.unwrap_or_default()}))?;
            recorded.requests += 1;
            recorded.has_cached_tokens |= cached.is_some();

            self.events.record_during(sleep(pause), &mut lines).await?;
            // If the last batch was lost, there is no gap in the sequence numbers to reveal it, so ask for a replay.
            self.events.replay(&mut lines).await?;
        }

        (recorded.batches, recorded.replay_problem) = self.events.finish();
        Ok(recorded)
    }
}

struct Engine {
    client: reqwest::Client,
    worker: WorkerSpec,
    authorization: Option<HeaderValue>,
}

impl Engine {
    /// Returns the configured KV event endpoints, or else asks the engine for them.
    async fn source(&self) -> Option<KvEventSource> {
        if self.worker.events.is_some() {
            return self.worker.events.clone();
        }

        for route in OTHER.info_routes() {
            if let Ok(body) = self.send(Method::GET, route.path, None).await
                && let Ok(document) = serde_json::from_slice(&body)
                && let Some(info) = (route.read)(&document, &self.worker.url)
            {
                return info.events(self.worker.rank());
            }
        }
        None
    }

    /// Sends a request to the worker and returns the response body. Error statuses and oversized bodies are errors.
    async fn send(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Vec<u8>, RecordError> {
        let url = format!("{}{path}", self.worker.url);
        let mut request = self.client.request(method, &url).timeout(REQUEST_TIMEOUT);
        if let Some(key) = &self.authorization {
            request = request.header(AUTHORIZATION, key);
        }
        if let Some(rank) = self.worker.rank() {
            request = request.header("x-data-parallel-rank", rank);
        }
        if let Some(body) = body {
            request = request.json(body);
        }

        let mut response = request
            .send()
            .await
            .map_err(|error| request_error(&url, &error))?;
        let mut body = Vec::new();
        while body.len() <= BODY_BYTES_MAX
            && let Some(chunk) = response
                .chunk()
                .await
                .map_err(|error| request_error(&url, &error))?
        {
            body.extend_from_slice(&chunk);
        }

        let status = response.status();
        let reason = if body.len() > BODY_BYTES_MAX {
            format!("the response exceeds {BODY_BYTES_MAX} bytes")
        } else if status.is_success() {
            return Ok(body);
        } else {
            let excerpt = String::from_utf8_lossy(&body[..body.len().min(EXCERPT_BYTES_MAX)]);
            format!("status {status}: {excerpt}")
        };
        Err(RecordError::Request { url, reason })
    }
}

fn request_error(url: &str, error: &reqwest::Error) -> RecordError {
    // The innermost cause is the most specific one.
    let mut cause: &dyn std::error::Error = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    RecordError::Request {
        url: url.to_owned(),
        reason: cause.to_string(),
    }
}

/// Writes JSON lines up to the file size limit, and provides their timestamps.
struct LineWriter<'a> {
    out: &'a mut dyn Write,
    bytes: u64,
    started: Instant,
    started_unix: Duration,
}

impl<'a> LineWriter<'a> {
    fn new(out: &'a mut dyn Write) -> Self {
        let since_epoch = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        Self {
            out,
            bytes: 0,
            started: Instant::now(),
            started_unix: since_epoch,
        }
    }

    /// Returns the Unix time in seconds. Lines are later sorted by this value, so it follows the monotonic clock.
    fn now(&self) -> f64 {
        (self.started_unix + self.started.elapsed()).as_secs_f64()
    }

    fn write(&mut self, line: &Value) -> Result<(), RecordError> {
        let line = format!("{line}\n");
        self.bytes += line.len() as u64;
        if self.bytes > FILE_BYTES_MAX {
            return Err(RecordError::Write(io::ErrorKind::FileTooLarge.into()));
        }
        self.out
            .write_all(line.as_bytes())
            .map_err(RecordError::Write)
    }
}
