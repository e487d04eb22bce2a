//! `/doctor`: models without workers, workers that cannot work, and the probable cause of wrong
//! predictions. That cause is found by [`covey::fleet::Detector`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use covey::fleet::{Diagnosis, FeedState, Mismatch, ModelCard, Models, Pool};
use covey::{ANY_MODEL, Router, Worker};
use serde::{Deserialize, Serialize};

use super::Assessment;
use crate::app::Gateway;
use crate::app::clock::unix_ms;
use crate::config::Config;
use crate::dashboard::History;
use crate::status::Incident;

/// Tokenizer and block size of a pool.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelDoctor {
    /// Its base model.
    pub model: String,
    /// Number of its workers.
    #[serde(default)]
    pub workers: usize,
    /// Whether prompts of text can be converted to token ids.
    pub tokenizer: bool,
    /// Block size of lookups in tokens; `None` if unknown.
    pub block_tokens: Option<u32>,
    /// Block size in the setting `tokens.block_tokens`.
    pub flag: Option<u32>,
    /// Number of workers that report the block size in their events.
    pub learned_from: usize,
    /// Mean size of 100 tokens in its texts, as learned from the reported usage, in bytes.
    #[serde(default)]
    pub bytes_per_100_tokens: u64,
}

/// Result of the self-check of KV events for a pool and a kind of request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckDoctor {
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

impl CheckDoctor {
    fn all(pool: &Arc<Pool>) -> impl Iterator<Item = Self> {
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

/// Predictions for a worker.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerDoctor {
    /// ID of the worker.
    pub worker: String,
    /// Its models and adapters. Empty until it has answered; `*` if it reports none.
    #[serde(default)]
    pub models: Vec<String>,
    /// Its context length.
    pub context_tokens: Option<u64>,
    /// Why it gets no requests; `None` if it is eligible.
    pub ineligible: Option<String>,
    /// Whether it has requests and computes nothing.
    #[serde(default)]
    pub is_stalled: bool,
    /// Whether this gateway can reach it; `None` before the first check.
    pub up: Option<bool>,
    /// Whether other gateways use its name for another worker.
    #[serde(default)]
    pub is_disputed: bool,
    /// A sentence about each optional probe that fails.
    #[serde(default)]
    pub failing_probes: Vec<String>,
    /// Completeness of its KV events.
    pub feed: FeedState,
    /// Whether it has computed prompts for which no events have arrived.
    #[serde(default)]
    pub is_feed_late: bool,
    /// Part of the predicted tokens that this gateway subtracts because of its reports, in percent.
    #[serde(default)]
    pub lowered_percent: u64,
    /// Block size by its events.
    pub block_tokens: Option<u32>,
    /// Its attention groups and memory tiers; `None` if it has one cache, or no events.
    #[serde(default)]
    pub lanes: Option<String>,
    /// Why its events cannot be used, and what to do.
    #[serde(default)]
    pub unknown_rule: Option<String>,
    /// Results of its last requests.
    #[serde(flatten)]
    pub diagnosis: Diagnosis,
    /// Action that corrects the mismatch; empty without one.
    pub remedy: String,
}

/// Predictions of a gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DoctorReport {
    /// Incidents of the whole mesh, the worst first.
    #[serde(default)]
    pub incidents: Vec<Incident>,
    /// Time of the incidents in milliseconds since 1970.
    #[serde(default)]
    pub t_ms: u64,
    /// Configuration errors.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// Models that the settings name and no worker serves.
    #[serde(default)]
    pub models_without_workers: BTreeSet<String>,
    /// All pools.
    pub models: Vec<ModelDoctor>,
    /// Results of the self-check, for the kinds of requests that were checked.
    #[serde(default)]
    pub checks: Vec<CheckDoctor>,
    /// All workers.
    pub workers: Vec<WorkerDoctor>,
    /// Number of requests that were looked up by text although there is a block size in tokens, by reason.
    pub untokenized: BTreeMap<String, u64>,
}

impl DoctorReport {
    fn of(gateway: &Gateway, assessment: Assessment) -> Self {
        let (router, config) = (gateway.router(), gateway.config());
        let roster = router.roster();
        let model = |pool: &Arc<Pool>| ModelDoctor {
            model: ModelCard::base(pool.name()).id(),
            workers: pool.workers().len(),
            tokenizer: pool.tokenizer().is_some(),
            block_tokens: pool.token_keyspace().map(|keyspace| keyspace.block_units),
            flag: config.covey.tokens.block_tokens,
            learned_from: roster
                .of(pool.workers())
                .filter_map(|worker| worker.event_block_tokens())
                .count(),
            bytes_per_100_tokens: (pool.bytes_per_token() * 100.0).round() as u64,
        };
        let untokenized = router.untokenized().filter(|(_, count)| *count > 0);
        let warnings = config.warnings().into_iter();
        Self {
            incidents: assessment.incidents,
            t_ms: assessment.t_ms,
            warnings: warnings.chain(gateway.refused_workers()).collect(),
            models_without_workers: without_workers(&config, roster.models()),
            models: roster.models().pools().map(model).collect(),
            checks: roster.models().pools().flat_map(CheckDoctor::all).collect(),
            workers: roster
                .workers()
                .map(|worker| WorkerDoctor::of(router, worker))
                .collect(),
            untokenized: untokenized
                .map(|(reason, count)| (reason.to_owned(), count))
                .collect(),
        }
    }

    /// Returns whether an operator has to act. A model without workers does not count, because it
    /// may be scaled to zero.
    pub(crate) fn needs_attention(&self) -> bool {
        !self.incidents.is_empty()
            || self.checks.iter().any(|check| check.cause.is_some())
            || self.workers.iter().any(|worker| {
                worker.up == Some(false)
                    || worker.is_stalled
                    || worker.is_disputed
                    || worker.unknown_rule.is_some()
                    || worker.diagnosis.mismatch.is_some()
            })
    }
}

/// Returns the names in the settings to which no worker responds.
fn without_workers(config: &Config, models: &Models) -> BTreeSet<String> {
    let covey = &config.covey;
    let listed = [&covey.models, &covey.adapters, &covey.expected_models]
        .into_iter()
        .flatten();
    let keys = covey
        .routing_mode
        .keys()
        .chain(covey.tokens.tokenizers.keys())
        .chain(covey.tokens.attention_chunks.keys());
    let names = listed.chain(keys).chain(config.aliases.values());
    let has_none = |id: &String| {
        models
            .find(Some(id))
            .is_none_or(|model| model.workers().is_empty())
    };
    names
        .filter(|name| name.as_str() != ANY_MODEL)
        .map(|name| ModelCard::base(name).id())
        .filter(has_none)
        .collect()
}

impl WorkerDoctor {
    fn of(router: &Router, worker: &Worker) -> Self {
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
            worker: worker.id().to_string(),
            models: description.models.iter().map(ModelCard::id).collect(),
            context_tokens: description.context_tokens,
            up: worker.health().is_up(),
            ineligible: router
                .eligibility(worker)
                .err()
                .map(|reason| reason.to_string()),
            is_stalled: worker.health().is_stalled(),
            is_disputed: worker.is_disputed(router.clock().now_us()),
            failing_probes: (worker.probe_failures().into_iter())
                .filter_map(|(probe, it)| Some(probe.describe(&it.error?)))
                .collect(),
            feed,
            is_feed_late: feed != FeedState::None && !worker.has_current_events(),
            lowered_percent: worker.lowered_percent().into(),
            block_tokens: worker.event_block_tokens(),
            remedy: diagnosis
                .mismatch
                .map(|mismatch| mismatch.remedy().to_owned())
                .unwrap_or_default(),
            diagnosis,
        }
    }
}

pub(super) async fn serve(
    State((gateway, history)): State<(Arc<Gateway>, Arc<History>)>,
) -> Json<DoctorReport> {
    let assessment = Assessment::of(history.latest().as_deref(), unix_ms());
    Json(DoctorReport::of(&gateway, assessment))
}
