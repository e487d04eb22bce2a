//! Bounded send queues of a gateway towards one peer, one per traffic class.
//!
//! They behave like those of the driver: the node receives `Blocked` when the push queue is three quarters full, and
//! `Writable` when it has drained to one quarter. An overflow breaks the link. A frame larger than the queue is
//! accepted if the queue is empty.

use covey_mesh::class::Class;

/// Size and rate of each queue.
#[derive(Clone, Copy, Debug)]
pub(super) struct QueueSize {
    pub(super) bytes: u64,
    pub(super) bytes_per_s: u64,
}

impl QueueSize {
    const fn drain_us(self, bytes: u64) -> u64 {
        bytes * 1_000_000 / self.bytes_per_s
    }
}

/// Result of adding a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Queued {
    /// Microseconds until the frame leaves.
    pub(super) drain_us: u64,
    /// Whether the node must stop pushing from now on.
    pub(super) is_blocked: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct Queue {
    bytes: u64,
    at_us: u64,
}

impl Queue {
    fn drain(&mut self, size: QueueSize, now_us: u64) {
        let sent = u128::from(now_us - self.at_us) * u128::from(size.bytes_per_s) / 1_000_000;
        if sent > 0 {
            self.bytes = self
                .bytes
                .saturating_sub(u64::try_from(sent).unwrap_or(u64::MAX));
            self.at_us = now_us;
        }
    }
}

/// The queues towards one peer.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SendQueues {
    queues: [Queue; 3],
    is_blocked: bool,
}

impl SendQueues {
    /// Adds a frame. Returns `None` if it does not fit.
    pub(super) fn push(
        &mut self,
        size: QueueSize,
        now_us: u64,
        class: Class,
        bytes: u64,
    ) -> Option<Queued> {
        let queue = &mut self.queues[class as usize];
        queue.drain(size, now_us);
        if queue.bytes > 0 && queue.bytes + bytes > size.bytes {
            return None;
        }
        queue.bytes += bytes;
        let blocks = class == Class::Push && queue.bytes > size.bytes / 4 * 3 && !self.is_blocked;
        self.is_blocked |= blocks;
        Some(Queued {
            drain_us: size.drain_us(queue.bytes),
            is_blocked: blocks,
        })
    }

    /// Checks whether the node can push again; otherwise returns the microseconds until the next check.
    pub(super) fn unblock(&mut self, size: QueueSize, now_us: u64) -> Result<(), u64> {
        let queue = &mut self.queues[Class::Push as usize];
        queue.drain(size, now_us);
        let most = size.bytes / 4;
        if queue.bytes <= most {
            self.is_blocked = false;
            return Ok(());
        }
        Err(size.drain_us(queue.bytes - most) + 1)
    }

    pub(super) const fn is_blocked(&self) -> bool {
        self.is_blocked
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: QueueSize = QueueSize {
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
        assert_eq!(queues.push(SIZE, 0, Class::Push, 700), queued(700, false));
        assert_eq!(queues.push(SIZE, 0, Class::Push, 200), queued(900, true));
        assert_eq!(queues.push(SIZE, 0, Class::Push, 200), None);
        assert_eq!(
            queues.push(SIZE, 0, Class::Control, 900),
            queued(900, false),
            "each class has its own queue"
        );
        assert_eq!(queues.push(SIZE, 0, Class::Control, 900), None);
        assert_eq!(queues.unblock(SIZE, 0), Err(651));
        assert_eq!(queues.unblock(SIZE, 651), Ok(()));
        assert!(!queues.is_blocked());
        assert_eq!(queues.push(SIZE, 900, Class::Push, 500), queued(500, false));
    }

    #[test]
    fn a_frame_larger_than_the_queue_is_accepted_if_the_queue_is_empty() {
        let mut queues = SendQueues::default();
        assert!(queues.push(SIZE, 0, Class::Repair, 5_000).is_some());
        assert!(queues.push(SIZE, 10, Class::Repair, 1).is_none());
    }
}
