//! [`Pool`]: the workers that serve one base model, with their block size, tokenizer, queue and speed.
//!
//! A pool is immutable, and is built again when a worker changes. Its [`PoolState`] is kept. The names that lead to a
//! pool are in [`super::models`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use covey_crdt::id::ModelName;
use covey_crdt::keyspace::{Keyspace, Unit};
use covey_crdt::limits::BYTES_PER_TOKEN;
use covey_prompt::{RequestKind, Tokenizer};
use crossbeam::atomic::AtomicCell;
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use super::retry_budget::RetryBudget;
use super::worker::{Worker, WorkerNo};
use crate::clock::{Instant, micros};
use crate::config::{Config, ReuseSettings, Role};
use crate::engine::{EngineKind, OTHER, any_model};
use crate::load::{Averages, LargestBatch, PrefillRate};
use crate::prediction::{CacheCurve, CheckResult, CheckResults, Curve, TokenDensity};
use crate::random::mix;
use crate::registers::Topic;
use crate::tuning::Tuning;

/// The assumed service time (how long a request occupies an engine slot) until a request has ended.
const SERVICE_FIRST: Duration = Duration::from_secs(2);
/// Weight of the newest request in the EWMAs of the service time and the output length.
const SERVICE_WEIGHT: f64 = 0.05;

/// The workers that serve one base model.
#[derive(Debug)]
pub struct Pool {
    name: ModelName,
    workers: Vec<WorkerNo>,
    /// The local workers that do both prefill and decode, in the same order on all gateways of a zone.
    pub(crate) ring: Vec<WorkerNo>,
    engine: &'static EngineKind,
    tokenizer: Option<Arc<Tokenizer>>,
    token_keyspace: Option<Arc<Keyspace>>,
    reuse_settings: ReuseSettings,
    pub(crate) tuning: Tuning,
    /// Role of the workers whose caches decide whether a prompt is computed again.
    pub(crate) cache_role: Role,
    /// The number of workers with `cache_role`.
    pub(crate) cache_count: usize,
    /// Whether any worker has a zone.
    pub(crate) has_zones: bool,
    /// The workers' distinct context lengths, in tokens.
    context_lengths: BTreeSet<u64>,
    /// A hash of the pool's name.
    pub(crate) id: u64,
    /// The name of the mesh register that announces the pool's queue.
    pub(crate) register: String,
    pub(crate) state: Arc<PoolState>,
}

impl Pool {
    /// Creates a pool of `workers`, which are in ascending order.
    pub(super) fn new(
        name: &ModelName,
        workers: &[&Worker],
        state: Arc<PoolState>,
        config: &Config,
    ) -> Self {
        // Events contain the size of the blocks that the engine hashes. Its metrics can show another one.
        let event_sizes = workers
            .iter()
            .filter_map(|worker| worker.event_block_tokens());
        let reported_sizes = workers
            .iter()
            .filter_map(|worker| worker.reported_block_tokens());
        let block_tokens = most_common(event_sizes)
            .or(config.tokens.block_tokens)
            .or_else(|| most_common(reported_sizes));
        let keyspace =
            |size| Keyspace::new(name.clone(), Unit::Tokens, size, config.mesh.hash_key.id());

        let position = |worker: &&Worker| {
            let engine = worker.description().engine;
            EngineKind::ALL.iter().position(|kind| *kind == engine)
        };
        let engine = most_common(workers.iter().filter_map(position));

        let has_role = |role| workers.iter().any(|worker| worker.role() == role);
        let cache_role = if has_role(Role::Prefill) && !has_role(Role::Both) {
            Role::Prefill
        } else {
            Role::Both
        };

        let id = xxh3_64(name.as_str().as_bytes());
        let mut ring: Vec<_> = workers
            .iter()
            .filter(|worker| worker.role() == Role::Both && !worker.is_remote())
            .collect();
        ring.sort_unstable_by_key(|worker| worker.id_hash());

        let tokenizers = &config.tokens.tokenizers;
        Self {
            name: name.clone(),
            workers: workers.iter().map(|worker| worker.no()).collect(),
            engine: engine.map_or(&OTHER, |position| EngineKind::ALL[position]),
            tokenizer: tokenizers
                .get(name)
                .or_else(|| tokenizers.get(&any_model()))
                .cloned(),
            token_keyspace: block_tokens.and_then(keyspace).map(Arc::new),
            reuse_settings: config.reuse_settings(name),
            tuning: config.tuning,
            cache_role,
            cache_count: workers
                .iter()
                .filter(|worker| worker.role() == cache_role)
                .count(),
            has_zones: workers.iter().any(|worker| !worker.zone_id().is_unset()),
            context_lengths: workers
                .iter()
                .map(|worker| worker.context_tokens())
                .collect(),
            id,
            ring: ring.iter().map(|worker| worker.no()).collect(),
            register: Topic::Queue(id).name(),
            state,
        }
    }

    /// Returns the base model's name.
    #[must_use]
    pub const fn name(&self) -> &ModelName {
        &self.name
    }

    /// Returns the ID of the account that tracks a tenant's work in this pool.
    pub(crate) fn account(&self, tenant: u64) -> u64 {
        mix(tenant ^ self.id)
    }

    /// Rounds a required context length down to the shortest one that rules out the same workers. Requests that can use
    /// the same workers thus get the same value, which is 0 if they can use all.
    pub(crate) fn context_class(&self, tokens: u64) -> u64 {
        let longest_too_short = self.context_lengths.range(..tokens).next_back();
        longest_too_short.map_or(0, |length| length + 1)
    }

    /// Returns the pool's workers in ascending order.
    #[must_use]
    pub fn workers(&self) -> &[WorkerNo] {
        &self.workers
    }

    /// Returns the pool's most common engine. Each request is tokenized once, the way this engine does it.
    #[must_use]
    pub const fn engine(&self) -> &'static EngineKind {
        self.engine
    }

    /// Returns the pool's tokenizer.
    #[must_use]
    pub const fn tokenizer(&self) -> Option<&Arc<Tokenizer>> {
        self.tokenizer.as_ref()
    }

    /// Returns the keyspace for token IDs, or `None` while the block size is unknown. The keyspace uses the most common
    /// block size. Workers with another size are found by their placements.
    #[must_use]
    pub const fn token_keyspace(&self) -> Option<&Arc<Keyspace>> {
        self.token_keyspace.as_ref()
    }

    /// Returns the cache reuse settings that KV events do not reveal.
    #[must_use]
    pub const fn reuse_settings(&self) -> &ReuseSettings {
        &self.reuse_settings
    }

    /// Returns the results of the self-check of KV events, for each kind of request that was checked.
    pub fn checks(&self) -> impl Iterator<Item = (RequestKind, CheckResult)> {
        self.state.checks.all()
    }

    /// Returns the mean token size in bytes, learned from the reported usage. The initial value is 4.
    #[must_use]
    pub fn bytes_per_token(&self) -> f64 {
        BYTES_PER_TOKEN as f64 / self.state.density.mean()
    }

    /// Returns one worker's prefill rate, or `None` until a long prompt has been measured.
    #[must_use]
    pub fn prefill_tokens_per_s(&self) -> Option<f64> {
        self.state.prefill_rate.tokens_per_s()
    }

    /// Returns the pool's cache curve, or `None` if its capacity is unknown or there were too few recent requests.
    #[must_use]
    pub fn curve(&self, now: Instant) -> Option<Curve> {
        self.state.curve.lock().curve(now)
    }

    /// Returns the number of requests that wait at this gateway for a slot, for cache headroom, or for a cold start.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.state.waiting.load(Ordering::Relaxed)
    }

    /// Returns how many waiting requests need cache headroom.
    #[must_use]
    pub fn waiting_for_headroom(&self) -> usize {
        self.state.waiting_for_headroom.load(Ordering::Relaxed)
    }
}

/// The measurements of a pool. If two threads update a mean at the same time, one update may be lost.
#[derive(Debug, Default)]
pub(crate) struct PoolState {
    /// The scheduler's queue lengths, so that metrics can be read without its lock.
    waiting: AtomicUsize,
    waiting_for_headroom: AtomicUsize,
    pub(crate) retries: RetryBudget,
    pub(crate) prefill_rate: Arc<PrefillRate>,
    largest_batch: AtomicCell<LargestBatch>,
    /// The fraction of recent requests that were sent to a full engine.
    full_share: AtomicCell<f64>,
    pub(crate) averages: Averages,
    pub(crate) density: TokenDensity,
    pub(crate) checks: CheckResults,
    pub(crate) curve: Mutex<CacheCurve>,
    /// Mean time for which a request occupies a slot of an engine; 0 if none has ended yet.
    service_us: AtomicU64,
    /// Mean time to a stream's first token.
    first_token_us: AtomicU64,
    /// Mean stream duration.
    stream_us: AtomicU64,
    /// Mean output of a complete sequence, in tokens; `None` until there has been one.
    output_tokens: Mutex<Option<f64>>,
}

impl PoolState {
    pub(crate) fn set_queue_lengths(&self, waiting: usize, waiting_for_headroom: usize) {
        self.waiting.store(waiting, Ordering::Relaxed);
        self.waiting_for_headroom
            .store(waiting_for_headroom, Ordering::Relaxed);
    }

    /// Adds a worker's largest batch to the evidence, and returns the largest batch of all workers.
    pub(crate) fn share_batch(&self, batch: LargestBatch) -> LargestBatch {
        let largest = self.largest_batch.load().max(batch);
        self.largest_batch.store(largest);
        largest
    }

    /// Returns the fraction of recent requests whose engine had room to start them at once.
    pub(crate) fn room_share(&self) -> f64 {
        1.0 - self.full_share.load()
    }

    /// Records whether a request was sent to a full engine.
    pub(crate) fn record_start(&self, is_engine_full: bool) {
        let share = self.full_share.load();
        self.full_share
            .store(share + (f64::from(is_engine_full) - share) * SERVICE_WEIGHT);
    }

    /// Returns the mean time for which a request occupies a slot.
    pub(crate) fn service_time(&self) -> Duration {
        match self.service_us.load(Ordering::Relaxed) {
            0 => SERVICE_FIRST,
            mean_us => Duration::from_micros(mean_us),
        }
    }

    /// Returns the share of the requests in flight that are decoding; 1 before the first stream. By Little's law, it is
    /// the share of their time that follows the first token.
    pub(crate) fn decoding_share(&self) -> f64 {
        let mean = |us: &AtomicU64| us.load(Ordering::Relaxed) as f64;
        (1.0 - mean(&self.first_token_us) / mean(&self.stream_us).max(1.0)).max(0.0)
    }

    /// Records the times from the selection of a stream's worker to its first token and to its end.
    pub(crate) fn record_stream(&self, prefill: Duration, total: Duration) {
        for (mean, duration) in [(&self.first_token_us, prefill), (&self.stream_us, total)] {
            // The mean is that of about the last 64 streams.
            let before = mean.load(Ordering::Relaxed);
            mean.store(
                before - before / 64 + micros(duration) / 64,
                Ordering::Relaxed,
            );
        }
    }

    /// Returns the mean output of a complete sequence in tokens, or `None` if there has been none.
    pub(crate) fn output_tokens(&self) -> Option<u64> {
        self.output_tokens.lock().map(|tokens| tokens.ceil() as u64)
    }

    pub(crate) fn record_output(&self, tokens: u64) {
        let mut mean = self.output_tokens.lock();
        let mean = mean.get_or_insert(tokens as f64);
        *mean += (tokens as f64 - *mean) * SERVICE_WEIGHT;
    }

    /// Records a request's duration. `excess` is how far its worker was oversubscribed when the request was sent, as a
    /// share of the worker's slots.
    pub(crate) fn record_service(&self, duration: Duration, excess: f64) {
        // The request also waited for the others.
        let new = micros(duration) as f64 / (1.0 + excess);
        let old = match self.service_us.load(Ordering::Relaxed) {
            // The first request is often a short smoke test, which must not make waiting look cheap.
            0 => new.max(micros(SERVICE_FIRST) as f64),
            old_us => old_us as f64,
        };
        self.service_us.store(
            (old + (new - old) * SERVICE_WEIGHT) as u64,
            Ordering::Relaxed,
        );
    }
}

/// Returns the most common value; the smallest one if there are several.
fn most_common<T: Ord>(values: impl Iterator<Item = T>) -> Option<T> {
    let mut counts: BTreeMap<T, usize> = BTreeMap::new();
    for value in values {
        *counts.entry(value).or_default() += 1;
    }

    counts
        .into_iter()
        .rev()
        .max_by_key(|(_, count)| *count)
        .map(|(value, _)| value)
}
