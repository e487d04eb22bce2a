//! [`SnapshotBuilder`] combines the gateways' reports into a [`MeshSnapshot`].
//!
//! Every gateway sends its peers a *report* about itself once a second. The *viewer* is the gateway that builds the
//! snapshot. Its local status is fresher than any report, so it takes precedence. A replica's *lag* is the number of
//! ops (replicated updates) that it is missing, or how long it has been missing them.
//!
//! The builder remembers earlier snapshots to derive durations, rates and events. It never reads a clock.

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_crdt::id::WorkerId;
use covey_mesh::status::Status;
use covey_mesh::summary::{DELAY_BOUNDS_MS, MeshView};

use super::assessor::{Assessor, Evidence, Viewer};
use super::convergence::peer_rtt_us;
use super::findings::links::Links;
use super::gateway_health::HealthView;
use super::groups::{self, Comparison};
use super::network::{NetworkMeter, NetworkView};
use super::reports::Reporter;
use super::results::MINUTE_MS;
use super::worker::WorkerView;
use super::{
    Baseline, FaultView, GatewayView, LAST_SEEN_MS_MAX, LinkView, MeshSnapshot, ModelView,
    REPORT_MS_MAX, SCHEMA, Scope, ServingView, Source, VERSION, Verdict, VerdictView,
    WorkerResults, events, gateways, workers, zones,
};
use crate::findings::settings::SettingsComparison;

/// The data that a snapshot is built from.
#[derive(Debug)]
pub struct SnapshotInput<'a> {
    /// The snapshot's timestamp, in milliseconds.
    pub t_ms: u64,
    /// Where the snapshot comes from.
    pub source: Source,
    /// The gateway that builds the snapshot, or `None` for the simulator's global view.
    pub viewer: Option<Viewer<'a>>,
    /// The latest report from each gateway.
    pub view: &'a MeshView,
    /// The name and replica ID of each stopped gateway (simulator only).
    pub stopped: &'a [(String, String)],
    /// The workers as the local router sees them.
    pub workers: &'a BTreeMap<WorkerId, WorkerView>,
    /// The pools as the local router sees them.
    pub pools: &'a [ModelView],
    /// The currently injected faults (simulator only).
    pub faults: Vec<FaultView>,
}

/// Builds the sequence of snapshots for one gateway or one simulation.
#[derive(Debug, Default)]
pub struct SnapshotBuilder {
    /// The sequence number of the previous snapshot.
    seq: u64,
    /// The previous snapshot, without worker coverage.
    previous: Option<MeshSnapshot>,
    assessor: Assessor,
    network: NetworkMeter,
    worker_changes: events::WorkerChanges,
    coverage_losses: events::CoverageLosses,
    settings: SettingsComparison,
    /// When the replicas were last known to be in sync.
    converged_ms: Option<u64>,
}

impl SnapshotBuilder {
    /// Creates a builder whose first snapshot has the sequence number `seq + 1`.
    #[must_use]
    pub fn after(seq: u64) -> Self {
        Self {
            seq,
            ..Self::default()
        }
    }

    /// Sets the gateways' encoded [`SettingsReport`](crate::SettingsReport)s for the following snapshots.
    pub fn set_settings(&mut self, reports: Vec<Arc<[u8]>>) {
        self.settings.update(reports);
    }

    /// Builds the next snapshot.
    pub fn snapshot(&mut self, input: SnapshotInput<'_>) -> MeshSnapshot {
        let status = input.viewer.map(|viewer| viewer.status);
        let silent_ms = input.viewer.map_or(0, |viewer| viewer.silent_ms);

        let mut gateways = gateways::rows(input.view, status, input.stopped);
        gateways::set_links(&mut gateways, input.view, status);
        if let Some(previous) = &self.previous {
            self.assessor.now_ms += input.t_ms.saturating_sub(previous.t_ms);
            gateways::keep_zones(&mut gateways, &previous.gateways);
        }

        // Group the gateways whose replicas are in sync with each other.
        let has_fresh_state: Vec<bool> = gateways
            .iter()
            .map(|row| is_state_fresh(row, input.viewer.as_ref()))
            .collect();
        let ungrouped = gateways.clone();
        let diverged = groups::set_groups(&mut gateways, &has_fresh_state, |one, other| {
            compare_replicas(&ungrouped, one, other, status)
        });

        let has_fresh_report: Vec<bool> = gateways
            .iter()
            .map(|row| is_report_fresh(row, silent_ms))
            .collect();
        self.network
            .complete_links(self.assessor.now_ms, &mut gateways, &has_fresh_report);
        let links = Links::new(&gateways, &has_fresh_report);
        let reporters = reporters(&input, &gateways, &has_fresh_report);

        // Add the newly reported request results, which both the worker rows and the incidents depend on.
        let traffic = &mut self.assessor.traffic;
        traffic.read_reports(self.assessor.now_ms, &reporters);
        traffic
            .changes
            .observe_gateways(&gateways, &reporters, self.assessor.now_ms);
        traffic.update(input.t_ms, input.pools, input.workers, &input.view.loads);
        let zones = zones::rows(&gateways, &links, input.workers, &traffic.results);
        let workers = workers::rows(
            input.view,
            &gateways,
            input.workers,
            &traffic.workers,
            silent_ms,
        );

        self.assessor.update(&Evidence {
            viewer: input.viewer,
            gateways: &gateways,
            links: &links,
            reporters: &reporters,
            settings: &self.settings,
            diverged,
            pools: input.pools,
            unread: &workers.unread,
            workers: input.workers,
        });
        let verdict = self.verdict_view(input.t_ms, &links);
        let losses = self
            .coverage_losses
            .update(&gateways, &reporters, input.t_ms);

        let healths: Vec<HealthView> = gateways
            .iter()
            .enumerate()
            .map(|(index, row)| HealthView::new(row, index, &links, verdict.state))
            .collect();
        for (row, health) in gateways.iter_mut().zip(healths) {
            row.health = health;
        }
        if let Some(previous) = &self.previous {
            let elapsed_ms = input.t_ms.saturating_sub(previous.t_ms);
            gateways::continue_silences(&mut gateways, &previous.gateways, elapsed_ms);
        }
        let network = self
            .network
            .update(self.assessor.now_ms, &mut gateways, &has_fresh_report);

        let mut snapshot = self.assemble(input, verdict, network, gateways, workers);
        snapshot.events.extend(losses);
        if !zones.is_empty() {
            let minute = self.assessor.traffic.results.sum(None, MINUTE_MS);
            snapshot.spillover_ratio = zones::spillover_ratio(&minute);
            snapshot.zones = zones;
        }
        if let Some(previous) = &self.previous {
            let hidden = &self.assessor.hidden_symptoms;
            let events = events::between(previous, &snapshot, hidden);
            snapshot.events.extend(events);
        }
        self.previous = Some(clone_without_coverage(&mut snapshot));
        snapshot
    }

    /// Returns the request results of every worker as of the latest snapshot.
    #[must_use]
    pub fn worker_results(&self) -> WorkerResults {
        self.assessor.traffic.workers.clone()
    }

    /// Returns the usual failure rates of up to `count` pools and tenants, for a peer that has just started.
    #[must_use]
    pub fn export_baselines(&self, count: usize) -> Vec<(Scope, Baseline)> {
        self.assessor.surges.export(count)
    }

    /// Adopts a peer's baselines, so that failures that began before this gateway started are not taken for normal.
    pub fn import_baselines(&mut self, baselines: Vec<(Scope, Baseline)>) {
        self.assessor.surges.import(baselines, self.assessor.now_ms);
    }

    /// Puts the finished parts together, and assigns the next sequence number.
    fn assemble(
        &mut self,
        input: SnapshotInput<'_>,
        verdict: VerdictView,
        network: NetworkView,
        gateways: Vec<GatewayView>,
        workers: workers::Rows,
    ) -> MeshSnapshot {
        let traffic = &self.assessor.traffic;
        let (tenants, tenants_hidden) = traffic.top_tenants();
        let serving = &self.assessor.serving;
        let serving_unchanged_ms = self.assessor.now_ms - serving.verdict.changed_ms;

        self.seq += 1;
        MeshSnapshot {
            schema: SCHEMA.to_owned(),
            version: VERSION,
            seq: self.seq,
            t_ms: input.t_ms,
            source: input.source,
            serving: ServingView {
                verdict: serving.verdict.value,
                reason: serving.reason.clone(),
                since_ms: input.t_ms.saturating_sub(serving_unchanged_ms),
            },
            verdict,
            network,
            incidents: self.assessor.incidents(input.t_ms),
            results: traffic.total.clone(),
            models: traffic.models.clone(),
            tenants,
            tenants_hidden,
            zones: Vec::new(),
            spillover_ratio: None,
            gateways,
            workers: workers.shown,
            workers_hidden: workers.hidden,
            feeds: workers.feeds,
            faults: input.faults,
            propagation_bounds_ms: DELAY_BOUNDS_MS.to_vec(),
            events: self.worker_changes.update(input.workers, input.t_ms),
        }
    }

    /// Returns the assessor's verdict on whether the replicas are in sync, with the numbers that support it.
    fn verdict_view(&mut self, t_ms: u64, links: &Links<'_>) -> VerdictView {
        let stable_verdict = &self.assessor.mesh.verdict;
        let verdict = stable_verdict.value;
        let unchanged_ms = self.assessor.now_ms - stable_verdict.changed_ms;

        // Hysteresis keeps showing "converged" through brief problems, but those moments do not count as in sync.
        if verdict == Verdict::Converged && stable_verdict.is_current() {
            self.converged_ms = Some(t_ms);
        }

        VerdictView {
            state: verdict,
            reason: self.assessor.mesh.reason.clone(),
            since_ms: t_ms.saturating_sub(unchanged_ms),
            converged_ms: self.converged_ms,
            seen: links.reachable_count() as u64,
            missing: links.unreachable().count() as u64,
        }
    }
}

/// Clones a snapshot except for the workers' coverage, which makes up most of its size and never causes an event. The
/// original is unchanged on return.
fn clone_without_coverage(snapshot: &mut MeshSnapshot) -> MeshSnapshot {
    let coverages: Vec<_> = snapshot
        .workers
        .iter_mut()
        .map(|worker| std::mem::take(&mut worker.coverage))
        .collect();
    let clone = snapshot.clone();

    for (worker, coverage) in snapshot.workers.iter_mut().zip(coverages) {
        worker.coverage = coverage;
    }
    clone
}

/// Returns the gateways that have fresh routing statistics (request results, problems and settings).
fn reporters<'a>(
    input: &SnapshotInput<'a>,
    rows: &'a [GatewayView],
    has_fresh_report: &[bool],
) -> Vec<Reporter<'a>> {
    let viewer_stats = input.viewer.and_then(|viewer| viewer.stats);
    let reports = &input.view.gateways;

    let mut reporters = Vec::new();
    for (row, &is_fresh) in rows.iter().zip(has_fresh_report) {
        let name = row.name.as_str();
        let zone = row.zone.as_deref();
        if row.me
            && let Some(stats) = viewer_stats
        {
            reporters.push(Reporter { name, zone, stats });
        } else if is_fresh
            && let Some(report) = reports.iter().find(|report| report.name.as_str() == name)
            && let Some(stats) = &report.summary.routing
        {
            reporters.push(Reporter { name, zone, stats });
        }
    }
    reporters
}

/// Returns whether a gateway's report is recent enough to use. The row's age was measured `silent_ms` ago.
fn is_report_fresh(row: &GatewayView, silent_ms: u64) -> bool {
    !row.left
        && row
            .age_ms
            .is_some_and(|age_ms| age_ms + silent_ms <= REPORT_MS_MAX)
}

/// Returns whether what we know about a gateway's replica is recent enough to compare it with other replicas.
fn is_state_fresh(row: &GatewayView, viewer: Option<&Viewer<'_>>) -> bool {
    // In the simulator's global view, every running gateway has a current report.
    let Some(viewer) = viewer else {
        return row.age_ms.is_some();
    };
    if row.me {
        return viewer.silent_ms <= REPORT_MS_MAX;
    }

    let peers = &viewer.status.peers;
    let Some(peer) = peers.iter().find(|peer| peer.name == row.name) else {
        return false;
    };
    peer.linked && !peer.left && peer.last_seen_ms.is_some_and(|ms| ms <= LAST_SEEN_MS_MAX)
}

/// Compares the replicas of the gateways at two indices, taking the lag in both directions into account.
fn compare_replicas(
    rows: &[GatewayView],
    one: usize,
    other: usize,
    viewer: Option<&Status>,
) -> Comparison {
    let forward = freshest_link(rows, one, other, viewer);
    let backward = freshest_link(rows, other, one, viewer);
    groups::compare(
        &rows[one],
        &rows[other],
        [forward.as_ref(), backward.as_ref()],
    )
}

/// Returns the link from one gateway to another. If the viewer is at either end, its status is fresher than the
/// reported link, and is used instead.
fn freshest_link(
    rows: &[GatewayView],
    from: usize,
    to: usize,
    viewer: Option<&Status>,
) -> Option<LinkView> {
    let is_from_viewer = rows[from].me;
    let peer_name = &rows[if is_from_viewer { to } else { from }].name;

    if (is_from_viewer || rows[to].me)
        && let Some(status) = viewer
        && let Some(peer) = status.peers.iter().find(|peer| peer.name == *peer_name)
    {
        return Some(LinkView {
            lag_ms: if is_from_viewer {
                peer.lag_ms
            } else {
                peer.their_lag_ms
            },
            linked: peer.linked,
            last_seen_ms: peer.last_seen_ms,
            rtt_us: peer_rtt_us(peer),
            ..LinkView::default()
        });
    }

    rows[from].links.get(to).copied().flatten()
}

#[cfg(test)]
mod tests;
