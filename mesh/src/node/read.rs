//! What hosts and the simulator read from a node.
//!
//! Not here: the data for operators itself (`observe`).

use covey_crdt::codec::decode_op;
use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::op::Op;
use covey_crdt::replica::Replica;

use super::Node;
use crate::events::feed::Role;
use crate::observe::mesh_event::ClockState;
use crate::phase::Phase;
use crate::version_vector::VersionVector;

impl Node {
    /// Returns the replica ID of the node.
    #[must_use]
    pub const fn replica_id(&self) -> ReplicaId {
        self.ctx.replica_id
    }

    /// Returns the phase of the replica.
    #[must_use]
    pub fn phase(&self) -> Phase {
        self.repair.phase()
    }

    /// Returns the state of the local clock.
    #[must_use]
    pub const fn clock(&self) -> ClockState {
        self.clock.state()
    }

    /// Returns the replica.
    #[must_use]
    pub const fn replica(&self) -> &Replica {
        &self.logs.replica
    }

    /// Returns the vector.
    #[must_use]
    pub const fn vector(&self) -> &VersionVector {
        &self.logs.vector
    }

    /// Returns the role of the gateway for a worker's feed.
    #[must_use]
    pub fn feed_role(&self, worker: &WorkerId) -> Role {
        self.events.role(worker)
    }

    /// Test hook for real processes: from now on, placements are counted as applied but not applied. Repair does not correct this.
    #[cfg(feature = "mutants")]
    pub const fn lose_placements(&mut self) {
        self.logs.loses_placements = true;
    }

    /// Returns the retained ops of the node's own log from number `from` on, for the simulator's record of all ops.
    #[must_use]
    pub fn own_ops(&self, from: u64) -> Vec<(u64, Op)> {
        let replica_id = self.ctx.replica_id;
        let ops = self.logs.gateways.retained_from(&replica_id, from);
        ops.map(|op| {
            (
                op.position,
                decode_op(&op.bytes, replica_id).expect("an own op decodes"),
            )
        })
        .collect()
    }

    /// Returns the bytes of retained ops, for the simulator.
    #[must_use]
    pub const fn retained_bytes(&self) -> usize {
        self.logs.gateways.retained_bytes() + self.logs.feeds.retained_bytes()
    }

    /// Returns the number of ops that were received and wait, for the simulator.
    #[must_use]
    pub const fn held_ops(&self) -> u64 {
        self.logs.gateways.held_ops() + self.logs.feeds.held_ops()
    }

    /// Returns the bytes of ops that were received and wait, for the simulator.
    #[must_use]
    pub const fn held_bytes(&self) -> usize {
        self.logs.gateways.held_bytes() + self.logs.feeds.held_bytes()
    }

    /// Returns whether an op waits until the local clock reaches its timestamp, for the simulator.
    #[must_use]
    pub fn waits_for_clock(&self) -> bool {
        self.logs.waits_for_clock(&self.ctx)
    }
}
