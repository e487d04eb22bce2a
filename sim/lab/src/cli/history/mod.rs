//! Converts a run to the snapshots that the dashboard shows, at a fixed interval. The snapshots contain the reports of
//! all gateways, or the view of one of them.
//!
//! Recording does not change a run.

use std::collections::BTreeMap;

use clap::Args;
use covey_mesh::summary::GatewayReport;
use covey_status::{FaultView, MeshSnapshot, SnapshotBuilder, SnapshotInput, Source, Viewer};

use super::units::moment_us;
use covey_sim::check::trace::node_name;
use covey_sim::scenario::Plan;
use covey_sim::world::{Outcome, Watch, World, WorldSnapshot};

/// Largest number of snapshots. The rest of a longer run is not recorded.
pub const SNAPSHOTS_MAX: usize = 20_000;
/// Default time between two snapshots in milliseconds.
const EVERY_MS: u64 = 250;
/// By default, a longer run has about this number of snapshots, so that the page loads quickly.
const SNAPSHOTS_GOAL: u64 = 600;

/// Arguments for the recording of snapshots.
#[derive(Args, Clone, Debug)]
pub(super) struct HistoryArgs {
    /// Virtual time between two snapshots; at least 10ms [default: 250ms, and more in long runs]
    #[arg(long, value_name = "TIME", value_parser = moment_us, requires = "watch")]
    every: Option<u64>,
    /// Show the view of this gateway, for example gw-2 [default: the reports of all gateways]
    #[arg(long = "as", value_name = "NAME", requires = "watch")]
    viewer: Option<String>,
}

impl HistoryArgs {
    /// Returns the milliseconds between snapshots and the number of the viewer.
    pub(super) fn check(&self, plan: &Plan) -> Result<(u64, Option<usize>), String> {
        let default_ms = plan.faults_ms.div_ceil(SNAPSHOTS_GOAL * EVERY_MS) * EVERY_MS;
        let every_ms = self.every.map_or(default_ms, |us| us / 1_000);
        if every_ms < 10 {
            return Err("--every must be at least 10ms".to_owned());
        }
        let Some(name) = &self.viewer else {
            return Ok((every_ms, None));
        };
        let found = (0..plan.nodes).find(|node| node_name(*node) == *name);
        let last = node_name(plan.nodes - 1);
        found
            .map(|node| (every_ms, Some(node)))
            .ok_or(format!("--as {name}: the scenario has gw-0 to {last}"))
    }
}

/// Converts states of a run to snapshots.
pub struct SnapshotRecorder {
    seed: u64,
    viewer: Option<usize>,
    builder: SnapshotBuilder,
    /// Present faults with their start times.
    faults: Vec<FaultView>,
    /// Last report of each gateway, with its time in milliseconds.
    reports: BTreeMap<String, (u64, GatewayReport)>,
}

impl SnapshotRecorder {
    /// Creates a recorder for the view of `viewer`, or for the reports of all gateways.
    #[must_use]
    pub fn new(seed: u64, viewer: Option<usize>) -> Self {
        Self {
            seed,
            viewer,
            builder: SnapshotBuilder::default(),
            faults: Vec::new(),
            reports: BTreeMap::new(),
        }
    }

    /// Returns the next snapshot.
    pub fn snapshot(&mut self, mut state: WorldSnapshot) -> MeshSnapshot {
        self.use_last_reports(&mut state);
        let with_start = |fault: FaultView| {
            let known = self
                .faults
                .iter()
                .find(|known| (&known.kind, &known.text) == (&fault.kind, &fault.text));
            FaultView {
                since_ms: known.map_or(state.t_ms, |known| known.since_ms),
                ..fault
            }
        };
        let faults: Vec<FaultView> = std::mem::take(&mut state.faults)
            .into_iter()
            .map(with_start)
            .collect();
        self.faults.clone_from(&faults);
        let source = Source {
            kind: "simulated".to_owned(),
            viewer: self.viewer.map(node_name),
            cluster: "sim".to_owned(),
            package_version: env!("CARGO_PKG_VERSION").to_owned(),
            seed: Some(self.seed),
        };
        self.builder.snapshot(SnapshotInput {
            t_ms: state.t_ms,
            source,
            viewer: state.status.as_ref().map(|status| Viewer {
                status,
                silent_ms: 0,
                stats: None,
            }),
            view: &state.view,
            gone: &state.stopped,
            workers: &state.workers,
            pools: &state.pools,
            faults,
        })
    }

    /// Replaces the report of each suspended gateway by the last one that it sent.
    fn use_last_reports(&mut self, state: &mut WorldSnapshot) {
        for report in &mut state.view.gateways {
            let name = report.name.to_string();
            if !state.paused.contains(&name) {
                self.reports.insert(name, (state.t_ms, report.clone()));
            } else if let Some((at, last)) = self
                .reports
                .get(&name)
                .filter(|(_, last)| last.replica_id == report.replica_id)
            {
                *report = GatewayReport {
                    age_ms: state.t_ms - at,
                    ..last.clone()
                };
            }
        }
    }
}

/// Takes a snapshot of a run at a fixed interval.
pub(super) struct Recorder {
    snapshots: SnapshotRecorder,
    every_us: u64,
    due_us: u64,
    is_stopped: bool,
}

impl Recorder {
    pub(super) fn new(plan: &Plan, every_ms: u64, viewer: Option<usize>) -> Self {
        Self {
            snapshots: SnapshotRecorder::new(plan.seed, viewer),
            every_us: every_ms * 1_000,
            due_us: 0,
            is_stopped: false,
        }
    }

    /// Passes a snapshot to `take` if one is due. `take` returns whether to continue recording.
    pub(super) fn observe(&mut self, world: &World, take: impl FnOnce(MeshSnapshot) -> bool) {
        if world.now_us() < self.due_us || self.is_stopped {
            return;
        }
        self.due_us = (world.now_us() / self.every_us + 1) * self.every_us;
        if let Some(state) = world.snapshot(self.snapshots.viewer) {
            self.is_stopped = !take(self.snapshots.snapshot(state));
        }
    }
}

/// Runs a plan and records a snapshot every `every_ms` of virtual time. `take` receives each snapshot and returns
/// whether to continue recording.
///
/// # Panics
/// If the core panics.
pub fn record_history(
    plan: &Plan,
    every_ms: u64,
    viewer: Option<usize>,
    mut take: impl FnMut(MeshSnapshot) -> bool,
) -> Outcome {
    let mut world = World::new(plan.clone(), Watch::default());
    let mut recorder = Recorder::new(plan, every_ms, viewer);
    while world.step() {
        recorder.observe(&world, &mut take);
    }
    // The last snapshot shows the end of the run.
    recorder.due_us = 0;
    recorder.observe(&world, take);
    world.finish()
}

#[cfg(test)]
mod tests;
