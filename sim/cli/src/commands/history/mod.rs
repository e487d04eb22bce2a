//! Records a simulated run as a series of dashboard snapshots. Recording never affects the run.
//!
//! A [`Plan`] specifies the run, and a [`World`] is its current state. By default, a snapshot combines the status
//! reports of all gateways. If one gateway is chosen as the *viewer*, the snapshot shows only what that gateway knows.

use std::collections::BTreeMap;
use std::ops::Range;

use anyhow::{Result, bail};
use clap::Args;
use covey_mesh::summary::GatewayReport;
use covey_simulator::check::trace::node_name;
use covey_simulator::scenario::Plan;
use covey_simulator::scenario::file::Scenario;
use covey_simulator::world::{Outcome, RunOptions, World, WorldSnapshot};
use covey_status::{FaultView, MeshSnapshot, SnapshotBuilder, SnapshotInput, Source, Viewer};

use super::units::parse_micros;

/// The maximum number of snapshots in a recording. The rest of a longer run is not recorded.
pub const SNAPSHOTS_MAX: usize = 20_000;
/// The default snapshot interval is a multiple of this value.
const BASE_INTERVAL_MS: u64 = 250;
const INTERVAL_MS_MIN: u64 = 10;
/// The default interval limits long runs to about this many snapshots, so that the dashboard loads quickly.
const SNAPSHOTS_TARGET: u64 = 600;

/// Arguments that control how snapshots are recorded.
#[derive(Args, Clone, Debug)]
pub(super) struct HistoryArgs {
    /// Virtual time between snapshots, at least 10ms [default: 250ms, or more for long runs]
    #[arg(long = "every", value_name = "TIME", value_parser = parse_micros, requires = "watch")]
    interval_us: Option<u64>,
    /// Show the mesh as this gateway sees it, for example gw-2 [default: combine all gateways' reports]
    #[arg(long = "as", value_name = "NAME", requires = "watch")]
    viewer: Option<String>,
}

impl HistoryArgs {
    /// Returns the virtual time between snapshots. Fails if `--every` is too short.
    pub(super) fn interval_ms(&self, plan: &Plan) -> Result<u64> {
        let interval_ms = match self.interval_us {
            Some(us) => us / 1_000,
            None => plan.faults_ms.div_ceil(SNAPSHOTS_TARGET * BASE_INTERVAL_MS) * BASE_INTERVAL_MS,
        };

        if interval_ms < INTERVAL_MS_MIN {
            bail!("--every must be at least {INTERVAL_MS_MIN}ms");
        }
        Ok(interval_ms)
    }

    /// Returns the index of the gateway selected by `--as`, if any. Fails if the plan has no such gateway.
    pub(super) fn viewer(&self, plan: &Plan) -> Result<Option<usize>> {
        let Some(name) = &self.viewer else {
            return Ok(None);
        };

        let Some(index) = (0..plan.nodes).find(|index| node_name(*index) == *name) else {
            let last = node_name(plan.nodes - 1);
            bail!("--as {name}: expected a gateway from gw-0 to {last}");
        };
        Ok(Some(index))
    }
}

/// Converts successive simulation states to dashboard snapshots.
pub struct SnapshotRecorder {
    seed: u64,
    viewer: Option<usize>,
    builder: SnapshotBuilder,
    /// The faults that were active in the latest snapshot.
    active_faults: Vec<FaultView>,
    /// Each gateway's latest report, by gateway name.
    last_reports: BTreeMap<String, TimedReport>,
}

struct TimedReport {
    at_ms: u64,
    report: GatewayReport,
}

impl SnapshotRecorder {
    /// Creates a recorder. `viewer` is the index of the gateway whose view is shown, or `None` for all gateways.
    #[must_use]
    pub fn new(seed: u64, viewer: Option<usize>) -> Self {
        Self {
            seed,
            viewer,
            builder: SnapshotBuilder::default(),
            active_faults: Vec::new(),
            last_reports: BTreeMap::new(),
        }
    }

    /// Builds a snapshot with the same builder that real gateways use. States must be passed in chronological order.
    pub fn snapshot(&mut self, mut state: WorldSnapshot) -> MeshSnapshot {
        self.freeze_paused_reports(&mut state);
        self.track_fault_starts(&mut state);

        let source = Source {
            kind: "simulated".to_owned(),
            viewer: self.viewer.map(node_name),
            cluster: "sim".to_owned(),
            package_version: env!("CARGO_PKG_VERSION").to_owned(),
            seed: Some(self.seed),
        };
        let viewer = state.status.as_ref().map(|status| Viewer {
            status,
            silent_ms: 0,
            stats: None,
        });

        self.builder.snapshot(SnapshotInput {
            t_ms: state.t_ms,
            source,
            viewer,
            view: &state.view,
            stopped: &state.stopped,
            workers: &state.workers,
            pools: &state.pools,
            faults: state.faults,
        })
    }

    /// Sets each active fault's start time to the time of the snapshot in which it first appeared.
    fn track_fault_starts(&mut self, state: &mut WorldSnapshot) {
        for fault in &mut state.faults {
            let known = self
                .active_faults
                .iter()
                .find(|known| known.kind == fault.kind && known.text == fault.text);
            fault.since_ms = known.map_or(state.t_ms, |known| known.since_ms);
        }
        self.active_faults.clone_from(&state.faults);
    }

    /// Replaces each paused gateway's report with its last one before the pause. The simulator can inspect a paused
    /// gateway, but a real dashboard would only see its report growing older.
    fn freeze_paused_reports(&mut self, state: &mut WorldSnapshot) {
        for report in &mut state.view.gateways {
            let name = report.name.to_string();
            if !state.paused.contains(&name) {
                let latest = TimedReport {
                    at_ms: state.t_ms,
                    report: report.clone(),
                };
                self.last_reports.insert(name, latest);
                continue;
            }

            // A different replica ID means that the saved report predates a restart.
            if let Some(last) = self.last_reports.get(&name)
                && last.report.replica_id == report.replica_id
            {
                *report = GatewayReport {
                    age_ms: state.t_ms - last.at_ms,
                    ..last.report.clone()
                };
            }
        }
    }
}

/// Takes snapshots at a fixed interval of virtual time.
pub(super) struct PeriodicRecorder {
    recorder: SnapshotRecorder,
    interval_us: u64,
    next_due_us: u64,
    is_stopped: bool,
    /// The scenario's faults of workers and of the load, with their times in milliseconds. The world describes the others.
    scheduled_faults: Vec<(String, Range<u64>)>,
}

impl PeriodicRecorder {
    pub(super) fn new(plan: &Plan, interval_ms: u64, viewer: Option<usize>) -> Self {
        Self {
            recorder: SnapshotRecorder::new(plan.seed, viewer),
            interval_us: interval_ms * 1_000,
            next_due_us: 0,
            is_stopped: false,
            scheduled_faults: Vec::new(),
        }
    }

    /// Makes the snapshots announce the scenario's faults under the names that its report uses.
    pub(super) fn with_faults_of(mut self, scenario: &Scenario) -> Self {
        for fault in scenario.faults.iter().filter(|fault| !fault.affects_mesh) {
            let seconds = scenario.fault_seconds(fault);
            let during_ms = (seconds.start * 1e3) as u64..(seconds.end * 1e3) as u64;
            let label = format!("{}, {}–{} s", fault.name, seconds.start, seconds.end);
            self.scheduled_faults.push((label, during_ms));
        }
        self
    }

    /// Returns the scheduled faults that are active at `t_ms`. A brief one lasts long enough to be in a snapshot.
    fn active_faults(&self, t_ms: u64) -> impl Iterator<Item = FaultView> {
        let interval_ms = self.interval_us / 1_000;
        self.scheduled_faults
            .iter()
            .filter(move |(_, during_ms)| {
                let end_ms = during_ms.end.max(during_ms.start + interval_ms);
                (during_ms.start..end_ms).contains(&t_ms)
            })
            .map(|(name, _)| FaultView {
                kind: "fault".to_owned(),
                gateways: Vec::new(),
                text: name.clone(),
                since_ms: 0,
            })
    }

    /// Passes a snapshot to `sink` if one is due. Recording stops permanently when `sink` returns `false`.
    pub(super) fn observe(&mut self, world: &World, sink: impl FnOnce(MeshSnapshot) -> bool) {
        if world.now_us() < self.next_due_us || self.is_stopped {
            return;
        }
        self.next_due_us = (world.now_us() / self.interval_us + 1) * self.interval_us;

        if let Some(mut state) = world.snapshot(self.recorder.viewer) {
            state.faults.extend(self.active_faults(state.t_ms));
            let wants_more = sink(with_scenario_names(&self.recorder.snapshot(state)));
            self.is_stopped = !wants_more;
        }
    }
}

/// Renames the workers as in scenario files and reports, where the gateways' `worker-1` is `w1`.
///
/// The IDs occur in many fields and texts. The gateways keep theirs, because IDs seed the choices of a run.
fn with_scenario_names(snapshot: &MeshSnapshot) -> MeshSnapshot {
    const ID_PREFIX: &str = "worker-";

    let json = serde_json::to_string(snapshot).expect("the snapshot should be serializable");
    let mut pieces = json.split(ID_PREFIX);
    let mut renamed = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let is_id = piece.starts_with(|char: char| char.is_ascii_digit());
        renamed.push_str(if is_id { "w" } else { ID_PREFIX });
        renamed.push_str(piece);
    }
    serde_json::from_str(&renamed).expect("renaming should keep the snapshot valid")
}

/// Runs a plan to its end. Passes a snapshot to `sink` every `interval_ms` of virtual time, until `sink` returns
/// `false`.
///
/// # Panics
/// Propagates any panic in the simulated gateways.
pub fn record_history(
    plan: &Plan,
    interval_ms: u64,
    viewer: Option<usize>,
    mut sink: impl FnMut(MeshSnapshot) -> bool,
) -> Outcome {
    let mut world = World::new(plan.clone(), RunOptions::default());
    let mut recorder = PeriodicRecorder::new(plan, interval_ms, viewer);
    while world.step() {
        recorder.observe(&world, &mut sink);
    }

    // Force one more snapshot, so that the recording ends with the final state.
    recorder.next_due_us = 0;
    recorder.observe(&world, sink);
    world.finish()
}

#[cfg(test)]
mod tests;
