//! [`WorkerLoad`]: the requests of this gateway at one worker, and the estimates of how fast it serves them.
//!
//! The load of other gateways is in [`crate::index`].

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU32, AtomicU64, Ordering};

use covey_mesh::input::{Load, PendingHashes};
use parking_lot::Mutex;

use super::adapter_load::AdapterLoad;
use super::decoding::Decoding;
use super::external_load::ExternalLoad;
use super::progress::{PrefillRate, Progress};
use crate::engine::Requests;
use crate::scheduler::Slots;

/// Counters and estimates of this gateway for one worker.
#[derive(Debug, Default)]
pub(crate) struct WorkerLoad {
    requests: AtomicU32,
    queued_tokens: AtomicU64,
    context_tokens: AtomicU64,
    pinned_tokens: AtomicU64,
    non_streaming_tokens: AtomicU64,
    /// Room in its cache at the previous tick at which requests waited.
    pub(crate) last_room_tokens: AtomicI64,
    /// Whether the last live conversation has missed its cache.
    pub(crate) has_missed: AtomicBool,
    /// Reports in a row that lacked most of the requests that other gateways announce.
    contradictions: AtomicU32,
    pending: Mutex<PendingHashes>,
    /// Number of open WebSocket sessions. They are not among the requests.
    pub(crate) websockets: Mutex<u32>,
    pub(crate) progress: Progress,
    pub(crate) slots: Slots,
    pub(crate) adapters: Mutex<AdapterLoad>,
    pub(crate) decoding: Mutex<Decoding>,
    /// Number of requests up to which heavy keys can fill it; 0 if it is not reserved.
    pub(crate) heavy_limit: AtomicU32,
    pub(crate) external: ExternalLoad,
}

impl WorkerLoad {
    /// Returns the load of this gateway.
    pub(crate) fn own(&self) -> Load {
        Load {
            requests: self.requests.load(Ordering::Relaxed),
            queued_tokens: self.queued_tokens.load(Ordering::Relaxed),
            context_tokens: self.context_tokens.load(Ordering::Relaxed),
            pinned_tokens: self.pinned_tokens.load(Ordering::Relaxed),
            non_streaming_tokens: self.non_streaming_tokens.load(Ordering::Relaxed),
        }
    }

    /// Returns the load that the worker reports beyond that of all connected gateways, whose queued tokens are
    /// `accounted`.
    pub(crate) fn external(&self, accounted: u64, pool: &PrefillRate, now_us: u64) -> Load {
        self.external
            .remaining(accounted, now_us, |us| self.progress.tokens_in(us, pool))
    }

    /// Returns how many of the waiting requests in an engine's report are deferred.
    pub(crate) fn deferred(&self, reported: Requests) -> u32 {
        self.adapters.lock().deferred(reported, self.own().requests)
    }

    pub(crate) fn is_reserved(&self) -> bool {
        self.heavy_limit.load(Ordering::Relaxed) > 0
    }

    /// Returns how many more requests it takes from heavy keys, if all gateways have sent it `requests`.
    pub(crate) fn unreserved(&self, requests: u32) -> u32 {
        match self.heavy_limit.load(Ordering::Relaxed) {
            0 => u32::MAX,
            limit => limit.saturating_sub(requests),
        }
    }

    /// Compares the requests that the engine reports with those in the registers of other gateways.
    pub(crate) fn check_others(&self, reported: u32, others: u32) {
        let next = self
            .contradictions
            .load(Ordering::Relaxed)
            .saturating_add(1);
        self.contradictions.store(
            if reported < others.div_ceil(2) {
                next
            } else {
                0
            },
            Ordering::Relaxed,
        );
    }

    /// Returns whether these registers seem wrong, for example because the connections of a gateway hang. One report
    /// can be older than the requests.
    pub(crate) fn doubts_others(&self) -> bool {
        self.contradictions.load(Ordering::Relaxed) >= 2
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

    /// Adds the load of a request.
    pub(crate) fn add(&self, load: Load) {
        self.requests.fetch_add(load.requests, Ordering::Relaxed);
        self.queued_tokens
            .fetch_add(load.queued_tokens, Ordering::Relaxed);
        self.context_tokens
            .fetch_add(load.context_tokens, Ordering::Relaxed);
        self.pinned_tokens
            .fetch_add(load.pinned_tokens, Ordering::Relaxed);
        self.non_streaming_tokens
            .fetch_add(load.non_streaming_tokens, Ordering::Relaxed);
    }

    /// Removes the load of a request, or a part of it.
    pub(crate) fn remove(&self, load: Load) {
        self.requests.fetch_sub(load.requests, Ordering::Relaxed);
        self.queued_tokens
            .fetch_sub(load.queued_tokens, Ordering::Relaxed);
        self.context_tokens
            .fetch_sub(load.context_tokens, Ordering::Relaxed);
        self.pinned_tokens
            .fetch_sub(load.pinned_tokens, Ordering::Relaxed);
        self.non_streaming_tokens
            .fetch_sub(load.non_streaming_tokens, Ordering::Relaxed);
    }
}
