//! [`Ticket`]: counts a request as load of its worker until it is dropped.
//!
//! Not here: publishing placements (`plugin`).

use std::sync::Arc;

use covey_crdt::id::{Incarnation, WorkerId};

use crate::fleet::WorkerCell;

/// Counts a request as load of its worker: its uncached tokens until the first token, and the request itself until the
/// ticket is dropped.
#[must_use = "dropping the ticket removes the request from its worker's load"]
#[derive(Debug)]
pub struct Ticket {
    cell: Arc<WorkerCell>,
    incarnation: Incarnation,
    uncached_tokens: u64,
    sent_us: u64,
    /// The part of the worker's slots by which its requests exceeded them.
    excess: f64,
    accepted: bool,
    answering: bool,
}

impl Ticket {
    pub(super) fn new(
        cell: Arc<WorkerCell>,
        incarnation: Incarnation,
        uncached_tokens: u64,
        (is_first, requests): (bool, u32),
        now_us: u64,
    ) -> Self {
        if is_first {
            cell.began(now_us);
        }
        cell.sent(uncached_tokens);
        let excess = cell.excess(requests);
        Self {
            cell,
            incarnation,
            uncached_tokens,
            sent_us: now_us,
            excess,
            accepted: false,
            answering: false,
        }
    }

    /// Returns the worker.
    #[must_use]
    pub fn worker(&self) -> &WorkerId {
        self.cell.id()
    }

    /// Returns the incarnation of the worker at selection.
    #[must_use]
    pub const fn incarnation(&self) -> &Incarnation {
        &self.incarnation
    }

    pub(super) fn cell(&self) -> &WorkerCell {
        &self.cell
    }

    /// Returns the time since the request was sent, in microseconds, and the excess of the worker's requests at that time.
    pub(super) const fn stay(&self, now_us: u64) -> (u64, f64) {
        (now_us.saturating_sub(self.sent_us), self.excess)
    }

    /// Returns whether the worker has the request.
    #[must_use]
    pub const fn is_accepted(&self) -> bool {
        self.accepted
    }

    /// Returns whether the first token has arrived.
    #[must_use]
    pub const fn is_answering(&self) -> bool {
        self.answering
    }

    /// Records that the worker has the request. Returns whether this is new.
    pub(super) const fn accept(&mut self) -> bool {
        !std::mem::replace(&mut self.accepted, true)
    }

    /// Records that another worker computes the prompt.
    pub(super) fn relieve(&mut self) {
        self.cell
            .computed(std::mem::take(&mut self.uncached_tokens));
    }

    /// Records the first token. Returns whether this is new.
    pub(super) fn answer(&mut self, now_us: u64) -> bool {
        if std::mem::replace(&mut self.answering, true) {
            return false;
        }
        self.cell.computed(self.uncached_tokens);
        self.cell.done(self.uncached_tokens, now_us);
        true
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if !self.answering {
            self.cell.computed(self.uncached_tokens);
        }
        self.cell.ended();
    }
}
