//! Routing methods with an index other than Covey's: an exact one, one per gateway, or one for all gateways. They use the same rule, so that
//! only the coverage makes a difference.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::sync::Arc;

use super::{Arrival, Decision, FaultKind, Router, Setting};
use crate::eval::fleet::{Fleet, Sent};
use crate::eval::lru::Lru;
use crate::workload::SeededRng;

/// A worker is a useful holder if it has at least this fraction (one in …) of the prompt.
const USEFUL_SHARE: u64 = 10;
/// Median response time of the shared index in microseconds, and the standard deviation of its logarithm. The published
/// percentiles are 0.52, 0.94 and 3.9 ms at 50, 90 and 99 %.
const TIER_DELAY_US: f64 = 520.0;
const TIER_DEVIATION: f64 = 0.6;
/// One in this many responses takes longer by this factor.
const TIER_SLOW: (usize, f64) = (40, 6.0);
/// Time after which a gateway stops waiting for the shared index, in microseconds.
const TIER_TIMEOUT_US: u64 = 2_000;
/// Time after a response until the shared index includes the request, in microseconds.
const TIER_UPDATE_US: u64 = 500;

/// Compares the two useful holders that have the most blocks with two random workers by the expected time to the first byte. `depths` are
/// the cached blocks of all workers.
fn choose(
    now_us: u64,
    arrival: &Arrival<'_>,
    fleet: &Fleet,
    depths: &[usize],
    rng: &mut SeededRng,
) -> Decision {
    let (request, workers) = (arrival.request, depths.len());
    let hit_tokens = |worker: usize| request.tokens_in(depths[worker], fleet.config.block_tokens);
    let is_useful = |worker: &usize| {
        depths[*worker] > 0 && hit_tokens(*worker) * USEFUL_SHARE >= request.input_tokens
    };
    // The random start selects any two of equal holders.
    let start = rng.below(workers);
    let mut compared: Vec<usize> = (0..workers)
        .map(|nth| (nth + start) % workers)
        .filter(is_useful)
        .collect();
    compared.sort_by_key(|worker| Reverse(depths[*worker]));
    compared.truncate(2);
    compared.extend([rng.below(workers), rng.below(workers)]);
    let ttft_us = |worker: &usize| {
        fleet.delay_us(now_us, *worker, request.input_tokens - hit_tokens(*worker))
    };
    Decision {
        worker: compared.into_iter().min_by_key(ttft_us).unwrap_or(0),
        ..Decision::default()
    }
}

/// Returns one empty cache for each worker.
fn caches(fleet: &Fleet) -> Vec<Lru> {
    vec![fleet.config.empty_cache(1); fleet.config.workers]
}

/// Uses the exact caches.
pub(super) struct Exact(SeededRng);

impl Exact {
    pub(super) fn new(seed: u64) -> Self {
        Self(SeededRng::new(seed, "eval exact", 0))
    }
}

impl Router for Exact {
    fn route(&mut self, now_us: u64, arrival: &Arrival<'_>, fleet: &Fleet) -> Decision {
        let depth = |worker| fleet.depth(worker, &arrival.request.blocks);
        let depths: Vec<_> = (0..fleet.config.workers).map(depth).collect();
        choose(now_us, arrival, fleet, &depths, &mut self.0)
    }
}

/// Each gateway has an index of its own requests.
pub(super) struct PerGateway {
    rng: SeededRng,
    indexes: Vec<Vec<Lru>>,
    /// Time at which the first gateway is replaced.
    replaced_at_us: Option<u64>,
}

impl PerGateway {
    pub(super) fn new(setting: &Setting, fleet: &Fleet) -> Self {
        let replaced = setting
            .fault
            .filter(|fault| fault.kind == FaultKind::Replaced);
        Self {
            rng: SeededRng::new(setting.seed, "eval per-gateway", 0),
            indexes: vec![caches(fleet); setting.gateways],
            replaced_at_us: replaced.map(|fault| fault.from_us),
        }
    }
}

impl Router for PerGateway {
    fn route(&mut self, now_us: u64, arrival: &Arrival<'_>, fleet: &Fleet) -> Decision {
        if self
            .replaced_at_us
            .take_if(|at_us| *at_us <= now_us)
            .is_some()
        {
            self.indexes[0] = caches(fleet);
        }
        let index = &self.indexes[arrival.gateway];
        let depths: Vec<_> = index
            .iter()
            .map(|cache| cache.depth(&arrival.request.blocks))
            .collect();
        choose(now_us, arrival, fleet, &depths, &mut self.rng)
    }

    fn sent(&mut self, _: u64, arrival: &Arrival<'_>, worker: usize) {
        self.indexes[arrival.gateway][worker].touch(&arrival.request.blocks);
    }
}

/// One index for all gateways.
pub(super) struct SharedTier {
    rng: SeededRng,
    index: Vec<Lru>,
    /// Requests that the index does not include yet: time, worker, blocks.
    updates: VecDeque<(u64, usize, Arc<[u64]>)>,
}

impl SharedTier {
    pub(super) fn new(seed: u64, fleet: &Fleet) -> Self {
        Self {
            rng: SeededRng::new(seed, "eval tier", 0),
            index: caches(fleet),
            updates: VecDeque::new(),
        }
    }

    fn response_us(&mut self) -> u64 {
        // The sum of twelve uniform numbers is approximately normal.
        let normal = (0..12).map(|_| self.rng.unit()).sum::<f64>() - 6.0;
        let factor = if self.rng.below(TIER_SLOW.0) == 0 {
            TIER_SLOW.1
        } else {
            1.0
        };
        (TIER_DELAY_US * (TIER_DEVIATION * normal).exp() * factor) as u64
    }
}

impl Router for SharedTier {
    fn route(&mut self, now_us: u64, arrival: &Arrival<'_>, fleet: &Fleet) -> Decision {
        while let Some((_, worker, blocks)) =
            self.updates.pop_front_if(|(due_us, ..)| *due_us <= now_us)
        {
            self.index[worker].touch(&blocks);
        }
        let response_us = self.response_us();
        let is_degraded = response_us > TIER_TIMEOUT_US;
        let depth = |cache: &Lru| {
            if is_degraded {
                0
            } else {
                cache.depth(&arrival.request.blocks)
            }
        };
        let depths: Vec<_> = self.index.iter().map(depth).collect();
        let decision = choose(now_us, arrival, fleet, &depths, &mut self.rng);
        Decision {
            took_us: response_us.min(TIER_TIMEOUT_US),
            is_degraded,
            ..decision
        }
    }

    fn responded(&mut self, now_us: u64, arrival: &Arrival<'_>, worker: usize, _: &Sent) {
        self.updates.push_back((
            now_us + TIER_UPDATE_US,
            worker,
            Arc::clone(&arrival.request.blocks),
        ));
    }
}
