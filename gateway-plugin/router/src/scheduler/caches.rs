//! [`Caches`]: how much of each worker's cache the live conversations occupy, and how much room is left.
//!
//! A block is live if a request in flight needs it, or if it was used within the pool's horizon. Placements show the
//! latter, and count a shared prefix once. The load registers show the former.

use std::sync::atomic::Ordering;

use covey_crdt::change::AgeProfile;
use covey_crdt::keyspace::Unit;
use covey_crdt::limits::BYTES_PER_TOKEN;
use covey_mesh::input::Load;

use super::working_set::Protection;
use crate::engine::Hits;
use crate::index::IndexSnapshot;
use crate::mesh::View;
use crate::workers::{Pool, Worker};

/// Share of the requests at unreachable gateways from which a gateway knows too little about the caches.
const EXTERNAL_SHARE_MAX: f64 = 0.2;

/// The caches of a pool at one moment.
#[derive(Clone, Copy)]
pub(crate) struct Caches<'a> {
    pool: &'a Pool,
    reading: &'a IndexSnapshot,
    pub(crate) protection: Protection,
    /// The time as a timestamp of placements.
    now_ms: u64,
}

/// The state of one cache, in tokens.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cache {
    /// What it really holds.
    pub(crate) size: f64,
    pub(crate) working_set: f64,
    /// The part of it that requests in flight occupy.
    pub(crate) pinned: f64,
    /// The longest new conversation that it can take.
    pub(crate) room: f64,
    /// Further room while no request waits.
    pub(crate) peak_room: f64,
}

impl<'a> Caches<'a> {
    /// Returns `None` if the pool's caches are not protected.
    pub(crate) fn new(
        pool: &'a Pool,
        reading: &'a IndexSnapshot,
        view: &View,
        now_us: u64,
    ) -> Option<Self> {
        let protection = pool.state.working_set.protection()?;
        if view.is_partitioned() && pool.state.averages.external_share() > EXTERNAL_SHARE_MAX {
            return None;
        }
        Some(Self {
            pool,
            reading,
            protection,
            now_ms: view.timestamp_ms(now_us)?,
        })
    }

    /// Returns the cache of a worker; `None` if its size is unknown, or the worker gets no placements.
    pub(crate) fn at(&self, worker: &Worker) -> Option<Cache> {
        let stated = self
            .reading
            .worker(worker.no())?
            .capacity_tokens
            .filter(|_| worker.role() == self.pool.cache_role)?;
        let (state, tuning) = (&self.pool.state, &self.pool.tuning);
        let others = (!worker.load.doubts_others()).then(|| self.reading.peer_load(worker.no()));
        let load = worker.local_load().plus(others.unwrap_or_default());
        let mut recent = 0.0;
        for (keyspace, profile) in self
            .reading
            .profiles(worker.no())
            .filter(|(keyspace, _)| keyspace.is_kv_cache())
        {
            let unit_tokens = match keyspace.unit {
                Unit::Tokens => 1.0,
                Unit::Bytes => state.density.mean() / BYTES_PER_TOKEN as f64,
            };
            let since_ms = self
                .now_ms
                .saturating_sub(self.protection.horizon_us / 1_000);
            recent += blocks_used_since(profile, since_ms)
                * f64::from(keyspace.block_units)
                * unit_tokens;
        }
        let (size, pinned) = (
            stated as f64 * self.protection.usable,
            load.pinned_tokens as f64,
        );
        let working_set = (recent + self.unplaced_tokens(load)).max(pinned);
        let mut room = tuning.admitted_share * size - working_set;
        // Host memory keeps conversations during pauses. Running ones need the device, or are loaded again in each turn.
        let device = worker.device_tokens.load(Ordering::Relaxed);
        if device < stated {
            room = room
                .min(tuning.device_share * self.protection.device_usable * device as f64 - pinned);
        }
        if working_set == 0.0 {
            // Nothing can be evicted, so even a prompt that fills the cache fits.
            room = size.max(stated as f64);
        }
        Some(Cache {
            size,
            working_set,
            pinned,
            room,
            peak_room: tuning.peak_share * if device < stated { device as f64 } else { size },
        })
    }

    /// Learns from the new hits of a worker with host memory how much its device holds.
    pub(crate) fn record_hits(&self, worker: &Worker, hits: Hits) {
        let (tuning, device) = (
            &self.pool.tuning,
            worker.device_tokens.load(Ordering::Relaxed) as f64,
        );
        let Some(cache) = self
            .at(worker)
            .filter(|it| (1.0..it.size).contains(&device))
        else {
            return;
        };
        // With long pauses, host memory is meant to be used. Without load, the loads say nothing about the limit.
        let limit = tuning.device_share * self.protection.device_usable * device;
        let is_expected =
            cache.working_set > tuning.overfull * device || cache.pinned < limit / 2.0;
        let hits = if is_expected {
            Hits {
                device_tokens: hits.device_tokens.saturating_add(hits.loaded_tokens),
                loaded_tokens: 0,
            }
        } else {
            hits
        };
        self.pool.state.working_set.record_hits(
            hits,
            device * self.pool.workers().len() as f64,
            tuning,
        );
    }

    /// Returns the tokens of requests in flight that have no placement within the horizon.
    fn unplaced_tokens(&self, load: Load) -> f64 {
        let queued = load.queued_tokens.min(load.pinned_tokens);
        // The others were placed at their first token. If durations are exponential, this share of them is older.
        let older =
            (-(self.protection.horizon_us as f64) / self.pool.state.service_us() as f64).exp();
        queued as f64 + (load.pinned_tokens - queued) as f64 * older
    }
}

/// Returns the number of blocks that were used after a time. It interpolates between the middles of the slices.
fn blocks_used_since(profile: &AgeProfile, since_ms: u64) -> f64 {
    let older = profile.used_ms.partition_point(|ms| *ms <= since_ms);
    let Some(before_ms) = older.checked_sub(1).map(|slice| profile.used_ms[slice]) else {
        return f64::from(profile.blocks);
    };
    let (after_ms, width) = profile
        .used_ms
        .get(older)
        .map_or((profile.newest_ms, 0.5), |ms| (*ms, 1.0));
    if after_ms <= since_ms {
        return 0.0;
    }
    let position =
        older as f64 - 0.5 + width * (since_ms - before_ms) as f64 / (after_ms - before_ms) as f64;
    f64::from(profile.blocks) * (1.0 - position / AgeProfile::SLICES as f64)
}
