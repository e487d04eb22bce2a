//! Measures how long the mesh takes to converge after a fault or the load ends.
//!
//! Under load, replicas are never equal, because new operations are always in transit. The mesh therefore counts as
//! converged once every gateway is running and connected to all others, has applied everything that any gateway knew when
//! the fault ended, and is *clean*, which means that its version vector describes its state exactly. In the recovery
//! phase, which has no load, the replicas must be identical.

use std::collections::BTreeMap;
use std::ops::Range;

use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::stored::StoredKey;
use covey_mesh::node::Node;
use covey_mesh::status::Phase;

use crate::world::World;

/// The measurement for one fault.
#[derive(Debug)]
pub(super) struct Convergence {
    /// When the fault is scheduled. Empty for the end of the load.
    pub(super) during_us: Range<u64>,
    /// When the fault really ended.
    end_us: u64,
    /// Whether the fault is a restart that may still be under way at `end_us`.
    awaits_shutdowns: bool,
    target: Option<Target>,
    /// The time to converge in seconds, or why the mesh has not converged yet.
    pub(super) time_s: Result<f64, Obstacle>,
    /// For how much of that time some link had no spare bandwidth.
    pub(super) bandwidth_bound_us: u64,
}

/// Why the mesh has not converged.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(super) enum Obstacle {
    #[error("the run ended early")]
    RunEnded,
    #[error("some gateways are not running")]
    NotRunning,
    #[error("gw-{0} and gw-{1} are not connected")]
    Disconnected(usize, usize),
    #[error("gw-{0} and gw-{1} are not connected (their round trip exceeds the handshake timeout)")]
    TooFarApart(usize, usize),
    #[error("gw-{0} is still copying state from a peer")]
    Repairing(usize),
    #[error("some gateways still lack updates")]
    MissingUpdates,
}

impl Convergence {
    /// Creates the measurement for a fault during these virtual times.
    pub(super) const fn new(during_us: Range<u64>) -> Self {
        Self {
            end_us: during_us.end,
            during_us,
            awaits_shutdowns: false,
            target: None,
            time_s: Err(Obstacle::RunEnded),
            bandwidth_bound_us: 0,
        }
    }

    /// Starts over for a restart that ends at this virtual time, or later if gateways are still shutting down.
    pub(super) fn extend_restart(&mut self, end_us: u64) {
        *self = Self::new(self.during_us.start..end_us);
        self.awaits_shutdowns = true;
    }

    /// Records that some link has had no spare bandwidth for `elapsed_us` before `now_us`.
    pub(super) const fn record_full_link(&mut self, now_us: u64, elapsed_us: u64) {
        if self.time_s.is_err() && now_us > self.end_us {
            self.bandwidth_bound_us += elapsed_us;
        }
    }

    /// Checks whether the mesh has converged. The first call after the fault determines the state to reach.
    pub(super) fn observe(&mut self, world: &World) {
        // The events that end the fault are scheduled at `end_us`, so they may still be pending at that instant.
        if self.time_s.is_ok() || world.now_us() <= self.end_us {
            return;
        }

        self.awaits_shutdowns =
            self.awaits_shutdowns && world.mesh.hosts.iter().any(|host| host.is_shutting_down());
        if self.awaits_shutdowns {
            self.end_us = world.now_us();
            return;
        }

        let elapsed_s = (world.now_us() - self.end_us) as f64 / 1e6;
        self.time_s = self.check(world).map(|()| elapsed_s);
    }

    fn check(&mut self, world: &World) -> Result<(), Obstacle> {
        let hosts = &world.mesh.hosts;
        let links = &world.mesh.links;
        let (gateways, nodes): (Vec<usize>, Vec<&Node>) = world
            .running()
            .filter(|(gateway, ..)| world.plan().defect(*gateway).is_none())
            .map(|(gateway, node, _)| (gateway, node))
            .unzip();
        // With overlapping faults, the remaining gateways could otherwise agree without the one that lost touch.
        if nodes.len() + world.plan().broken.len() < world.plan().nodes {
            return Err(Obstacle::NotRunning);
        }
        let target = self
            .target
            .get_or_insert_with(|| Target::from_nodes(&nodes));

        for (position, &gateway) in gateways.iter().enumerate() {
            for &peer in &gateways[position + 1..] {
                if links.network.is_up(gateway, peer)
                    && links.is_passable(&hosts[gateway], &hosts[peer])
                {
                    continue;
                }
                if links.network.is_too_slow_to_connect(gateway, peer) {
                    return Err(Obstacle::TooFarApart(gateway, peer));
                }
                return Err(Obstacle::Disconnected(gateway, peer));
            }
            if nodes[position].phase() != Phase::Clean {
                return Err(Obstacle::Repairing(gateway));
            }
        }

        let has_caught_up = if world.is_recovering() {
            all_agree(&nodes, |node| {
                (node.vector().hash(), node.replica().digest())
            })
        } else {
            target.is_reached_by(&nodes)
        };
        if !has_caught_up {
            return Err(Obstacle::MissingUpdates);
        }
        Ok(())
    }
}

/// The state that all gateways must reach: the element-wise maximum of their version vectors.
#[derive(Debug, Default)]
struct Target {
    /// The highest sequence number in each gateway's operation log.
    logs: BTreeMap<ReplicaId, u64>,
    /// The latest position in each worker's KV event feed.
    feeds: BTreeMap<WorkerId, StoredKey>,
}

impl Target {
    /// Takes the element-wise maximum of the nodes' version vectors.
    fn from_nodes(nodes: &[&Node]) -> Self {
        let mut target = Self::default();
        for vector in nodes.iter().map(|node| node.vector()) {
            for (replica_id, seq) in vector.replica_ids() {
                let highest = target.logs.entry(replica_id).or_default();
                *highest = seq.max(*highest);
            }

            for (worker, position) in vector.feeds() {
                if target.feeds.get(worker) < Some(position) {
                    target.feeds.insert(worker.clone(), position.clone());
                }
            }
        }
        target
    }

    /// Returns whether the nodes agree on every log and feed up to the target. They can also agree on less, if a later
    /// fault has destroyed the rest.
    fn is_reached_by(&self, nodes: &[&Node]) -> bool {
        let has_all_logs = self.logs.iter().all(|(replica_id, seq)| {
            all_agree(nodes, |node| node.vector().seq(*replica_id).min(*seq))
        });

        has_all_logs
            && self.feeds.iter().all(|(worker, latest)| {
                all_agree(nodes, |node| {
                    Some(latest.min(&node.replica().feed(worker)?.key))
                })
            })
    }
}

/// Returns whether all nodes have the same value. `nodes` must not be empty.
fn all_agree<'a, T: PartialEq>(nodes: &[&'a Node], value: impl Fn(&'a Node) -> T) -> bool {
    let first = value(nodes[0]);
    nodes.iter().all(|node| value(node) == first)
}
