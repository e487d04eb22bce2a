//! [`Worker`] holds everything that this gateway knows about one engine rank: settings, description, health and load.
//!
//! [`eligibility`](super::eligibility()) decides whether a worker can get a request.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::{ArcSwap, Guard};
use covey_crdt::change::WorkerView;
use covey_crdt::id::{Incarnation, WorkerId, ZoneName};
use covey_mesh::input::Load;
use crossbeam::atomic::AtomicCell;
use parking_lot::{Mutex, MutexGuard};
use tracing::{info, warn};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::breaker::{Breaker, Scope};
use super::description::Description;
use super::drain::Drain;
use super::health::Health;
use super::learned::Learned;
use super::zone::ZoneId;
use crate::clock::{AtomicInstant, Instant, micros};
use crate::config::{Config, Role, WorkerSpec};
use crate::end::End;
use crate::engine::{Capacity, Report, SaltSupport};
use crate::load::{PrefillRate, WorkerLoad};
use crate::prediction::{Detector, FeedLag, Mismatch, Observation};
use crate::signal::Signal;
use crate::workers::probing::{Probe, ProbeFailures, Probing};

/// After this many scrapes contradict the mesh's boot ID, two engines are assumed to share the worker's ID. A restart
/// can cause a single contradiction.
const DISPUTES: u32 = 2;
/// How long a duplicate worker ID is reported. This outlasts the minute for which the mesh ignores a flapping boot ID,
/// during which only one of the two engines is contradicted.
const DISPUTE_DURATION: Duration = Duration::from_secs(90);
/// The assumed round-trip time to another zone, until the mesh has measured it to one of that zone's gateways.
const DEFAULT_ROUND_TRIP: Duration = Duration::from_millis(100);

/// A worker's index in this gateway's tables and bitsets. It is not reused while the [`Worker`] is referenced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WorkerNo(pub u32);

/// One engine rank with a KV cache.
#[derive(Debug)]
pub struct Worker {
    id: WorkerId,
    no: WorkerNo,
    id_hash: u64,
    spec: ArcSwap<WorkerSpec>,
    /// A copy from `spec`, as are the next three fields. Every decision reads these for many workers, and loading `spec`
    /// involves a memory fence that would serialize the reads.
    role: AtomicCell<Role>,
    is_drained: AtomicBool,
    zone: AtomicCell<ZoneId>,
    is_remote: AtomicBool,
    /// The drain of a disabled worker.
    maintenance: Mutex<Option<Drain>>,
    /// Whether `maintenance` is set, because every decision reads that.
    is_disabled: AtomicBool,
    /// The round-trip time to the worker's zone, which counts only while the worker is remote.
    round_trip_us: AtomicU64,
    description: ArcSwap<Description>,
    /// A copy from `description`, because every decision reads it. `u64::MAX` if unknown.
    context_tokens: AtomicU64,
    /// The size of the GPU KV cache, without host memory. `u64::MAX` if unknown.
    pub(crate) device_tokens: AtomicU64,
    /// The prefill rate of the worker's pool.
    prefill_rate: ArcSwap<PrefillRate>,
    health: Health,
    pub(crate) breaker: Breaker,
    /// Whether the worker has rejected the gateway's own key since its last successful response.
    pub(crate) rejects_key: AtomicBool,
    pub(crate) load: WorkerLoad,
    pub(crate) feed_lag: FeedLag,
    pub(crate) learned: Learned,
    /// The latest incarnation counter in the mesh, or 0 if there is none yet.
    incarnation: AtomicU64,
    /// Until this time, peers may still announce pending prompts that were sent before a restart or a cache reset.
    lost_cache_until: AtomicInstant,
    reported: Mutex<Reported>,
    /// The time of the latest observation in [`Self::detector`].
    observed_at: AtomicInstant,
    pub(crate) probing: Mutex<Probing>,
    /// Raised when the probe schedule has to be recomputed.
    pub(crate) probing_changed: Arc<Signal>,
    /// A copy from `probing` for request threads and the mesh thread, which must not wait for that lock.
    pub(crate) is_first_owner: AtomicBool,
    /// Whether [`Self::request_report`] has asked for an early metrics scrape.
    pub(crate) is_report_wanted: AtomicBool,
}

/// What the worker has reported.
#[derive(Debug, Default)]
struct Reported {
    description: Option<Description>,
    /// The start time of the last completed probe, whether it succeeded or not.
    probed_at: Option<Instant>,
    metrics: Option<Report>,
    /// The metrics from before the worker was last unlisted, and when that happened.
    before_gap: Option<(Report, Instant)>,
    failures: BTreeMap<Probe, ProbeFailures>,
    /// The block size in the worker's replicated KV events.
    event_block_tokens: Option<u32>,
    /// Counts up for each scrape that contradicts the mesh's boot ID, and down for each other scrape.
    disputes: u32,
    disputed_until: Instant,
    /// The latest distinct boot IDs in this gateway's own scrapes.
    boot_ids: VecDeque<String>,
}

impl Reported {
    /// Remembers the boot ID of a scrape, and returns whether an earlier scrape had it too.
    fn record_boot_id(&mut self, boot_id: &str) -> bool {
        const BOOT_IDS_MAX: usize = 64;

        let is_known = self.boot_ids.iter().any(|known| known == boot_id);
        if !is_known {
            self.boot_ids.push_front(boot_id.to_owned());
            self.boot_ids.truncate(BOOT_IDS_MAX);
        }
        is_known
    }

    /// Records whether a scrape contradicted the mesh's boot ID, and flags the worker's ID if that keeps happening.
    fn record_dispute(&mut self, is_disputed: bool, now: Instant) {
        if is_disputed {
            self.disputes += 1;
        } else {
            self.disputes = self.disputes.saturating_sub(1);
        }

        if self.disputes >= DISPUTES {
            self.disputes = DISPUTES;
            self.disputed_until = now + DISPUTE_DURATION;
        }
    }
}

impl Worker {
    pub(super) fn new(id: WorkerId, no: WorkerNo) -> Self {
        let id_hash = xxh3_64_with_seed(id.name().as_bytes(), u64::from(id.rank()));
        Self {
            id_hash,
            spec: ArcSwap::from_pointee(WorkerSpec::new(id.clone())),
            role: AtomicCell::default(),
            is_drained: AtomicBool::new(false),
            zone: AtomicCell::default(),
            is_remote: AtomicBool::new(false),
            maintenance: Mutex::default(),
            is_disabled: AtomicBool::new(false),
            round_trip_us: AtomicU64::new(micros(DEFAULT_ROUND_TRIP)),
            id,
            no,
            description: ArcSwap::default(),
            context_tokens: AtomicU64::new(u64::MAX),
            device_tokens: AtomicU64::new(u64::MAX),
            prefill_rate: ArcSwap::default(),
            health: Health::default(),
            breaker: Breaker::default(),
            rejects_key: AtomicBool::new(false),
            load: WorkerLoad::default(),
            feed_lag: FeedLag::default(),
            learned: Learned::new(id_hash),
            incarnation: AtomicU64::new(0),
            lost_cache_until: AtomicInstant::new(Instant::ZERO),
            reported: Mutex::default(),
            observed_at: AtomicInstant::new(Instant::ZERO),
            probing: Mutex::default(),
            probing_changed: Arc::default(),
            is_first_owner: AtomicBool::new(false),
            is_report_wanted: AtomicBool::new(false),
        }
    }

    /// Returns the ID by which all gateways know the worker.
    #[must_use]
    pub const fn id(&self) -> &WorkerId {
        &self.id
    }

    /// Returns the worker's number, which is local to this gateway.
    #[must_use]
    pub const fn no(&self) -> WorkerNo {
        self.no
    }

    /// Returns a hash of the ID for rendezvous hashing. It is equal on all gateways.
    pub(crate) const fn id_hash(&self) -> u64 {
        self.id_hash
    }

    /// Returns the worker's settings, including its URL.
    #[must_use]
    pub fn spec(&self) -> Arc<WorkerSpec> {
        self.spec.load_full()
    }

    /// Returns the worker's configured role.
    pub(crate) fn role(&self) -> Role {
        self.role.load()
    }

    /// Returns whether the settings drain the worker. An operator's [`Drain`] is separate from this.
    pub(crate) fn is_drained(&self) -> bool {
        self.is_drained.load(Ordering::Relaxed)
    }

    /// Returns whether an operator has disabled the worker.
    #[must_use]
    pub fn is_disabled(&self) -> bool {
        self.is_disabled.load(Ordering::Relaxed)
    }

    pub(super) fn set_maintenance(&self, drain: Option<Drain>) {
        *self.maintenance.lock() = drain;
        self.is_disabled.store(drain.is_some(), Ordering::Relaxed);
    }

    /// Returns the strictest drain that an operator has ordered, by disabling the worker or in its replicated `record`.
    pub(crate) fn operator_drain(&self, record: Option<&WorkerView>) -> Option<Drain> {
        let drain = record.and_then(Drain::from_record);
        if !self.is_disabled() {
            return drain;
        }
        drain.into_iter().chain(*self.maintenance.lock()).min()
    }

    /// Returns the worker's configured zone.
    #[must_use]
    pub fn zone(&self) -> Option<ZoneName> {
        if self.zone_id().is_unset() {
            return None;
        }
        self.peek_spec().zone.clone()
    }

    pub(crate) fn zone_id(&self) -> ZoneId {
        self.zone.load()
    }

    /// Returns whether the worker and this gateway are in different zones.
    #[must_use]
    pub fn is_remote(&self) -> bool {
        self.is_remote.load(Ordering::Relaxed)
    }

    /// Returns the round-trip time to the worker's zone, or zero if the worker is local.
    pub(crate) fn round_trip(&self) -> Duration {
        if !self.is_remote() {
            return Duration::ZERO;
        }
        Duration::from_micros(self.round_trip_us.load(Ordering::Relaxed))
    }

    pub(crate) fn set_round_trip(&self, round_trip: Duration) {
        self.round_trip_us
            .store(micros(round_trip), Ordering::Relaxed);
    }

    /// Like [`Self::spec`], but avoids updating the reference count. Hold the guard only briefly.
    pub(crate) fn peek_spec(&self) -> Guard<Arc<WorkerSpec>> {
        self.spec.load()
    }

    /// Returns what the worker serves, with the settings applied. Unless its models are configured, there are none
    /// until it has answered a probe.
    #[must_use]
    pub fn description(&self) -> Arc<Description> {
        self.description.load_full()
    }

    /// Returns the kind of engine. This is cheaper than going through [`Self::description`].
    pub(crate) fn engine(&self) -> &'static crate::engine::EngineKind {
        self.description.load().engine
    }

    /// Returns the context length, or `u64::MAX` if it is unknown.
    pub(crate) fn context_tokens(&self) -> u64 {
        self.context_tokens.load(Ordering::Relaxed)
    }

    /// Returns the worker's health as this gateway sees it.
    #[must_use]
    pub const fn health(&self) -> &Health {
        &self.health
    }

    /// Returns whether this gateway is one of the owners that probe the worker on behalf of the mesh.
    #[must_use]
    pub fn is_probe_owner(&self) -> bool {
        self.probing.lock().is_owner()
    }

    pub(crate) fn is_first_owner(&self) -> bool {
        self.is_first_owner.load(Ordering::Relaxed)
    }

    /// Makes this gateway send a probe now, even if it is not an owner.
    pub fn request_probe(&self, probe: Probe) {
        self.probing.lock().want(probe, Instant::ZERO);
        self.probing_changed.raise();
    }

    /// Asks for an early metrics scrape. Does nothing unless this gateway is the worker's first owner.
    pub fn request_report(&self) {
        if self.is_first_owner() && !self.is_report_wanted.swap(true, Ordering::Relaxed) {
            self.probing_changed.raise();
        }
    }

    /// Asks for an early scrape if it could show that requests need not wait. `load` is the sum over all gateways.
    pub(crate) fn record_load(&self, load: Load, now: Instant) {
        if !self.is_first_owner() {
            return;
        }

        let cache_tokens = self.device_tokens.load(Ordering::Relaxed);
        let needs_scrape = self
            .load
            .capacity
            .lock()
            .needs_scrape(load, cache_tokens, now);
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

    /// Returns the description as the worker reported it, without the settings applied.
    #[must_use]
    pub fn reported_description(&self) -> Option<Description> {
        self.reported.lock().description.clone()
    }

    /// Returns what the engine does with a cache salt in a request for `path`.
    pub fn salt_support(&self, path: &str) -> SaltSupport {
        let engine = self.engine();
        let support = engine.salt_support(path);
        if support != SaltSupport::Honored || !engine.salt_depends_on_version(path) {
            return support;
        }

        // The newest version is assumed until the server info, which also has this capacity, has been read.
        let knows_version = self.probing.lock().cache_sizes().capacity_tokens.is_some();
        if knows_version {
            SaltSupport::Honored
        } else {
            SaltSupport::Uncertain
        }
    }

    /// Returns whether the worker has described itself, so that its kind of engine is known.
    pub fn is_described(&self) -> bool {
        self.reported.lock().description.is_some()
    }

    /// Returns whether the worker has rejected the gateway's credentials since its last successful response.
    #[must_use]
    pub fn rejects_key(&self) -> bool {
        self.rejects_key.load(Ordering::Relaxed)
    }

    /// Returns how the worker fails, if it keeps failing requests that the rest of its pool serves.
    #[must_use]
    pub fn lasting_failure(&self, now: Instant) -> Option<End> {
        self.breaker.symptom(now)
    }

    /// Returns whether the circuit breaker lets a tenant's queued requests go to the worker.
    pub(crate) fn takes_queued_requests(&self, tenant: u64, now: Instant) -> bool {
        let last_seen = self.health.last_seen();
        !self
            .breaker
            .holds_queue(Scope::Tenant(tenant), last_seen, now)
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

    /// Returns the stated or learned concurrency limit, whether or not it is enforced, or `u32::MAX` if there is none.
    pub(crate) fn concurrency_limit(&self) -> u32 {
        self.load.capacity.lock().concurrency_limit()
    }

    /// Returns the factor by which admission control multiplies the stated cache size, or `None` if that size is unknown.
    #[must_use]
    pub fn kv_budget_ratio(&self) -> Option<f64> {
        let has_size = self.device_tokens.load(Ordering::Relaxed) < u64::MAX;
        has_size.then(|| self.learned.kv_control().scale)
    }

    /// Returns the fraction of the KV cache that running requests occupy, or `None` if the engine is down or does not
    /// report it.
    #[must_use]
    pub fn kv_usage_ratio(&self) -> Option<f64> {
        let ppm = self.reported.lock().metrics.as_ref()?.kv_usage_ppm?;
        (!self.health.is_down()).then(|| f64::from(ppm) / 1e6)
    }

    /// Returns the number of this gateway's attempts that hold a reservation at the worker.
    #[must_use]
    pub fn reservations(&self) -> usize {
        self.load.capacity.lock().reservations.len()
    }

    /// Returns the result of the latest metrics scrape.
    #[must_use]
    pub fn last_report(&self) -> Option<Report> {
        self.reported.lock().metrics.clone()
    }

    /// Returns whether the engine reports that prefix caching is off, although its role needs a prefix cache.
    #[must_use]
    pub fn lacks_prefix_cache(&self) -> bool {
        matches!(self.role(), Role::Both | Role::Prefill)
            && self
                .reported
                .lock()
                .metrics
                .as_ref()
                .is_some_and(|report| report.is_prefix_caching_off)
    }

    /// Returns a warning if the `data_parallel` setting does not suit the engine. Only an engine's first worker has this
    /// warning.
    ///
    /// Ranks are not added automatically, because vLLM numbers them differently in its metrics and in the rank header if
    /// `--data-parallel-start-rank` is set, and rejects a request for an unknown rank.
    #[must_use]
    pub fn ranks_warning(&self) -> Option<String> {
        let spec = self.spec();
        if spec.rank().is_some_and(|rank| rank > 0) {
            return None;
        }

        let engine = self.reported_engine()?;
        if !engine.reads_ranks()? {
            return spec.rank().map(|_| {
                format!(
                    "{} does not let a request choose its data-parallel rank: remove `data_parallel` from this worker",
                    engine.name
                )
            });
        }

        let ranks = self.reported.lock().metrics.as_ref()?.engine_ranks?;
        if ranks <= spec.ranks {
            return None;
        }

        let effect = match spec.rank() {
            None => {
                "which Covey does not address, so conversations often miss their cache".to_owned()
            }
            Some(_) => format!("of which Covey addresses only {}", spec.ranks),
        };
        Some(format!(
            "the engine has {ranks} data-parallel ranks, {effect}: set `data_parallel = {ranks}` for this worker"
        ))
    }

    /// Returns the size of all cache tiers in tokens, after applying the settings to the `reported` sizes.
    #[must_use]
    pub fn capacity_tokens(&self, reported: Capacity, config: &Config) -> Option<u64> {
        let offload_tokens = self
            .peek_spec()
            .offload_tokens
            .or(config.worker_offload_tokens);
        reported
            .with_settings(config.worker_capacity_tokens, offload_tokens)
            .tokens()
    }

    /// Returns the context length that the engine itself reports.
    pub(crate) fn reported_context_tokens(&self) -> Option<u64> {
        self.reported.lock().description.as_ref()?.context_tokens
    }

    /// Returns the kind of engine that was last reported, which the pools may not reflect yet.
    pub(crate) fn reported_engine(&self) -> Option<&'static crate::engine::EngineKind> {
        Some(self.reported.lock().description.as_ref()?.engine)
    }

    /// Returns the failure history of each optional probe.
    #[must_use]
    pub fn probe_failures(&self) -> BTreeMap<Probe, ProbeFailures> {
        self.reported.lock().failures.clone()
    }

    /// Returns the block size in the worker's KV events, if it is known.
    #[must_use]
    pub fn event_block_tokens(&self) -> Option<u32> {
        self.reported.lock().event_block_tokens
    }

    /// Locks and returns the window of predicted and reported cache hits.
    pub fn detector(&self) -> MutexGuard<'_, Detector> {
        self.learned.detector.lock()
    }

    /// Returns the percentage by which this gateway lowers its cache hit estimates for the worker, across all tenants.
    #[must_use]
    pub fn lowered_percent(&self) -> u8 {
        let block_tokens = self.reported_block_tokens().unwrap_or_default();
        self.learned
            .corrections
            .lowered_percent(&self.detector(), block_tokens)
    }

    /// Records a request's predicted and reported cache hit, and updates its tenant's correction.
    pub(crate) fn observe(&self, observation: Observation, now: Instant) {
        self.observed_at.set(now);
        let block_tokens = self.reported_block_tokens().unwrap_or_default();

        let mut window = self.detector();
        window.observe(observation);
        self.learned
            .corrections
            .update(&observation, &mut window, block_tokens);
    }

    /// Returns [`Self::mismatch`], or `None` if the worker has had no recent requests that could show a recovery.
    #[must_use]
    pub fn recent_mismatch(&self, now: Instant) -> Option<Mismatch> {
        /// Longer than the pauses in light traffic, but shorter than the alert's delay.
        const AGE_MAX: Duration = Duration::from_secs(300);

        let age = now - self.observed_at.get();
        // Diagnose even an idle worker, so that a change is logged.
        let mismatch = self.mismatch();
        if age < AGE_MAX { mismatch } else { None }
    }

    /// Returns why the worker's cache hits are mispredicted, if they are. Logs whenever the result changes.
    #[must_use]
    pub fn mismatch(&self) -> Option<Mismatch> {
        let (cause, has_changed) = self.detector().mismatch();
        if !has_changed {
            return cause;
        }

        match cause {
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

    /// Returns whether the worker's KV events have kept up with its prefills.
    #[must_use]
    pub fn has_current_events(&self) -> bool {
        self.feed_lag.is_current()
    }

    /// Returns whether the worker has had a health check and, if it is up, has been asked to describe itself.
    #[must_use]
    pub fn is_known(&self) -> bool {
        self.health.is_checked()
            && (self.health.is_up() != Some(true) || self.probed_at().is_some())
    }

    /// Returns whether other gateways use this worker's ID for another engine.
    #[must_use]
    pub fn is_disputed(&self, now: Instant) -> bool {
        now < self.reported.lock().disputed_until
    }

    /// Records the worker's incarnation in the mesh. If it changed, everything [`Learned`] is discarded, and
    /// [`Self::has_just_lost_cache`] holds until `until`.
    pub(crate) fn record_incarnation(&self, incarnation: &Incarnation, until: Instant) {
        let before = self
            .incarnation
            .swap(incarnation.counter, Ordering::Relaxed);
        if before == 0 {
            self.learned
                .kv_controller
                .lock()
                .set_incarnation(incarnation.counter);
        } else if before != incarnation.counter {
            self.learned.reset(incarnation.counter, &self.load);
            self.record_lost_cache(until);
        }
    }

    /// Records a restart or a cache reset. [`Self::has_just_lost_cache`] then holds at least until `until`.
    pub(crate) fn record_lost_cache(&self, until: Instant) {
        self.lost_cache_until.advance_to(until);
    }

    /// Returns whether peers may still announce pending prompts that the worker has lost.
    pub(crate) fn has_just_lost_cache(&self, now: Instant) -> bool {
        now < self.lost_cache_until.get()
    }

    /// Returns the prefill rate of the worker's pool.
    pub(crate) fn prefill_rate(&self) -> Guard<Arc<PrefillRate>> {
        self.prefill_rate.load()
    }

    /// Returns when the last completed probe started.
    pub(crate) fn probed_at(&self) -> Option<Instant> {
        self.reported.lock().probed_at
    }

    /// Returns the block size in the worker's metrics, if they state one.
    pub(crate) fn reported_block_tokens(&self) -> Option<u32> {
        self.reported.lock().metrics.as_ref()?.block_tokens
    }

    /// Replaces the settings. A worker that is newly listed or has a new URL may be another engine, so its state is
    /// reset.
    pub(super) fn configure(&self, spec: &WorkerSpec, was_listed: bool, config: &Config) {
        self.probing.lock().configure(spec, was_listed, config);
        self.probing_changed.raise();

        let old = self.spec.swap(Arc::new(spec.clone()));
        self.role.store(spec.role);
        self.is_drained.store(spec.is_drained, Ordering::Relaxed);

        let zone = ZoneId::of(spec.zone.as_ref());
        let is_local = zone.matches(ZoneId::of(config.mesh.zone.as_ref()));
        self.zone.store(zone);
        self.is_remote.store(!is_local, Ordering::Relaxed);

        if !was_listed || old.url != spec.url {
            self.health.reset();
            self.breaker.reset(Instant::ZERO);
            self.rejects_key.store(false, Ordering::Relaxed);
            let mut reported = self.reported.lock();
            // Keep the feed's block size: the feed belongs to the ID, and the mesh only reports when it changes.
            *reported = Reported {
                event_block_tokens: reported.event_block_tokens,
                before_gap: reported.before_gap.take(),
                ..Reported::default()
            };
            drop(reported);

            *self.detector() = Detector::default();
            self.learned
                .reset(self.incarnation.load(Ordering::Relaxed), &self.load);
        }
    }

    /// Keeps the metrics of a worker that this gateway has stopped listing. If the worker returns, they can show that it
    /// is a new engine.
    pub(crate) fn record_unlisted(&self, now: Instant) {
        let mut reported = self.reported.lock();

        // If the worker has already returned from a gap without being scraped, the metrics from before that one still count.
        let earlier = reported.before_gap.take().map(|(report, _)| report);
        let report = reported.metrics.clone().or(earlier);
        reported.before_gap = report.map(|report| (report, now));
    }

    /// Returns the metrics that [`Self::record_unlisted`] has kept, and when it did so.
    pub(crate) fn report_before_gap(&self) -> Option<(Report, Instant)> {
        self.reported.lock().before_gap.clone()
    }

    /// Recomputes and returns the effective description, from the reported one and the settings.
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

    /// Makes the worker share its pool's prefill rate.
    pub(super) fn join(&self, prefill_rate: &Arc<PrefillRate>) {
        if !Arc::ptr_eq(&self.prefill_rate.load(), prefill_rate) {
            self.prefill_rate.store(Arc::clone(prefill_rate));
        }
    }

    /// Stores the description. Returns whether it has changed.
    pub(super) fn record_description(&self, description: Description) -> bool {
        let mut reported = self.reported.lock();
        let has_changed = reported.description.as_ref() != Some(&description);
        let engine = description.engine;
        let before = reported.description.replace(description);
        drop(reported);

        if before.is_none_or(|before| !before.engine.is_version_of(engine))
            && let Some(warning) = self.ranks_warning()
        {
            warn!(worker = %self.id, "{warning}");
        }
        has_changed
    }

    /// Records that the probe that began at `started_at` has completed, successfully or not.
    pub(crate) fn record_probe_end(&self, started_at: Instant) {
        self.reported.lock().probed_at = Some(started_at);
    }

    /// Stores the result of an optional probe. Returns whether it should be logged.
    pub(crate) fn record_probe_result(
        &self,
        probe: Probe,
        error: Option<&str>,
        now: Instant,
    ) -> bool {
        let failures = &mut self.reported.lock().failures;
        failures.entry(probe).or_default().record(error, now)
    }

    /// Stores the block size in the worker's KV events, and returns whether it has changed.
    pub(super) fn record_event_block_tokens(&self, block_tokens: Option<u32>) -> bool {
        let previous =
            std::mem::replace(&mut self.reported.lock().event_block_tokens, block_tokens);
        previous != block_tokens
    }

    /// Stores a metrics scrape, and returns whether the block size has changed.
    ///
    /// `in_mesh` is the worker's replicated incarnation from before the scrape, or `None` if the replica is not
    /// current.
    pub(super) fn record_report(
        &self,
        report: &Report,
        in_mesh: Option<&Incarnation>,
        now: Instant,
    ) -> bool {
        let mut reported = self.reported.lock();
        let before = reported.metrics.replace(report.clone());
        let is_same_engine = before
            .as_ref()
            .is_some_and(|before| before.boot_id == report.boot_id);

        // A process that has ended never answers again, but the engines behind a load balancer take turns.
        let has_answered_before = in_mesh.is_some() && reported.record_boot_id(&report.boot_id);

        // If this engine is not new but the mesh has another boot ID, the worker's ID leads to several engines.
        let is_disputed = (is_same_engine || has_answered_before)
            && in_mesh.is_some_and(|known| {
                known.counter > 0 && !known.is_removed() && known.boot_id.as_str() != report.boot_id
            });
        reported.record_dispute(is_disputed, now);
        drop(reported);

        let previous_ranks = before.as_ref().and_then(|before| before.engine_ranks);
        if previous_ranks != report.engine_ranks
            && let Some(warning) = self.ranks_warning()
        {
            warn!(worker = %self.id, "{warning}");
        }

        if before.is_some() && !is_same_engine {
            // The previous process's failures do not count against this one.
            self.breaker.reset(now);
        }

        before.and_then(|before| before.block_tokens) != report.block_tokens
    }
}
