//! Snapshots of the simulated mesh and its active faults, for the dashboard.
//!
//! A snapshot shows either one gateway's view of the mesh, or a global view in which every gateway reports on itself.
//! Taking a snapshot does not affect the run.

use std::collections::BTreeMap;

use covey_crdt::id::WorkerId;
use covey_mesh::status::Status;
use covey_mesh::summary::{GatewayReport, MeshView};
use covey_status::{FaultView, ModelView, WorkerView};

use super::hosts::{Host, running};
use super::timeline::{Phase, Timeline};
use super::workers::Fleet;
use crate::check::trace::node_name;
use crate::kernel::clock::EPOCH_MS;
use crate::network::Network;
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

impl WorldSnapshot {
    /// See [`World::snapshot`](super::World::snapshot).
    pub(crate) fn take(
        timeline: &Timeline,
        hosts: &[Host],
        network: &Network,
        fleet: &Fleet,
        viewer: Option<usize>,
    ) -> Option<Self> {
        if timeline.phase == Phase::WarmUp {
            return None;
        }

        let now_us = timeline.now_us;
        let viewers = viewer.map_or(hosts, |viewer| &hosts[viewer..=viewer]);
        let router = viewers.iter().find_map(Host::active_router);
        let router = router.as_deref();
        let mut snapshot = Self {
            t_ms: (now_us / 1_000).checked_sub(timeline.start_us() / 1_000)?,
            workers: router
                .map(|router| WorkerView::by_id(router, &[]))
                .unwrap_or_default(),
            pools: router.map(ModelView::list).unwrap_or_default(),
            faults: faults(now_us, hosts, network, fleet),
            ..Self::default()
        };

        if let Some(viewer) = viewer {
            let node = hosts[viewer].active_node()?;
            let now = hosts[viewer].mono_time(now_us);
            snapshot.status = Some(node.status(now));
            snapshot.view = node.view(now);
        } else {
            hosts
                .iter()
                .for_each(|host| snapshot.add_self_report(now_us, host));
        }

        // The dashboard shows the time of the run, so its view must not convert mesh times to dates.
        let time_ms = running(viewers)
            .next()
            .map_or(0, |(host, _)| host.mesh_time(now_us).0);
        snapshot.view.wall_ahead_s = 0;
        for report in &mut snapshot.view.gateways {
            set_times_since_start(report, time_ms.saturating_sub(snapshot.t_ms));
        }
        Some(snapshot)
    }

    /// Adds a gateway's report about itself to the global view, and lists the gateway if it is stopped or suspended.
    fn add_self_report(&mut self, now_us: u64, host: &Host) {
        let name = host.name.to_string();
        let Some(node) = &host.node else {
            return self
                .stopped
                .extend(host.retired_replica_id.map(|id| (name, id.to_string())));
        };
        let mut view = node.view(host.mono_time(now_us));
        if view.gateways.is_empty() {
            return;
        }

        // The first report in a view describes the viewing gateway itself.
        self.view.gateways.push(view.gateways.swap_remove(0));
        self.view.loads.append(&mut view.loads);
        self.view.capacities.append(&mut view.capacities);
        self.paused.extend(host.is_paused().then_some(name));
    }
}

/// Describes the active network partitions, gateway faults and worker outages.
fn faults(now_us: u64, hosts: &[Host], network: &Network, fleet: &Fleet) -> Vec<FaultView> {
    let mut faults = Vec::new();
    for cut in network.cuts() {
        let (gateways, text) = describe_cut(cut, hosts.len());
        faults.push(fault_view("partition", gateways, text));
    }
    for change in network.degradations() {
        let (gateways, _) = describe_cut(change.links, hosts.len());
        faults.push(fault_view("network", gateways, change.to_string()));
    }

    for host in hosts {
        let name = host.name.to_string();
        let mut add = |kind, text| faults.push(fault_view(kind, vec![name.clone()], text));
        let wall_ms = host.clock.wall(now_us).0;
        let error_ms = wall_ms.abs_diff(EPOCH_MS + now_us / 1_000);

        if host.is_down() {
            add("down", format!("{name} is down"));
        }
        if host.is_paused() {
            add("pause", format!("{name} is suspended"));
        }
        if error_ms > CLOCK_ERROR_MS {
            let error = match error_ms / 60_000 {
                0 => "less than a minute".to_owned(),
                minutes => format!("{minutes} min"),
            };
            add("clock", format!("{name}'s clock is off by {error}"));
        }
        if host.is_newer {
            add("version", format!("{name} uses a newer wire version"));
        }
    }

    let down = (0..fleet.len())
        .filter(|worker| fleet[*worker].is_down)
        .count();
    if down > 0 {
        let text = format!("{down} of {} workers are down", fleet.len());
        faults.push(fault_view("down", Vec::new(), text));
    }
    faults
}

/// Returns the names of the gateways that a partition affects, and a description. For a split, lists the smaller side.
fn describe_cut(cut: Cut, gateways: usize) -> (Vec<String>, String) {
    let named = |nodes: &[usize], template: &str| {
        let names: Vec<String> = nodes.iter().copied().map(node_name).collect();
        let text = names.iter().fold(template.to_owned(), |text, name| {
            text.replacen("{}", name, 1)
        });
        (names, text)
    };

    match cut {
        Cut::Split { side } => {
            let (one, other): (Vec<_>, Vec<_>) =
                (0..gateways).partition(|node| has_node(side, *node));
            let smaller = if one.len() <= other.len() { one } else { other };
            let names: Vec<String> = smaller.into_iter().map(node_name).collect();
            let text = format!("{} cut off from the others", names.join(", "));
            (names, text)
        }
        Cut::Between { one: span, .. } | Cut::Directed { from: span, .. } => (
            span.nodes().map(node_name).collect(),
            format!("no frames pass {cut}"),
        ),
        Cut::Isolate { node } => named(&[node], "{} cut off from all others"),
        Cut::Inbound { node } => named(&[node], "no frames reach {}"),
        Cut::Outbound { node } => named(&[node], "no frames from {} arrive"),
        Cut::OneWay { from, to } => named(&[from, to], "no frames from {} reach {}"),
        Cut::Pair { one, other } => named(&[one, other], "{} and {} cut off from each other"),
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
