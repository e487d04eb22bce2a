//! [`Worker`]: everything that this gateway knows about one engine rank: settings, description, health and load.
//!
//! Whether it can get a request is decided in [`super::eligibility`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::{ArcSwap, Guard};
use covey_crdt::id::{Incarnation, WorkerId};
use covey_mesh::input::Load;
use crossbeam::atomic::AtomicCell;
use parking_lot::{Mutex, MutexGuard};
use tracing::{info, warn};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::description::Description;
use super::ejection::Ejection;
use super::health::Health;
use super::spec::{Role, WorkerSpec};
use crate::config::Config;
use crate::engine::Report;
use crate::load::{PrefillRate, WorkerLoad};
use crate::prediction::{Corrections, Detector, FeedLag, Mismatch, Observation};
use crate::probes::{Probe, ProbeFailures, Probing};
use crate::signal::Signal;

/// Reports that differ from the mesh's record after which an ID counts as used twice. A restart can cause one.
const DISPUTES: u32 = 2;
/// Time for which an ID that is used twice is shown. The mesh ignores changes that follow each other too quickly for a
/// minute. In this time, it has only one of the two engines.
const DISPUTED_US: u64 = 90_000_000;

/// Local number of a worker, an index into tables and bitsets. It is not reused while the [`Worker`] is referenced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WorkerNo(pub u32);

/// One engine rank with a KV cache.
#[derive(Debug)]
pub struct Worker {
    id: WorkerId,
    no: WorkerNo,
    id_hash: u64,
    spec: ArcSwap<WorkerSpec>,
    /// Those of `spec`, which each decision reads for many workers. A load of `spec` is a memory fence, which would
    /// make these reads wait for each other.
    role: AtomicCell<Role>,
    is_drained: AtomicBool,
    description: ArcSwap<Description>,
    /// That of `description`, which each decision reads; the largest number if it is unknown.
    context_tokens: AtomicU64,
    /// Size of its cache without host memory; the largest number if it is unknown.
    pub(crate) device_tokens: AtomicU64,
    /// Speed of its pool.
    prefill_rate: ArcSwap<PrefillRate>,
    health: Health,
    pub(crate) ejection: Ejection,
    pub(crate) load: WorkerLoad,
    pub(crate) feed_lag: FeedLag,
    pub(crate) corrections: Corrections,
    /// Counter of its last incarnation, and the time until which pending prompts can be those of the previous one.
    incarnation: AtomicU64,
    restarted_until_us: AtomicU64,
    reported: Mutex<Reported>,
    detector: Mutex<Detector>,
    /// Time of the last request in `detector`.
    observed_us: AtomicU64,
    pub(crate) probing: Mutex<Probing>,
    /// Raised if the schedule of its probes has to be computed again.
    pub(crate) probing_changed: Arc<Signal>,
    /// Copies for request threads and the mesh thread, which must not wait for `probing`.
    pub(crate) is_first_owner: AtomicBool,
    pub(crate) is_report_wanted: AtomicBool,
}

/// What the worker has reported.
#[derive(Debug, Default)]
struct Reported {
    description: Option<Description>,
    /// Start of the last probe that has ended, with or without success.
    probed_us: Option<u64>,
    metrics: Option<Report>,
    failures: BTreeMap<Probe, ProbeFailures>,
    /// Block size in its replicated KV events.
    event_block_tokens: Option<u32>,
    /// Grows with each report after which the mesh has another engine under this ID, and shrinks with each other one.
    disputes: u32,
    disputed_until_us: u64,
}

impl Worker {
    pub(super) fn new(id: WorkerId, no: WorkerNo) -> Self {
        let id_hash = xxh3_64_with_seed(id.name().as_bytes(), u64::from(id.rank()));
        Self {
            id_hash,
            spec: ArcSwap::from_pointee(WorkerSpec::new(id.clone())),
            role: AtomicCell::default(),
            is_drained: AtomicBool::new(false),
            id,
            no,
            description: ArcSwap::default(),
            context_tokens: AtomicU64::new(u64::MAX),
            device_tokens: AtomicU64::new(u64::MAX),
            prefill_rate: ArcSwap::default(),
            health: Health::default(),
            ejection: Ejection::default(),
            load: WorkerLoad::default(),
            feed_lag: FeedLag::default(),
            corrections: Corrections::new(id_hash),
            incarnation: AtomicU64::new(0),
            restarted_until_us: AtomicU64::new(0),
            reported: Mutex::default(),
            detector: Mutex::default(),
            observed_us: AtomicU64::new(0),
            probing: Mutex::default(),
            probing_changed: Arc::default(),
            is_first_owner: AtomicBool::new(false),
            is_report_wanted: AtomicBool::new(false),
        }
    }

    /// Returns its ID in the mesh.
    #[must_use]
    pub const fn id(&self) -> &WorkerId {
        &self.id
    }

    /// Returns its local number.
    #[must_use]
    pub const fn no(&self) -> WorkerNo {
        self.no
    }

    /// Returns a hash of the ID for rendezvous hashing. It is equal on all gateways.
    pub(crate) const fn id_hash(&self) -> u64 {
        self.id_hash
    }

    /// Returns its settings, with its URL.
    #[must_use]
    pub fn spec(&self) -> Arc<WorkerSpec> {
        self.spec.load_full()
    }

    /// Returns the role in its settings.
    pub(crate) fn role(&self) -> Role {
        self.role.load()
    }

    /// Returns whether its settings drain it.
    pub(crate) fn is_drained(&self) -> bool {
        self.is_drained.load(Ordering::Relaxed)
    }

    /// Returns its settings without counting a reference, for the duration of one check.
    pub(crate) fn peek_spec(&self) -> Guard<Arc<WorkerSpec>> {
        self.spec.load()
    }

    /// Returns what it serves, after the overrides of the settings. It has no model until it has answered a probe.
    #[must_use]
    pub fn description(&self) -> Arc<Description> {
        self.description.load_full()
    }

    /// Returns the kind of its engine, without counting a reference to its description.
    pub(crate) fn engine(&self) -> &'static crate::engine::EngineKind {
        self.description.load().engine
    }

    /// Returns its context length in tokens; the largest number if it is unknown.
    pub(crate) fn context_tokens(&self) -> u64 {
        self.context_tokens.load(Ordering::Relaxed)
    }

    /// Returns its health.
    #[must_use]
    pub const fn health(&self) -> &Health {
        &self.health
    }

    /// Returns whether this gateway is one of those that probe it for all.
    #[must_use]
    pub fn is_probe_owner(&self) -> bool {
        self.probing.lock().is_owner()
    }

    pub(crate) fn is_first_owner(&self) -> bool {
        self.is_first_owner.load(Ordering::Relaxed)
    }

    /// Makes this gateway send a probe now, also if it is no owner.
    pub fn request_probe(&self, probe: Probe) {
        self.probing.lock().want(probe, 0);
        self.probing_changed.raise();
    }

    /// Makes its first owner read its metrics soon, if that is this gateway.
    pub fn request_report(&self) {
        if self.is_first_owner() && !self.is_report_wanted.swap(true, Ordering::Relaxed) {
            self.probing_changed.raise();
        }
    }

    /// Asks for an early scrape if it could show that requests need not wait. `load` is the sum over all gateways.
    pub(crate) fn record_load(&self, load: Load, now_us: u64) {
        if !self.is_first_owner() {
            return;
        }

        let cache_tokens = self.device_tokens.load(Ordering::Relaxed);
        let needs_scrape = self
            .load
            .capacity
            .lock()
            .needs_scrape(load, cache_tokens, now_us);
        if needs_scrape || self.may_only_seem_full(load.requests) {
            self.request_report();
        }
    }

    /// Returns whether `requests` would fill all slots, unless the engine defers some because of their LoRA adapters.
    fn may_only_seem_full(&self, requests: u32) -> bool {
        if self.slots().is_none_or(|slots| requests < slots) {
            return false;
        }

        let description = self.description.load();
        description.models.iter().any(|card| card.is_adapter)
    }

    /// Returns what it has said about itself, without the overrides of the settings.
    #[must_use]
    pub fn reported_description(&self) -> Option<Description> {
        self.reported.lock().description.clone()
    }

    pub(crate) fn is_described(&self) -> bool {
        self.reported.lock().description.is_some()
    }

    /// Returns whether it has rejected the gateway's own key since its last success.
    #[must_use]
    pub fn rejects_key(&self) -> bool {
        self.ejection.rejects_key.load(Ordering::Relaxed)
    }

    /// Returns the load that this gateway has at the worker.
    #[must_use]
    pub fn local_load(&self) -> Load {
        self.load.own()
    }

    /// Returns the number of requests that it runs at once, if that is stated or a queue has shown it.
    #[must_use]
    pub fn slots(&self) -> Option<u32> {
        self.load.capacity.lock().limit.slots()
    }

    /// Returns the number of this gateway's attempts that hold a reservation at the worker.
    #[must_use]
    pub fn reservations(&self) -> usize {
        self.load.capacity.lock().reservations.len()
    }

    /// Returns its last metrics.
    #[must_use]
    pub fn last_report(&self) -> Option<Report> {
        self.reported.lock().metrics.clone()
    }

    /// Returns the failures of the optional probes that were sent to it.
    #[must_use]
    pub fn probe_failures(&self) -> BTreeMap<Probe, ProbeFailures> {
        self.reported.lock().failures.clone()
    }

    /// Returns the block size in its KV events, in tokens.
    #[must_use]
    pub fn event_block_tokens(&self) -> Option<u32> {
        self.reported.lock().event_block_tokens
    }

    /// Returns the comparison of predicted and reported cached tokens.
    pub fn detector(&self) -> MutexGuard<'_, Detector> {
        self.detector.lock()
    }

    /// Returns how far this gateway lowers its estimates, as a mean of all clients.
    #[must_use]
    pub fn lowered_percent(&self) -> u8 {
        let block_tokens = self.reported_block_tokens().unwrap_or_default();
        self.corrections
            .lowered_percent(&self.detector(), block_tokens)
    }

    /// Records the prediction and the report of a request.
    pub(crate) fn observe(&self, seen: Observation, now_us: u64) {
        self.observed_us.store(now_us, Ordering::Relaxed);
        let block_tokens = self.reported_block_tokens().unwrap_or_default();
        let mut window = self.detector();
        window.observe(seen);
        self.corrections.update(&seen, &mut window, block_tokens);
    }

    /// Returns [`Self::mismatch`] if the worker has had a request recently. Only requests can show that the cause is gone.
    #[must_use]
    pub fn recent_mismatch(&self, now_us: u64) -> Option<Mismatch> {
        /// It outlasts the pauses of light traffic, and is shorter than the delay of the alert.
        const AGE_US_MAX: u64 = 300_000_000;
        let age_us = now_us.saturating_sub(self.observed_us.load(Ordering::Relaxed));
        self.mismatch().filter(|_| age_us < AGE_US_MAX)
    }

    /// Returns why its predictions are wrong, if they are. It logs a change of that.
    #[must_use]
    pub fn mismatch(&self) -> Option<Mismatch> {
        let (cause, is_new) = self.detector().mismatch();
        match cause {
            _ if !is_new => {}
            None => info!(worker = %self.id, "predictions match the reports of the worker again"),
            Some(mismatch) => {
                let evidence = self.detector().diagnose().evidence;
                warn!(
                    worker = %self.id, mismatch = mismatch.name(), evidence,
                    "predictions do not match the reports of the worker: {}", mismatch.remedy()
                );
            }
        }
        cause
    }

    /// Returns whether its KV events have kept up with the prompts that it has computed.
    #[must_use]
    pub fn has_current_events(&self) -> bool {
        self.feed_lag.is_current()
    }

    /// Returns whether it was checked and, if it is up, probed.
    #[must_use]
    pub fn is_known(&self) -> bool {
        self.health.is_checked()
            && (self.health.is_up() != Some(true) || self.probed_us().is_some())
    }

    /// Returns whether other gateways use this worker's ID for another engine. `now_us` is on the router's clock.
    #[must_use]
    pub fn is_disputed(&self, now_us: u64) -> bool {
        now_us < self.reported.lock().disputed_until_us
    }

    /// Records its incarnation in the mesh. After a change, it counts as just restarted until `until_us`.
    pub(crate) fn record_incarnation(&self, incarnation: &Incarnation, until_us: u64) {
        let before = self
            .incarnation
            .swap(incarnation.counter, Ordering::Relaxed);
        if before > 0 && before != incarnation.counter {
            self.restarted_until_us.store(until_us, Ordering::Relaxed);
        }
    }

    pub(crate) fn has_just_restarted(&self, now_us: u64) -> bool {
        now_us < self.restarted_until_us.load(Ordering::Relaxed)
    }

    pub(crate) fn prefill_rate(&self) -> Guard<Arc<PrefillRate>> {
        self.prefill_rate.load()
    }

    pub(crate) fn probed_us(&self) -> Option<u64> {
        self.reported.lock().probed_us
    }

    pub(crate) fn reported_block_tokens(&self) -> Option<u32> {
        self.reported.lock().metrics.as_ref()?.block_tokens
    }

    /// Replaces the settings. If they name another engine, everything that the old one reported is forgotten.
    pub(super) fn configure(&self, spec: &WorkerSpec, was_listed: bool, config: &Config) {
        self.probing.lock().configure(spec, was_listed, config);
        self.probing_changed.raise();
        let old = self.spec.swap(Arc::new(spec.clone()));
        self.role.store(spec.role);
        self.is_drained.store(spec.is_drained, Ordering::Relaxed);
        if !was_listed || old.url != spec.url {
            self.health.reset();
            self.ejection.reset();
            let mut reported = self.reported.lock();
            // The feed belongs to the ID, and the mesh reports only its changes.
            *reported = Reported {
                event_block_tokens: reported.event_block_tokens,
                ..Reported::default()
            };
            *self.detector.lock() = Detector::default();
            self.corrections.forget();
        }
    }

    /// Applies the settings to the reported description. Returns the result.
    pub(super) fn describe(&self, config: &Config) -> Arc<Description> {
        let new = Description::effective(
            &self.spec.load(),
            self.reported.lock().description.as_ref(),
            config,
        );
        if new != **self.description.load() {
            self.context_tokens
                .store(new.context_tokens.unwrap_or(u64::MAX), Ordering::Relaxed);
            self.load.capacity.lock().limit.set_stated(new.slots);
            self.description.store(Arc::new(new));
        }
        self.description()
    }

    pub(super) fn join(&self, prefill_rate: &Arc<PrefillRate>) {
        if !Arc::ptr_eq(&self.prefill_rate.load(), prefill_rate) {
            self.prefill_rate.store(Arc::clone(prefill_rate));
        }
    }

    /// Stores the description. Returns whether it has changed.
    pub(super) fn record_description(&self, description: Description) -> bool {
        let stored = &mut self.reported.lock().description;
        let has_changed = stored.as_ref() != Some(&description);
        *stored = Some(description);
        has_changed
    }

    pub(crate) fn record_probe_end(&self, started_us: u64) {
        self.reported.lock().probed_us = Some(started_us);
    }

    /// Stores the result of an optional probe. Returns whether it should be logged.
    pub(crate) fn record_probe_result(
        &self,
        probe: Probe,
        error: Option<&str>,
        now_us: u64,
    ) -> bool {
        let failures = &mut self.reported.lock().failures;
        failures.entry(probe).or_default().record(error, now_us)
    }

    /// Stores the block size of its events. Returns whether it has changed.
    pub(super) fn record_event_block_tokens(&self, block_tokens: Option<u32>) -> bool {
        std::mem::replace(&mut self.reported.lock().event_block_tokens, block_tokens)
            != block_tokens
    }

    /// Stores the metrics. `in_mesh` is the worker's incarnation before they were requested, if the replica is current.
    /// Returns whether the block size has changed.
    pub(super) fn record_report(
        &self,
        report: &Report,
        in_mesh: Option<&Incarnation>,
        now_us: u64,
    ) -> bool {
        let mut reported = self.reported.lock();
        let before = reported.metrics.replace(report.clone());
        let is_same_engine = before
            .as_ref()
            .is_some_and(|before| before.boot_id == report.boot_id);
        // If the engine here stays the same and the mesh has another one, other gateways use the ID for that one.
        let is_disputed = is_same_engine
            && in_mesh.is_some_and(|known| {
                known.counter > 0 && !known.is_removed() && known.boot_id.as_str() != report.boot_id
            });
        reported.disputes = if is_disputed {
            reported.disputes + 1
        } else {
            reported.disputes.saturating_sub(1)
        };
        if reported.disputes >= DISPUTES {
            (reported.disputes, reported.disputed_until_us) = (DISPUTES, now_us + DISPUTED_US);
        }
        drop(reported);
        if before.is_some() && !is_same_engine {
            // Observations of the previous process do not apply to this one.
            self.detector().forget();
            self.corrections.forget();
        }
        before.and_then(|before| before.block_tokens) != report.block_tokens
    }
}
