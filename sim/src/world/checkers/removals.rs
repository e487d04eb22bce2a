//! Checks every removal of a worker or of its drain against the gateways' true worker lists (I22).

use covey_crdt::id::{BootId, Incarnation, WorkerId};
use covey_crdt::op::WorkerUpdate;
use covey_mesh::node::Node;

use super::history::WorkerPast;
use super::process::ProcessChecker;
use super::scene::Scene;
use crate::check::invariants::i22_removals::{LEARN_US, Lister, Removal};
use crate::world::hosts::{Host, running};

/// Returns the running gateways that list a worker.
fn listers(
    hosts: &[Host],
    processes: &[ProcessChecker],
    worker: &WorkerId,
) -> impl Iterator<Item = Lister> {
    running(hosts).filter_map(move |(host, _)| {
        let listed = &processes[host.index].memory.worker_list.listed;
        Some((host.index, *listed.get(worker)?))
    })
}

/// Returns each worker that a gateway has stopped listing, with each peer that it has now learned still lists that worker.
pub(crate) fn new_disputes(
    scene: Scene,
    processes: &[ProcessChecker],
    gateway: usize,
) -> Vec<(WorkerId, Lister)> {
    let network = &scene.links.network;
    let mut disputes = Vec::new();

    for (worker, dropped) in &processes[gateway].memory.worker_list.dropped {
        for lister @ (peer, listed_us) in listers(scene.hosts, processes, worker) {
            let since_us = dropped
                .at_us
                .max(listed_us)
                .max(network.connected_us(gateway, peer));
            let is_known =
                network.is_up(gateway, peer) && scene.timeline.now_us >= since_us + LEARN_US;
            if is_known && !dropped.disputed_by.contains(&lister) {
                disputes.push((worker.clone(), lister));
            }
        }
    }
    disputes
}

/// Describes an update that `writer` has just written, if it removes a worker or ends its drain without an order.
pub(crate) fn unordered_removal<'a>(
    hosts: &[Host],
    processes: &'a [ProcessChecker],
    (writer, node): (usize, &Node),
    update: &'a WorkerUpdate,
    past: &WorkerPast,
) -> Option<Removal<'a>> {
    // A gateway that restores a saved removal of an unknown worker writes the lowest incarnation, which replaces no
    // record anywhere. The original removal was checked when it was written.
    if update.incarnation == Incarnation::unknown().next(BootId::removed()) {
        return None;
    }

    let removes_worker = update.incarnation.is_removed() && !past.is_removal_ordered;
    let clears_labels = (update.meta.as_ref()).is_some_and(|meta| meta.labels.is_empty());
    let ends_drain = clears_labels && !past.is_undrain_ordered;

    let worker = &update.worker;
    (removes_worker || ends_drain).then(|| Removal {
        gateway: writer,
        worker,
        is_drain_only: !removes_worker,
        dropped: processes[writer].memory.worker_list.dropped.get(worker),
        listers: listers(hosts, processes, worker).collect(),
        remaining_workers: node.replica().counts().workers,
    })
}
