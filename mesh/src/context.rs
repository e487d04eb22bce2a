//! Time, identity, randomness and output queue of a node: the context that all components use.
//!
//! Equal seeds and inputs produce equal outputs.

use std::collections::VecDeque;

use bytes::Bytes;
use covey_crdt::id::ReplicaId;
use covey_crdt::timestamp::{Timestamp, WallMs};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};

use crate::class::Class;
use crate::input::MonoTime;
use crate::limits::{EPS_MS, Sizes};
use crate::observe::mesh_event::MeshEvent;
use crate::observe::summary::Counters;
use crate::output::{NewReplicaId, Output};
use crate::wire::Message;

/// Context of one node.
#[derive(Clone, Debug)]
pub(crate) struct Context {
    /// Monotonic time of the current input.
    pub(crate) now: MonoTime,
    /// Wall clock at the current input.
    pub(crate) wall: WallMs,
    /// The node's replica ID.
    pub(crate) replica_id: ReplicaId,
    pub(crate) sizes: Sizes,
    pub(crate) counters: Counters,
    /// Whether the node waits for a new replica ID and ignores all input.
    pub(crate) is_halted: bool,
    random: ChaCha8Rng,
    outbox: VecDeque<Output>,
}

impl Context {
    pub(crate) fn new(replica_id: ReplicaId, seed: u64, now: MonoTime, wall: WallMs) -> Self {
        Self {
            now,
            wall,
            replica_id,
            sizes: Sizes::default(),
            counters: Counters::default(),
            is_halted: false,
            random: ChaCha8Rng::seed_from_u64(seed),
            outbox: VecDeque::new(),
        }
    }

    /// Starts a new replica ID. Queued outputs stay, except frames: the links of the old replica ID are closed.
    pub(crate) fn adopt_replica_id(&mut self, replica_id: ReplicaId, now: MonoTime, wall: WallMs) {
        self.outbox.retain(|output| {
            !matches!(
                output,
                Output::Send { .. } | Output::MeshEvent(MeshEvent::Sent { .. })
            )
        });
        (self.replica_id, self.now, self.wall) = (replica_id, self.now.max(now), wall);
        (self.is_halted, self.counters) = (false, Counters::default());
    }

    pub(crate) fn poll_output(&mut self) -> Option<Output> {
        self.outbox.pop_front()
    }

    pub(crate) fn output(&mut self, output: Output) {
        self.outbox.push_back(output);
    }

    /// Counts and queues an observation.
    pub(crate) fn record_event(&mut self, event: MeshEvent) {
        self.counters.count(&event);
        self.outbox.push_back(Output::MeshEvent(event));
    }

    /// Encodes and queues a message.
    pub(crate) fn send(&mut self, to: ReplicaId, class: Class, message: &Message) {
        self.send_frame(to, class, message.encode());
    }

    /// Queues an encoded frame. Several peers can share its bytes.
    pub(crate) fn send_frame(&mut self, to: ReplicaId, class: Class, bytes: Bytes) {
        self.record_event(MeshEvent::Sent {
            class,
            bytes: u32::try_from(bytes.len()).expect("frames are bounded"),
        });
        self.outbox.push_back(Output::Send { to, class, bytes });
    }

    /// Reports an invalid frame and closes the link with its sender.
    pub(crate) fn malformed(&mut self, peer: ReplicaId, offset: usize) {
        self.record_event(MeshEvent::Malformed { peer, offset });
        self.outbox.push_back(Output::Close { peer });
    }

    /// Requests a new replica ID that starts after `after_ms`. The node ignores all input until then.
    pub(crate) fn request_replica_id(&mut self, why: NewReplicaId, after_ms: u64) {
        if !self.is_halted {
            self.is_halted = true;
            let after_ms = after_ms.max(self.replica_id.started_ms());
            self.outbox
                .push_back(Output::NewReplicaId { why, after_ms });
        }
    }

    /// Returns whether a timestamp is ahead of the local clock by more than the tolerance.
    pub(crate) const fn is_future(&self, timestamp: Timestamp) -> bool {
        timestamp.hlc.ms() > self.wall.0.saturating_add(EPS_MS)
    }

    /// Returns the time in `ms` milliseconds, plus or minus an eighth.
    pub(crate) fn jittered(&mut self, ms: u64) -> MonoTime {
        let range = (ms / 4).max(1);
        self.now
            .plus_ms(ms - range / 2 + u64::from(self.random.next_u32()) % range)
    }

    pub(crate) fn random(&mut self) -> u64 {
        self.random.next_u64()
    }

    /// Returns a random element.
    pub(crate) fn pick<T: Copy>(&mut self, among: &[T]) -> Option<T> {
        if among.is_empty() {
            return None;
        }
        let nth = self.random.next_u64() % among.len() as u64;
        among.get(usize::try_from(nth).unwrap_or(0)).copied()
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
        ctx.adopt_replica_id(ReplicaId(3), MonoTime::default(), WallMs(0));
        assert!(matches!(
            ctx.poll_output(),
            Some(Output::NewReplicaId { .. })
        ));
        assert!(ctx.poll_output().is_none());
    }
}
