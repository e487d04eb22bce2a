//! An ordered stream of frames in transit, for one direction and traffic class of a link.

use std::collections::VecDeque;

use bytes::Bytes;
use covey_crdt::id::ReplicaId;

/// A frame in transit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// The sender's replica ID.
    pub sender: ReplicaId,
    /// The encoded frame.
    pub bytes: Bytes,
    /// The virtual time when the frame was sent.
    pub sent_us: u64,
    /// The sequence number of the simulation event that sent the frame.
    pub cause: u64,
    /// The bandwidth that the frame uses, including packet headers and acknowledgements.
    pub wire_bytes: u64,
    /// The virtual time of the frame's last transmission. Set by the network.
    pub departure_us: u64,
    /// The virtual arrival time. Set by the network.
    pub due_us: u64,
}

/// A FIFO queue of frames. Only the first frame has a delivery event scheduled.
#[derive(Clone, Debug, Default)]
pub(super) struct FrameStream {
    frames: VecDeque<Frame>,
    /// The latest arrival time so far. New frames arrive after it, so that jitter cannot reorder them.
    last_us: u64,
    /// Whether the first frame could not be delivered, and has no delivery event for now.
    pub(super) is_suspended: bool,
}

impl FrameStream {
    /// Returns the arrival time of the last frame.
    pub(super) fn last_us(&self) -> Option<u64> {
        self.frames.back().map(|frame| frame.due_us)
    }

    /// Appends a frame. If the stream was empty, returns the delivery time that the caller must schedule.
    pub(super) fn push(&mut self, mut frame: Frame) -> Option<u64> {
        frame.due_us = frame.due_us.max(self.last_us + 1);
        self.last_us = frame.due_us;

        let deliver_us = self.frames.is_empty().then_some(frame.due_us);
        self.frames.push_back(frame);
        deliver_us
    }

    pub(super) fn frames(&self) -> impl Iterator<Item = &Frame> {
        self.frames.iter()
    }

    /// Removes the frames from the first one that has not left its sender by `now_us`.
    pub(super) fn take_unsent(&mut self, now_us: u64) -> VecDeque<Frame> {
        let sent = self
            .frames
            .iter()
            .take_while(|frame| frame.departure_us <= now_us)
            .count();
        let unsent = self.frames.split_off(sent);
        self.last_us = self.last_us().unwrap_or(0);
        unsent
    }

    /// Delays the frames from the first one that has not left its sender by `now_us`.
    pub(super) fn postpone_unsent(&mut self, now_us: u64, delay_us: u64) {
        let frames = self.frames.iter_mut();
        for frame in frames.skip_while(|frame| frame.departure_us <= now_us) {
            frame.departure_us += delay_us;
            frame.due_us += delay_us;
            self.last_us = frame.due_us;
        }
    }

    /// Removes the first frame, and returns it with the time of the next delivery.
    pub(super) fn take(&mut self, now_us: u64) -> Option<(Frame, Option<u64>)> {
        let frame = self.frames.pop_front()?;
        let next_delivery_us = self.frames.front().map(|next| next.due_us.max(now_us));
        Some((frame, next_delivery_us))
    }
}
