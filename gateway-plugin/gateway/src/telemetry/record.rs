//! [`RequestRecord`]: the one record of a request.
//!
//! Front ends write only to it. When it is dropped, its [`Summary`] goes to all receivers. So each request counts
//! exactly once, however it ends. The record never contains a prompt or a response.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::{HeaderMap, Response};
use covey::{Api, Lease, Request, Work};
use covey_prompt::Fingerprints;
use covey_router::fleet::ModelCard;
use covey_router::{Decision, Router};
use covey_status::own::{Ended, Fate, OwnResults};
use parking_lot::Mutex;
use tracing::info;
use xxhash_rust::xxh3::xxh3_64;

use super::ACCESS_TARGET;
use super::attempt::Attempt;
use super::counters::{Counters, CountersByModel};
use super::decisions::Decisions;
use super::repeats::Repeats;
use super::spans::Spans;
use super::summary::{Facts, Summary, Target};
use crate::clock::unix_ms;
use crate::config::Config;
use crate::http::fault::Fault;
use crate::http::keys::KeyUsage;
use crate::http::request_id::{RequestId, RequestIds};
use crate::traffic::recorders::Recorders;
use crate::traffic::sample::Sample;

/// The route of all paths that are no API for generation.
const OTHER_ROUTE: &str = "other";

/// The receivers of records.
pub(crate) struct Telemetry {
    pub(crate) counters: Arc<Counters>,
    pub(super) models: CountersByModel,
    /// For the dashboards of all gateways.
    pub(crate) results: Mutex<OwnResults>,
    repeats: Repeats,
    pub(crate) decisions: Decisions,
    pub(crate) recorders: Arc<Recorders>,
    has_access_log: bool,
    request_ids: RequestIds,
}

impl Telemetry {
    pub(crate) fn new(config: &Config) -> Self {
        let (name, process) = (&config.covey.mesh.name, std::process::id());
        let start = format!("{name} {process} {}", unix_ms());
        Self {
            counters: Arc::default(),
            models: CountersByModel::default(),
            results: Mutex::default(),
            repeats: Repeats::default(),
            decisions: Decisions::new(config.decisions),
            recorders: Arc::default(),
            has_access_log: config.log.access,
            request_ids: RequestIds::new(xxh3_64(start.as_bytes())),
        }
    }
}

/// The record of one request.
pub(crate) struct RequestRecord {
    telemetry: Arc<Telemetry>,
    pub(crate) id: RequestId,
    pub(crate) spans: Spans,
    route: &'static str,
    key: Option<Arc<KeyUsage>>,
    arrived: Instant,
    facts: Mutex<Facts>,
    /// The blocks of the request, if `covey trace` records it.
    sample: Mutex<Option<Box<Sample>>>,
}

impl RequestRecord {
    /// Starts the record of a request that arrives now.
    pub(crate) fn start(
        telemetry: &Arc<Telemetry>,
        api: Option<Api>,
        headers: &HeaderMap,
        key: Option<Arc<KeyUsage>>,
    ) -> Arc<Self> {
        let route = api.map_or(OTHER_ROUTE, Api::path);
        Arc::new(Self {
            telemetry: Arc::clone(telemetry),
            id: telemetry.request_ids.of(headers),
            spans: Spans::new(route, headers),
            route,
            key,
            arrived: Instant::now(),
            facts: Mutex::default(),
            sample: Mutex::default(),
        })
    }

    /// Hashes the text of some bodies, to find prompts that differ only at their start.
    pub(crate) fn sample_body(&self, api: Api, body: &[u8], now_us: u64) {
        if let Some(sample) = self.telemetry.repeats.sample(api, body, now_us) {
            self.facts.lock().fingerprints = Some(sample);
        }
    }

    /// Records that the request was read.
    pub(crate) fn requested(&self, router: &Router, request: &Request) {
        let roster = router.roster();
        let models = roster.models();
        let card = (models.find(request.model.as_deref())).map(|model| model.card());
        *self.sample.lock() = Sample::start(&self.telemetry.recorders, card, request);
        let mut facts = self.facts.lock();
        facts.model = card.map(ModelCard::id);
        facts.sequences = request.sequences.into();
        facts.slo = card
            .map(|card| router.config().slo_of(&card.base))
            .unwrap_or_default();
        facts.target = match card {
            _ if matches!(request.work, Work::Information | Work::Administration) => Target::NoWork,
            Some(card) => Target::Pool(card.base.clone()),
            None if models.pools().next().is_none() => Target::NoPools,
            None => Target::UnknownModel,
        };
        (facts.is_stream, facts.tokenize_us) = (request.is_stream, request.prompt.tokenize_us);
    }

    /// Records that the request is sent to a worker. The caller adds the result to the attempt.
    pub(crate) fn sent(&self, decision: &Arc<Decision>) -> Arc<Attempt> {
        let attempt = Arc::new(Attempt::new(
            self.id.clone(),
            self.key.as_ref().map(|key| Arc::clone(&key.name)),
            Arc::clone(decision),
        ));
        // At once, so that `covey explain` also finds a request that hangs.
        self.telemetry.decisions.store(&attempt);
        let mut facts = self.facts.lock();
        // The model may have appeared while the request waited for a cold start.
        facts
            .model
            .get_or_insert_with(|| ModelCard::base(&decision.model).id());
        if matches!(facts.target, Target::NoPools | Target::UnknownModel) {
            facts.target = Target::Pool(decision.model.clone());
        }
        facts.attempts.push(Arc::clone(&attempt));
        attempt
    }

    /// Records the blocks of the response that a lease has read.
    pub(crate) fn add_output(&self, lease: &Lease) {
        if let Some(sample) = &mut *self.sample.lock()
            && lease.decision().role.generates()
        {
            sample.ended(lease);
        }
    }

    /// Records the status that the client receives.
    pub(crate) fn responded(&self, status: u16) {
        self.facts.lock().responded = Some((status, Instant::now()));
    }

    /// Records that the gateway ends the request.
    pub(crate) fn rejected(&self, fault: Fault) {
        self.facts.lock().rejection = Some(fault);
    }

    /// Records the same, and returns the response for the client.
    pub(crate) fn refuse<B: From<String>>(&self, fault: Fault) -> Response<B> {
        self.rejected(fault);
        fault.response()
    }

    fn count_results(&self, summary: &Summary<'_>) {
        let mut ended = Ended {
            key: self.key.as_ref().map(|key| &*key.name),
            ..summary.for_client()
        };
        // The retry of a failed request repeats it, too.
        let sample = summary
            .facts
            .fingerprints
            .as_ref()
            .filter(|_| ended.fate == Fate::Completed);
        let compare = |it: &Fingerprints| {
            self.telemetry.repeats.compare(
                xxh3_64(ended.key.unwrap_or_default().as_bytes()),
                it,
                ended.decision?,
            )
        };
        ended.repeated_share = sample.and_then(compare);
        let is_rejected = matches!(ended.fate, Fate::Broken(_) | Fate::Shed(_) | Fate::Limited);
        let mut results = self.telemetry.results.lock();
        match &summary.facts.target {
            Target::Pool(model) => results.count(Some(model), &ended),
            Target::NoPools => results.count(None, &ended),
            Target::Unread if is_rejected && self.route != OTHER_ROUTE => {
                results.count_unread(&ended)
            }
            Target::Unread | Target::UnknownModel | Target::NoWork => return,
        }
        for attempt in &summary.facts.attempts {
            if let Some(ended) = summary.for_worker(attempt) {
                results.count_attempt(&attempt.decision.chosen.worker, &ended);
            }
        }
    }

    fn log(&self, summary: &Summary<'_>) {
        let milliseconds = |duration: Duration| duration.as_micros() as f64 / 1e3;
        let decision = summary.generating.map(|attempt| &attempt.decision);
        info!(
            target: ACCESS_TARGET,
            parent: None,
            id = self.id.as_str(),
            tenant = self.key.as_ref().map(|key| &*key.name),
            route = self.route,
            model = summary.facts.model.as_deref(),
            worker = decision.map(|decision| display(&decision.chosen.worker)),
            prefill_worker = summary.prefill.map(|prefill| display(&prefill.decision.chosen.worker)),
            attempts = decision.map(|decision| decision.attempt),
            status = summary.status,
            error = summary.fault.map(Fault::name),
            prompt_tokens = summary.tokens.prompt,
            cached_tokens = summary.tokens.cached,
            output_tokens = summary.tokens.output,
            tokens_estimated = summary.tokens.is_estimated.then_some(true),
            queue_ms = decision.map(|decision| milliseconds(decision.waited)),
            ttft_ms = summary.first_token.map(milliseconds),
            duration_ms = milliseconds(summary.duration()),
            "request"
        );
    }
}

impl Drop for RequestRecord {
    fn drop(&mut self) {
        let facts = std::mem::take(self.facts.get_mut());
        let summary = Summary::of(&facts, self.arrived);
        let Telemetry {
            counters, models, ..
        } = &*self.telemetry;
        counters.count(&summary, models, self.key.as_ref().map(|key| &key.counters));
        self.count_results(&summary);
        self.spans.end(&summary);
        if let Some(sample) = self.sample.get_mut().take() {
            sample.send(&summary);
        }
        if self.telemetry.has_access_log {
            self.log(&summary);
        }
    }
}
