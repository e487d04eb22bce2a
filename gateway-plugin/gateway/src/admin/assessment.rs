//! [`Assessment`]: the verdicts, incidents and results of the last snapshot, as `/mesh` and `/doctor` report them.
//!
//! Upholds I12: without a recent snapshot, both verdicts are `unknown`.

use std::collections::BTreeMap;

use covey_status::text::duration;
use covey_status::{
    FeedCounts, GatewayView, Incident, MeshSnapshot, ModelView, ResultsView, SILENT_MS_MAX,
    Serving, ServingView, TenantView, Verdict,
};
use serde::{Deserialize, Serialize};

/// State of the whole mesh, as one gateway sees it. Times are milliseconds since 1970.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Assessment {
    /// Time of the snapshot.
    pub t_ms: u64,
    /// Whether the replicas have converged.
    pub verdict: Verdict,
    /// Reason for `verdict`.
    pub why: String,
    /// Time of the last change of `verdict`.
    pub since_ms: u64,
    /// Whether requests are served.
    pub serving: ServingView,
    /// All current problems, the worst first.
    pub incidents: Vec<Incident>,
    /// Recent results of all requests.
    pub results: ResultsView,
    /// Pools with their results and cache curves.
    pub models: Vec<ModelView>,
    /// The tenants with the most requests in flight.
    pub tenants: Vec<TenantView>,
    /// The results of the workers of the snapshot, by ID: first those that fail or are slow.
    pub worker_results: Vec<(String, ResultsView)>,
    /// State group of each gateway for which it is known. The replicas of a group are equal, except for ops in flight.
    pub groups: BTreeMap<String, u32>,
    /// Workers by the state of their feeds.
    pub feeds: FeedCounts,
}

impl Assessment {
    /// Returns the content of the last snapshot, if it is recent at `now_ms`.
    pub(crate) fn of(snapshot: Option<&MeshSnapshot>, now_ms: u64) -> Self {
        let Some(snapshot) = snapshot else {
            return Self::unknown("the gateway has just started".to_owned());
        };
        let age_ms = now_ms.saturating_sub(snapshot.t_ms);
        if age_ms > SILENT_MS_MAX {
            let age = duration(age_ms);
            return Self::unknown(format!("the last snapshot of the gateway is {age} old"));
        }
        let group = |row: &GatewayView| Some((row.name.clone(), row.group?));
        Self {
            t_ms: snapshot.t_ms,
            verdict: snapshot.verdict.word,
            why: snapshot.verdict.why.clone(),
            since_ms: snapshot.verdict.since_ms,
            serving: snapshot.serving.clone(),
            incidents: snapshot.incidents.clone(),
            results: snapshot.results.clone(),
            models: snapshot.models.clone(),
            tenants: snapshot.tenants.clone(),
            worker_results: snapshot
                .workers
                .iter()
                .filter_map(|it| Some((it.view.id.clone(), it.results.clone()?)))
                .collect(),
            groups: snapshot.gateways.iter().filter_map(group).collect(),
            feeds: snapshot.feeds,
        }
    }

    /// Returns whether the mesh has converged, has no incident, and does not fail requests.
    #[must_use]
    pub fn is_fine(&self) -> bool {
        let is_failing = matches!(self.serving.word, Serving::Failing | Serving::Outage);
        self.verdict == Verdict::Converged && self.incidents.is_empty() && !is_failing
    }

    fn unknown(why: String) -> Self {
        Self {
            serving: ServingView {
                why: why.clone(),
                ..ServingView::default()
            },
            why,
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn converged() -> MeshSnapshot {
        let mut snapshot = MeshSnapshot::default();
        (snapshot.verdict.word, snapshot.serving.word) = (Verdict::Converged, Serving::Served);
        snapshot
    }

    #[test]
    fn a_missing_or_stale_snapshot_is_unknown() {
        assert!(Assessment::of(Some(&converged()), SILENT_MS_MAX).is_fine());
        for snapshot in [None, Some(&converged())] {
            let it = Assessment::of(snapshot, SILENT_MS_MAX + 1);
            assert_eq!(it.verdict, Verdict::Unknown);
            assert!(it.serving.word == Serving::Unknown && !it.is_fine());
        }
    }

    #[test]
    fn a_converged_mesh_is_not_fine_with_an_incident_or_failing_requests() {
        let (mut failing, mut with_incident) = (converged(), converged());
        failing.serving.word = Serving::Outage;
        with_incident.incidents.push(Incident::default());
        for snapshot in [failing, with_incident] {
            assert!(!Assessment::of(Some(&snapshot), 0).is_fine());
        }
    }
}
