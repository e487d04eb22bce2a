//! The mesh health summary that `/mesh` and `/doctor` report, taken from the latest dashboard snapshot.
//!
//! There are two verdicts: whether requests are being served, and whether the gateways' replicas have converged. Both
//! are `unknown` without a recent snapshot, because missing data must never look healthy (I12).

use std::collections::BTreeMap;

use covey_status::text::duration;
use covey_status::{
    FeedCounts, GatewayView, Incident, MeshSnapshot, ModelView, ResultsView, SILENT_MS_MAX,
    Serving, ServingView, TenantView, Verdict, ZoneView,
};
use serde::{Deserialize, Serialize};

/// The state of the whole mesh as one gateway sees it. Timestamps are Unix times in milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Assessment {
    /// When the snapshot was taken.
    pub t_ms: u64,
    /// Whether the replicas have converged.
    pub verdict: Verdict,
    /// Reason for `verdict`.
    #[serde(rename = "why")]
    pub reason: String,
    /// When `verdict` last changed.
    pub since_ms: u64,
    /// Whether requests are served.
    pub serving: ServingView,
    /// All current problems, most severe first.
    pub incidents: Vec<Incident>,
    /// Recent throughput, latency and cache statistics over all requests.
    pub results: ResultsView,
    /// Pools with their results and cache curves.
    pub models: Vec<ModelView>,
    /// The tenants with the most requests in flight.
    pub tenants: Vec<TenantView>,
    /// Request statistics by worker ID. Failing and slow workers come first.
    pub worker_results: Vec<(String, ResultsView)>,
    /// Each gateway's state group, if known. Gateways in one group have equal replicas, apart from updates in flight.
    pub groups: BTreeMap<String, u32>,
    /// Worker counts by the state of their KV event feed.
    pub feeds: FeedCounts,
    /// The zones, sorted by name. Empty if no gateway or worker has one.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub zones: Vec<ZoneView>,
    /// The fraction of the last minute's requests that a worker in another zone served.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub spillover_ratio: Option<f64>,
}

impl Assessment {
    /// Summarizes `snapshot`. The verdicts are `unknown` if it is missing, or stale at `now_ms`.
    pub(crate) fn from_snapshot(snapshot: Option<&MeshSnapshot>, now_ms: u64) -> Self {
        let Some(snapshot) = snapshot else {
            return Self::unknown("the gateway has just started".to_owned());
        };

        let age_ms = now_ms.saturating_sub(snapshot.t_ms);
        if age_ms > SILENT_MS_MAX {
            let age = duration(age_ms);
            return Self::unknown(format!("the gateway's latest snapshot is {age} old"));
        }

        let group = |row: &GatewayView| Some((row.name.clone(), row.group?));
        Self {
            t_ms: snapshot.t_ms,
            verdict: snapshot.verdict.state,
            reason: snapshot.verdict.reason.clone(),
            since_ms: snapshot.verdict.since_ms,
            serving: snapshot.serving.clone(),
            incidents: snapshot.incidents.clone(),
            results: snapshot.results.clone(),
            models: snapshot.models.clone(),
            tenants: snapshot.tenants.clone(),
            worker_results: snapshot
                .workers
                .iter()
                .filter_map(|worker| Some((worker.view.id.clone(), worker.results.clone()?)))
                .collect(),
            groups: snapshot.gateways.iter().filter_map(group).collect(),
            feeds: snapshot.feeds,
            zones: snapshot.zones.clone(),
            spillover_ratio: snapshot.spillover_ratio,
        }
    }

    /// Returns whether the mesh has converged, has no incidents, and is not failing requests.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        let is_failing = matches!(self.serving.verdict, Serving::Failing | Serving::Outage);
        self.verdict == Verdict::Converged && self.incidents.is_empty() && !is_failing
    }

    fn unknown(message: String) -> Self {
        Self {
            serving: ServingView {
                reason: message.clone(),
                ..ServingView::default()
            },
            reason: message,
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn converged() -> MeshSnapshot {
        let mut snapshot = MeshSnapshot::default();
        (snapshot.verdict.state, snapshot.serving.verdict) = (Verdict::Converged, Serving::Served);
        snapshot
    }

    #[test]
    fn a_missing_or_stale_snapshot_is_unknown() {
        assert!(Assessment::from_snapshot(Some(&converged()), SILENT_MS_MAX).is_healthy());
        for snapshot in [None, Some(&converged())] {
            let it = Assessment::from_snapshot(snapshot, SILENT_MS_MAX + 1);
            assert_eq!(it.verdict, Verdict::Unknown);
            assert!(it.serving.verdict == Serving::Unknown && !it.is_healthy());
        }
    }

    #[test]
    fn a_converged_mesh_is_not_fine_with_an_incident_or_failing_requests() {
        let (mut failing, mut with_incident) = (converged(), converged());
        failing.serving.verdict = Serving::Outage;
        with_incident.incidents.push(Incident::default());
        for snapshot in [failing, with_incident] {
            assert!(!Assessment::from_snapshot(Some(&snapshot), 0).is_healthy());
        }
    }
}
