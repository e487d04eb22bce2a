//! [`BulkProgress`]: tells a slow link from a peer that has stopped answering.
//!
//! *Bulk data* is whatever answers a pull, a repair request or a state transfer. It has the lowest priority, so on a
//! busy link a single frame can take many seconds. Exchanges overtake it, and report how many bulk frames their sender
//! has queued and received. As long as they show that a reply is on its way, the request does not time out.

use std::time::Duration;

use crate::limits::BULK_FRAME_TIME_MAX;
use crate::time::MonoTime;
use crate::wire::Exchange;

/// The progress of bulk data on one link.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BulkProgress {
    /// The number of frames received from the peer.
    pub(crate) received: u64,
    /// The number of our frames that the peer has reported as received.
    pub(crate) acknowledged: u64,
    /// When a frame last arrived, or was reported to be on its way.
    progress_at: MonoTime,
    /// When the peer first reported that the next frame is on its way.
    in_transit_since: Option<MonoTime>,
}

impl BulkProgress {
    /// Records that a frame of bulk data has arrived.
    pub(crate) const fn on_frame(&mut self, now: MonoTime) {
        self.received += 1;
        self.progress_at = now;
        self.in_transit_since = None;
    }

    /// Records the counts in a peer's exchange.
    pub(crate) fn on_exchange(&mut self, now: MonoTime, exchange: &Exchange) {
        self.acknowledged = exchange.bulk_received;
        if exchange.bulk_sent <= self.received {
            return;
        }

        self.in_transit_since.get_or_insert(now);
        if !self.is_starved(now) {
            self.progress_at = now;
        }
    }

    /// Returns whether other traffic leaves no bandwidth for bulk data, so that further requests would only queue up.
    pub(crate) fn is_starved(&self, now: MonoTime) -> bool {
        self.in_transit_since
            .is_some_and(|since| now.since(since) >= BULK_FRAME_TIME_MAX)
    }

    /// Returns for how long there has been no sign of the reply to a request from `requested_at`.
    pub(crate) fn stalled_for(&self, now: MonoTime, requested_at: MonoTime) -> Duration {
        now.since(requested_at.max(self.progress_at))
    }
}
