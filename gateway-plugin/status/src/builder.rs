//! Builds the snapshots of a source. Stores data of earlier snapshots for times, trends and events.
//!
//! The caller passes the time.

use std::collections::{BTreeMap, VecDeque};

use covey_crdt::id::WorkerId;
use covey_mesh::status::Status;
use covey_mesh::summary::{DELAY_BOUNDS_MS, MeshView};

use super::assessor::{Assessor, Evidence, Viewer};
use super::findings::links::Links;
use super::groups::{self, Pair};
use super::reports::Reporter;
use super::worker::WorkerView;
use super::{
    FaultView, GatewayView, LAST_SEEN_MS_MAX, LinkView, MeshSnapshot, ModelView, REPORT_MS_MAX,
    SCHEMA, ServingView, Source, VERSION, Verdict, VerdictView, WorkerResults, events, gateways,
    workers,
};

/// Period in milliseconds over which the decrease of the lag is measured.
const TREND_MS: u64 = 2_000;

/// Input of a snapshot.
#[derive(Debug)]
pub struct SnapshotInput<'a> {
    /// Time of the snapshot.
    pub t_ms: u64,
    /// Origin of the snapshot.
    pub source: Source,
    /// Status of the gateway; `None` in snapshots of the simulator from the reports of all gateways.
    pub viewer: Option<Viewer<'a>>,
    /// Reports of the gateways.
    pub view: &'a MeshView,
    /// Names and replica IDs of stopped gateways (simulator only).
    pub gone: &'a [(String, String)],
    /// Local data about workers.
    pub workers: &'a BTreeMap<WorkerId, WorkerView>,
    /// Local data about pools.
    pub pools: &'a [ModelView],
    /// Present faults (simulator only).
    pub faults: Vec<FaultView>,
}

/// Builds the snapshots of one source.
#[derive(Debug, Default)]
pub struct SnapshotBuilder {
    /// Number of the last snapshot.
    seq: u64,
    last: Option<MeshSnapshot>,
    assessor: Assessor,
    restarts: events::Restarts,
    converged_ms: Option<u64>,
    /// Times and values of the largest lag in ops.
    trend: VecDeque<(u64, u64)>,
}

impl SnapshotBuilder {
    /// Creates a builder whose snapshots follow the one with the number `seq`.
    #[must_use]
    pub fn after(seq: u64) -> Self {
        Self {
            seq,
            ..Self::default()
        }
    }

    /// Returns the next snapshot.
    pub fn snapshot(&mut self, input: SnapshotInput<'_>) -> MeshSnapshot {
        let status = input.viewer.map(|viewer| viewer.status);
        let mut gateways = gateways::rows(input.view, status, input.gone);
        gateways::set_links(&mut gateways, input.view, status);
        let recent: Vec<bool> = gateways
            .iter()
            .map(|row| is_recent(row, input.viewer.as_ref()))
            .collect();
        let known = gateways.clone();
        let compare = |one: usize, other: usize| compare(&known, one, other, status);
        let diverged = groups::set_groups(&mut gateways, &recent, compare);
        let silent_ms = input.viewer.map_or(0, |viewer| viewer.silent_ms);
        let has_report = |row: &GatewayView| {
            !row.left && row.age_ms.is_some_and(|ms| ms + silent_ms <= REPORT_MS_MAX)
        };
        let reports: Vec<bool> = gateways.iter().map(has_report).collect();
        let links = Links::new(&gateways, &reports);
        let last_ms = self.last.as_ref().map_or(input.t_ms, |last| last.t_ms);
        let reporters = reporters(&input, &gateways, &reports);
        let Assessor {
            now_ms, traffic, ..
        } = &mut self.assessor;
        *now_ms += input.t_ms.saturating_sub(last_ms);
        traffic.update(*now_ms, &reporters, input.pools, input.workers);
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
            reports: &reports,
            links: &links,
            reporters: &reporters,
            diverged,
            pools: input.pools,
            unread: &workers.unread,
            workers: input.workers,
        });
        let verdict = self.verdict(&input, &gateways, &recent, &links);
        let snapshot = self.assemble(input, verdict, gateways, workers);
        self.with_events(snapshot)
    }

    /// Returns the results of all workers at the time of the last snapshot.
    #[must_use]
    pub fn worker_results(&self) -> WorkerResults {
        self.assessor.traffic.workers.clone()
    }

    fn assemble(
        &mut self,
        input: SnapshotInput<'_>,
        verdict: VerdictView,
        gateways: Vec<GatewayView>,
        workers: workers::Rows,
    ) -> MeshSnapshot {
        let Assessor {
            now_ms,
            traffic,
            serving,
            ..
        } = &self.assessor;
        self.seq += 1;
        let (tenants, tenants_hidden) = traffic.keys();
        MeshSnapshot {
            schema: SCHEMA.to_owned(),
            version: VERSION,
            seq: self.seq,
            t_ms: input.t_ms,
            source: input.source,
            serving: ServingView {
                word: serving.word.value,
                why: serving.why.clone(),
                since_ms: input.t_ms.saturating_sub(now_ms - serving.word.changed_ms),
            },
            verdict,
            incidents: self.assessor.incidents(input.t_ms),
            results: traffic.results.pool_view(None),
            models: traffic.models.clone(),
            tenants,
            tenants_hidden,
            gateways,
            workers: workers.shown,
            workers_hidden: workers.hidden,
            feeds: workers.feeds,
            faults: input.faults,
            propagation_bounds_ms: DELAY_BOUNDS_MS.to_vec(),
            events: self.restarts.since_last(input.workers, input.t_ms),
        }
    }

    fn with_events(&mut self, mut snapshot: MeshSnapshot) -> MeshSnapshot {
        if let Some(last) = &self.last {
            snapshot.events.extend(events::between(last, &snapshot));
        }
        // The coverage by gateway is most of a snapshot, and causes no events.
        let coverage = snapshot
            .workers
            .iter_mut()
            .map(|row| std::mem::take(&mut row.coverage));
        let coverage: Vec<_> = coverage.collect();
        self.last = Some(snapshot.clone());
        for (row, by) in snapshot.workers.iter_mut().zip(coverage) {
            row.coverage = by;
        }
        snapshot
    }

    fn verdict(
        &mut self,
        input: &SnapshotInput<'_>,
        gateways: &[GatewayView],
        recent: &[bool],
        links: &Links<'_>,
    ) -> VerdictView {
        let mesh = &self.assessor.mesh.word;
        let (now, word, for_ms) = (
            input.t_ms,
            mesh.value,
            self.assessor.now_ms - mesh.changed_ms,
        );
        let (seen, missing) = links.counts();
        if word == Verdict::Converged && mesh.is_current() {
            self.converged_ms = Some(now);
        }
        let (worst_lag_ops, worst_lag_ms) =
            largest_lag(gateways, recent, input.viewer.map(|viewer| viewer.status));
        let eta_ms = self
            .eta(now, worst_lag_ops)
            .filter(|_| word == Verdict::Converging);
        VerdictView {
            word,
            why: self.assessor.mesh.why.clone(),
            since_ms: now.saturating_sub(for_ms),
            converged_ms: self.converged_ms,
            worst_lag_ops,
            worst_lag_ms,
            eta_ms,
            seen: seen as u64,
            missing: missing as u64,
        }
    }

    /// Estimates the milliseconds until no ops are missing, from the present decrease.
    fn eta(&mut self, now: u64, lag: Option<u64>) -> Option<u64> {
        let lag = lag?;
        self.trend.push_back((now, lag));
        while self
            .trend
            .get(1)
            .is_some_and(|(at, _)| at + TREND_MS <= now)
        {
            self.trend.pop_front();
        }
        let (at, before) = *self.trend.front()?;
        let (decrease, elapsed) = (before.checked_sub(lag)?, now.checked_sub(at)?);
        (decrease > 0 && elapsed > 0).then(|| lag.saturating_mul(elapsed) / decrease)
    }
}

/// Returns the results and problems of the gateways whose reports are recent.
fn reporters<'a>(
    input: &SnapshotInput<'a>,
    rows: &'a [GatewayView],
    reports: &[bool],
) -> Vec<Reporter<'a>> {
    let of = |(row, is_recent): (&'a GatewayView, &bool)| {
        let own = input.viewer.filter(|_| row.me).and_then(|it| it.stats);
        let mut all = input.view.gateways.iter().filter(|_| *is_recent);
        let report = all.find(|report| report.name.as_str() == row.name);
        let stats = own.or_else(|| report?.summary.routing.as_ref())?;
        Some(Reporter {
            name: &row.name,
            stats,
        })
    };
    rows.iter().zip(reports).filter_map(of).collect()
}

/// Returns whether the state of a gateway is up to date.
fn is_recent(row: &GatewayView, viewer: Option<&Viewer<'_>>) -> bool {
    let Some(viewer) = viewer else {
        return row.age_ms.is_some();
    };
    if row.me {
        return viewer.silent_ms <= REPORT_MS_MAX;
    }
    let peer = viewer
        .status
        .peers
        .iter()
        .find(|peer| peer.name == row.name);
    peer.is_some_and(|peer| {
        peer.linked && !peer.left && peer.last_seen_ms.is_some_and(|ms| ms <= LAST_SEEN_MS_MAX)
    })
}

fn compare(rows: &[GatewayView], one: usize, other: usize, status: Option<&Status>) -> Pair {
    // For links of the viewer, its status is more recent than the report of the peer.
    let of_viewer = |from: usize, to: usize| -> Option<LinkView> {
        let (own, peer) = if rows[from].me {
            (true, to)
        } else {
            (false, from)
        };
        let me = rows[from].me || rows[to].me;
        let peer = status
            .filter(|_| me)?
            .peers
            .iter()
            .find(|known| known.name == rows[peer].name)?;
        let lag_ms = if own { peer.lag_ms } else { peer.their_lag_ms };
        Some(LinkView {
            lag_ms,
            linked: peer.linked,
            last_seen_ms: peer.last_seen_ms,
            ..LinkView::default()
        })
    };
    let link = |from: usize, to: usize| {
        of_viewer(from, to).or(rows[from].links.get(to).copied().flatten())
    };
    let (there, back) = (link(one, other), link(other, one));
    groups::compare(&rows[one], &rows[other], [there.as_ref(), back.as_ref()])
}

/// Returns the largest number of ops that a gateway is missing from another one, and the longest time.
fn largest_lag(
    rows: &[GatewayView],
    recent: &[bool],
    status: Option<&Status>,
) -> (Option<u64>, Option<u64>) {
    let links = rows
        .iter()
        .zip(recent)
        .filter(|(_, recent)| **recent)
        .flat_map(|(row, _)| row.links.iter().flatten());
    let theirs = status
        .into_iter()
        .flat_map(|status| &status.peers)
        .filter(|peer| peer.linked && !peer.left);
    let ops = links
        .clone()
        .map(|link| link.lag_ops)
        .chain(theirs.clone().map(|peer| peer.their_lag_ops));
    let ms = links
        .map(|link| link.lag_ms)
        .chain(theirs.map(|peer| peer.their_lag_ms));
    let alone = (rows.len() == 1).then_some(0);
    (ops.flatten().max().or(alone), ms.flatten().max().or(alone))
}

#[cfg(test)]
mod tests;
