//! [`Context`]: the current time, identity, random number generator and output queue that all of a node's components
//! use.
//!
//! The generator is seeded, so the same seed and inputs always produce the same outputs.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use covey_crdt::id::ReplicaId;
use covey_crdt::timestamp::{MeshMs, Timestamp, WallMs};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};

use crate::class::Class;
use crate::limits::{CATCH_UP_LAG, CLOCK_SKEW_MAX, Sizes};
use crate::mesh_event::MeshEvent;
use crate::output::{NewReplicaId, Output};
use crate::reports::summary::Counters;
use crate::time::{MonoTime, millis};
use crate::wire::Message;

/// The state that a node passes to each of its components.
#[derive(Clone, Debug)]
pub(crate) struct Context {
    /// The monotonic time of the current input.
    pub(crate) now: MonoTime,
    /// The mesh time of the current input.
    pub(crate) time: MeshMs,
    /// The wall clock time of the current input, which is only used for reports to people.
    pub(crate) wall: WallMs,
    /// The identity under which the node currently writes ops.
    pub(crate) replica_id: ReplicaId,
    pub(crate) sizes: Sizes,
    pub(crate) counters: Counters,
    /// Whether the node has stopped replicating to wait for a new replica ID.
    pub(crate) is_halted: bool,
    /// How many frames of bulk data were queued on each link.
    pub(crate) bulk_sent: BTreeMap<ReplicaId, u64>,
    rng: ChaCha8Rng,
    outbox: VecDeque<Output>,
}

impl Context {
    pub(crate) fn new(replica_id: ReplicaId, seed: u64, now: MonoTime, wall: WallMs) -> Self {
        Self {
            now,
            time: MeshMs(wall.0),
            wall,
            replica_id,
            sizes: Sizes::default(),
            counters: Counters::default(),
            is_halted: false,
            bulk_sent: BTreeMap::new(),
            rng: ChaCha8Rng::seed_from_u64(seed),
            outbox: VecDeque::new(),
        }
    }

    /// Switches to a new replica ID, resets the counters and resumes replication.
    pub(crate) fn adopt_replica_id(&mut self, replica_id: ReplicaId) {
        // Queued frames were meant for links that are now closed. The host still needs all other outputs.
        self.outbox.retain(|output| {
            !matches!(
                output,
                Output::Send { .. } | Output::MeshEvent(MeshEvent::Sent { .. })
            )
        });

        self.replica_id = replica_id;
        self.is_halted = false;
        self.counters = Counters::default();
    }

    pub(crate) fn poll_output(&mut self) -> Option<Output> {
        self.outbox.pop_front()
    }

    pub(crate) fn output(&mut self, output: Output) {
        self.outbox.push_back(output);
    }

    /// Counts an event and queues it for the host.
    pub(crate) fn record_event(&mut self, event: MeshEvent) {
        self.counters.count(&event);
        self.outbox.push_back(Output::MeshEvent(event));
    }

    /// Encodes and queues a message.
    pub(crate) fn send(&mut self, to: ReplicaId, class: Class, message: &Message) {
        debug_assert_eq!(message.is_bulk(), class == Class::Repair);
        if message.is_bulk() {
            *self.bulk_sent.entry(to).or_default() += 1;
        }

        self.send_frame(to, class, message.encode());
    }

    /// Queues a frame that is already encoded, so that several peers can share one buffer.
    pub(crate) fn send_frame(&mut self, to: ReplicaId, class: Class, bytes: Bytes) {
        self.record_event(MeshEvent::Sent {
            class,
            bytes: u32::try_from(bytes.len()).expect("the frame length should fit in a u32"),
        });
        self.outbox.push_back(Output::Send { to, class, bytes });
    }

    /// Reports that `peer` sent a malformed frame, and closes the link.
    pub(crate) fn reject_frame(&mut self, peer: ReplicaId) {
        self.reject_frame_at(peer, 0);
    }

    /// Like [`Self::reject_frame`], for when the offset of the first invalid byte is known.
    pub(crate) fn reject_frame_at(&mut self, peer: ReplicaId, offset: usize) {
        self.record_event(MeshEvent::Malformed { peer, offset });
        self.outbox.push_back(Output::Close { peer });
    }

    /// Halts the node and asks the host for a new replica ID. The new ID's start time must be later than both
    /// `after_ms` and the current ID's start time.
    pub(crate) fn request_replica_id(&mut self, reason: NewReplicaId, after_ms: u64) {
        if self.is_halted {
            return;
        }

        self.is_halted = true;
        let after_ms = after_ms.max(self.replica_id.started_ms());
        self.output(Output::NewReplicaId { reason, after_ms });
    }

    /// Returns whether a timestamp is further ahead of mesh time than the tolerated skew.
    pub(crate) const fn is_future(&self, timestamp: Timestamp) -> bool {
        timestamp.hlc.ms() > self.time.0.saturating_add(millis(CLOCK_SKEW_MAX))
    }

    /// Returns whether a gateway that still lacks an op with this timestamp is catching up.
    pub(crate) const fn is_old(&self, timestamp: Timestamp) -> bool {
        timestamp.hlc.ms() + millis(CATCH_UP_LAG) < self.time.0
    }

    /// Returns the time `delay` from now, with ±12.5 % jitter.
    pub(crate) fn jittered_deadline(&mut self, delay: Duration) -> MonoTime {
        let delay_ms = millis(delay);
        let range_ms = (delay_ms / 4).max(1);
        let jitter_ms = u64::from(self.rng.next_u32()) % range_ms;
        self.now.plus_ms(delay_ms - range_ms / 2 + jitter_ms)
    }

    pub(crate) fn random(&mut self) -> u64 {
        self.rng.next_u64()
    }

    /// Returns a random candidate, or `None` if there are none.
    pub(crate) fn pick_random<T: Copy>(&mut self, candidates: &[T]) -> Option<T> {
        if candidates.is_empty() {
            return None;
        }

        let index = self.rng.next_u64() % candidates.len() as u64;
        Some(candidates[index as usize])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_of_an_old_replica_id_are_not_sent_in_the_next_one() {
        let mut ctx = Context::new(ReplicaId(1), 0, MonoTime::default(), WallMs(0));
        ctx.send_frame(ReplicaId(2), Class::Control, Bytes::from_static(b"request"));
        ctx.request_replica_id(NewReplicaId::Cloned, 0);
        ctx.adopt_replica_id(ReplicaId(3));
        assert!(matches!(
            ctx.poll_output(),
            Some(Output::NewReplicaId { .. })
        ));
        assert!(ctx.poll_output().is_none());
    }
}
