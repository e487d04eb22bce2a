//! Converts a run to the snapshots that the dashboard shows, at a fixed interval. The snapshots contain the reports of all gateways,
//! or the view of one of them.
//!
//! Not here: the content of a snapshot (`covey_gateway::status`), the page (`serve`). Recording does not change a run.

use std::collections::BTreeMap;

use covey_gateway::status::{FaultView, MeshSnapshot, Scene, SnapshotBuilder, Source, Viewer};
use covey_mesh::summary::GatewayReport;

use crate::check::trace::node_name;
use crate::cluster::{Outcome, Watch, World, WorldSnapshot};
use crate::scenario::Plan;

/// Largest number of snapshots. The rest of a longer run is not recorded.
pub const SNAPSHOTS_MAX: usize = 20_000;

/// Converts states of a run to snapshots.
pub struct SnapshotRecorder {
    seed: u64,
    viewer: Option<usize>,
    maker: SnapshotBuilder,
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
            maker: SnapshotBuilder::default(),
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
        self.maker.snapshot(Scene {
            t_ms: state.t_ms,
            source,
            viewer: state.status.as_ref().map(|status| Viewer {
                status,
                silent_ms: 0,
            }),
            view: &state.view,
            gone: &state.stopped,
            workers: &BTreeMap::new(),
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

/// Runs a plan and records a snapshot every `every_ms` of virtual time. `take` receives each snapshot and returns whether to
/// continue recording.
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
    let mut recorder = SnapshotRecorder::new(plan.seed, viewer);
    let (mut due_us, mut snapshots) = (0, 0);
    let mut continues = true;
    while world.step() {
        if world.now_us() < due_us || !continues || snapshots >= SNAPSHOTS_MAX {
            continue;
        }
        due_us = world.now_us() - world.now_us() % (every_ms * 1_000) + every_ms * 1_000;
        if let Some(state) = world.snapshot(viewer) {
            snapshots += 1;
            continues = take(recorder.snapshot(state));
        }
    }
    if let Some(state) = world.snapshot(viewer).filter(|_| continues) {
        take(recorder.snapshot(state));
    }
    world.finish()
}

#[cfg(test)]
mod tests;
