//! Snapshots of the simulated mesh and its active faults, for the dashboard.
//!
//! A snapshot shows either one gateway's view of the mesh, or a global view in which every gateway reports on itself.
//! Taking a snapshot does not affect the run.

use std::collections::BTreeMap;

use covey_crdt::id::WorkerId;
use covey_mesh::status::Status;
use covey_mesh::summary::{GatewayReport, MeshView};
use covey_status::{FaultView, ModelView, WorkerView};

use super::World;
use crate::check::trace::node_name;
use crate::kernel::clock::EPOCH_MS;
use crate::scenario::{Cut, has_node};

/// A wall clock error above this threshold is shown as a fault.
const CLOCK_ERROR_MS: u64 = 250;

/// The state of the mesh at one point in time.
#[derive(Clone, Debug, Default)]
pub struct WorldSnapshot {
    /// Virtual milliseconds since the start.
    pub t_ms: u64,
    /// View of one gateway, or the reports of all gateways about themselves.
    pub view: MeshView,
    /// The viewing gateway's status, or `None` in the global view.
    pub status: Option<Status>,
    /// The name and last replica ID of each stopped gateway.
    pub stopped: Vec<(String, String)>,
    /// Names of suspended gateways. They send no reports.
    pub paused: Vec<String>,
    /// Health and capacity of the workers, as a router knows them. Empty in a plan without requests.
    pub workers: BTreeMap<WorkerId, WorkerView>,
    /// The worker pools, according to the router that provided `workers`.
    pub pools: Vec<ModelView>,
    /// The active faults. Their start times are not filled in.
    pub faults: Vec<FaultView>,
}

impl World {
    /// Returns the mesh as the gateway `viewer` sees it, or the global view if `viewer` is `None`.
    ///
    /// Returns `None` if the viewer is stopped or suspended, or if the timeline has not started. In benchmark runs,
    /// the timeline starts with the traffic, as it does in the scenario file.
    #[must_use]
    pub fn snapshot(&self, viewer: Option<usize>) -> Option<WorldSnapshot> {
        if self.is_warming_up {
            return None;
        }

        let start_ms = self.timeline_start_us() / 1_000;
        let router = self.router_of(viewer);
        let router = router.as_deref();
        let mut snapshot = WorldSnapshot {
            t_ms: (self.now_us / 1_000).checked_sub(start_ms)?,
            workers: router
                .map(|router| WorkerView::by_id(router, &[]))
                .unwrap_or_default(),
            pools: router.map(ModelView::list).unwrap_or_default(),
            faults: self.faults(),
            ..WorldSnapshot::default()
        };

        if let Some(slot) = viewer {
            let node = self.slots[slot].active_node()?;
            snapshot.status = Some(node.status(self.mono_time(slot)));
            snapshot.view = node.view(self.mono_time(slot));
        } else {
            self.add_self_reports(&mut snapshot);
        }

        // The dashboard shows the time of the run, so its view must not convert mesh times to dates.
        let mut nodes = self.nodes();
        let node = nodes.find(|(slot, ..)| viewer.is_none_or(|viewer| viewer == *slot));
        let time_ms = node.map_or(0, |(slot, _, node)| node.time(self.mono_time(slot)).0);
        snapshot.view.wall_ahead_s = 0;
        for report in &mut snapshot.view.gateways {
            set_times_since_start(report, time_ms.saturating_sub(snapshot.t_ms));
        }
        Some(snapshot)
    }

    /// Builds the global view from each gateway's report about itself, and lists stopped and suspended gateways.
    fn add_self_reports(&self, snapshot: &mut WorldSnapshot) {
        for (index, slot) in self.slots.iter().enumerate() {
            let Some(node) = &slot.node else {
                if let Some(replica_id) = slot.retired_replica_id {
                    snapshot
                        .stopped
                        .push((slot.name.to_string(), replica_id.to_string()));
                }
                continue;
            };
            let mut view = node.view(self.mono_time(index));
            if view.gateways.is_empty() {
                continue;
            }

            // The first report in a view describes the viewing gateway itself.
            snapshot.view.gateways.push(view.gateways.swap_remove(0));
            snapshot.view.loads.append(&mut view.loads);
            snapshot.view.capacities.append(&mut view.capacities);
            if slot.is_paused() {
                snapshot.paused.push(slot.name.to_string());
            }
        }
    }

    /// Describes the active network partitions, gateway faults and worker outages.
    fn faults(&self) -> Vec<FaultView> {
        let cuts = self.network.cuts().map(|cut| {
            let (gateways, text) = self.describe_cut(cut);
            fault_view("partition", gateways, text)
        });
        let mut faults: Vec<FaultView> = cuts.collect();
        for change in self.network.degradations() {
            let (gateways, _) = self.describe_cut(change.links);
            faults.push(fault_view("network", gateways, change.to_string()));
        }

        for (index, slot) in self.slots.iter().enumerate() {
            let name = slot.name.to_string();
            let mut add =
                |kind: &str, text: String| faults.push(fault_view(kind, vec![name.clone()], text));
            let error_ms = self
                .wall_time(index)
                .0
                .abs_diff(EPOCH_MS + self.now_us / 1_000);

            // A gateway that has never had a replica ID has simply not started yet.
            if slot.node.is_none() && slot.replica_ids > 0 {
                add("down", format!("{name} is down"));
            }
            if slot.is_paused() {
                add("pause", format!("{name} is suspended"));
            }
            if error_ms >= 60_000 {
                add(
                    "clock",
                    format!("{name}'s clock is off by {} min", error_ms / 60_000),
                );
            } else if error_ms > CLOCK_ERROR_MS {
                add(
                    "clock",
                    format!("{name}'s clock is off by less than a minute"),
                );
            }
            if slot.is_newer {
                add("version", format!("{name} uses a newer wire version"));
            }
        }

        let down = self.engines.iter().filter(|engine| engine.is_down).count();
        if down > 0 {
            let text = format!("{down} of {} workers are down", self.engines.len());
            faults.push(fault_view("down", Vec::new(), text));
        }
        faults
    }

    /// Returns the names of the gateways that a partition affects, and a description. For a split, lists the smaller
    /// side.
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
            Cut::Between { one: span, .. } | Cut::Directed { from: span, .. } => (
                span.nodes().map(node_name).collect(),
                format!("no frames pass {cut}"),
            ),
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

/// Converts a report's mesh times to times since `start_ms`, the mesh time at the start of the run.
fn set_times_since_start(report: &mut GatewayReport, start_ms: u64) {
    let since_start = |ms: Option<u64>| ms.map(|ms| ms.saturating_sub(start_ms));
    for worker in report.workers.rows_mut() {
        worker.watermark_ms = since_start(worker.watermark_ms);
        worker.newest_ms = since_start(worker.newest_ms);
    }
}

fn fault_view(kind: &str, gateways: Vec<String>, text: String) -> FaultView {
    FaultView {
        kind: kind.to_owned(),
        gateways,
        text,
        since_ms: 0,
    }
}
