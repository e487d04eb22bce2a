//! A gateway's bounded send queues for one peer, one per traffic class. Each queue is a leaky bucket that drains at a
//! fixed rate.
//!
//! Backpressure works as in the real network driver. The sender is blocked when its push queue, which carries new
//! updates, is three quarters full, and unblocked when the queue has drained to one quarter. An overflow breaks the
//! link. An empty queue accepts any frame, even one that exceeds its capacity.

use covey_mesh::class::Class;

use crate::scenario::SendQueuePlan;

/// Returns the time that a queue needs to send `bytes`.
const fn drain_us(plan: &SendQueuePlan, bytes: u64) -> u64 {
    bytes * 1_000_000 / plan.bytes_per_s
}

/// The result of enqueueing a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Queued {
    /// Microseconds until the frame leaves.
    pub(super) drain_us: u64,
    /// Whether this frame caused the sender to become blocked.
    pub(super) is_blocked: bool,
}

/// A queue's fill level, as of `drained_at_us`.
#[derive(Clone, Copy, Debug, Default)]
struct Queue {
    bytes: u64,
    drained_at_us: u64,
}

impl Queue {
    /// Removes the bytes that were sent since the last drain.
    fn drain(&mut self, plan: &SendQueuePlan, now_us: u64) {
        let sent_bytes =
            u128::from(now_us - self.drained_at_us) * u128::from(plan.bytes_per_s) / 1_000_000;
        if sent_bytes > 0 {
            self.bytes = u128::from(self.bytes).saturating_sub(sent_bytes) as u64;
            self.drained_at_us = now_us;
        }
    }
}

/// The send queues for one peer, indexed by traffic class.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SendQueues {
    queues: [Queue; 3],
    pub(super) is_blocked: bool,
}

impl SendQueues {
    /// Enqueues a frame of `bytes` bytes. Returns `None` if the queue would overflow.
    pub(super) fn push(
        &mut self,
        plan: &SendQueuePlan,
        now_us: u64,
        class: Class,
        bytes: u64,
    ) -> Option<Queued> {
        let queue = &mut self.queues[class as usize];
        queue.drain(plan, now_us);
        if queue.bytes > 0 && queue.bytes + bytes > plan.bytes {
            return None;
        }
        queue.bytes += bytes;

        let high_water_bytes = plan.bytes / 4 * 3;
        let becomes_blocked =
            class == Class::Push && queue.bytes > high_water_bytes && !self.is_blocked;
        self.is_blocked |= becomes_blocked;

        Some(Queued {
            drain_us: drain_us(plan, queue.bytes),
            is_blocked: becomes_blocked,
        })
    }

    /// Unblocks the sender if the push queue has drained enough. Otherwise, returns the microseconds left to wait.
    pub(super) fn unblock(&mut self, plan: &SendQueuePlan, now_us: u64) -> Result<(), u64> {
        let queue = &mut self.queues[Class::Push as usize];
        queue.drain(plan, now_us);

        let low_water_bytes = plan.bytes / 4;
        if queue.bytes <= low_water_bytes {
            self.is_blocked = false;
            return Ok(());
        }
        Err(drain_us(plan, queue.bytes - low_water_bytes) + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAN: &SendQueuePlan = &SendQueuePlan {
        nodes: Vec::new(),
        bytes: 1_000,
        bytes_per_s: 1_000_000,
    };

    #[test]
    fn a_full_push_queue_blocks_before_it_overflows_and_drains_with_time() {
        let mut queues = SendQueues::default();
        let queued = |drain_us, is_blocked| {
            Some(Queued {
                drain_us,
                is_blocked,
            })
        };
        assert_eq!(queues.push(PLAN, 0, Class::Push, 700), queued(700, false));
        assert_eq!(queues.push(PLAN, 0, Class::Push, 200), queued(900, true));
        assert_eq!(queues.push(PLAN, 0, Class::Push, 200), None);
        assert_eq!(
            queues.push(PLAN, 0, Class::Control, 900),
            queued(900, false),
            "each class has its own queue"
        );
        assert_eq!(queues.push(PLAN, 0, Class::Control, 900), None);
        assert_eq!(queues.unblock(PLAN, 0), Err(651));
        assert_eq!(queues.unblock(PLAN, 651), Ok(()));
        assert!(!queues.is_blocked);
        assert_eq!(queues.push(PLAN, 900, Class::Push, 500), queued(500, false));
    }

    #[test]
    fn a_frame_larger_than_the_queue_is_accepted_if_the_queue_is_empty() {
        let mut queues = SendQueues::default();
        assert!(queues.push(PLAN, 0, Class::Repair, 5_000).is_some());
        assert!(queues.push(PLAN, 10, Class::Repair, 1).is_none());
    }
}
