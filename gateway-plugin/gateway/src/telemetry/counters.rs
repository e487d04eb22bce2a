//! The metrics of requests: in total, by model and by API key.
//!
//! To add one, declare a field, and update it in [`Counters::count`]. Its doc comment becomes its description.
//! Upholds I9: only names that workers or settings provide become labels, and their number is bounded.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use covey::Role;
use covey_router::Outcome;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use strum::VariantArray as _;

use super::attempt::{Attempt, Ending};
use super::metric_set::{CounterBy, Latency, metric_set};
use super::summary::Summary;
use crate::http::fault::Fault;

/// Label of requests whose model does not exist or was not read.
pub(super) const UNKNOWN: &str = "(unknown)";
/// Label of the models beyond [`MODELS_MAX`].
const OTHER: &str = "(other)";
const MODELS_MAX: usize = 1_024;
/// Time after its last request for which a model that no longer exists keeps its series.
const RETENTION: Duration = Duration::from_secs(3_600);

/// Upper bounds of the time to first token, in seconds. A cold start takes minutes.
const FIRST_TOKEN_BOUNDS: [f64; 16] = [
    0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 0.75, 1.0, 2.5, 5.0, 10.0, 20.0, 60.0, 180.0, 600.0,
];
/// Upper bounds of the time per output token, in seconds.
const PER_TOKEN_BOUNDS: [f64; 13] = [
    0.0025, 0.005, 0.01, 0.015, 0.02, 0.03, 0.05, 0.075, 0.1, 0.15, 0.25, 0.5, 1.0,
];
const LOOKUP_BOUNDS: [f64; 12] = [
    2e-6, 5e-6, 10e-6, 15e-6, 20e-6, 30e-6, 50e-6, 75e-6, 100e-6, 250e-6, 0.001, 0.01,
];
const TOKENIZE_BOUNDS: [f64; 10] = [
    50e-6, 100e-6, 250e-6, 500e-6, 0.001, 0.0025, 0.005, 0.01, 0.05, 0.25,
];
const WAITED_BOUNDS: [f64; 12] = [
    0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 60.0,
];

const CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];
const SOURCES: [&str; 2] = ["reported", "estimated"];
/// Workers can report any number, which must not make a sum wrap.
const TOKENS_MAX: u64 = 1 << 32;

metric_set! {
    /// The metrics of all requests.
    pub struct Counters {
        /// Requests in flight
        #[name = "covey_gateway_requests_in_flight"]
        in_flight: Gauge,
        /// Routing decisions by outcome; a retried request has several
        #[name = "covey_gateway_decisions"]
        decisions: CounterBy = CounterBy::new("outcome", Outcome::VARIANTS.iter().map(|it| it.name())),
        /// Failed requests and attempts, by reason
        #[name = "covey_gateway_errors"]
        errors: CounterBy = CounterBy::new("reason", Fault::VARIANTS.iter().map(|it| it.name())),
        /// Responses of workers by status class
        #[name = "covey_upstream_responses"]
        responses: CounterBy = CounterBy::new("class", CLASSES),
        /// Requests sent to a second worker
        #[name = "covey_gateway_retries"]
        retries: Counter,
        /// Clients that disconnected before the end of the response
        #[name = "covey_gateway_client_aborts"]
        client_aborts: Counter,
        /// Responses in a compression that the gateway cannot read
        #[name = "covey_gateway_unreadable_responses"]
        unread_responses: Counter,
        /// Decisions in shadow mode: the mesh would select the same worker, or another one
        #[name = "covey_gateway_shadow_requests"]
        shadow_requests: CounterBy = CounterBy::new("outcome", ["same", "other"]),
        /// Predicted cached tokens in shadow mode: of the selected workers, and of those that the mesh would select
        #[name = "covey_gateway_shadow_tokens"]
        shadow_tokens: CounterBy = CounterBy::new("role", ["selected", "mesh"]),
        /// Duration of a decision: hashing, lookup and selection
        #[name = "covey_gateway_lookup_seconds"]
        lookup: Latency = Latency::new(LOOKUP_BOUNDS),
        /// Time to convert a request to token ids
        #[name = "covey_gateway_tokenize_seconds"]
        tokenize: Histogram = Histogram::new(TOKENIZE_BOUNDS),
        /// Waiting time of requests that had to wait in the gateway
        #[name = "covey_gateway_queue_time_seconds"]
        waited: Histogram = Histogram::new(WAITED_BOUNDS),
        /// Requests whose worker reported cached tokens
        #[name = "covey_cache_measured_requests"]
        measured_requests: Counter,
        /// Prompt tokens of the measured requests
        #[name = "covey_cache_prompt_tokens"]
        prompt_tokens: Counter,
        /// Tokens of the measured requests that were predicted to be cached
        #[name = "covey_cache_predicted_tokens"]
        predicted_tokens: Counter,
        /// Tokens of the measured requests that the worker reported as cached
        #[name = "covey_cache_reported_tokens"]
        cached_tokens: Counter,
    }
}

metric_set! {
    /// The metrics of one API key. Its limits update the first three.
    pub(crate) struct KeyCounters {
        /// Accepted requests by API key
        #[name = "covey_gateway_tenant_requests"]
        requests: Counter,
        /// Requests beyond the limits of their API key
        #[name = "covey_gateway_tenant_rejected"]
        rejected: Counter,
        /// Requests in flight by API key
        #[name = "covey_gateway_tenant_requests_in_flight"]
        in_flight: Gauge,
        /// Prompt tokens by API key: reported by workers, or estimated
        #[name = "covey_gateway_tenant_prompt_tokens"]
        prompt_tokens: CounterBy = CounterBy::new("source", SOURCES),
        /// Prompt tokens that workers reported as cached, by API key
        #[name = "covey_gateway_tenant_cached_tokens"]
        cached_tokens: Counter,
        /// Output tokens by API key: reported by workers, or estimated
        #[name = "covey_gateway_tenant_output_tokens"]
        output_tokens: CounterBy = CounterBy::new("source", SOURCES),
    }
}

metric_set! {
    /// The metrics of one model that also exist for [`UNKNOWN`].
    pub(super) struct ModelRequests {
        /// Ended requests by model and status; 499: the client disconnected
        #[name = "covey_model_requests"]
        by_status: CounterBy<u16> = CounterBy::new("status", []),
    }
}

metric_set! {
    /// The other metrics of one model.
    pub(super) struct ModelResults {
        /// Time from the arrival of a streaming request to its first generated token
        #[name = "covey_model_ttft_seconds"]
        first_token: Histogram = Histogram::new(FIRST_TOKEN_BOUNDS),
        /// Mean time between the output tokens of a streaming request
        #[name = "covey_model_tpot_seconds"]
        per_output_token: Histogram = Histogram::new(PER_TOKEN_BOUNDS),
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

    /// Adds a request that has ended to all metrics.
    pub(super) fn count(
        &self,
        summary: &Summary<'_>,
        models: &CountersByModel,
        key: Option<&KeyCounters>,
    ) {
        let facts = summary.facts;
        for attempt in &facts.attempts {
            self.count_decision(attempt);
            self.count_result(attempt, summary);
        }
        if let Some(fault) = facts.rejection {
            self.errors.inc(fault.name());
        } else if facts
            .attempts
            .iter()
            .any(|attempt| attempt.ending() == Some(Ending::Aborted))
        {
            self.client_aborts.inc();
        }
        if let Some(us) = facts.tokenize_us {
            self.tokenize.observe(us as f64 / 1e6);
        }
        let ModelCounters { requests, results } =
            &*models.of(facts.model.as_deref().unwrap_or(UNKNOWN));
        requests.by_status.inc(summary.status);
        if let Some(time) = summary.first_token {
            results.first_token.observe(time.as_secs_f64());
        }
        if let Some(time) = summary.per_output_token {
            results.per_output_token.observe(time.as_secs_f64());
        }
        self.count_tokens(summary, results, key);
    }

    fn count_decision(&self, Attempt { decision, .. }: &Attempt) {
        // Coverage does not affect the selection of a decode worker.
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
        self.lookup.record_us(decision.lookup_us);
        if decision.role.generates() && decision.attempt > 1 {
            self.retries.inc();
        } else if decision.role.generates() && !decision.waited.is_zero() {
            self.waited.observe(decision.waited.as_secs_f64());
        }
    }

    fn count_result(&self, attempt: &Attempt, summary: &Summary<'_>) {
        let Some(result) = attempt.result.get() else {
            return;
        };
        let class = result
            .status
            .and_then(|status| CLASSES.get(usize::from(status / 100).checked_sub(1)?));
        if let Some(class) = class {
            self.responses.inc(class);
        }
        let is_retried = attempt.decision.role.generates()
            && summary
                .generating
                .is_some_and(|last| !std::ptr::eq(last, attempt));
        let busy = (is_retried && result.ending.is_refusal()).then_some(Fault::Busy);
        if let Some(fault) = result.ending.fault().or(busy) {
            self.errors.inc(fault.name());
        }
        if result.is_unread {
            self.unread_responses.inc();
        }
    }

    fn count_tokens(&self, summary: &Summary<'_>, model: &ModelResults, key: Option<&KeyCounters>) {
        let tokens = summary.tokens;
        let source = SOURCES[usize::from(tokens.is_estimated)];
        let [prompt, cached, output] = [tokens.prompt, tokens.cached, tokens.output]
            .map(|count| count.unwrap_or(0).min(TOKENS_MAX));
        model.prompt_tokens.inc_by(source, prompt);
        model.cached_tokens.inc_by(cached);
        model.output_tokens.inc_by(source, output);

        if let Some(key) = key {
            key.prompt_tokens.inc_by(source, prompt);
            key.cached_tokens.inc_by(cached);
            key.output_tokens.inc_by(source, output);
        }
        // Each report is compared with its own prediction, also if a later attempt has replaced it.
        for attempt in &summary.facts.attempts {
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

/// The metrics of all models that had requests, each with the time of its last one.
#[derive(Debug, Default)]
pub(super) struct CountersByModel(Mutex<BTreeMap<String, (Arc<ModelCounters>, Instant)>>);

impl CountersByModel {
    fn of(&self, model: &str) -> Arc<ModelCounters> {
        let (now, mut models) = (Instant::now(), self.0.lock());
        let has_room = models.len() < MODELS_MAX || model == UNKNOWN;
        let (counters, used) = match models.get_mut(model) {
            Some(known) => known,
            None => models
                .entry(if has_room { model } else { OTHER }.to_owned())
                .or_insert_with(|| (Arc::default(), now)),
        };
        *used = now;
        Arc::clone(counters)
    }

    /// Returns the metrics, and drops those of models that were removed long ago.
    pub(super) fn all(
        &self,
        exists: impl Fn(&str) -> bool,
    ) -> BTreeMap<String, Arc<ModelCounters>> {
        let mut models = self.0.lock();
        models.retain(|model, (_, used)| {
            model == UNKNOWN || exists(model) || used.elapsed() < RETENTION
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
    fn adapters_that_come_and_go_cause_a_bounded_number_of_series() {
        let models = CountersByModel::default();
        for nth in 0..MODELS_MAX + 50 {
            models
                .of(&format!("adapter-{nth}"))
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
