//! Frames in transit on one direction and traffic class of a link. They stay in order.

use std::collections::VecDeque;

use bytes::Bytes;
use covey_crdt::id::ReplicaId;

/// A frame in transit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// Replica ID of the sender.
    pub sender: ReplicaId,
    /// The frame.
    pub bytes: Bytes,
    /// Time at which it was sent in virtual microseconds.
    pub sent_us: u64,
    /// Number of the event in which it was sent.
    pub cause: u64,
    /// Time of its arrival in virtual microseconds. The network sets it.
    pub due_us: u64,
}

/// Frames in transit in order. At most one delivery is scheduled at a time.
#[derive(Clone, Debug, Default)]
pub(super) struct FrameStream {
    frames: VecDeque<Frame>,
    last_us: u64,
    is_suspended: bool,
}

impl FrameStream {
    pub(super) fn clear(&mut self) {
        self.frames.clear();
        self.is_suspended = false;
    }

    pub(super) fn front(&self) -> Option<&Frame> {
        self.frames.front()
    }

    /// Returns the arrival time of the last frame.
    pub(super) fn last_us(&self) -> Option<u64> {
        self.frames.back().map(|frame| frame.due_us)
    }

    /// Adds a frame. Returns the time of its delivery if no delivery is scheduled.
    pub(super) fn push(&mut self, mut frame: Frame) -> Option<u64> {
        frame.due_us = frame.due_us.max(self.last_us + 1);
        self.last_us = frame.due_us;
        let deliver_us = self.frames.is_empty().then_some(frame.due_us);
        self.frames.push_back(frame);
        deliver_us
    }

    /// Removes the first frame, and returns it with the time of the next delivery.
    pub(super) fn take(&mut self, now_us: u64) -> Option<(Frame, Option<u64>)> {
        let frame = self.frames.pop_front()?;
        Some((
            frame,
            self.frames.front().map(|next| next.due_us.max(now_us)),
        ))
    }

    pub(super) const fn suspend(&mut self) {
        self.is_suspended = true;
    }

    pub(super) const fn resume(&mut self) -> bool {
        std::mem::replace(&mut self.is_suspended, false)
    }
}
