//! `/doctor`: models without workers, workers that cannot work, and the probable cause of wrong
//! predictions. That cause is found by [`covey::fleet::Detector`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use covey::fleet::{Diagnosis, FeedState, ModelCard, Models, Pool};
use covey::{ANY_MODEL, Router, Worker};
use covey_mesh::status::Status;
use serde::{Deserialize, Serialize};

use crate::app::Gateway;
use crate::config::Config;
use crate::status::warnings;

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
    /// Completeness of its KV events.
    pub feed: FeedState,
    /// Block size by its events.
    pub block_tokens: Option<u32>,
    /// Results of its last requests.
    #[serde(flatten)]
    pub diagnosis: Diagnosis,
    /// Action that corrects the mismatch; empty without one.
    pub remedy: String,
}

/// Predictions of a gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DoctorReport {
    /// Configuration errors.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// Models that the settings name and no worker serves.
    #[serde(default)]
    pub models_without_workers: BTreeSet<String>,
    /// All pools.
    pub models: Vec<ModelDoctor>,
    /// All workers.
    pub workers: Vec<WorkerDoctor>,
    /// Number of requests that were looked up by text although there is a block size in tokens, by reason.
    pub untokenized: BTreeMap<String, u64>,
}

impl DoctorReport {
    fn of(router: &Router, config: &Config, status: &Status) -> Self {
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
        };
        let untokenized = router.untokenized().filter(|(_, count)| *count > 0);
        let other_blocks = (router.mesh_events().of("other_block_size", "") > 0).then(|| {
"another gateway has a different setting block_bytes, so their coverage of text cannot be shared".to_owned()
});
        Self {
            warnings: warnings(status).into_iter().chain(other_blocks).collect(),
            models_without_workers: without_workers(config, roster.models()),
            models: roster.models().pools().map(model).collect(),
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
        self.workers.iter().any(|worker| {
            worker.up == Some(false)
                || worker.is_stalled
                || worker.is_disputed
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
        .chain(covey.tokens.tokenizers.keys());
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
        let feed = match router.link().feed(worker.id()) {
            Some(stored) if feed == FeedState::None && stored.is_complete => FeedState::Complete,
            Some(_) if feed == FeedState::None => FeedState::Partial,
            Some(_) | None => feed,
        };
        let description = worker.description();
        Self {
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
            feed,
            block_tokens: worker.event_block_tokens(),
            remedy: diagnosis
                .mismatch
                .map(|mismatch| mismatch.remedy().to_owned())
                .unwrap_or_default(),
            diagnosis,
        }
    }
}

pub(super) async fn serve(State(gateway): State<Arc<Gateway>>) -> Json<DoctorReport> {
    let status = gateway.status().await;
    Json(DoctorReport::of(
        gateway.router(),
        &gateway.config(),
        &status,
    ))
}
