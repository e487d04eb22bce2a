//! [`Correction`] scales the estimated cache hits at a worker down to what its usage reports have confirmed.
//!
//! Without KV events, estimates can be too high for many reasons: the attention groups of a hybrid model share one
//! cache, engines keep sliding windows and recurrent states only at some positions, blocks are large, or the weights
//! were replaced. Usage reports show the combined effect, so a single factor corrects for all of them.
//!
//! Upholds I14: a tenant can cause misses on purpose, so corrections are local to this gateway and never remove
//! replicated coverage. Tenants are hashed into groups, and each group is corrected only by its own reports.

use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

use super::detector::{Detector, Observation};
use crate::random::mix;

/// The number of recent reports behind a correction. With more, it would react too slowly when a cache fills up.
const REPORTS: usize = 8;
/// The number of reports needed for the first correction.
const REPORTS_MIN: usize = 3;
/// Estimates up to this many tokens, or up to one engine block, are ignored, because rounding can explain their loss.
const ESTIMATE_TOKENS_MIN: u64 = 64;
/// Errors up to this percentage are not corrected, because the bytes per token vary that much between texts.
const TOLERANCE_PERCENT: u8 = 3;
/// The number of tenant groups. Each worker hashes tenants differently, as in stochastic fair queueing. Grouping bounds
/// both the memory and the number of reports needed when there are many tenants.
const GROUPS: usize = 16;
/// A worker has lost its cache if this percentage of the estimated tokens is missing from the last [`REPORTS`] reports.
const LOST_PERCENT_MIN: u8 = 90;

/// The correction for one tenant's estimated cache hits at one worker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Correction {
    /// The percentage of estimated tokens that the worker did not confirm.
    pub lowered_percent: u8,
    /// Whether recent reports show that the worker has lost its cache. Only then does the correction affect routing.
    pub is_lost: bool,
}

impl Correction {
    /// Returns how many of the estimated `tokens` the worker is expected to report as cached.
    pub(crate) fn expected(self, tokens: u64) -> u64 {
        tokens - tokens.saturating_mul(self.lowered_percent.into()) / 100
    }

    /// Returns how many of the estimated `tokens` count as cached in the score.
    ///
    /// The correction averages hits and misses, but a request that is sent elsewhere is certain to miss. A worker
    /// therefore keeps full credit for as long as it has some hits.
    pub(crate) fn scored(self, tokens: u64) -> u64 {
        if self.is_lost {
            self.expected(tokens)
        } else {
            tokens
        }
    }
}

/// One worker's correction for each tenant group. The fields are atomic, so that routing decisions need no lock.
#[derive(Debug)]
pub(crate) struct Corrections {
    seed: u64,
    lowered_percents: [AtomicU8; GROUPS],
    are_lost: [AtomicBool; GROUPS],
    /// A worker that never reported a hit does not count as having lost its cache. Without `--enable-cache-report`,
    /// SGLang always reports 0 in the Responses API although its cache works.
    has_reported_a_hit: AtomicBool,
}

impl Corrections {
    /// Creates neutral corrections. `seed` assigns tenants to groups, and must differ between workers.
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            seed,
            lowered_percents: Default::default(),
            are_lost: Default::default(),
            has_reported_a_hit: AtomicBool::new(false),
        }
    }

    pub(crate) fn get(&self, tenant: u64) -> Correction {
        let group = self.group(tenant);
        Correction {
            lowered_percent: self.lowered_percents[group].load(Ordering::Relaxed),
            is_lost: self.are_lost[group].load(Ordering::Relaxed),
        }
    }

    /// Returns the percentage of recently estimated tokens that the worker did not confirm, across all tenants.
    /// `block_tokens` is the engine's block size, or 0 if unknown.
    pub(crate) fn lowered_percent(&self, window: &Detector, block_tokens: u32) -> u8 {
        let comparisons =
            (0..GROUPS).flat_map(|group| self.comparisons(group, window, block_tokens));
        Totals::sum(comparisons).unconfirmed_percent()
    }

    /// Updates a tenant's correction after `observation` was added to the window.
    pub(crate) fn update(
        &self,
        observation: &Observation,
        window: &mut Detector,
        block_tokens: u32,
    ) {
        self.prune(window, block_tokens);

        let is_hit = observation
            .reported_tokens
            .is_some_and(|tokens| tokens > observation.known_tokens);
        self.has_reported_a_hit.fetch_or(is_hit, Ordering::Relaxed);

        if Comparison::new(observation, block_tokens).is_none() {
            return;
        }

        let group = self.group(observation.tenant);
        let totals = Totals::sum(self.comparisons(group, window, block_tokens));
        let percent = totals.unconfirmed_percent();
        let is_lost = percent >= LOST_PERCENT_MIN
            && totals.reports == REPORTS
            && self.has_reported_a_hit.load(Ordering::Relaxed);

        self.lowered_percents[group].store(percent, Ordering::Relaxed);
        self.are_lost[group].store(is_lost, Ordering::Relaxed);
    }

    /// Shrinks a full window but keeps each group's latest reports, so that busy tenants cannot displace them.
    fn prune(&self, window: &mut Detector, block_tokens: u32) {
        let mut counts = [0; GROUPS];
        window.prune(|observation| {
            if Comparison::new(observation, block_tokens).is_none() {
                return false;
            }

            let count = &mut counts[self.group(observation.tenant)];
            *count += 1;
            *count <= REPORTS
        });
    }

    /// Returns the latest [`REPORTS`] comparisons of a tenant group, newest first.
    fn comparisons(
        &self,
        group: usize,
        window: &Detector,
        block_tokens: u32,
    ) -> impl Iterator<Item = Comparison> {
        window
            .newest()
            .filter(move |observation| self.group(observation.tenant) == group)
            .filter_map(move |observation| Comparison::new(observation, block_tokens))
            .take(REPORTS)
    }

    /// Resets all corrections after the engine has restarted.
    pub(crate) fn forget(&self) {
        for (percent, is_lost) in self.lowered_percents.iter().zip(&self.are_lost) {
            percent.store(0, Ordering::Relaxed);
            is_lost.store(false, Ordering::Relaxed);
        }
    }

    fn group(&self, tenant: u64) -> usize {
        mix(tenant ^ self.seed) as usize % GROUPS
    }
}

/// The estimated and the reported cache hit of one request. Both exclude the tokens that KV events had proven.
struct Comparison {
    estimated_tokens: u64,
    reported_tokens: u64,
}

impl Comparison {
    /// Returns `None` if the worker did not report cached tokens, or if the estimate is too small to judge.
    fn new(observation: &Observation, block_tokens: u32) -> Option<Self> {
        let known_tokens = observation.known_tokens;
        let estimated_tokens = observation.predicted_tokens.saturating_sub(known_tokens);
        let reported_tokens = observation.reported_tokens?.saturating_sub(known_tokens);

        let is_significant = estimated_tokens > ESTIMATE_TOKENS_MIN.max(block_tokens.into());
        is_significant.then_some(Self {
            estimated_tokens,
            reported_tokens,
        })
    }
}

/// The sum of several [`Comparison`]s. Long prompts weigh more, as they do in the load.
#[derive(Default)]
struct Totals {
    reports: usize,
    estimated_tokens: f64,
    reported_tokens: f64,
}

impl Totals {
    fn sum(comparisons: impl Iterator<Item = Comparison>) -> Self {
        let mut totals = Self::default();
        for comparison in comparisons {
            totals.reports += 1;
            totals.estimated_tokens += comparison.estimated_tokens as f64;
            totals.reported_tokens += comparison.reported_tokens as f64;
        }
        totals
    }

    /// Returns the percentage of estimated tokens that were not reported, or 0 if the difference may be noise.
    fn unconfirmed_percent(&self) -> u8 {
        // The cast turns a negative percentage into 0.
        let percent = (100.0 * (1.0 - self.reported_tokens / self.estimated_tokens)).round() as u8;

        if self.reports >= REPORTS_MIN && percent > TOLERANCE_PERCENT {
            percent
        } else {
            0
        }
    }
}
