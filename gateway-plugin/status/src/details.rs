//! Detailed views of a router's workers, pools and self-checks, for the `/mesh` and `/doctor` endpoints.
//!
//! A *pool* is the set of workers that serve one base model. A worker's *feed* is its stream of KV events, which say
//! what it has cached. The *self-check* verifies that those events match the tokens that the gateway computes.
//!
//! Unlike snapshots, these views are built on every request, so a command always sees the effect of the previous one.

use std::sync::Arc;

use covey_crdt::id::WorkerId;
use covey_mesh::input::counted_restarts;
use covey_router::Router;
use covey_router::engine::{EngineKind, Report};
use covey_router::index::UnknownRule;
use covey_router::prediction::{Diagnosis, FeedState, Mismatch};
use covey_router::workers::{Ineligible, ModelCard, Pool, Worker};
use serde::{Deserialize, Serialize};

use crate::incident::Text;
use crate::incident_kind::IncidentKind;
use crate::models::{ENABLE_PREFIX_CACHING, is_admission_control_off};
use crate::worker::WorkerView;

/// Everything that a gateway knows about a worker, including how well it predicts the worker's cache hits.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct WorkerDetails {
    /// The worker's state as this gateway sees it.
    #[serde(flatten)]
    pub view: WorkerView,
    /// The models and adapters served. Empty until the worker responds, and `*` if it reports none.
    pub models: Vec<String>,
    /// The maximum context length, if known.
    pub context_tokens: Option<u64>,
    /// The engine's name, such as `vLLM`, or `unknown`.
    pub engine: String,
    /// How many requests the worker can run concurrently, if reported or configured.
    pub slots: Option<u32>,
    /// Facts that the gateway lacks about the worker, each with the consequence and any setting that supplies it.
    pub unknown: Vec<String>,
    /// Notes for operators about this kind of engine.
    pub advice: Vec<String>,
    /// Identifies the engine process that responded to the latest probe.
    pub boot_id: Option<String>,
    /// Whether the worker gets no new requests because it is not ready or an operator drained or disabled it.
    pub drained: bool,
    /// Whether an operator has drained, disabled or removed the worker, so that it may be stopped.
    pub is_in_maintenance: bool,
    /// Whether the worker has requests but is making no progress.
    pub is_stalled: bool,
    /// Whether the worker keeps failing requests that other workers serve.
    pub is_failing: bool,
    /// Whether other gateways use this worker's name for a different worker.
    pub is_disputed: bool,
    /// Whether the engine reports that prefix caching is off.
    pub lacks_prefix_cache: bool,
    /// One sentence for each optional probe that is failing.
    pub failing_probes: Vec<String>,
    /// How completely KV events describe the worker's cache.
    pub feed: FeedState,
    /// Whether the worker has prefilled prompts whose KV events have not arrived.
    pub is_feed_late: bool,
    /// The percentage by which this gateway discounts predicted cache hits, based on the hits that the worker reports.
    pub lowered_percent: u64,
    /// The block size according to the worker's KV events.
    pub block_tokens: Option<u32>,
    /// The worker's attention groups and memory tiers. `None` if it has a single cache or publishes no KV events.
    pub lanes: Option<String>,
    /// Why the worker's KV events cannot be used, and how to fix that.
    pub unknown_rule: Option<String>,
    /// How predicted and reported cache hits compared for recent requests.
    #[serde(flatten)]
    pub diagnosis: Diagnosis,
    /// How to fix the diagnosed mismatch. Empty if there is none.
    pub remedy: String,
}

impl WorkerDetails {
    /// Describes a router's workers, in configuration order. `overdue` is the sorted list of workers that failed to
    /// start in time.
    #[must_use]
    pub fn list(router: &Router, overdue: &[WorkerId]) -> Vec<Self> {
        router
            .fleet_snapshot()
            .workers()
            .map(|worker| Self::new(router, worker, overdue))
            .collect()
    }

    /// Describes the worker's current problems in the same words as the corresponding incidents.
    pub fn problems(&self) -> impl Iterator<Item = Text> {
        let stalled = self.is_stalled.then_some(IncidentKind::WorkerStalled);
        let disputed = self.is_disputed.then_some(IncidentKind::WorkerDisputed);
        // This is an incident only if the pool used to have cache hits, because some models cannot cache prefixes.
        let uncached = self.lacks_prefix_cache.then(|| {
            Text::new(
                "The engine caches no prefixes",
                "It recomputes every prompt, so cache-aware routing cannot help.",
                ENABLE_PREFIX_CACHING,
            )
        });

        [stalled, disputed]
            .into_iter()
            .filter_map(|kind| kind?.describe(""))
            .chain(uncached)
    }

    /// Returns whether an operator needs to act. Failing probes do not count, because some engines lack those
    /// endpoints.
    #[must_use]
    pub fn needs_attention(&self) -> bool {
        if self.is_in_maintenance {
            return false;
        }

        self.view.up == Some(false)
            || self.is_failing
            || self.problems().next().is_some()
            || self.unknown_rule.is_some()
            || self.diagnosis.mismatch.is_some()
    }

    /// Gathers one worker's details from its probes, its recent requests and the replicated mesh state.
    fn new(router: &Router, worker: &Worker, overdue: &[WorkerId]) -> Self {
        let (mut feed, diagnosis) = {
            let detector = worker.detector();
            (detector.feed_state(), detector.diagnose())
        };

        // Even if this gateway does not subscribe to the worker's KV events, a peer may be replicating them.
        let replicated_feed = router.link().feed(worker.id());
        if feed == FeedState::None
            && let Some(replicated) = &replicated_feed
        {
            feed = if replicated.is_complete {
                FeedState::Complete
            } else {
                FeedState::Partial
            };
        }

        // Interpreting a cache layout with several attention groups or tiers can require extra settings.
        let layout = replicated_feed.and_then(|replicated| replicated.layout.clone());
        let description = worker.description();
        let base_model = description.base();
        let settings = base_model.map(|model| router.config().reuse_settings(model));
        let missing_rule = layout
            .as_ref()
            .and_then(|layout| UnknownRule::of(layout, &settings?));

        // The base model is unknown until the worker responds.
        let mut advice = match base_model {
            Some(_) => engine_advice(description.engine, &diagnosis),
            None => Vec::new(),
        };
        if description.serves_nothing {
            advice.push("the engine has no model to serve, so it gets no requests".to_owned());
        }
        let has_admission_control =
            base_model.is_some_and(|model| !is_admission_control_off(&router.config(), model));
        if has_admission_control && let Some(report) = worker.last_report() {
            advice.extend(admission_advice(description.engine, &report));
        }

        let failing_probes = worker
            .probe_failures()
            .into_iter()
            .filter_map(|(probe, failure)| {
                Some(probe.describe(&failure.error?, description.engine))
            })
            .collect();

        Self {
            lanes: layout.map(|layout| layout.to_string()),
            unknown_rule: missing_rule.map(|rule| rule.advice().to_owned()),
            view: WorkerView::new(router, worker, overdue),
            models: description.models.iter().map(ModelCard::id).collect(),
            context_tokens: description.context_tokens,
            engine: description.engine.name.to_owned(),
            slots: description.slots,
            unknown: unknown_facts(router, worker),
            advice,
            boot_id: worker.last_report().map(|report| report.boot_id),
            drained: matches!(
                router.eligibility(worker),
                Err(Ineligible::Drained | Ineligible::Disabled)
            ),
            is_in_maintenance: router.is_in_maintenance(worker),
            is_stalled: worker.health().is_stalled(),
            is_failing: worker.lasting_failure(router.clock().now()).is_some(),
            is_disputed: worker.is_disputed(router.clock().now()),
            lacks_prefix_cache: worker.lacks_prefix_cache(),
            failing_probes,
            feed,
            is_feed_late: feed != FeedState::None && !worker.has_current_events(),
            lowered_percent: worker.lowered_percent().into(),
            block_tokens: worker.event_block_tokens(),
            remedy: diagnosis.mismatch.map_or("", Mismatch::remedy).to_owned(),
            diagnosis,
        }
    }
}

/// Lists what the gateway does not know about a worker. Each entry completes the sentence "The gateway does not know
/// …".
fn unknown_facts(router: &Router, worker: &Worker) -> Vec<String> {
    // Before the first probe, nearly everything is unknown and the list would be noise.
    let Some(report) = worker.last_report() else {
        return Vec::new();
    };
    let description = worker.description();
    let configured_capacity = router.config().worker_capacity_tokens;

    let mut facts = Vec::new();
    if description.context_tokens.is_none() {
        facts.push("its context length, so long prompts are not sent elsewhere: set the worker's `context_tokens`");
    }
    if description.slots.is_none() && report.requests.is_none() {
        facts.push("its slots, so requests queue in the engine instead of the gateway: set the worker's `slots`");
    }
    if configured_capacity.is_none() && report.capacity_tokens.is_none() {
        facts.push("its cache size, so evictions are not predicted: set engines.capacity_tokens");
    }
    let has_counters =
        report.queried_tokens.is_some() || report.progress.is_some() || report.prompt_tokens > 0;
    if counted_restarts(&report.boot_id).is_some() && !has_counters {
        facts.push("its restarts, so its coverage stays stale after a restart until it expires");
    }
    facts.into_iter().map(str::to_owned).collect()
}

/// Returns the notes about an engine that apply to a worker with this diagnosis.
fn engine_advice(engine: &EngineKind, diagnosis: &Diagnosis) -> Vec<String> {
    let mut notes = Vec::new();
    if diagnosis.requests > 0 && diagnosis.reported == 0 {
        let explanation = engine.advice.cached_tokens;
        notes.push(format!(
            "the engine has never reported cached tokens: {explanation}"
        ));
    }
    notes.extend(engine.advice.caveat.map(str::to_owned));
    notes
}

/// Explains which metrics closed-loop admission control lacks, and what to do. Returns `None` if it lacks none.
fn admission_advice(engine: &EngineKind, report: &Report) -> Option<String> {
    if report.supports_feedback() {
        return None;
    }

    let mut missing = Vec::new();
    if report.kv_usage_ppm.is_none() {
        missing.push("KV usage gauge");
    }
    if report.requests.is_none() {
        missing.push("request gauges");
    }
    if report.queried_tokens.is_none() {
        missing.push("prefix cache counters");
    }

    let remedy = if engine.reports.can_support_feedback() {
        format!(
            "if this lasts after the worker has served a request, {}, and check that no proxy filters /metrics",
            engine.advice.metrics
        )
    } else {
        "check that engines.capacity_tokens is the real cache size, and compare the throughput with \
         `admission_control` on and off"
            .to_owned()
    };
    Some(format!(
        "admission control falls back to Covey's own prediction, because metrics are missing ({}): {remedy}",
        missing.join(", ")
    ))
}

/// A pool's size, queue and tokenization settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PoolDetails {
    /// The base model, or `*` for workers that report none.
    pub model: String,
    /// The model's adapters and aliases.
    pub other_names: Vec<String>,
    /// The number of workers.
    pub workers: usize,
    /// The number of workers that can take requests.
    pub eligible_workers: usize,
    /// The number of requests queued at this gateway.
    pub waiting_requests: usize,
    /// How many of the queued requests need KV cache headroom. The rest only need a free slot.
    #[serde(default)]
    pub waiting_for_kv_cache: usize,
    /// The percentage of the KV caches that live conversations occupy. `None` if admission control does not measure it.
    #[serde(default)]
    pub working_set_percent: Option<u64>,
    /// Whether admission control is on for the model.
    #[serde(default)]
    pub has_admission_control: bool,
    /// Whether the gateway has a tokenizer for the model.
    pub tokenizer: bool,
    /// The block size used for cache lookups, if known.
    pub block_tokens: Option<u32>,
    /// The block size configured in `tokens.block_tokens`.
    pub flag: Option<u32>,
    /// The number of workers whose KV events report a block size.
    pub learned_from: usize,
    /// The mean text length of 100 tokens, learned from the usage that workers report.
    pub bytes_per_100_tokens: u64,
}

impl PoolDetails {
    /// Describes a router's pools, sorted by name.
    #[must_use]
    pub fn list(router: &Router) -> Vec<Self> {
        let fleet = router.fleet_snapshot();
        let mut details = Vec::new();

        for pool in fleet.models().pools() {
            let cards = fleet.models().iter().map(|model| model.card());
            let adapters_and_aliases =
                cards.filter(|card| card.base == *pool.name() && card.name != card.base);
            let workers = fleet.resolve(pool.workers());
            let eligible = workers
                .clone()
                .filter(|worker| router.eligibility(worker).is_ok());

            details.push(Self {
                model: ModelCard::base(pool.name()).id(),
                other_names: adapters_and_aliases.map(ModelCard::id).collect(),
                workers: pool.workers().len(),
                eligible_workers: eligible.count(),
                waiting_requests: pool.waiting(),
                waiting_for_kv_cache: pool.waiting_for_headroom(),
                working_set_percent: router
                    .working_set_ratio(pool)
                    .map(|fraction| (fraction * 100.0).round() as u64),
                has_admission_control: !is_admission_control_off(&router.config(), pool.name()),
                tokenizer: pool.tokenizer().is_some(),
                block_tokens: pool.token_keyspace().map(|keyspace| keyspace.block_units),
                flag: router.config().tokens.block_tokens,
                learned_from: workers
                    .filter_map(|worker| worker.event_block_tokens())
                    .count(),
                bytes_per_100_tokens: (pool.bytes_per_token() * 100.0).round() as u64,
            });
        }
        details
    }
}

/// The result of the KV event self-check for one pool and one kind of request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SelfCheckView {
    /// The pool's base model.
    pub model: String,
    /// The kind of request that was checked.
    pub kind: String,
    /// `passed` or `failed`.
    pub state: String,
    /// The number of checks that passed.
    pub passed: u64,
    /// The number of checks that failed.
    pub failed: u64,
    /// The likely cause, if the state is `failed`.
    pub cause: Option<Mismatch>,
    /// The observation that points to the cause.
    pub evidence: String,
    /// How to fix the cause.
    pub remedy: String,
}

impl SelfCheckView {
    /// Returns one result for each kind of request that has been checked in a pool.
    pub fn for_pool(pool: &Arc<Pool>) -> impl Iterator<Item = Self> {
        pool.checks().map(|(kind, result)| {
            let cause = result.state.cause();
            Self {
                model: ModelCard::base(pool.name()).id(),
                kind: kind.to_string(),
                state: result.state.name().to_owned(),
                passed: result.passed,
                failed: result.failed,
                cause,
                evidence: result.evidence,
                remedy: cause.map_or("", Mismatch::remedy).to_owned(),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use covey_router::engine::Requests;

    use covey_router::engine::SGLANG;

    use super::*;

    #[test]
    fn admission_advice_names_only_the_missing_metrics() {
        let mut report = Report {
            requests: Some(Requests::default()),
            kv_usage_ppm: Some(0),
            ..Report::default()
        };
        let advice = admission_advice(&SGLANG, &report).expect("a metric is missing");
        assert!(advice.contains("(prefix cache counters)"), "{advice}");
        assert!(advice.contains("--enable-metrics"), "{advice}");

        report.queried_tokens = Some(0);
        assert_eq!(admission_advice(&SGLANG, &report), None);
    }

    #[test]
    fn a_stopped_worker_needs_attention_unless_an_operator_has_drained_it() {
        let mut worker = WorkerDetails::default();
        worker.view.up = Some(false);
        worker.drained = true;
        assert!(worker.needs_attention(), "a pod that is not ready");

        worker.is_in_maintenance = true;
        assert!(!worker.needs_attention());
    }

    #[test]
    fn the_flattened_parts_of_a_worker_share_no_key() {
        let mut worker = WorkerDetails::default();
        (worker.view.requests, worker.diagnosis.requests) = (1, 2);
        let json = serde_json::to_string(&worker).expect("plain data");
        assert_eq!(serde_json::from_str(&json).ok(), Some(worker));
    }
}
