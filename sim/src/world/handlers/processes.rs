//! The mesh's share of starting and stopping a gateway's process.
//!
//! Snapshots of a machine are hazardous, because they bring back a replica ID that has already been used.

use covey_crdt::id::{ReplicaId, ZoneName};
use covey_mesh::input::{Input, Link, Load, Local};
use covey_mesh::node::MalformedSection;

use super::mesh::{MachineSnapshot, Mesh};
use crate::check::invariants::Violation;
use crate::scenario::has_node;
use crate::world::hosts::Host;
use crate::world::links::idle_timeout_us;
use crate::world::timeline::Timeline;

/// Starts a gateway's node with its saved state, and returns its replica ID. The node does not take a turn yet.
pub(crate) fn start(
    timeline: &mut Timeline,
    mesh: &mut Mesh,
    gateway: usize,
    zone: Option<ZoneName>,
) -> ReplicaId {
    let host = &mut mesh.hosts[gateway];
    let replica_id = host.start(timeline, zone);
    mesh.links.replica_ids[gateway] = Some(replica_id);

    let has_disk = restore(timeline, host);
    mesh.checkers.on_start(timeline, host, has_disk);
    replica_id
}

/// Loads a gateway's files into its new node, except those that the plan says were lost. Returns whether it had any.
fn restore(timeline: &mut Timeline, host: &mut Host) -> bool {
    let (now, wall) = host.times(timeline.now_us);
    let (Some(saves), Some(node)) = (timeline.plan.saves, &mut host.node) else {
        return false;
    };
    if host.disk.commands.is_none() || has_node(saves.lost_disks, host.index) {
        return false;
    }
    if has_node(saves.lost_replicas, host.index) {
        host.disk.file.clear();
    }

    match (host.disk.restore(node, now, wall), host.disk.file.len()) {
        (Ok(()), 0) => timeline.count("restart-with-commands"),
        (Ok(()), 1) => timeline.count("warm-restart"),
        (Ok(()), _) => timeline.count("warm-restart-in-sections"),
        (Err(MalformedSection), _) => {
            let message = format!("gw-{} cannot read its saved replica", host.index);
            timeline.violations.push(Violation::new("codec", message));
        }
    }
    true
}

/// Kills a running gateway's process. Peers may take up to the idle timeout to notice.
pub(crate) fn stop(timeline: &mut Timeline, mesh: &mut Mesh, gateway: usize) {
    mesh.hosts[gateway].stop();
    mesh.feed_tasks.retain(|(owner, _)| *owner != gateway);
    mesh.links
        .retire(timeline, gateway, idle_timeout_us(timeline));

    if let Some(propagation) = &mut mesh.meter.propagation {
        propagation.observe_stop(gateway);
    }
}

/// Says goodbye to a gateway's peers and saves its replica. Closes its links gracefully, so that the last updates and the
/// goodbye still arrive.
pub(crate) fn leave(timeline: &mut Timeline, mesh: &mut Mesh, gateway: usize) {
    mesh.submit(timeline, gateway, Local::Leave);
    if timeline.plan.saves.is_some() {
        mesh.hosts[gateway].save();
    }

    for other in mesh.links.others(gateway) {
        if let Some(peer) = mesh.links.replica_ids[other] {
            mesh.links.close(timeline, gateway, peer);
        }
    }
}

/// Takes a snapshot of a gateway's machine. Returns `None` if the gateway is not running, or is about to exit.
pub(crate) fn snapshot(now_us: u64, mesh: &Mesh, gateway: usize) -> Option<Box<MachineSnapshot>> {
    let host = &mesh.hosts[gateway];
    let links = &mesh.links;
    let node = host.node.clone().filter(|_| !host.is_leaving())?;

    // Collect every peer that the node believes to be connected, even if the link has already broken.
    let peers = links
        .others(gateway)
        .filter(|other| links.network.is_up(gateway, *other));
    let mut linked: Vec<_> = peers.filter_map(|peer| links.replica_ids[peer]).collect();
    linked.extend(links.half_open[gateway].keys());

    // A suspended node has not yet processed these link-down notifications.
    for input in &host.postponed {
        if let Input::Link(Link::Down(peer)) = input {
            linked.push(*peer);
        }
    }

    Some(Box::new(MachineSnapshot {
        node,
        mono: host.mono_time(now_us),
        announced: host.announced.clone(),
        memory: mesh.checkers.processes[gateway].memory.clone(),
        linked,
    }))
}

/// Continues a snapshot on a stopped host. All its links start out down.
pub(crate) fn resume(
    timeline: &mut Timeline,
    mesh: &mut Mesh,
    gateway: usize,
    copy: MachineSnapshot,
) {
    let host = &mut mesh.hosts[gateway];
    mesh.links.replica_ids[gateway] = Some(copy.node.replica_id());
    host.mono_zero_us = (host.clock.oscillator_us(timeline.now_us)).saturating_sub(copy.mono.us);
    host.announced = copy.announced;
    host.node = Some(copy.node);
    mesh.checkers
        .on_snapshot_resumed(timeline, host, copy.memory);

    for peer in copy.linked {
        mesh.handle(timeline, gateway, Input::Link(Link::Down(peer)));
    }

    // A snapshot has no router, so nothing would keep a router's load and registers up to date.
    if timeline.plan.serving.is_some() {
        let announced = &mut mesh.hosts[gateway].announced;
        let loads = std::mem::take(&mut announced.loads);
        let registers = std::mem::take(&mut announced.registers);

        for worker in loads.into_keys() {
            let load = Load::default();
            mesh.submit(timeline, gateway, Local::Load { worker, load });
        }
        for register in registers.into_values() {
            mesh.submit(timeline, gateway, Local::Register(register.removed()));
        }
    }
}
