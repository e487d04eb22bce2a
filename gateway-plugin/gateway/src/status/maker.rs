//! Builds the snapshots of a source. Stores data of earlier snapshots for times, trends and events.
//!
//! Not here: clocks and timers. The caller passes the time.

use std::collections::{BTreeMap, VecDeque};

use covey_crdt::id::WorkerId;
use covey_mesh::status::Status;
use covey_mesh::summary::{DELAY_BOUNDS_MS, MeshView};

use super::LAST_SEEN_MS_MAX;
use super::groups::{self, Pair};
use super::overall::{self, REPORT_MS_MAX};
use super::verdict::{Assessment, Verdict, verdict};
use super::workers::WorkerFacts;
use super::{
    Cell, FaultView, GatewayView, MeshSnapshot, SCHEMA, Source, VERSION, VerdictView, news, rows,
    workers,
};

/// Period in milliseconds over which the decrease of the lag is measured.
const TREND_MS: u64 = 2_000;

/// Status of the gateway that builds the snapshot.
#[derive(Clone, Copy, Debug)]
pub struct Viewer<'a> {
    /// The status.
    pub status: &'a Status,
    /// Its age in milliseconds.
    pub silent_ms: u64,
}

/// Input of a snapshot.
#[derive(Debug)]
pub struct Scene<'a> {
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
    pub workers: &'a BTreeMap<WorkerId, WorkerFacts>,
    /// Present faults (simulator only).
    pub faults: Vec<FaultView>,
}

/// Builds the snapshots of one source.
#[derive(Debug, Default)]
pub struct SnapshotBuilder {
    last: Option<MeshSnapshot>,
    since_ms: u64,
    converged_ms: Option<u64>,
    /// Start times of lost links between other gateways.
    lost: BTreeMap<(String, String), u64>,
    /// Start times at which events of workers were not read.
    unread: BTreeMap<String, u64>,
    /// Times and values of the largest lag in ops.
    trend: VecDeque<(u64, u64)>,
}

impl SnapshotBuilder {
    /// Returns the next snapshot.
    pub fn snapshot(&mut self, scene: Scene<'_>) -> MeshSnapshot {
        let status = scene.viewer.map(|viewer| viewer.status);
        let mut gateways = rows::rows(scene.view, status, scene.gone);
        rows::set_links(&mut gateways, scene.view, status);
        let recent: Vec<bool> = gateways
            .iter()
            .map(|row| is_recent(row, scene.viewer.as_ref()))
            .collect();
        let known = gateways.clone();
        let compare = |one: usize, other: usize| compare(&known, one, other, status);
        let diverged = groups::set_groups(&mut gateways, &recent, compare);
        let mesh = match scene.viewer {
            Some(viewer) => {
                let own = verdict(viewer.status, viewer.silent_ms);
                let lost = std::mem::take(&mut self.lost);
                overall::add_peer_reports(own, &gateways, |one, other| {
                    let link = (one.to_owned(), other.to_owned());
                    let since = lost.get(&link).copied().unwrap_or(scene.t_ms);
                    self.lost.insert(link, since);
                    scene.t_ms.saturating_sub(since)
                })
            }
            None => overall::observer_verdict(&gateways, diverged),
        };
        let silent_ms = scene.viewer.map_or(0, |viewer| viewer.silent_ms);
        let workers = workers::rows(scene.view, &gateways, scene.workers, silent_ms);
        let unread = std::mem::take(&mut self.unread);
        let assessment = workers::add_workers(mesh, scene.workers, &workers.shown, |worker| {
            let since = unread.get(worker).copied().unwrap_or(scene.t_ms);
            self.unread.insert(worker.to_owned(), since);
            scene.t_ms.saturating_sub(since)
        });
        let verdict = self.verdict(&scene, assessment, &gateways, &recent);
        let mut snapshot = MeshSnapshot {
            schema: SCHEMA.to_owned(),
            version: VERSION,
            seq: self.last.as_ref().map_or(1, |last| last.seq + 1),
            t_ms: scene.t_ms,
            source: scene.source,
            verdict,
            gateways,
            workers: workers.shown,
            workers_hidden: workers.hidden,
            feeds: workers.feeds,
            events: Vec::new(),
            faults: scene.faults,
            propagation_bounds_ms: DELAY_BOUNDS_MS.to_vec(),
        };
        if let Some(last) = &self.last {
            snapshot.events = news::between(last, &snapshot);
        }
        self.last = Some(snapshot.clone());
        snapshot
    }

    fn verdict(
        &mut self,
        scene: &Scene<'_>,
        (word, why): Assessment,
        gateways: &[GatewayView],
        recent: &[bool],
    ) -> VerdictView {
        let now = scene.t_ms;
        if self
            .last
            .as_ref()
            .is_none_or(|last| last.verdict.word != word.name())
        {
            self.since_ms = now;
        }
        if word == Verdict::Converged {
            self.converged_ms = Some(now);
        }
        let (worst_lag_ops, worst_lag_ms) =
            largest_lag(gateways, recent, scene.viewer.map(|viewer| viewer.status));
        let eta_ms = self
            .eta(now, worst_lag_ops)
            .filter(|_| word == Verdict::Converging);
        let present = gateways.iter().zip(recent).filter(|(row, _)| !row.left);
        let seen = present.clone().filter(|(_, recent)| **recent).count() as u64;
        VerdictView {
            word: word.name().to_owned(),
            why,
            since_ms: self.since_ms,
            converged_ms: self.converged_ms,
            worst_lag_ops,
            worst_lag_ms,
            eta_ms,
            seen,
            missing: present.count() as u64 - seen,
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
    let of_viewer = |from: usize, to: usize| -> Option<Cell> {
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
        Some(Cell {
            lag_ms,
            ..rows::cell(&peer.clone().into())
        })
    };
    let cell =
        |from: usize, to: usize| of_viewer(from, to).or(rows[from].sees.get(to).copied().flatten());
    let (there, back) = (cell(one, other), cell(other, one));
    groups::compare(&rows[one], &rows[other], [there.as_ref(), back.as_ref()])
}

/// Returns the largest number of ops that a gateway is missing from another one, and the longest time.
fn largest_lag(
    rows: &[GatewayView],
    recent: &[bool],
    status: Option<&Status>,
) -> (Option<u64>, Option<u64>) {
    let cells = rows
        .iter()
        .zip(recent)
        .filter(|(_, recent)| **recent)
        .flat_map(|(row, _)| row.sees.iter().flatten());
    let theirs = status
        .into_iter()
        .flat_map(|status| &status.peers)
        .filter(|peer| peer.linked && !peer.left);
    let ops = cells
        .clone()
        .map(|cell| cell.lag_ops)
        .chain(theirs.clone().map(|peer| peer.their_lag_ops));
    let ms = cells
        .map(|cell| cell.lag_ms)
        .chain(theirs.map(|peer| peer.their_lag_ms));
    let alone = (rows.len() == 1).then_some(0);
    (ops.flatten().max().or(alone), ms.flatten().max().or(alone))
}

#[cfg(test)]
mod tests;
