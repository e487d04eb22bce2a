//! The workers, pools and self-checks of one router in full, for `/mesh` and `/doctor`.
//!
//! They are read for each request, so that a command shows the effect of the previous one.

use std::sync::Arc;

use covey_crdt::id::WorkerId;
use covey_router::Router;
use covey_router::engine::{EngineKind, UNTRACKED};
use covey_router::fleet::{Diagnosis, FeedState, Ineligible, Mismatch, ModelCard, Pool, Worker};
use serde::{Deserialize, Serialize};

use crate::incident::Text;
use crate::incident_kind::IncidentKind;
use crate::worker::WorkerView;

/// A worker with its description and the quality of its predictions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct WorkerDetails {
    /// Its state at this gateway.
    #[serde(flatten)]
    pub view: WorkerView,
    /// Its models and adapters. Empty until it has answered; `*` if it reports none.
    pub models: Vec<String>,
    /// Its context length.
    pub context_tokens: Option<u64>,
    /// The kind of its engine, such as `vLLM`, or `unknown`.
    pub engine: String,
    /// Number of requests that it runs at the same time, if it or the settings state it.
    pub slots: Option<u32>,
    /// What the gateway does not know about it, each with the setting or the effect.
    pub unknown: Vec<String>,
    /// What operators should know about its kind of engine.
    pub advice: Vec<String>,
    /// Boot ID of its last probe.
    pub boot_id: Option<String>,
    /// Whether it gets no new requests: it is not ready, or an operator has drained it.
    pub drained: bool,
    /// Whether it has requests and computes nothing.
    pub is_stalled: bool,
    /// Whether other gateways use its name for another worker.
    pub is_disputed: bool,
    /// A sentence about each optional probe that fails.
    pub failing_probes: Vec<String>,
    /// Completeness of its KV events.
    pub feed: FeedState,
    /// Whether it has computed prompts for which no events have arrived.
    pub is_feed_late: bool,
    /// Part of the predicted tokens that this gateway subtracts because of its reports, in percent.
    pub lowered_percent: u64,
    /// Block size by its events.
    pub block_tokens: Option<u32>,
    /// Its attention groups and memory tiers; `None` if it has one cache, or no events.
    pub lanes: Option<String>,
    /// Why its events cannot be used, and what to do.
    pub unknown_rule: Option<String>,
    /// Results of its last requests.
    #[serde(flatten)]
    pub diagnosis: Diagnosis,
    /// Action that corrects the mismatch; empty without one.
    pub remedy: String,
}

impl WorkerDetails {
    /// Returns the workers of a router in the order of its configuration. [`WorkerView::of_all`] describes `overdue`.
    #[must_use]
    pub fn of_all(router: &Router, overdue: &[WorkerId]) -> Vec<Self> {
        let of = |worker: &Arc<Worker>| Self::of(router, worker, overdue);
        router.roster().workers().map(of).collect()
    }

    /// Returns its present problems in the sentences of their incidents.
    pub fn problems(&self) -> impl Iterator<Item = Text> {
        let stalled = self.is_stalled.then_some(IncidentKind::WorkerStalled);
        let disputed = self.is_disputed.then_some(IncidentKind::WorkerDisputed);
        [stalled, disputed]
            .into_iter()
            .filter_map(|kind| kind?.describe(""))
    }

    /// Returns whether an operator has to act. Failing probes do not count, because some engines lack these routes.
    #[must_use]
    pub fn needs_attention(&self) -> bool {
        self.view.up == Some(false)
            || self.problems().next().is_some()
            || self.unknown_rule.is_some()
            || self.diagnosis.mismatch.is_some()
    }

    fn of(router: &Router, worker: &Worker, overdue: &[WorkerId]) -> Self {
        let (feed, diagnosis) = {
            let detector = worker.detector();
            (detector.feed_state(), detector.diagnose())
        };
        // Another gateway may read the events of the worker.
        let stored = router.link().feed(worker.id());
        let layout = stored.as_ref().and_then(|stored| stored.layout.clone());
        let feed = match stored {
            Some(stored) if feed == FeedState::None && stored.is_complete => FeedState::Complete,
            Some(_) if feed == FeedState::None => FeedState::Partial,
            Some(_) | None => feed,
        };
        let description = worker.description();
        let base = description.base();
        let settings = base.map(|base| router.config().reuse_settings(base));
        let unknown = layout.as_ref().and_then(|layout| settings?.lacks(layout));
        Self {
            lanes: layout.map(|layout| layout.to_string()),
            unknown_rule: unknown.map(|unknown| unknown.advice().to_owned()),
            view: WorkerView::of(router, worker, overdue),
            models: description.models.iter().map(ModelCard::id).collect(),
            context_tokens: description.context_tokens,
            engine: description.engine.name.to_owned(),
            slots: description.slots,
            unknown: unknown_facts(router, worker),
            advice: base
                .map(|_| advice(description.engine, &diagnosis))
                .unwrap_or_default(),
            boot_id: worker.last_report().map(|report| report.boot_id),
            drained: router.eligibility(worker) == Err(Ineligible::Drained),
            is_stalled: worker.health().is_stalled(),
            is_disputed: worker.is_disputed(router.clock().now_us()),
            failing_probes: (worker.probe_failures().into_iter())
                .filter_map(|(probe, it)| Some(probe.describe(&it.error?, description.engine)))
                .collect(),
            feed,
            is_feed_late: feed != FeedState::None && !worker.has_current_events(),
            lowered_percent: worker.lowered_percent().into(),
            block_tokens: worker.event_block_tokens(),
            remedy: diagnosis.mismatch.map_or("", Mismatch::remedy).to_owned(),
            diagnosis,
        }
    }
}

fn unknown_facts(router: &Router, worker: &Worker) -> Vec<String> {
    // Until the first report, nearly everything is unknown.
    let Some(report) = worker.last_report() else {
        return Vec::new();
    };
    let (description, capacity) = (worker.description(), router.config().worker_capacity_tokens);
    let facts = [
        (
            description.context_tokens.is_none(),
            "its context length, so long prompts are not sent elsewhere: set `context_tokens` of the worker",
        ),
        (
            description.slots.is_none() && report.requests.is_none(),
            "its slots, so requests wait in the engine and not in the gateway: set `slots` of the worker",
        ),
        (
            capacity.or(report.capacity_tokens).is_none(),
            "the size of its cache, so evictions are not predicted: set engines.capacity_tokens",
        ),
        (
            report.boot_id == UNTRACKED,
            "its restarts, so its coverage outlasts them until it expires",
        ),
    ];
    let unknown = facts.into_iter().filter(|(is_unknown, _)| *is_unknown);
    unknown.map(|(_, text)| text.to_owned()).collect()
}

fn advice(engine: &EngineKind, diagnosis: &Diagnosis) -> Vec<String> {
    let has_no_report = diagnosis.requests > 0 && diagnosis.reported == 0;
    let why = engine.advice.cached_tokens;
    let cached = has_no_report.then(|| format!("it has never reported cached tokens: {why}"));
    let caveat = engine.advice.caveat.map(str::to_owned);
    cached.into_iter().chain(caveat).collect()
}

/// The workers that serve one base model.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PoolDetails {
    /// The base model; `*` for workers that report none.
    pub model: String,
    /// Its adapters and second names.
    pub other_names: Vec<String>,
    /// Number of workers.
    pub workers: usize,
    /// Number of workers that can get requests.
    pub eligible_workers: usize,
    /// Number of requests that wait at this gateway.
    pub waiting_requests: usize,
    /// Those of them that need room in a cache. The others need only a slot.
    #[serde(default)]
    pub waiting_for_kv_cache: usize,
    /// Tokens of its live conversations in percent of its caches; `None` if admission does not measure them.
    #[serde(default)]
    pub working_set_percent: Option<u64>,
    /// Whether prompts of text can be converted to token ids.
    pub tokenizer: bool,
    /// Block size of lookups in tokens; `None` if unknown.
    pub block_tokens: Option<u32>,
    /// Block size in the setting `tokens.block_tokens`.
    pub flag: Option<u32>,
    /// Number of workers that report the block size in their events.
    pub learned_from: usize,
    /// Mean size of 100 tokens in its texts, as learned from the reported usage, in bytes.
    pub bytes_per_100_tokens: u64,
}

impl PoolDetails {
    /// Returns all pools of a router, sorted by name.
    #[must_use]
    pub fn of_all(router: &Router) -> Vec<Self> {
        let roster = router.roster();
        let of = |pool: &Arc<Pool>| {
            let cards = roster.models().iter().map(|model| model.card());
            let others = cards.filter(|card| card.base == *pool.name() && card.name != card.base);
            let workers = roster.of(pool.workers());
            let eligible = workers.clone().filter(|it| router.eligibility(it).is_ok());
            Self {
                model: ModelCard::base(pool.name()).id(),
                other_names: others.map(ModelCard::id).collect(),
                workers: pool.workers().len(),
                eligible_workers: eligible.count(),
                waiting_requests: pool.waiting(),
                waiting_for_kv_cache: pool.waiting_for_room(),
                working_set_percent: router
                    .working_set_share(pool)
                    .map(|share| (share * 100.0).round() as u64),
                tokenizer: pool.tokenizer().is_some(),
                block_tokens: pool.token_keyspace().map(|keyspace| keyspace.block_units),
                flag: router.config().tokens.block_tokens,
                learned_from: workers.filter_map(|it| it.event_block_tokens()).count(),
                bytes_per_100_tokens: (pool.bytes_per_token() * 100.0).round() as u64,
            }
        };
        roster.models().pools().map(of).collect()
    }
}

/// Result of the self-check of KV events for a pool and a kind of request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SelfCheckView {
    /// Base model of the pool.
    pub model: String,
    /// Class of the requests.
    pub kind: String,
    /// `passed` or `failed`.
    pub state: String,
    /// Number of checks that have passed.
    pub passed: u64,
    /// Number of checks that have failed.
    pub failed: u64,
    /// Likely cause, if the state is `failed`.
    pub cause: Option<Mismatch>,
    /// Observation that shows the cause.
    pub evidence: String,
    /// Action that corrects it.
    pub remedy: String,
}

impl SelfCheckView {
    /// Returns the results for the kinds of requests that were checked.
    pub fn of_pool(pool: &Arc<Pool>) -> impl Iterator<Item = Self> {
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
    use super::*;

    #[test]
    fn the_flattened_parts_of_a_worker_share_no_key() {
        let mut worker = WorkerDetails::default();
        (worker.view.requests, worker.diagnosis.requests) = (1, 2);
        let json = serde_json::to_string(&worker).expect("plain data");
        assert_eq!(serde_json::from_str(&json).ok(), Some(worker));
    }
}
