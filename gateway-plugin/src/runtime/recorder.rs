//! [`Recorder`]: sends probe requests to one engine, and writes them with its KV events as a [capture](crate::capture).
//!
//! The events contain the token IDs of all prompts that the engine has served, also those of other clients.

mod events;
mod prompts;

use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, Write};
use std::time::{Duration, Instant, SystemTime};

use covey_router::Source;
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
/// Time limit of a request. An engine without a GPU needs long for a prompt.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum size of a response.
const BODY_BYTES_MAX: usize = 16 << 20;

/// Reason why a recording has ended early. The lines that were written are a valid capture.
#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    /// A request has failed. Fault: the engine, or the address or key that the operator gave.
    #[error("{url}: {reason}")]
    Request {
        /// The URL.
        url: String,
        /// The reason. It can contain text of the engine.
        reason: String,
    },
    /// Neither the settings nor the engine name an endpoint for events.
    #[error("the worker reports no endpoint for KV events")]
    NoEndpoint,
    /// The subscription has failed or ended.
    #[error("no KV events from {0}: {1}")]
    Events(covey_router::Endpoint, io::Error),
    /// The file cannot be written, or has reached its limit.
    #[error("the capture cannot be written: {0}")]
    Write(io::Error),
}

/// What a recording contains.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recorded {
    /// Number of batches of events.
    pub batches: usize,
    /// Number of probe requests.
    pub requests: usize,
    /// Whether any response has reported cached tokens.
    pub has_cached_tokens: bool,
    /// The reason why earlier events could not be requested.
    pub replay_problem: Option<String>,
}

/// A connection to an engine and to its events.
pub struct Recorder {
    engine: Engine,
    model: String,
    context_tokens: Option<u64>,
    events: Events,
}

impl Recorder {
    /// Reads the model of a worker, and subscribes to its events. The worker reports what `worker` does not set.
    ///
    /// # Errors
    /// [`RecordError`] if the worker or its events cannot be reached.
    pub async fn connect(
        worker: WorkerSpec,
        authorization: Option<HeaderValue>,
    ) -> Result<Self, RecordError> {
        let client = super::client::new(Some(CONNECT_TIMEOUT))
            .map_err(|error| failed(&worker.url, &error))?;
        let engine = Engine {
            client,
            worker,
            authorization,
        };
        let list = engine
            .send(Method::GET, "/v1/models", None)
            .await
            .map(|body| ModelList::parse(&body));
        let (model, list) = match (engine.worker.models.first(), list) {
            (Some(model), list) => (model.clone(), list.ok().flatten()),
            (None, Ok(Some(list))) => (list.cards[0].name.clone(), Some(list)),
            (None, Ok(None)) => {
                return Err(RecordError::Request {
                    url: format!("{}/v1/models", engine.worker.url),
                    reason: "it lists no model; set `models` of the worker".to_owned(),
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

    /// Writes the events that the engine has kept, then sends the probe requests one by one. `pause` is the time in
    /// which the events of a request must arrive.
    ///
    /// # Errors
    /// [`RecordError`] if a request, the subscription or `out` fails.
    pub async fn record(
        mut self,
        pause: Duration,
        out: &mut dyn Write,
    ) -> Result<Recorded, RecordError> {
        let (mut lines, mut recorded) = (Lines::new(out), Recorded::default());
        self.events.replay(&mut lines).await?;
        // The engine needs a moment until it has seen the subscription.
        self.events.record_during(sleep(pause), &mut lines).await?;
        // The prompts of an earlier recording can still be cached, and their events can be gone.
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
            // Only a replay shows whether the last batch was lost.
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
    async fn source(&self) -> Option<Source> {
        if self.worker.events.is_some() {
            return self.worker.events.clone();
        }
        let (url, rank) = (&self.worker.url, self.worker.rank());
        for route in OTHER.info_routes() {
            let body = self.send(Method::GET, route.path, None).await;
            let document = body
                .ok()
                .and_then(|body| serde_json::from_slice(&body).ok());
            if let Some(info) = document.and_then(|it| (route.read)(&it, url)) {
                return info.events(rank);
            }
        }
        None
    }

    /// Returns the body of a successful response.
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
        let mut response = request.send().await.map_err(|error| failed(&url, &error))?;
        let mut body = Vec::new();
        while body.len() <= BODY_BYTES_MAX
            && let Some(chunk) = response
                .chunk()
                .await
                .map_err(|error| failed(&url, &error))?
        {
            body.extend_from_slice(&chunk);
        }
        let reason = match response.status() {
            _ if body.len() > BODY_BYTES_MAX => {
                format!("the response has more than {BODY_BYTES_MAX} bytes")
            }
            status if status.is_success() => return Ok(body),
            status => format!(
                "status {status}: {}",
                String::from_utf8_lossy(&body[..body.len().min(300)])
            ),
        };
        Err(RecordError::Request { url, reason })
    }
}

fn failed(url: &str, error: &reqwest::Error) -> RecordError {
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

/// The file of a capture, and the clock of its lines.
struct Lines<'a> {
    out: &'a mut dyn Write,
    bytes: u64,
    started: (Instant, Duration),
}

impl<'a> Lines<'a> {
    fn new(out: &'a mut dyn Write) -> Self {
        let wall = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        Self {
            out,
            bytes: 0,
            started: (Instant::now(), wall),
        }
    }

    /// Returns the seconds since 1970. A replay sorts by them, so they ignore steps of the wall clock.
    fn now(&self) -> f64 {
        (self.started.1 + self.started.0.elapsed()).as_secs_f64()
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
