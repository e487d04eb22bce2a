//! Request metrics: gateway totals, per model and per tenant.
//!
//! To add a metric, declare a field and update it in [`Counters::count`]. The field's doc comment becomes the help
//! text. Label values come only from workers and the configuration, never from clients, which keeps memory bounded
//! (I9).
//!
//! A request makes one *attempt* per worker. With prefill/decode disaggregation, only the decode attempt *generates*
//! output.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use covey::End;
use covey::Role;
use covey_router::Outcome;
use covey_status::ZONES_MAX;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use strum::VariantArray as _;

use super::attempt::Attempt;
use super::metric_set::{CounterBy, metric_set};
use super::summary::Summary;
use crate::http::fault::Fault;

/// The `model` label for requests whose model does not exist or was never parsed.
pub(super) const UNKNOWN: &str = "(unknown)";
/// The `model` label shared by all models beyond [`MODELS_MAX`], and the `zone` label for zones beyond [`ZONES_MAX`].
const OTHER: &str = "(other)";
const MODELS_MAX: usize = 1_024;
/// How long a removed model keeps its series after its last request.
const RETENTION: Duration = Duration::from_secs(3_600);

/// Histogram buckets for time to first token (TTFT), in seconds. A cold start can take minutes.
const TTFT_BOUNDS: [f64; 16] = [
    0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 0.75, 1.0, 2.5, 5.0, 10.0, 20.0, 60.0, 180.0, 600.0,
];
/// Histogram buckets for time per output token (TPOT), in seconds.
const TPOT_BOUNDS: [f64; 13] = [
    0.0025, 0.005, 0.01, 0.015, 0.02, 0.03, 0.05, 0.075, 0.1, 0.15, 0.25, 0.5, 1.0,
];
const LOOKUP_BOUNDS: [f64; 12] = [
    2e-6, 5e-6, 10e-6, 15e-6, 20e-6, 30e-6, 50e-6, 75e-6, 100e-6, 250e-6, 0.001, 0.01,
];
const TOKENIZE_BOUNDS: [f64; 10] = [
    50e-6, 100e-6, 250e-6, 500e-6, 0.001, 0.0025, 0.005, 0.01, 0.05, 0.25,
];
const QUEUE_TIME_BOUNDS: [f64; 12] = [
    0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 60.0,
];

const STATUS_CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];
const SOURCES: [&str; 2] = ["reported", "estimated"];
/// Caps each reported token count, so that a faulty worker cannot overflow a counter.
const TOKENS_MAX: u64 = 1 << 32;

metric_set! {
    /// Gateway-wide request metrics.
    pub struct Counters {
        /// Requests in flight
        #[name = "covey_gateway_requests_in_flight"]
        in_flight: Gauge,
        /// Routing decisions by outcome; a retried request has several
        #[name = "covey_gateway_decisions"]
        decisions: CounterBy = CounterBy::new("outcome", Outcome::VARIANTS.iter().map(|outcome| outcome.name())),
        /// Failed requests and attempts, by reason
        #[name = "covey_gateway_errors"]
        errors: CounterBy = CounterBy::new("reason", Fault::VARIANTS.iter().map(|fault| fault.name())),
        /// Worker responses by HTTP status class
        #[name = "covey_upstream_responses"]
        responses: CounterBy = CounterBy::new("class", STATUS_CLASSES),
        /// Retries on another worker
        #[name = "covey_gateway_retries"]
        retries: Counter,
        /// Second attempts beside one that seemed stuck, by whether they took over the request
        #[name = "covey_gateway_hedges"]
        hedges: CounterBy = CounterBy::new("outcome", ["won", "lost"]),
        /// Requests that a worker in another zone served, by that zone
        #[name = "covey_gateway_spillover_requests"]
        spillovers: CounterBy<String> = CounterBy::new("zone", []),
        /// Clients that disconnected before the end of the response
        #[name = "covey_gateway_client_aborts"]
        client_aborts: Counter,
        /// Responses with a content encoding that the gateway cannot decode
        #[name = "covey_gateway_unreadable_responses"]
        unread_responses: Counter,
        /// Shadow mode decisions, by whether cache-aware routing would have selected the same worker
        #[name = "covey_gateway_shadow_requests"]
        shadow_requests: CounterBy = CounterBy::new("outcome", ["same", "other"]),
        /// Predicted cached tokens in shadow mode, on the selected workers and on those the mesh would have selected
        #[name = "covey_gateway_shadow_tokens"]
        shadow_tokens: CounterBy = CounterBy::new("role", ["selected", "mesh"]),
        /// Routing decision latency, including hashing, index lookup and worker selection
        #[name = "covey_gateway_lookup_seconds"]
        lookup: Histogram = Histogram::new(LOOKUP_BOUNDS),
        /// Time spent tokenizing a request
        #[name = "covey_gateway_tokenize_seconds"]
        tokenize: Histogram = Histogram::new(TOKENIZE_BOUNDS),
        /// Time spent in the gateway's queue, for requests that were queued
        #[name = "covey_gateway_queue_time_seconds"]
        waited: Histogram = Histogram::new(QUEUE_TIME_BOUNDS),
        /// Requests whose worker reported cached tokens
        #[name = "covey_cache_measured_requests"]
        measured_requests: Counter,
        /// Prompt tokens in measured requests
        #[name = "covey_cache_prompt_tokens"]
        prompt_tokens: Counter,
        /// Predicted cached tokens in measured requests
        #[name = "covey_cache_predicted_tokens"]
        predicted_tokens: Counter,
        /// Cached tokens that workers reported for measured requests
        #[name = "covey_cache_reported_tokens"]
        cached_tokens: Counter,
    }
}

metric_set! {
    /// One tenant's metrics. The rate limiter updates the request counts.
    pub(crate) struct KeyCounters {
        /// Accepted requests by tenant
        #[name = "covey_gateway_tenant_requests"]
        requests: Counter,
        /// Requests rejected by the tenant's rate limits or quotas
        #[name = "covey_gateway_tenant_rejected"]
        rejected: Counter,
        /// Requests in flight by tenant
        #[name = "covey_gateway_tenant_requests_in_flight"]
        in_flight: Gauge,
        /// Prompt tokens by tenant: reported by workers, or estimated
        #[name = "covey_gateway_tenant_prompt_tokens"]
        prompt_tokens: CounterBy = CounterBy::new("source", SOURCES),
        /// Prompt tokens that workers reported as cached, by tenant
        #[name = "covey_gateway_tenant_cached_tokens"]
        cached_tokens: Counter,
        /// Output tokens by tenant: reported by workers, or estimated
        #[name = "covey_gateway_tenant_output_tokens"]
        output_tokens: CounterBy = CounterBy::new("source", SOURCES),
    }
}

metric_set! {
    /// Per-model request counts, which are also exported for [`UNKNOWN`].
    pub(super) struct ModelRequests {
        /// Finished requests by model and HTTP status; 499 means that the client disconnected
        #[name = "covey_model_requests"]
        by_status: CounterBy<u16> = CounterBy::new("status", []),
    }
}

metric_set! {
    /// Per-model latency and token metrics.
    pub(super) struct ModelResults {
        /// Time to first token (TTFT) of streaming requests, including queue time
        #[name = "covey_model_ttft_seconds"]
        ttft: Histogram = Histogram::new(TTFT_BOUNDS),
        /// Mean time per output token (TPOT) of each streaming request
        #[name = "covey_model_tpot_seconds"]
        tpot: Histogram = Histogram::new(TPOT_BOUNDS),
        /// Prompt tokens by model: reported by workers, or estimated
        #[name = "covey_model_prompt_tokens"]
        prompt_tokens: CounterBy = CounterBy::new("source", SOURCES),
        /// Prompt tokens that workers reported as cached, by model
        #[name = "covey_model_cached_tokens"]
        cached_tokens: Counter,
        /// Output tokens by model: reported by workers, or estimated
        #[name = "covey_model_output_tokens"]
        output_tokens: CounterBy = CounterBy::new("source", SOURCES),
    }
}

impl Counters {
    /// Returns the number of requests in flight.
    #[must_use]
    pub fn in_flight(&self) -> u64 {
        self.in_flight.get().unsigned_abs()
    }

    /// Adds to the requests that spilled over to a zone. Adding 0 creates the zone's series.
    pub(super) fn count_spillovers(&self, zone: &str, requests: u64) {
        let mut label = zone.to_owned();
        if !self.spillovers.has_room_for(&label, ZONES_MAX) {
            label = OTHER.to_owned();
        }
        self.spillovers.inc_by(label, requests);
    }

    /// Adds a finished request to the gateway, model and tenant metrics.
    pub(super) fn count(
        &self,
        summary: &Summary<'_>,
        models: &CountersByModel,
        tenant: Option<&KeyCounters>,
    ) {
        let details = summary.details;
        for attempt in &details.attempts {
            self.count_decision(attempt);
            self.count_result(attempt, summary);
        }

        if let Some(hedge) = details.attempts.iter().find(|attempt| attempt.is_hedge()) {
            self.hedges
                .inc(if hedge.is_spare() { "lost" } else { "won" });
        }

        if let Some(Attempt { decision, .. }) = summary.generating
            && decision.is_remote
            && let Some(zone) = &decision.zone
        {
            self.count_spillovers(zone.as_str(), 1);
        }

        if let Some(fault) = details.rejection {
            self.errors.inc(fault.name());
        } else if details
            .attempts
            .iter()
            .any(|attempt| attempt.end_without_fault() == Some(End::Aborted) && !attempt.is_spare())
        {
            self.client_aborts.inc();
        }
        if let Some(us) = details.tokenize_us {
            self.tokenize.observe(us as f64 / 1e6);
        }

        let ModelCounters { requests, results } =
            &*models.get_or_create(details.model.as_deref().unwrap_or(UNKNOWN));
        requests.by_status.inc(summary.status);
        if let Some(time) = summary.first_token {
            results.ttft.observe(time.as_secs_f64());
        }
        if let Some(time) = summary.tpot {
            results.tpot.observe(time.as_secs_f64());
        }
        self.count_tokens(summary, results, tenant);
    }

    /// Records one attempt's routing decision: its cache outcome, shadow mode comparison and latency.
    fn count_decision(&self, Attempt { decision, .. }: &Attempt) {
        // Decode workers are selected without a cache lookup, so their outcome is meaningless.
        if decision.role != Role::Decode {
            self.decisions.inc(decision.outcome.name());
        }

        if let Some(shadow) = &decision.shadow {
            let is_same = shadow.worker == decision.chosen.worker;
            self.shadow_requests
                .inc(if is_same { "same" } else { "other" });
            self.shadow_tokens
                .inc_by("selected", shadow.selected_tokens);
            self.shadow_tokens.inc_by("mesh", shadow.predicted_tokens);
        }

        self.lookup.observe(decision.lookup_time.as_secs_f64());
        if decision.role.generates() && decision.attempt > 1 {
            self.retries.inc();
        } else if decision.role.generates() && !decision.waited.is_zero() {
            self.waited.observe(decision.waited.as_secs_f64());
        }
    }

    /// Records the worker's status class and any error, if the attempt has finished.
    fn count_result(&self, attempt: &Attempt, summary: &Summary<'_>) {
        let Some(result) = attempt.result.get() else {
            return;
        };

        let class = result
            .status
            .and_then(|status| STATUS_CLASSES.get(usize::from(status / 100).checked_sub(1)?));
        if let Some(class) = class {
            self.responses.inc(class);
        }

        // A refusal that was retried on another worker counts as a `Busy` error.
        let is_retried = attempt.decision.role.generates()
            && summary
                .generating
                .is_some_and(|last| !std::ptr::eq(last, attempt));
        let busy = (is_retried && result.is_refusal()).then_some(Fault::Busy);
        if let Some(fault) = result.fault.or(busy) {
            self.errors.inc(fault.name());
        }

        if result.is_unread {
            self.unread_responses.inc();
        }
    }

    /// Adds the request's token usage to its model and tenant, and tracks predicted against reported cache hits.
    fn count_tokens(
        &self,
        summary: &Summary<'_>,
        model: &ModelResults,
        tenant: Option<&KeyCounters>,
    ) {
        let tokens = summary.tokens;
        let source = if tokens.is_estimated {
            "estimated"
        } else {
            "reported"
        };
        let [prompt, cached, output] = [tokens.prompt, tokens.cached, tokens.output]
            .map(|count| count.unwrap_or(0).min(TOKENS_MAX));

        model.prompt_tokens.inc_by(source, prompt);
        model.cached_tokens.inc_by(cached);
        model.output_tokens.inc_by(source, output);

        if let Some(tenant) = tenant {
            tenant.prompt_tokens.inc_by(source, prompt);
            tenant.cached_tokens.inc_by(cached);
            tenant.output_tokens.inc_by(source, output);
        }

        // Compare every attempt with its prediction, even if the request was retried afterwards.
        for attempt in &summary.details.attempts {
            if let Some(usage) = attempt.result.get().and_then(|result| result.usage)
                && let Some(cached) = usage.cached_tokens
            {
                self.measured_requests.inc();
                self.prompt_tokens
                    .inc_by(usage.prompt_tokens.min(TOKENS_MAX));
                self.predicted_tokens
                    .inc_by(attempt.decision.chosen.predicted_tokens);
                self.cached_tokens.inc_by(cached.min(TOKENS_MAX));
            }
        }
    }
}

/// The metrics of one model.
#[derive(Debug, Default)]
pub(super) struct ModelCounters {
    pub(super) requests: ModelRequests,
    pub(super) results: ModelResults,
}

/// The metrics of every model that has received requests, with the time of its latest request.
#[derive(Debug, Default)]
pub(super) struct CountersByModel(Mutex<BTreeMap<String, (Arc<ModelCounters>, Instant)>>);

impl CountersByModel {
    /// Returns a model's metrics and marks them as used. Beyond [`MODELS_MAX`], new models share the [`OTHER`] entry.
    fn get_or_create(&self, model: &str) -> Arc<ModelCounters> {
        let now = Instant::now();
        let mut models = self.0.lock();

        let label = if models.len() < MODELS_MAX || model == UNKNOWN {
            model
        } else {
            OTHER
        };
        let (counters, last_used) = match models.get_mut(model) {
            Some(known) => known,
            None => models
                .entry(label.to_owned())
                .or_insert_with(|| (Arc::default(), now)),
        };

        *last_used = now;
        Arc::clone(counters)
    }

    /// Returns every model's metrics, after evicting models that no longer exist and have been idle for [`RETENTION`].
    pub(super) fn all(
        &self,
        exists: impl Fn(&str) -> bool,
    ) -> BTreeMap<String, Arc<ModelCounters>> {
        let mut models = self.0.lock();
        models.retain(|model, (_, last_used)| {
            model == UNKNOWN || exists(model) || last_used.elapsed() < RETENTION
        });
        models
            .iter()
            .map(|(model, (counters, _))| (model.clone(), Arc::clone(counters)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zones_that_come_and_go_cause_a_bounded_number_of_series() {
        let counters = Counters::default();
        for nth in (0..ZONES_MAX + 5).chain([0]) {
            counters.count_spillovers(&format!("zone-{nth}"), 1);
        }
        assert_eq!(counters.spillovers.get("zone-0".to_owned()), 2);
        assert_eq!(counters.spillovers.get(OTHER.to_owned()), 5);
    }

    #[test]
    fn adapters_that_come_and_go_cause_a_bounded_number_of_series() {
        let models = CountersByModel::default();
        for nth in 0..MODELS_MAX + 50 {
            models
                .get_or_create(&format!("adapter-{nth}"))
                .results
                .cached_tokens
                .inc();
        }
        let all = models.all(|_| false);
        assert_eq!(
            (all.len(), all[OTHER].results.cached_tokens.get()),
            (MODELS_MAX + 1, 50)
        );
    }
}
