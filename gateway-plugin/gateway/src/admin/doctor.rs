//! The `/doctor` endpoint, which supplies the diagnostics for `covey doctor`.
//!
//! The report covers models without workers, unhealthy workers, and the likely cause of mispredicted cache hits, as
//! diagnosed by [`covey_router::prediction::Detector`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use covey::ANY_MODEL;
use covey_dashboard::History;
use covey_router::workers::{ModelCard, Models};
use covey_status::text::duration;
use covey_status::{GatewayView, Incident, PoolDetails, SelfCheckView, WorkerDetails};
use serde::{Deserialize, Serialize};

use super::{Assessment, settings};
use crate::clock::unix_ms;
use crate::config::Config;
use crate::gateway::Gateway;
use crate::proxy::isolation::timing_warnings;
use crate::reload::cache_size_warning;

/// A wall clock that is further than this from the median gets a hint.
const CLOCK_ERROR_MS_MAX: u64 = 1_000;

/// One gateway's diagnostics.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DoctorReport {
    /// Incidents across the mesh, most severe first.
    pub incidents: Vec<Incident>,
    /// When the incidents were observed, as Unix time in milliseconds.
    pub t_ms: u64,
    /// Configuration problems that do not affect the exit status of `covey doctor`.
    pub warnings: Vec<String>,
    /// Observations that may have a harmless explanation. They do not affect the exit status either.
    #[serde(default)]
    pub hints: Vec<String>,
    /// Models that appear in the configuration, but that no worker serves.
    pub models_without_workers: BTreeSet<String>,
    /// All pools.
    pub models: Vec<PoolDetails>,
    /// Self-check results by request kind. The self-check verifies that KV events match the gateway's tokenization.
    pub checks: Vec<SelfCheckView>,
    /// All workers.
    pub workers: Vec<WorkerDetails>,
    /// Requests that could not be tokenized and fell back to a text lookup, counted by reason.
    pub untokenized: BTreeMap<String, u64>,
}

impl DoctorReport {
    /// Gathers the diagnostics from the router and the latest snapshot.
    fn collect(gateway: &Gateway, history: &History) -> Self {
        let snapshot = history.latest();
        let assessment = Assessment::from_snapshot(snapshot.as_deref(), unix_ms());
        let gateways = snapshot.iter().flat_map(|snapshot| &snapshot.gateways);
        let router = gateway.router();
        let config = gateway.config();
        let fleet = router.fleet_snapshot();
        let untokenized = router.untokenized().filter(|(_, count)| *count > 0);
        let rank_warnings = fleet.workers().filter_map(|worker| {
            let warning = worker.ranks_warning()?;
            Some(format!("worker {}: {warning}", worker.id()))
        });
        let found = gateway.services.found.lock().clone();

        // Some engines state their slots themselves, which the settings do not show.
        let mut warnings = config.warnings();
        let has_stated_slots = fleet
            .workers()
            .any(|worker| worker.description().slots.is_some());
        if has_stated_slots
            && let Some(warning) = config.hidden_queue_warning()
            && !warnings.contains(&warning)
        {
            warnings.push(warning);
        }

        Self {
            incidents: assessment.incidents,
            t_ms: assessment.t_ms,
            hints: assessment
                .models
                .into_iter()
                .filter_map(|model| model.surplus_hits_hint)
                .chain(gateways.filter_map(wrong_clock_hint))
                .collect(),
            warnings: warnings
                .into_iter()
                .chain(config.workers.refusal_warnings(&found))
                .chain(config.workers.zone_clashes(&found))
                .chain(gateway.lifecycle.refused_workers())
                .chain(settings::restart_notes(&settings::awaiting_restart(
                    gateway,
                )))
                .chain(cache_size_warning(router))
                .chain(rank_warnings)
                .chain(timing_warnings(&config, router))
                .collect(),
            models_without_workers: models_without_workers(&config, fleet.models()),
            models: PoolDetails::list(router),
            checks: fleet
                .models()
                .pools()
                .flat_map(SelfCheckView::for_pool)
                .collect(),
            workers: WorkerDetails::list(router, &history.overdue_workers()),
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

/// Describes a gateway whose wall clock is wrong. Routing uses mesh time, so only people are misled.
fn wrong_clock_hint(gateway: &GatewayView) -> Option<String> {
    let ahead_ms = gateway.clock_ahead_ms?;
    if gateway.left || ahead_ms.unsigned_abs() <= CLOCK_ERROR_MS_MAX {
        return None;
    }

    let direction = if ahead_ms > 0 { "ahead of" } else { "behind" };
    Some(format!(
        "the clock on {} is {} {direction} the other gateways' clocks. Routing is not affected, but its logs and \
         dashboard show the wrong time; check the machine's time synchronization (NTP)",
        gateway.name,
        duration((ahead_ms.unsigned_abs() + 500) / 1_000 * 1_000)
    ))
}

/// Returns the models that are mentioned anywhere in the configuration but have no worker, which may indicate a typo.
fn models_without_workers(config: &Config, models: &Models) -> BTreeSet<String> {
    let covey = &config.covey;
    let configured = [&covey.models, &covey.adapters, &covey.expected_models]
        .into_iter()
        .flatten()
        .chain(covey.routing_mode.keys())
        .chain(covey.tokens.tokenizers.keys())
        .chain(covey.tokens.attention_chunks.keys())
        .chain(config.aliases.values())
        .filter(|name| name.as_str() != ANY_MODEL)
        .map(|name| ModelCard::base(name).id());

    // An API key's allowlist may contain model aliases, whose targets are already included above.
    let allowlisted = config
        .keys
        .iter()
        .flat_map(|key| &key.models)
        .flatten()
        .filter(|name| !config.aliases.contains_key(*name));

    configured
        .chain(allowlisted.cloned())
        .filter(|id| {
            models
                .find(Some(id))
                .is_none_or(|model| model.workers().is_empty())
        })
        .collect()
}

pub(super) async fn serve(
    State((gateway, history)): State<(Arc<Gateway>, Arc<History>)>,
) -> Json<DoctorReport> {
    Json(DoctorReport::collect(&gateway, &history))
}
