//! [`RequestRecord`] collects everything that the gateway reports about one request.
//!
//! The proxy and the endpoint picker write only to this record. Dropping it sends a [`Summary`] to the metrics,
//! dashboard, traces and access log, so each request is counted exactly once, however it ends. The record never holds
//! prompt or response text.
//!
//! A request makes one *attempt* per worker. A *pool* is the set of workers that serve one base model.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use axum::http::{HeaderMap, Response};
use covey::{Api, Dispatch, End, Lease, Rejection, Request, Work};
use covey_router::Router;
use covey_router::workers::ModelCard;
use covey_status::own::{Caller, Familiarity, FinishedRequest, LocalResults, RequestOutcome};
use parking_lot::Mutex;
use tracing::info;
use xxhash_rust::xxh3::xxh3_64;

use super::ACCESS_TARGET;
use super::arrival::{Arrival, address_hash};
use super::attempt::Attempt;
use super::counters::{Counters, CountersByModel};
use super::decisions::{Decisions, RequestResult, RequestRow, ResultClass};
use super::repeats::RepeatDetector;
use super::spans::Spans;
use super::summary::{RequestDetails, Summary, Target};
use crate::clock::unix_ms;
use crate::config::{Config, ConfigError};
use crate::http::anthropic;
use crate::http::fault::Fault;
use crate::http::keys::Identity;
use crate::http::request_id::{RequestId, RequestIds};
use crate::http::routes::Route;
use crate::traffic::recorders::Recorders;
use crate::traffic::sample::Sample;

/// The route label for every path that is not an inference API.
const OTHER_ROUTE: &str = "other";

/// The gateway-wide destinations for request records.
pub(crate) struct Telemetry {
    pub(crate) counters: Arc<Counters>,
    pub(super) models: CountersByModel,
    /// Request statistics that are shared with peers for their dashboards.
    pub(crate) results: Mutex<LocalResults>,
    repeats: RepeatDetector,
    pub(crate) decisions: Decisions,
    pub(crate) recorders: Arc<Recorders>,
    /// Why the latest reload failed, if it did.
    pub(crate) reload_error: Mutex<Option<ConfigError>>,
    has_access_log: AtomicBool,
    request_ids: RequestIds,
}

impl Telemetry {
    /// Creates empty counters and logs.
    pub(crate) fn new(config: &Config) -> Self {
        // Seed the request IDs so that they differ between gateways and across restarts.
        let name = &config.covey.mesh.name;
        let seed = format!("{name} {} {}", std::process::id(), unix_ms());

        Self {
            counters: Arc::default(),
            models: CountersByModel::default(),
            results: Mutex::default(),
            repeats: RepeatDetector::default(),
            decisions: Decisions::new(config.decisions),
            recorders: Arc::default(),
            reload_error: Mutex::default(),
            has_access_log: config.log.access.into(),
            request_ids: RequestIds::new(xxh3_64(seed.as_bytes())),
        }
    }

    pub(crate) fn set_access_log(&self, is_on: bool) {
        self.has_access_log.store(is_on, Ordering::Relaxed);
    }

    /// Counts a connection on which the client and the gateway did not understand each other as one failed request.
    pub(crate) fn count_protocol_error(&self, peer: Option<IpAddr>, error: &str) {
        let address = address_hash(peer);
        let caller = Caller {
            address,
            source: address,
            ..Caller::default()
        };
        let ended = FinishedRequest {
            outcome: RequestOutcome::Invalid(error),
            ..FinishedRequest::default()
        };

        self.results
            .lock()
            .count_from(&caller, None, &ended, unix_ms());
    }
}

/// The record of one request.
pub(crate) struct RequestRecord {
    telemetry: Arc<Telemetry>,
    pub(crate) id: RequestId,
    pub(crate) spans: Spans,
    route: &'static str,
    /// Whether the path belongs to Anthropic's API, such as `/v1/messages/count_tokens`.
    is_anthropic: bool,
    pub(crate) identity: Identity,
    /// `None` unless the request may be meant for inference.
    caller: Option<Caller>,
    arrived: Instant,
    details: Mutex<RequestDetails>,
    /// The request's block hashes, while `covey trace` is recording.
    sample: Mutex<Option<Box<Sample>>>,
}

impl RequestRecord {
    /// Starts recording a request that just arrived.
    pub(crate) fn start(
        telemetry: &Arc<Telemetry>,
        arrival: &Arrival<'_>,
        identity: Identity,
    ) -> Arc<Self> {
        // Anyone can reach the client port. Without a valid key, a client must not be able to show text to operators,
        // so its path, request ID and trace context are not recorded.
        let no_headers = HeaderMap::new();
        let (path, headers) = if arrival.failed_authentication {
            (None, &no_headers)
        } else {
            (Some(arrival.path), arrival.headers)
        };

        let route = arrival.route.api().map_or(OTHER_ROUTE, Api::path);
        let mut details = RequestDetails::default();
        if arrival.route == Route::Rejected {
            details.target = Target::UnknownPath(path.map(excerpt));
        }

        Arc::new(Self {
            telemetry: Arc::clone(telemetry),
            id: telemetry.request_ids.for_request(headers),
            spans: Spans::new(route, headers),
            caller: arrival.caller(),
            route,
            is_anthropic: anthropic::has_path(arrival.path),
            identity,
            arrived: Instant::now(),
            details: Mutex::new(details),
            sample: Mutex::default(),
        })
    }

    /// Fingerprints a sample of request bodies, to detect prompts with an unstable prefix.
    pub(crate) fn sample_body(&self, api: Api, body: &[u8], now_us: u64) {
        if let Some(sample) = self.telemetry.repeats.sample(api, body, now_us) {
            self.details.lock().fingerprints = Some(sample);
        }
    }

    /// Records the name that the client used for its model, so that the request is recognized if the alias disappears.
    pub(crate) fn on_alias(&self, alias: &str) {
        self.details.lock().model_hash = Some(xxh3_64(alias.as_bytes()));
    }

    /// Records the parsed request: its model, its SLO and the pool whose statistics it counts toward.
    pub(crate) fn on_parsed(&self, router: &Router, request: &Request) {
        let fleet = router.fleet_snapshot();
        let requested_model = request.model.as_deref();
        let card = fleet
            .models()
            .find(requested_model)
            .map(|model| model.card());
        *self.sample.lock() = Sample::start(&self.telemetry.recorders, card, request);

        let mut details = self.details.lock();
        set_model(
            &mut details,
            router,
            requested_model.unwrap_or_default(),
            card,
        );
        if matches!(request.work, Work::Information | Work::Administration) {
            details.target = Target::NoWork;
        }
        details.sequences = request.sequences.into();
        details.is_stream = request.is_stream;
        details.tokenize_us = request.prompt.tokenize_us;
    }

    /// Records the model of a request that was rejected before it was parsed. Any alias must have been resolved.
    pub(crate) fn on_model(&self, router: &Router, name: &str) {
        let fleet = router.fleet_snapshot();
        let card = fleet.models().find(Some(name)).map(|model| model.card());
        set_model(&mut self.details.lock(), router, name, card);
    }

    /// Polls for a worker, and lists the request as queued for as long as it has to wait.
    pub(crate) fn poll_lease(
        &self,
        dispatch: &mut Dispatch,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Lease, Rejection>> {
        let poll = dispatch.poll_lease(cx);
        let decisions = &self.telemetry.decisions;
        let mut details = self.details.lock();

        if poll.is_pending() && details.queue_key.is_none() {
            let tenant = self.identity.name.as_deref();
            let row = RequestRow::queued(&self.id, tenant, details.model.clone());
            details.queue_key = Some(decisions.store_queued(row));
        } else if poll.is_ready()
            && let Some(key) = details.queue_key.take()
        {
            decisions.remove_queued(key);
        }
        poll
    }

    /// Records that the request is being sent to a worker. The caller stores the result in the returned attempt.
    pub(crate) fn start_attempt(&self, lease: &Lease) -> Arc<Attempt> {
        let decision = lease.decision();
        let attempt = Arc::new(Attempt::new(
            self.id.clone(),
            self.identity.name.clone(),
            Arc::clone(decision),
            lease.branch().cloned(),
        ));

        // Log the decision immediately, so that `covey explain` can also find a request that hangs.
        self.telemetry.decisions.store(&attempt);

        let mut details = self.details.lock();
        // The model may have appeared while the request waited for a cold start.
        details
            .model
            .get_or_insert_with(|| ModelCard::base(&decision.model).id());
        if matches!(details.target, Target::UnknownModel(_)) {
            details.target = Target::Pool(decision.model.clone());
        }
        details.attempts.push(Arc::clone(&attempt));
        attempt
    }

    /// Adds the response's block hashes to the `covey trace` sample, if there is one.
    pub(crate) fn add_output(&self, lease: &Lease, end: End) {
        if let Some(sample) = &mut *self.sample.lock()
            && lease.decision().role.generates()
            && (end == End::Completed || !lease.is_spare())
        {
            sample.ended(lease);
        }
    }

    /// Records the status that the client receives.
    pub(crate) fn responded(&self, status: u16) {
        self.details.lock().responded = Some((status, Instant::now()));
    }

    /// Records that the gateway itself rejected or ended the request.
    pub(crate) fn rejected(&self, fault: Fault) {
        self.details.lock().rejection = Some(fault);
    }

    /// Returns whether one of the tenant's limits has rejected the request.
    pub(crate) fn is_rate_limited(&self) -> bool {
        self.details.lock().rejection == Some(Fault::KeyLimit)
    }

    /// Records a rejection and returns the error response for the client.
    pub(crate) fn refuse<B: From<String>>(&self, fault: Fault) -> Response<B> {
        self.rejected(fault);
        fault.response()
    }

    /// Converts a response to the conventions of the request's API, if those are not OpenAI's.
    pub(crate) fn adapt_to_api<B: From<String>>(&self, response: &mut Response<B>) {
        if self.is_anthropic {
            anthropic::adapt(response, &self.id);
        }
    }

    /// Adds the finished request to the dashboard statistics for its pool, tenant and workers.
    fn count_results(&self, summary: &Summary<'_>) {
        let mut ended = FinishedRequest {
            tenant: self.identity.name.as_deref(),
            ..summary.for_client()
        };

        // Only completed requests are checked for repeated text, because a client's retry would look like a repeat.
        if ended.outcome == RequestOutcome::Completed
            && let Some(fingerprints) = &summary.details.fingerprints
            && let Some(decision) = ended.decision
        {
            let tenant_hash = xxh3_64(ended.tenant.unwrap_or_default().as_bytes());
            ended.repeated_fraction =
                self.telemetry
                    .repeats
                    .compare(tenant_hash, fingerprints, decision);
        }

        let pool = match &summary.details.target {
            Target::Pool(model) => Some(model),
            Target::Unread | Target::UnknownPath(_) | Target::UnknownModel(_) | Target::NoWork => {
                None
            }
        };
        let mut results = self.telemetry.results.lock();
        let mut familiarity = Familiarity::Stranger;
        if let Some(mut caller) = self.caller {
            caller.model = summary.details.model_hash;
            familiarity = if let Target::UnknownModel(name) = &summary.details.target {
                results.count_unknown_model(&caller, name, &ended, unix_ms())
            } else {
                results.count_from(&caller, pool, &ended, unix_ms())
            };
        } else if pool.is_some() || matches!(ended.outcome, RequestOutcome::Invalid(_)) {
            results.count(pool, &ended);
        }

        for attempt in &summary.details.attempts {
            if pool.is_some()
                && let Some(ended) = summary.for_worker(attempt)
            {
                // An invalid request is not the worker's fault, so it counts like a stranger's.
                let ended = FinishedRequest {
                    familiarity: if attempt.is_invalid_request() {
                        Familiarity::Stranger
                    } else {
                        familiarity
                    },
                    ..ended
                };
                results.count_attempt(&attempt.decision.chosen.worker, &ended);
            }
        }
        drop(results);

        self.store_result(summary, ended.outcome, familiarity);
    }

    /// Keeps the request's result for `covey explain`, and lists it on the dashboard if it is a failure.
    fn store_result(
        &self,
        summary: &Summary<'_>,
        outcome: RequestOutcome<'_>,
        familiarity: Familiarity,
    ) {
        let class = match outcome {
            RequestOutcome::Completed => ResultClass::Served,
            RequestOutcome::Invalid(_) if familiarity == Familiarity::Stranger => {
                ResultClass::Noise
            }
            RequestOutcome::RateLimited
            | RequestOutcome::Disconnected
            | RequestOutcome::ContextOverflow => ResultClass::Noise,
            RequestOutcome::Invalid(_)
            | RequestOutcome::Broken(_)
            | RequestOutcome::Shed(_)
            | RequestOutcome::Empty => ResultClass::Failure,
        };

        let decisions = &self.telemetry.decisions;
        let tenant = &self.identity.name;
        let result = RequestResult::new(&self.id, tenant.clone(), summary, outcome.error());
        decisions.store_result(class, result);

        if let Some(error) = outcome.error() {
            let row = RequestRow::from_failure(&self.id, tenant.as_deref(), summary, error);
            decisions.store_failure(row, class == ResultClass::Noise);
        }
    }

    /// Writes the request's access log line. Unknown fields are omitted.
    fn log(&self, summary: &Summary<'_>) {
        let milliseconds = |duration: Duration| duration.as_micros() as f64 / 1e3;
        let decision = summary.generating.map(|attempt| &attempt.decision);

        info!(
            target: ACCESS_TARGET,
            parent: None,
            id = self.id.as_str(),
            tenant = self.identity.name.as_deref(),
            route = self.route,
            model = summary.details.model.as_deref(),
            worker = decision.map(|decision| display(&decision.chosen.worker)),
            zone = decision.and_then(|decision| decision.zone.as_ref()).map(display),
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
    /// Reports the finished request to every destination.
    fn drop(&mut self) {
        let details = std::mem::take(self.details.get_mut());
        let summary = Summary::new(&details, self.arrived);
        if let Some(key) = details.queue_key {
            self.telemetry.decisions.remove_queued(key);
        }

        let Telemetry {
            counters, models, ..
        } = &*self.telemetry;
        counters.count(
            &summary,
            models,
            self.identity.usage.as_ref().map(|key| &key.counters),
        );
        self.count_results(&summary);
        self.spans.end(&summary);

        if let Some(sample) = self.sample.get_mut().take() {
            sample.send(&summary);
        }
        if self.telemetry.has_access_log.load(Ordering::Relaxed) {
            self.log(&summary);
        }
    }
}

/// Records that a request is for the model `name`, which has this `card` if any worker serves it.
fn set_model(details: &mut RequestDetails, router: &Router, name: &str, card: Option<&ModelCard>) {
    details.model = card.map(ModelCard::id);
    details.slo = card
        .map(|card| router.config().slo_of(&card.base))
        .unwrap_or_default();
    details.target = match card {
        Some(card) => Target::Pool(card.base.clone()),
        None => Target::UnknownModel(excerpt(name)),
    };
    details
        .model_hash
        .get_or_insert_with(|| xxh3_64(name.as_bytes()));
}

/// Returns the start of a name that a client has chosen, for error descriptions.
fn excerpt(name: &str) -> String {
    const CHARS_MAX: usize = 80;
    name.chars()
        .filter(|char| !char.is_control())
        .take(CHARS_MAX)
        .collect()
}
