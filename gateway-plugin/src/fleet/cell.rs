//! [`WorkerCell`]: counters and estimates of one worker.
//!
//! Not here: the list of workers (`workers`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, Ordering};

use covey_crdt::id::WorkerId;
use covey_mesh::input::Load;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::ejection::Ejection;
use super::external_load::ExternalLoad;
use super::progress::{Pace, Progress};
use super::role::Role;
use super::slots::Slots;

/// Local number of a worker, an index into tables and bitsets. It stays valid as long as the worker can be selected, has a
/// record in the replica, or has requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WorkerNo(pub u32);

/// Counters and estimates of this gateway for one worker.
#[derive(Debug)]
pub struct WorkerCell {
    id: WorkerId,
    no: WorkerNo,
    id_hash: u64,
    unhealthy: AtomicBool,
    drained: AtomicBool,
    role: AtomicU8,
    ejection: Ejection,
    requests: AtomicU32,
    queued_tokens: AtomicU64,
    progress: Progress,
    slots: Slots,
    external_load: ExternalLoad,
}

impl WorkerCell {
    pub(super) fn new(id: WorkerId, no: WorkerNo, fleet: Arc<Pace>) -> Self {
        let id_hash = xxh3_64_with_seed(id.name().as_bytes(), u64::from(id.rank()));
        Self {
            id,
            no,
            id_hash,
            unhealthy: AtomicBool::new(false),
            drained: AtomicBool::new(false),
            role: AtomicU8::new(Role::default() as u8),
            ejection: Ejection::default(),
            requests: AtomicU32::new(0),
            queued_tokens: AtomicU64::new(0),
            progress: Progress::new(fleet),
            slots: Slots::default(),
            external_load: ExternalLoad::default(),
        }
    }

    /// Returns the ID of the worker.
    #[must_use]
    pub const fn id(&self) -> &WorkerId {
        &self.id
    }

    /// Returns the number of the worker.
    #[must_use]
    pub const fn no(&self) -> WorkerNo {
        self.no
    }

    /// Returns a hash of the ID for rendezvous hashing. It is equal on all gateways.
    #[must_use]
    pub const fn id_hash(&self) -> u64 {
        self.id_hash
    }

    /// Returns whether this gateway cannot reach the worker.
    #[must_use]
    pub fn is_unhealthy(&self) -> bool {
        self.unhealthy.load(Ordering::Relaxed)
    }

    /// Sets whether this gateway cannot reach the worker.
    pub fn set_unhealthy(&self, unhealthy: bool) {
        self.unhealthy.store(unhealthy, Ordering::Relaxed);
    }

    /// Returns whether the configuration or discovery of this gateway has drained the worker.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        self.drained.load(Ordering::Relaxed)
    }

    /// Returns the part of a request that the worker processes.
    #[must_use]
    pub fn role(&self) -> Role {
        Role::ALL[usize::from(self.role.load(Ordering::Relaxed))]
    }

    /// Sets whether the worker gets no requests, and the part of a request that it processes.
    pub fn configure(&self, is_drained: bool, role: Role) {
        self.drained.store(is_drained, Ordering::Relaxed);
        self.role.store(role as u8, Ordering::Relaxed);
    }

    /// Returns whether the worker can get a request although it failed others. `word` is a random number for the request.
    #[must_use]
    pub fn admits(&self, now_us: u64, word: u64) -> bool {
        self.ejection.admits(now_us, word ^ self.id_hash)
    }

    pub(super) const fn ejection(&self) -> &Ejection {
        &self.ejection
    }

    /// Returns the estimated slots of the engine.
    pub(super) const fn slots(&self) -> &Slots {
        &self.slots
    }

    /// Returns the part of the worker's slots by which `requests` exceed them; 0 if none has to wait.
    #[must_use]
    pub fn excess(&self, requests: u32) -> f64 {
        self.slots.excess(requests)
    }

    /// Returns the number of tokens that the worker computes in this time.
    #[must_use]
    pub fn tokens_in(&self, us: u64) -> u64 {
        self.progress.in_us(us)
    }

    /// Returns whether one of `gateways` should delay its requests, if the worker has `requests`, `own` of them from this
    /// gateway.
    #[must_use]
    pub fn is_full(&self, requests: u32, own: u32, gateways: u32) -> bool {
        self.slots.is_full(requests, own, gateways)
    }

    /// Returns whether only a new report can show if `requests` have to wait.
    #[must_use]
    pub fn needs_report(&self, requests: u32) -> bool {
        self.slots.is_unsure(requests)
    }

    /// Returns the load of this gateway at the worker.
    #[must_use]
    pub fn load(&self) -> Load {
        Load {
            requests: self.requests.load(Ordering::Relaxed),
            queued_tokens: self.queued_tokens.load(Ordering::Relaxed),
        }
    }

    /// Returns the part of `queued_tokens` that the worker has probably computed by now.
    #[must_use]
    pub fn computed_of(&self, queued_tokens: u64, now_us: u64) -> u64 {
        self.progress.of(queued_tokens, now_us)
    }

    /// Returns the load that the worker reports beyond that of all connected gateways. `accounted` are their queued tokens.
    #[must_use]
    pub fn external_load(&self, accounted: u64, now_us: u64) -> Load {
        self.external_load
            .remaining(accounted, now_us, |us| self.progress.in_us(us))
    }

    /// Records a number of requests that the worker reports. `external_load` of them do not belong to connected gateways.
    pub(super) fn report_external_load(
        &self,
        reported: u32,
        external_load: u32,
        tokens_each: f64,
        now_us: u64,
    ) {
        self.external_load
            .report(reported, external_load, tokens_each, now_us);
    }

    /// Returns the reported requests, and those that do not belong to connected gateways.
    pub(super) fn external_counts(&self, now_us: u64) -> (u32, u32) {
        self.external_load.counts(now_us)
    }

    /// Returns the time for a token relative to the average of all workers; 1 if it is similar or unknown.
    #[must_use]
    pub fn slowness(&self) -> f64 {
        self.progress.slowness()
    }

    /// Records that the worker starts to compute a prompt after it was idle.
    pub(crate) fn began(&self, now_us: u64) {
        self.progress.began(now_us);
    }

    /// Records that the worker has computed queued tokens of any gateway.
    pub(crate) fn done(&self, tokens: u64, now_us: u64) {
        self.progress.done(tokens, now_us);
    }

    /// Adds a request with its uncached tokens.
    pub(crate) fn sent(&self, uncached_tokens: u64) {
        self.requests.fetch_add(1, Ordering::Relaxed);
        self.queued_tokens
            .fetch_add(uncached_tokens, Ordering::Relaxed);
    }

    /// Removes queued tokens, because the prompt was computed or the request ended.
    pub(crate) fn computed(&self, uncached_tokens: u64) {
        self.queued_tokens
            .fetch_sub(uncached_tokens, Ordering::Relaxed);
    }

    /// Removes a request.
    pub(crate) fn ended(&self) {
        self.requests.fetch_sub(1, Ordering::Relaxed);
    }
}
