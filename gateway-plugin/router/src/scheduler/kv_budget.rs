//! [`KvBudget`] computes how much of each KV cache the live conversations occupy, and how much headroom is left.
//!
//! A block is *live* if a running request needs it, or if it was used within the pool's [reuse
//! horizon](super::horizon). Reservations show the former. Placements show the latter, and count a shared prefix
//! once. The engine's metrics bound both, and a [controller](crate::load::KvController) scales the budget (I17).
//!
//! Upholds I15: without a budget, LRU would evict each conversation just before its next turn, and the resulting cache
//! misses would keep the queues long after the overload has ended.

use std::sync::atomic::Ordering;
use std::time::Duration;

use covey_crdt::change::AgeProfile;
use covey_crdt::mutant;
use covey_crdt::timestamp::MeshMs;
use covey_mesh::input::Load;

use super::context::Context;
use super::horizon::{Protection, ReuseHorizon};
use crate::clock::micros;
use crate::config::Role;
use crate::workers::Worker;

/// If unreachable gateways send more than this share of the requests, the placements say too little about the caches.
const EXTERNAL_SHARE_MAX: f64 = 0.2;
/// The smallest share of the caches that one side of a partition uses.
const PARTITION_SHARE_MIN: f64 = 0.25;

/// The KV budget of a pool at one moment.
#[derive(Clone, Copy)]
pub(super) struct KvBudget<'a> {
    context: &'a Context<'a>,
    pub(super) protection: Protection,
    basis: Basis,
}

/// What the budget is computed from.
#[derive(Clone, Copy)]
enum Basis {
    /// The placements and reservations of all gateways. `timestamp` is the current mesh time.
    Mesh { timestamp: MeshMs },
    /// Only this gateway's reservations, against this share of each cache, because the mesh cannot be relied on.
    OwnShare(f64),
}

/// The state of one cache, in tokens.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cache {
    /// The controller's factor for the stated sizes.
    pub(super) scale: f64,
    /// The scaled size of the whole cache, and of its part on the GPU.
    pub(super) size: f64,
    pub(super) device_size: f64,
    /// The working set as a fraction of the stated size. With host memory, the fuller of the two tiers counts.
    pub(super) fill: f64,
    pub(super) working_set: f64,
    /// The part of the working set that running requests occupy.
    pub(super) pinned: f64,
    /// The longest new conversation that fits.
    pub(super) headroom: f64,
    /// Additional headroom for a burst, which is available only while no request is queued.
    pub(super) burst_headroom: f64,
}

impl<'a> KvBudget<'a> {
    /// Returns `None` if protecting the pool's caches would gain nothing.
    pub(super) fn new(context: &'a Context<'a>, horizon: &ReuseHorizon) -> Option<Self> {
        let protection = horizon.protection()?;
        let view = context.environment.link.view();
        let gateways = f64::from(view.gateways());
        let external_share = context.pool.state.averages.external_share();

        let basis = if context.is_stale {
            Basis::OwnShare(1.0 / gateways)
        } else if view.is_partitioned() && external_share > EXTERNAL_SHARE_MAX {
            Basis::OwnShare((1.0 - external_share).max(PARTITION_SHARE_MIN) / gateways)
        } else {
            Basis::Mesh {
                timestamp: context.environment.clock.mesh_time_at(context.now),
            }
        };
        Some(Self {
            context,
            protection,
            basis,
        })
    }

    /// Returns whether the budget covers the conversations of all gateways.
    pub(super) const fn is_mesh_wide(&self) -> bool {
        matches!(self.basis, Basis::Mesh { .. })
    }

    /// Returns the state of a worker's cache, or `None` if its size is unknown or the worker gets no placements.
    pub(super) fn cache(&self, worker: &Worker) -> Option<Cache> {
        let Context { pool, index, .. } = self.context;
        if worker.role() != pool.cache_role {
            return None;
        }

        let device = worker.device_tokens.load(Ordering::Relaxed);
        let stated = match index.worker(worker.no()) {
            Some(record) => record.capacity_tokens?,
            // The index is empty after a restart of the mesh thread.
            None if !self.is_mesh_wide() && device < u64::MAX => device,
            None => return None,
        };

        let (pinned, working_set) = self.pinned_and_live_tokens(worker);
        let scale = worker.learned.kv_control().scale;
        let size = stated as f64 * scale;
        let device_size = device.min(stated) as f64 * scale;
        let mut fill = working_set / stated as f64;
        let mut headroom = pool.tuning.admitted_share * size - working_set;

        if mutant::is_active("kv-budget-tiny") {
            headroom = 0.01 * size - working_set;
        }

        // Host memory keeps conversations between turns. Running ones need the GPU, or are reloaded for every turn.
        if device < stated {
            let tuning = &pool.tuning;
            headroom = headroom.min(tuning.device_share * device_size - pinned);
            fill = fill.max(pinned / device as f64 * tuning.admitted_share / tuning.device_share);
        }
        if let Basis::OwnShare(share) = self.basis {
            headroom = (headroom + pinned) * share - pinned;
        }
        // If there is nothing to evict, even a prompt that fills the cache fits.
        if working_set == 0.0 {
            headroom = size.max(stated as f64);
        }

        // The load of an unreachable gateway is withdrawn, but the engine shows whether its requests still run (I17).
        if self.context.is_stale || self.context.environment.link.view().is_partitioned() {
            let peers = if self.is_mesh_wide() {
                index.peer_load(worker.no())
            } else {
                Load::default()
            };
            if let Some(used) = worker
                .load
                .capacity
                .lock()
                .used_tokens_if_unaccounted(peers, self.context.now)
            {
                headroom = headroom.min(pool.tuning.admitted_share * size - used as f64 * scale);
            }
        }

        // A burst may overfill the working set, because that includes conversations that have just ended. In a surge,
        // none have, so the running requests must still fit.
        let unpinned = device_size - pinned;
        let burst_headroom = (pool.tuning.peak_share * device_size).min(unpinned - headroom);

        Some(Cache {
            scale,
            size,
            device_size,
            fill,
            working_set,
            pinned,
            headroom,
            burst_headroom: burst_headroom.max(0.0),
        })
    }

    fn pinned_and_live_tokens(&self, worker: &Worker) -> (f64, f64) {
        let capacity = worker.load.capacity.lock();
        let mut load = capacity.reservations.total();
        let Basis::Mesh { timestamp } = self.basis else {
            return (load.pinned_tokens as f64, load.pinned_tokens as f64);
        };
        if !capacity.doubts_peers() {
            load = load.plus(self.context.index.peer_load(worker.no()));
        }

        let now = self.context.now;
        if let Some(measured) = capacity.pinned_tokens_max(load, now) {
            load.pinned_tokens = load.pinned_tokens.min(measured);
        }

        let horizon = self.protection.horizon;
        let mut recent = self.placed_tokens(worker, timestamp, horizon);

        // The metrics overrule the placements up to the last scrape.
        let history = &capacity.kv_history;
        if let Some(measured) = history.used_since_max(now - horizon)
            && (measured as f64) < recent
            && let Some(latest) = history.latest()
        {
            let unmeasured = self.placed_tokens(worker, timestamp, now - latest.as_of);
            recent = recent.min(measured as f64 + unmeasured);
        }

        let pinned = load.pinned_tokens as f64;
        (pinned, (recent + self.unplaced_tokens(load)).max(pinned))
    }

    /// Returns the tokens that were placed at a worker during the last `period`.
    fn placed_tokens(&self, worker: &Worker, timestamp: MeshMs, period: Duration) -> f64 {
        let density = &self.context.pool.state.density;
        let profiles = self.context.index.profiles(worker.no());

        let mut tokens = 0.0;
        for (keyspace, profile) in profiles.filter(|(keyspace, _)| keyspace.is_kv_cache()) {
            tokens += blocks_used_in(profile, timestamp, period) * density.block_tokens(keyspace);
        }
        tokens
    }

    /// Returns the tokens of running requests that have no placement within the horizon.
    fn unplaced_tokens(&self, load: Load) -> f64 {
        let before_first_token = load.queued_tokens.min(load.pinned_tokens);
        let decoding = load.pinned_tokens - before_first_token;

        // A prompt is placed at its first token. With exponential service times, this share is older than the horizon.
        let service_us = micros(self.context.pool.state.service_time()) as f64;
        let older_share = (-(micros(self.protection.horizon) as f64) / service_us).exp();
        before_first_token as f64 + decoding as f64 * older_share
    }

    /// Returns the working set as a fraction of the pool's caches, as the controllers have scaled them.
    pub(super) fn utilization(&self) -> Option<f64> {
        self.working_set_over(|cache| cache.size)
    }

    /// Returns the working set as a fraction of the stated cache sizes.
    pub(super) fn working_set_ratio(&self) -> Option<f64> {
        self.working_set_over(|cache| cache.size / cache.scale)
    }

    fn working_set_over(&self, cache_size: fn(&Cache) -> f64) -> Option<f64> {
        let workers = self.context.healthy_workers(self.context.pool.cache_role);

        let mut live = 0.0;
        let mut size = 0.0;
        for cache in workers.filter_map(|worker| self.cache(worker)) {
            live += cache.working_set;
            size += cache_size(&cache);
        }
        (size > 0.0).then(|| live / size)
    }
}

/// Returns the time that a worker needs to prefill a whole cache, in microseconds. Returns `None` if some caches cannot
/// be measured, because those workers would then get every request that fits nowhere else.
pub(super) fn refill_time_us(context: &Context<'_>) -> Option<f64> {
    let cache_role = context.pool.cache_role;
    let holders = context.workers().filter(|worker| {
        worker.role() == cache_role || (cache_role == Role::Both && worker.role().generates())
    });

    let mut tokens = 0.0;
    let mut count = 0.0;
    for worker in holders {
        if worker.role() == Role::Decode {
            return None;
        }
        if let Some(record) = context.index.worker(worker.no()) {
            tokens += record.capacity_tokens? as f64 * worker.learned.kv_control().scale.min(1.0);
            count += 1.0;
        }
    }

    let tokens_per_s = context.pool.state.prefill_rate.least_tokens_per_s();
    (count > 0.0).then(|| 1e6 * (tokens / count) / tokens_per_s)
}

/// Returns the number of blocks that were used in the last `period`. The profile divides the blocks into equal slices
/// by age and records the time at the middle of each, so this interpolates between two slices.
fn blocks_used_in(profile: &AgeProfile, now: MeshMs, period: Duration) -> f64 {
    let since_ms = now.0.saturating_sub(period.as_millis() as u64);
    let older_slices = profile
        .used_ms
        .partition_point(|used_ms| *used_ms <= since_ms);
    if older_slices == 0 {
        return f64::from(profile.blocks);
    }

    let before_ms = profile.used_ms[older_slices - 1];
    let (after_ms, distance) = match profile.used_ms.get(older_slices) {
        Some(used_ms) => (*used_ms, 1.0),
        None => (profile.newest_ms, 0.5),
    };
    if after_ms <= since_ms {
        return 0.0;
    }

    let fraction = (since_ms - before_ms) as f64 / (after_ms - before_ms) as f64;
    let position = older_slices as f64 - 0.5 + distance * fraction;
    f64::from(profile.blocks) * (1.0 - position / AgeProfile::SLICES as f64)
}
