//! [`WorkerLoad`]: the requests of this gateway at one worker, and the estimates of how fast it serves them.
//!
//! The load of other gateways is in [`crate::index`].

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use covey_mesh::input::{Load, PendingHashes};
use parking_lot::Mutex;

use super::external_load::ExternalLoad;
use super::progress::{Pace, Progress};
use super::slots::Slots;

/// Counters and estimates of this gateway for one worker.
#[derive(Debug, Default)]
pub(crate) struct WorkerLoad {
    requests: AtomicU32,
    queued_tokens: AtomicU64,
    pending: Mutex<PendingHashes>,
    /// Number of open WebSocket sessions. They are not among the requests.
    pub(crate) websockets: AtomicU32,
    pub(crate) progress: Progress,
    pub(crate) slots: Slots,
    pub(crate) external: ExternalLoad,
}

impl WorkerLoad {
    /// Returns the load of this gateway.
    pub(crate) fn own(&self) -> Load {
        Load {
            requests: self.requests.load(Ordering::Relaxed),
            queued_tokens: self.queued_tokens.load(Ordering::Relaxed),
        }
    }

    /// Returns the load that the worker reports beyond that of all connected gateways, whose queued tokens are
    /// `accounted`.
    pub(crate) fn external(&self, accounted: u64, pool: &Pace, now_us: u64) -> Load {
        self.external
            .remaining(accounted, now_us, |us| self.progress.tokens_in(us, pool))
    }

    /// Replaces the pending prompts that this gateway announces for the worker. The mesh samples them with the load.
    pub(crate) fn set_pending(&self, hashes: PendingHashes) {
        *self.pending.lock() = hashes;
    }

    /// Returns the pending prompts of this gateway, if it has any.
    pub(crate) fn pending(&self) -> Option<PendingHashes> {
        let hashes = self.pending.lock();
        (!hashes.is_empty()).then(|| Arc::clone(&hashes))
    }

    /// Adds a request with its uncached tokens. Engines run each of its sequences as a request.
    pub(crate) fn add_request(&self, sequences: u32, uncached_tokens: u64) {
        self.requests.fetch_add(sequences, Ordering::Relaxed);
        self.queued_tokens
            .fetch_add(uncached_tokens, Ordering::Relaxed);
    }

    /// Removes queued tokens, because the prompt was computed or the request ended.
    pub(crate) fn remove_tokens(&self, uncached_tokens: u64) {
        self.queued_tokens
            .fetch_sub(uncached_tokens, Ordering::Relaxed);
    }

    pub(crate) fn remove_request(&self, sequences: u32) {
        self.requests.fetch_sub(sequences, Ordering::Relaxed);
    }
}

/// Returns the sum of two loads.
pub(crate) const fn sum(one: Load, other: Load) -> Load {
    Load {
        requests: one.requests.saturating_add(other.requests),
        queued_tokens: one.queued_tokens.saturating_add(other.queued_tokens),
    }
}
