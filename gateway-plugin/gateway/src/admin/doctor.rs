//! `/doctor`: models without workers, workers that cannot work, and the probable cause of wrong
//! predictions. That cause is found by [`covey_router::fleet::Detector`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use covey::ANY_MODEL;
use covey_router::fleet::{ModelCard, Models};
use covey_status::{Incident, PoolDetails, SelfCheckView, WorkerDetails};
use serde::{Deserialize, Serialize};

use super::Assessment;
use crate::clock::unix_ms;
use crate::config::Config;
use crate::dashboard::History;
use crate::gateway::Gateway;

/// Predictions of a gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DoctorReport {
    /// Incidents of the whole mesh, the worst first.
    pub incidents: Vec<Incident>,
    /// Time of the incidents in milliseconds since 1970.
    pub t_ms: u64,
    /// Configuration errors.
    pub warnings: Vec<String>,
    /// Models that the settings name and no worker serves.
    pub models_without_workers: BTreeSet<String>,
    /// All pools.
    pub models: Vec<PoolDetails>,
    /// Results of the self-check, for the kinds of requests that were checked.
    pub checks: Vec<SelfCheckView>,
    /// All workers.
    pub workers: Vec<WorkerDetails>,
    /// Number of requests that were looked up by text although there is a block size in tokens, by reason.
    pub untokenized: BTreeMap<String, u64>,
}

impl DoctorReport {
    fn of(gateway: &Gateway, history: &History) -> Self {
        let assessment = Assessment::of(history.latest().as_deref(), unix_ms());
        let (router, config) = (gateway.router(), gateway.config());
        let roster = router.roster();
        let untokenized = router.untokenized().filter(|(_, count)| *count > 0);
        let warnings = config.warnings().into_iter();
        Self {
            incidents: assessment.incidents,
            t_ms: assessment.t_ms,
            warnings: warnings
                .chain(gateway.lifecycle.refused_workers())
                .collect(),
            models_without_workers: without_workers(&config, roster.models()),
            models: PoolDetails::of_all(router),
            checks: roster
                .models()
                .pools()
                .flat_map(SelfCheckView::of_pool)
                .collect(),
            workers: WorkerDetails::of_all(router, &history.overdue_workers()),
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
            || self.workers.iter().any(WorkerDetails::needs_attention)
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
    let allowed = config.keys.iter().flat_map(|key| &key.models).flatten();
    let allowed = allowed.filter(|name| !config.aliases.contains_key(*name));
    names
        .filter(|name| name.as_str() != ANY_MODEL)
        .map(|name| ModelCard::base(name).id())
        .chain(allowed.cloned())
        .filter(has_none)
        .collect()
}

pub(super) async fn serve(
    State((gateway, history)): State<(Arc<Gateway>, Arc<History>)>,
) -> Json<DoctorReport> {
    Json(DoctorReport::of(&gateway, &history))
}
