//! Data of the whole mesh for the dashboard: the reports of all gateways or the view of one of them, and the present
//! faults.
//!
//! Reading the data does not change the run.

use std::collections::BTreeMap;

use covey_crdt::id::WorkerId;
use covey_mesh::status::Status;
use covey_mesh::summary::{GatewayReport, MeshView};
use covey_status::{FaultView, ModelView, WorkerView};

use super::{Checks, World};
use crate::check::trace::node_name;
use crate::kernel::clock::EPOCH_MS;
use crate::scenario::{Cut, has_node};

/// A clock with a larger error is shown as a fault, in milliseconds. The mesh tolerates smaller errors.
const CLOCK_ERROR_MS: u64 = 250;

/// Data of the mesh at one moment.
#[derive(Clone, Debug, Default)]
pub struct WorldSnapshot {
    /// Virtual milliseconds since the start.
    pub t_ms: u64,
    /// View of one gateway, or the reports of all gateways about themselves.
    pub view: MeshView,
    /// Status of that gateway.
    pub status: Option<Status>,
    /// Names and last replica IDs of gateways that do not run.
    pub stopped: Vec<(String, String)>,
    /// Names of suspended gateways. They send no reports.
    pub paused: Vec<String>,
    /// Health and capacity of the workers, as a router knows them. Empty in a plan without requests.
    pub workers: BTreeMap<WorkerId, WorkerView>,
    /// The pools of the same router.
    pub pools: Vec<ModelView>,
    /// Present faults, without their start times.
    pub faults: Vec<FaultView>,
}

impl World {
    /// Returns the view of a gateway, or the reports of all gateways for `None`. Returns `None` if the gateway does not
    /// run.
    ///
    /// A run that only measures starts with its first request, as the times in its scenario file do. It has no snapshot
    /// before that.
    #[must_use]
    pub fn snapshot(&self, viewer: Option<usize>) -> Option<WorldSnapshot> {
        if self.is_warming_up {
            return None;
        }
        let serving = self
            .plan
            .serving
            .as_ref()
            .filter(|_| self.watch.checks == Checks::Off);
        let start_ms = serving.map_or(0, |serving| serving.from_ms);
        let router = self.router_of(viewer);
        let router = router.as_deref();
        let mut snapshot = WorldSnapshot {
            t_ms: (self.now_us / 1_000).checked_sub(start_ms)?,
            workers: router
                .map(|it| WorkerView::of_all(it, &[]))
                .unwrap_or_default(),
            pools: router.map(ModelView::of_all).unwrap_or_default(),
            faults: self.faults(),
            ..WorldSnapshot::default()
        };
        if let Some(slot) = viewer {
            let node = self.slots[slot]
                .node
                .as_ref()
                .filter(|_| !self.slots[slot].is_paused())?;
            snapshot.status = Some(node.status(self.mono(slot)));
            snapshot.view = node.view(self.mono(slot));
        } else {
            for (nth, slot) in self.slots.iter().enumerate() {
                let Some(node) = &slot.node else {
                    snapshot.stopped.extend(
                        slot.ended
                            .map(|replica_id| (slot.name.to_string(), replica_id.to_string())),
                    );
                    continue;
                };
                let mut view = node.view(self.mono(nth));
                if view.gateways.is_empty() {
                    continue;
                }
                snapshot.view.gateways.push(view.gateways.swap_remove(0));
                snapshot.view.loads.append(&mut view.loads);
                snapshot.view.capacities.append(&mut view.capacities);
                if slot.is_paused() {
                    snapshot.paused.push(slot.name.to_string());
                }
            }
        }
        snapshot
            .view
            .gateways
            .iter_mut()
            .for_each(|report| set_times_since_start(report, start_ms));
        Some(snapshot)
    }

    fn faults(&self) -> Vec<FaultView> {
        let fault = |kind: &str, gateways: Vec<String>, text: String| FaultView {
            kind: kind.to_owned(),
            gateways,
            text,
            since_ms: 0,
        };
        let cuts = self.network.cuts().map(|cut| {
            let (gateways, text) = self.describe_cut(cut);
            fault("partition", gateways, text)
        });
        let mut faults: Vec<FaultView> = cuts.collect();
        for (nth, slot) in self.slots.iter().enumerate() {
            let name = slot.name.to_string();
            let mut add =
                |kind: &str, text: String| faults.push(fault(kind, vec![name.clone()], text));
            let error_ms = self.wall(nth).0.abs_diff(EPOCH_MS + self.now_us / 1_000);
            if slot.node.is_none() && slot.replica_ids > 0 {
                add("down", format!("{name} does not run"));
            }
            if slot.is_paused() {
                add("pause", format!("{name} is suspended"));
            }
            if error_ms >= 60_000 {
                add(
                    "clock",
                    format!("the clock of {name} is wrong by {} min", error_ms / 60_000),
                );
            } else if error_ms > CLOCK_ERROR_MS {
                add(
                    "clock",
                    format!("the clock of {name} is wrong by less than a minute"),
                );
            }
            if slot.is_newer {
                add("version", format!("{name} uses a newer wire version"));
            }
        }
        let down = self.engines.iter().filter(|engine| engine.is_down).count();
        if down > 0 {
            let text = format!("{down} of {} workers do not run", self.engines.len());
            faults.push(fault("down", Vec::new(), text));
        }
        faults
    }

    fn describe_cut(&self, cut: Cut) -> (Vec<String>, String) {
        let single =
            |node: usize, text: &str| (vec![node_name(node)], text.replace("{}", &node_name(node)));
        match cut {
            Cut::Split { side } => {
                let (one, other): (Vec<usize>, Vec<usize>) =
                    (0..self.slots.len()).partition(|node| has_node(side, *node));
                let smaller = if one.len() <= other.len() { one } else { other };
                let names: Vec<String> = smaller.into_iter().map(node_name).collect();
                let text = format!("{} cut off from the others", names.join(", "));
                (names, text)
            }
            Cut::Isolate { node } => single(node, "{} cut off from all others"),
            Cut::Inbound { node } => single(node, "no frames reach {}"),
            Cut::Outbound { node } => single(node, "no frames from {} arrive"),
            Cut::OneWay { from, to } => {
                let text = format!("no frames from {} reach {}", node_name(from), node_name(to));
                (vec![node_name(from), node_name(to)], text)
            }
            Cut::Pair { one, other } => {
                let text = format!(
                    "{} and {} cut off from each other",
                    node_name(one),
                    node_name(other)
                );
                (vec![node_name(one), node_name(other)], text)
            }
        }
    }
}

/// Converts the wall clock times of a report to times since the start of the run.
fn set_times_since_start(report: &mut GatewayReport, start_ms: u64) {
    let since_start = |ms: Option<u64>| ms.map(|ms| ms.saturating_sub(EPOCH_MS + start_ms));
    for worker in report.workers.rows_mut() {
        (worker.watermark_ms, worker.newest_ms) = (
            since_start(worker.watermark_ms),
            since_start(worker.newest_ms),
        );
    }
}
