//! The send queue between the driver loop and the task that writes to a stream.
//!
//! The queue is limited in bytes (I9: memory is bounded) and signals backpressure with hysteresis. The sender is told
//! to pause above three quarters of the limit, and to resume at one quarter.

use std::collections::VecDeque;

use bytes::Bytes;
use covey_mesh::class::Class;
use covey_mesh::limits::{PULL_BYTES_MAX, PUSH_BYTES_PER_TURN};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Result of queueing a frame.
#[must_use]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Queued {
    /// The frame is queued.
    Ok,
    /// The frame is queued, and the queue is now more than three quarters full. The sender must pause.
    Blocked,
    /// The frame does not fit and was dropped. The link must be closed.
    Overflow,
    /// The queue is closed and the frame was dropped.
    Closed,
}

/// A batch of frames for the stream.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Batch {
    /// The frames in order. Empty only if the queue is closed and has been drained.
    pub(crate) frames: Vec<Bytes>,
    /// Whether taking this batch unblocked the sender.
    pub(crate) is_writable: bool,
}

#[derive(Debug, Default)]
struct State {
    frames: VecDeque<Bytes>,
    bytes: usize,
    is_blocked: bool,
    is_closed: bool,
    is_drained: bool,
}

/// The frames waiting to be written to one stream.
#[derive(Debug)]
pub(crate) struct SendQueue {
    state: Mutex<State>,
    ready: Notify,
    bytes_max: usize,
}

/// Added to the size of each frame, so that the number of small frames is bounded too.
const FRAME_OVERHEAD_BYTES: usize = 64;
/// The target batch size. Small batches limit how much data a slow stream holds outside the queue.
const BATCH_BYTES: usize = 64 * 1024;

/// The push queue's size limit (1.5 MiB). Its last quarter absorbs what the node sends before it reacts to `Blocked`.
const PUSH_BYTES_MAX: usize = 3 << 19;
const _: () = assert!(PUSH_BYTES_MAX / 4 > PUSH_BYTES_PER_TURN + PUSH_BYTES_PER_TURN / 4);

/// The bulk queue's size limit. Bulk data is only sent on request, so the queue needs room for one reply to a pull,
/// which may end with an op of a megabyte, and for the replies of one repair session and of all state transfers.
const BULK_BYTES_MAX: usize = 4 * PULL_BYTES_MAX;

impl SendQueue {
    /// Returns the size limit for a traffic class's queue.
    pub(crate) const fn bytes_max(class: Class) -> usize {
        match class {
            Class::Push => PUSH_BYTES_MAX,
            Class::Control => 1 << 20,
            Class::Repair => BULK_BYTES_MAX,
        }
    }

    pub(crate) fn new(class: Class) -> Self {
        Self {
            state: Mutex::default(),
            ready: Notify::new(),
            bytes_max: Self::bytes_max(class),
        }
    }

    /// Queues a frame. [`Queued::Blocked`] is returned only once each time the queue fills up.
    pub(crate) fn push(&self, frame: Bytes) -> Queued {
        let mut state = self.state.lock();
        let bytes = state.bytes + frame.len() + FRAME_OVERHEAD_BYTES;
        if state.is_closed {
            return Queued::Closed;
        }
        if bytes > self.bytes_max {
            return Queued::Overflow;
        }

        state.bytes = bytes;
        state.frames.push_back(frame);
        self.ready.notify_one();

        if !state.is_blocked && bytes > self.bytes_max / 4 * 3 {
            state.is_blocked = true;
            return Queued::Blocked;
        }
        Queued::Ok
    }

    /// Waits for frames and takes a batch of them. Cancel-safe.
    pub(crate) async fn pop(&self) -> Batch {
        loop {
            if let Some(batch) = self.try_pop() {
                return batch;
            }
            self.ready.notified().await;
        }
    }

    /// Takes about [`BATCH_BYTES`] of frames. Returns `None` if the queue is empty but still open.
    fn try_pop(&self) -> Option<Batch> {
        let mut state = self.state.lock();
        let mut frames = Vec::new();
        let mut taken = 0;
        while taken < BATCH_BYTES
            && let Some(frame) = state.frames.pop_front()
        {
            taken += frame.len() + FRAME_OVERHEAD_BYTES;
            frames.push(frame);
        }

        state.bytes -= taken;
        debug_assert_eq!(state.bytes == 0, state.frames.is_empty());
        let is_writable = state.is_blocked && state.bytes <= self.bytes_max / 4;
        if is_writable {
            state.is_blocked = false;
        }

        if frames.is_empty() && !state.is_closed {
            return None;
        }
        Some(Batch {
            frames,
            is_writable,
        })
    }

    /// Rejects further frames. The stream ends after the queued ones.
    pub(crate) fn close(&self) {
        self.state.lock().is_closed = true;
        self.ready.notify_one();
    }

    /// Records that the peer has received all frames.
    pub(crate) fn set_drained(&self) {
        self.state.lock().is_drained = true;
    }

    pub(crate) fn is_drained(&self) -> bool {
        self.state.lock().is_drained
    }

    pub(crate) fn bytes(&self) -> usize {
        self.state.lock().bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(bytes: usize) -> Bytes {
        Bytes::from(vec![0; bytes])
    }

    #[test]
    fn a_queue_blocks_the_sender_once_before_it_overflows_and_releases_it_once() {
        let queue = SendQueue::new(Class::Push);
        let mut results = Vec::new();
        while results.last() != Some(&Queued::Overflow) {
            results.push(queue.push(frame(64 << 10)));
        }
        assert_eq!(
            results
                .iter()
                .filter(|result| **result == Queued::Blocked)
                .count(),
            1
        );
        assert!(queue.bytes() <= SendQueue::bytes_max(Class::Push));
        let mut releases = 0;
        while queue.bytes() > 0 {
            releases += usize::from(queue.try_pop().expect("frames are queued").is_writable);
        }
        assert_eq!(releases, 1);
        assert_eq!(queue.push(frame(1)), Queued::Ok);
    }

    #[test]
    fn one_turn_of_pushes_fits_after_the_sender_is_blocked() {
        let queue = SendQueue::new(Class::Push);
        while queue.push(frame(32 << 10)) != Queued::Blocked {}
        for _ in 0..PUSH_BYTES_PER_TURN / 1_024 {
            assert_eq!(queue.push(frame(1_024)), Queued::Ok);
        }
    }

    #[test]
    fn the_number_of_small_frames_is_bounded() {
        let queue = SendQueue::new(Class::Control);
        let queued = (0..1_000_000)
            .take_while(|_| queue.push(frame(0)) != Queued::Overflow)
            .count();
        assert!(queued <= SendQueue::bytes_max(Class::Control) / FRAME_OVERHEAD_BYTES);
    }

    #[test]
    fn a_closed_queue_is_drained_and_then_ends() {
        let queue = SendQueue::new(Class::Push);
        assert_eq!(queue.push(frame(1)), Queued::Ok);
        queue.close();
        assert_eq!(queue.push(frame(1)), Queued::Closed);
        assert_eq!(queue.try_pop().expect("the rest").frames.len(), 1);
        assert!(queue.try_pop().expect("the end").frames.is_empty());
    }
}
