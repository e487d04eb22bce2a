//! [`Record`]: what operators count about one request, over all its attempts.
//!
//! When its last clone is dropped, it becomes one line of the access log and is added to the metrics
//! by model and by API key, to the results of its pool, and to running traces. So each request counts exactly once, however it ends. The record never
//! contains a prompt, a response, or a name of a model that only the client has used.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use covey::fleet::{ModelCard, Models};
use covey::response::TrailingUsage;
use covey::{Decision, End, Lease, ModelName, Request, Role, Work};
use parking_lot::Mutex;

use tracing::info;

use super::counters::Counters;
use super::model_counters::UNKNOWN;
use super::tokens::Tokens;
use crate::http::fault::Fault;
use crate::http::keys::KeyUsage;
use crate::http::request_id::RequestId;
use crate::status::own::Ended;
use crate::traffic::CLIENT_CLOSED;
use crate::traffic::recorders::Recorders;
use crate::traffic::sample::Sample;

/// Target of the lines of the access log.
pub const ACCESS_TARGET: &str = "covey::access";

/// The route of all paths that are no API for generation.
pub(crate) const OTHER_ROUTE: &str = "other";

/// The record of one request. Clones share it.
#[derive(Clone)]
pub(crate) struct Record(Arc<Mutex<Facts>>);

impl Record {
    /// Starts the record of a request that arrives now. `route` is one of a closed set of paths.
    pub(crate) fn new(
        counters: &Arc<Counters>,
        is_logged: bool,
        id: &RequestId,
        route: &'static str,
        key: Option<Arc<KeyUsage>>,
    ) -> Self {
        Self(Arc::new(Mutex::new(Facts {
            counters: Arc::clone(counters),
            is_logged,
            id: id.clone(),
            route,
            key,
            arrived: Instant::now(),
            finished: None,
            model: None,
            target: Target::Unread,
            is_stream: false,
            status: None,
            fault: None,
            attempt: None,
            prefill: None,
            sample: None,
        })))
    }

    /// Returns the ID of the request.
    pub(crate) fn id(&self) -> RequestId {
        self.0.lock().id.clone()
    }

    /// Records the model that the request names, if it exists, and whether it asks for a stream.
    pub(crate) fn requested(&self, models: &Models, recorders: &Recorders, request: &Request) {
        let mut facts = self.0.lock();
        let card = (models.find(request.model.as_deref())).map(|model| model.card());
        facts.model = card.map(ModelCard::id);
        facts.target = match card {
            _ if matches!(request.work, Work::Information | Work::Administration) => Target::NoWork,
            Some(card) => Target::Pool(card.base.clone()),
            None if models.pools().next().is_none() => Target::NoPools,
            None => Target::UnknownModel,
        };
        facts.sample = Sample::start(recorders, card, request);
        facts.is_stream = request.is_stream;
    }

    /// Records that the request is sent to a worker. It replaces an earlier attempt.
    pub(crate) fn sent(&self, decision: &Arc<Decision>) {
        let mut facts = self.0.lock();
        // The model may have appeared while the request waited for a cold start.
        facts
            .model
            .get_or_insert_with(|| ModelCard::base(&decision.model).id());
        if matches!(facts.target, Target::NoPools | Target::UnknownModel) {
            facts.target = Target::Pool(decision.model.clone());
        }
        match decision.role {
            Role::Both | Role::Decode => facts.attempt = Some(Attempt::new(decision)),
            Role::Prefill => facts.prefill = Some(Attempt::new(decision)),
            Role::Encode => {}
        }
    }

    /// Records a part of a response, after the lease has read it.
    pub(crate) fn read(&self, lease: &Lease, data: &[u8]) {
        if let Some(attempt) = self.0.lock().attempt_of(lease) {
            attempt.read(lease, data);
        }
    }

    /// Records the end of a response. `fault` is the cause of a failure. The first end stays.
    pub(crate) fn ended(&self, lease: &Lease, end: End, fault: Option<Fault>) {
        let mut facts = self.0.lock();
        if lease.decision().role.generates() {
            facts.finished = Some(Instant::now());
            if let Some(sample) = &mut facts.sample {
                sample.ended(lease);
            }
        }
        if let Some(attempt) = facts.attempt_of(lease) {
            attempt.read(lease, b"");
            // An error in a last event without its empty line shows only at the end.
            let end = if lease.output().has_error() {
                End::Failed
            } else {
                end
            };
            attempt.end.get_or_insert((end, fault));
        }
    }

    /// Records the status that the client receives.
    pub(crate) fn responded(&self, status: u16) {
        let mut facts = self.0.lock();
        (facts.status, facts.finished) = (Some(status), Some(Instant::now()));
    }

    /// Records that the gateway rejected the request.
    pub(crate) fn rejected(&self, fault: Fault) {
        self.0.lock().fault = Some(fault);
    }
}

/// The results for which a request counts.
enum Target {
    /// The request has not been read.
    Unread,
    /// The pool of this base model.
    Pool(ModelName),
    /// The gateway has no pool, so the name of the model is not the cause of a failure.
    NoPools,
    /// None, because clients must not be able to cause an incident.
    UnknownModel,
    /// None, because the request makes no engine compute.
    NoWork,
}

struct Facts {
    counters: Arc<Counters>,
    is_logged: bool,
    id: RequestId,
    route: &'static str,
    key: Option<Arc<KeyUsage>>,
    arrived: Instant,
    /// End of the response. A prefill worker can keep the record alive for longer.
    finished: Option<Instant>,
    model: Option<String>,
    target: Target,
    is_stream: bool,
    status: Option<u16>,
    fault: Option<Fault>,
    /// The last attempt at a worker that generates responses.
    attempt: Option<Attempt>,
    prefill: Option<Attempt>,
    /// `None` unless a trace records the request.
    sample: Option<Box<Sample>>,
}

impl Facts {
    fn attempt_of(&mut self, lease: &Lease) -> Option<&mut Attempt> {
        let mut attempts = self.attempt.iter_mut().chain(&mut self.prefill);
        attempts.find(|attempt| Arc::ptr_eq(&attempt.decision, lease.decision()))
    }

    /// Returns the status with which the request ended, and the cause of a failure. The status
    /// differs from the one that was sent if a stream ends early.
    fn result(&self) -> (u16, Option<Fault>) {
        let end = self.attempt.as_ref().and_then(|attempt| attempt.end);
        let fault = self.fault.or(end.and_then(|(_, fault)| fault));
        let status = match (self.status, end) {
            (None, _) | (Some(200..300), Some((End::Aborted, _))) => CLIENT_CLOSED,
            (Some(200..300), Some((End::Failed, _))) => {
                fault.unwrap_or(Fault::Broken).status().as_u16()
            }
            (Some(status), _) => status,
        };
        (status, fault)
    }

    fn tokens(&self) -> Tokens {
        let Some(attempt) = &self.attempt else {
            return Tokens::default();
        };
        let mut tokens = attempt.tokens();
        if let Some(prefill) = &self.prefill {
            // A decode worker counts the blocks that it received as cached.
            tokens.cached = prefill.reported.cached.filter(|_| tokens.prompt.is_some());
        }
        tokens
    }

    /// Adds the request to the metrics of its model and to the results of its pool.
    fn count(&self, status: u16, tokens: Tokens, ended: &Ended<'_>, per_token: Option<Duration>) {
        let model = self.model.as_deref().unwrap_or(UNKNOWN);
        self.counters.models.update(model, |counts| {
            *counts.requests.entry(status).or_default() += 1;
            counts.tokens.add(tokens);
            counts.through_mesh_tokens += ended.through_mesh_tokens();
            if let Some(time) = ended.first_token {
                counts.first_token.record(time);
            }
            if let Some(time) = per_token {
                counts.per_output_token.record(time);
            }
        });
        let pools = &self.counters.pools;
        match &self.target {
            Target::Pool(model) => pools.lock().count(Some(model), ended),
            Target::NoPools => pools.lock().count(None, ended),
            Target::Unread if ended.error.is_some() && self.route != OTHER_ROUTE => {
                pools.lock().count_unread(ended);
            }
            Target::Unread | Target::UnknownModel | Target::NoWork => {}
        }
    }
}

impl Drop for Facts {
    fn drop(&mut self) {
        let ((status, fault), tokens) = (self.result(), self.tokens());
        // A non-streaming response does not show when its tokens were generated.
        let times = self
            .attempt
            .as_ref()
            .and_then(|attempt| attempt.generated)
            .filter(|_| self.is_stream);
        let first_token = times.map(|(first, _)| first - self.arrived);
        let per_token =
            times.and_then(|(first, last)| per_output_token(last - first, tokens.output?));
        let error = gateway_error(status, fault);
        let computed = self.prefill.as_ref().or(self.attempt.as_ref());
        let ended = Ended {
            decision: computed.map(|attempt| &*attempt.decision),
            error: error.as_deref(),
            first_token,
            prompt_tokens: tokens.prompt,
            cached_tokens: tokens.cached,
        };
        self.count(status, tokens, &ended, per_token);
        if let Some(sample) = self.sample.take() {
            sample.send(self.arrived, status, tokens, first_token);
        }
        if let Some(key) = &self.key {
            key.tokens.lock().add(tokens);
        }
        if !self.is_logged {
            return;
        }
        let finished = self
            .finished
            .filter(|_| self.status.is_some())
            .unwrap_or_else(Instant::now);
        let decision = self.attempt.as_ref().map(|attempt| &attempt.decision);
        info!(
            target: ACCESS_TARGET,
            parent: None,
            id = self.id.as_str(),
            key = self.key.as_ref().map(|key| key.name.as_str()),
            route = self.route,
            model = self.model.as_deref(),
            worker = decision.map(|decision| display(&decision.chosen.worker)),
            prefill_worker = self.prefill.as_ref().map(|prefill| display(&prefill.decision.chosen.worker)),
            attempts = decision.map(|decision| decision.attempt),
            status,
            error = fault.map(Fault::name),
            prompt_tokens = tokens.prompt,
            cached_tokens = tokens.cached,
            output_tokens = tokens.output,
            tokens_estimated = tokens.is_estimated.then_some(true),
            waited_ms = decision.map(|decision| milliseconds(decision.waited)),
            first_token_ms = first_token.map(milliseconds),
            duration_ms = milliseconds(finished - self.arrived),
            "request"
        );
    }
}

/// The request at one worker.
struct Attempt {
    decision: Arc<Decision>,
    /// Times of the first and the last generated token.
    generated: Option<(Instant, Instant)>,
    reported: Tokens,
    output_events: u64,
    /// The end of a response of another API.
    tail: TrailingUsage,
    end: Option<(End, Option<Fault>)>,
}

impl Attempt {
    fn new(decision: &Arc<Decision>) -> Self {
        Self {
            decision: Arc::clone(decision),
            generated: None,
            reported: Tokens::default(),
            output_events: 0,
            tail: TrailingUsage::default(),
            end: None,
        }
    }

    fn read(&mut self, lease: &Lease, data: &[u8]) {
        let output = lease.output();
        if output.is_ignored() && output.usage().is_none() {
            self.tail.read(data);
        }
        if lease.has_first_token()
            && (self.generated.is_none() || output.output_events() > self.output_events)
        {
            let now = Instant::now();
            self.generated = Some((self.generated.map_or(now, |(first, _)| first), now));
        }
        self.output_events = output.output_events();
        self.reported = Tokens {
            // 0 is a placeholder, because every prompt has a token.
            prompt: output
                .usage()
                .map(|usage| usage.prompt_tokens)
                .filter(|tokens| *tokens > 0),
            cached: output.usage().and_then(|usage| usage.cached_tokens),
            output: output.output_tokens(),
            is_estimated: false,
        };
    }

    fn tokens(&self) -> Tokens {
        let reported = self.reported;
        if self.output_events == 0 {
            return Tokens {
                prompt: reported.prompt.or_else(|| self.tail.prompt_tokens()),
                ..reported
            };
        }
        // A stream has usage only if the client asks for it and reads to the end. The gateway does
        // not edit the request to get it.
        Tokens {
            prompt: reported.prompt.or(Some(self.decision.prompt_tokens)),
            cached: reported.cached,
            output: reported.output.or(Some(self.output_events)),
            is_estimated: reported.prompt.is_none() || reported.output.is_none(),
        }
    }
}

/// Returns the cause if a request has failed without a fault of its client.
fn gateway_error(status: u16, fault: Option<Fault>) -> Option<Cow<'static, str>> {
    match (status, fault) {
        // The other responses with 429 are about the quota of a key.
        (429, Some(fault @ (Fault::Overloaded | Fault::QueueTimeout))) | (500.., Some(fault)) => {
            Some(fault.name().into())
        }
        (500.., None) => Some(format!("status {status}").into()),
        _ => None,
    }
}

/// Returns the mean time between tokens, if there are at least two.
fn per_output_token(generating: Duration, output_tokens: u64) -> Option<Duration> {
    generating.checked_div(u32::try_from(output_tokens.checked_sub(1)?).ok()?)
}

fn milliseconds(duration: Duration) -> f64 {
    duration.as_micros() as f64 / 1e3
}
