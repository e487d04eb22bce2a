//! [`Correction`]: lowers the estimates for a worker to the share that its reports have confirmed.
//!
//! Without KV events, estimates are too high for many reasons: the groups of a hybrid model share one cache, engines
//! keep windows and recurrent states only at some positions, blocks are large, or the weights were replaced. The
//! reports show their sum, so one factor corrects all of them.
//!
//! It is local to this gateway. Upholds I14: a client can cause misses, so reports never remove replicated coverage,
//! and each client is corrected by the reports of its own group of clients.

use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

use super::detector::{Detector, Observation};
use crate::random::mix;

/// Number of reports from which the factor is computed. With more, it follows too slowly when a cache becomes full.
const REPORTS: usize = 8;
/// Number of reports before the first correction.
const REPORTS_MIN: usize = 3;
/// Smallest estimate that counts, in tokens, if the blocks of the engine are not larger. Rounding can explain the loss
/// of a smaller one.
const ESTIMATE_TOKENS_MIN: u64 = 64;
/// Largest error that is not corrected. The size of a token differs that much between texts.
const TOLERANCE_PERCENT: u8 = 3;
/// Number of groups into which clients are hashed, differently for each worker, as in stochastic fair queuing. It
/// bounds the memory, and the reports that a gateway with many clients needs.
const GROUPS: usize = 16;
/// Part of the estimates of a whole window from which a worker counts as having lost its cache.
const LOST_PERCENT_MIN: u8 = 90;

/// The factor for the estimates of one client at one worker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Correction {
    /// Part of the estimated tokens that the worker has not confirmed.
    pub lowered_percent: u8,
    /// Whether its recent reports show that it has lost its cache. Only then does the correction affect routing.
    pub is_lost: bool,
}

impl Correction {
    /// Returns the part of `tokens` that the worker is expected to report.
    pub(crate) fn expected(self, tokens: u64) -> u64 {
        tokens - tokens.saturating_mul(self.lowered_percent.into()) / 100
    }

    /// Returns the part of `tokens` that counts in the score. The factor is a mean of hits and misses, but a request
    /// that leaves its holder misses for certain. So a holder keeps its score while it has hits.
    pub(crate) fn scored(self, tokens: u64) -> u64 {
        if self.is_lost {
            self.expected(tokens)
        } else {
            tokens
        }
    }
}

/// The corrections of one worker for each group, so that decisions need no lock.
#[derive(Debug)]
pub(crate) struct Corrections {
    seed: u64,
    lowered_percents: [AtomicU8; GROUPS],
    are_lost: [AtomicBool; GROUPS],
    /// SGLang without `--enable-cache-report` reports 0 in the responses API although its cache works.
    has_reported_a_hit: AtomicBool,
}

impl Corrections {
    /// Creates them without reports. `seed` must differ between workers.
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

    /// Returns the part of the recent estimates of all clients that was not reported. `block_tokens` is the engine's
    /// block size, or 0.
    pub(crate) fn lowered_percent(&self, window: &Detector, block_tokens: u32) -> u8 {
        lowered_percent((0..GROUPS).flat_map(|group| self.reports(group, window, block_tokens))).0
    }

    /// Updates the correction of a client after its report was added to the window.
    pub(crate) fn update(&self, seen: &Observation, window: &mut Detector, block_tokens: u32) {
        // The requests of other clients must not displace the reports of a group.
        let mut counts = [0; GROUPS];
        window.prune(|old| {
            estimated_and_reported(old, block_tokens).is_some() && {
                let count = &mut counts[self.group(old.tenant)];
                *count += 1;
                *count <= REPORTS
            }
        });
        self.has_reported_a_hit.fetch_or(
            seen.reported_tokens > Some(seen.known_tokens),
            Ordering::Relaxed,
        );
        if estimated_and_reported(seen, block_tokens).is_none() {
            return;
        }
        let group = self.group(seen.tenant);
        let (percent, count) = lowered_percent(self.reports(group, window, block_tokens));
        let is_lost = percent >= LOST_PERCENT_MIN
            && count == REPORTS
            && self.has_reported_a_hit.load(Ordering::Relaxed);
        self.lowered_percents[group].store(percent, Ordering::Relaxed);
        self.are_lost[group].store(is_lost, Ordering::Relaxed);
    }

    fn reports(
        &self,
        group: usize,
        window: &Detector,
        block_tokens: u32,
    ) -> impl Iterator<Item = [u64; 2]> {
        let of_group = window
            .newest()
            .filter(move |seen| self.group(seen.tenant) == group);
        of_group
            .filter_map(move |seen| estimated_and_reported(seen, block_tokens))
            .take(REPORTS)
    }

    /// Forgets the reports, because the engine has restarted.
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

/// Returns these tokens of a request, if it shows anything about estimates. What events have shown is no estimate.
fn estimated_and_reported(seen: &Observation, block_tokens: u32) -> Option<[u64; 2]> {
    let both = [seen.predicted_tokens, seen.reported_tokens?]
        .map(|it| it.saturating_sub(seen.known_tokens));
    (both[0] > ESTIMATE_TOKENS_MIN.max(block_tokens.into())).then_some(both)
}

/// Returns the part of the estimated tokens that was not reported, and the number of reports. Long prompts weigh more,
/// as they do in the load.
fn lowered_percent(reports: impl Iterator<Item = [u64; 2]>) -> (u8, usize) {
    let (mut count, mut estimated, mut reported) = (0, 0.0, 0.0);
    for [estimated_tokens, reported_tokens] in reports {
        count += 1;
        estimated += estimated_tokens as f64;
        reported += reported_tokens as f64;
    }
    // The conversion turns a negative result into 0.
    let percent = (100.0 * (1.0 - reported / estimated)).round() as u8;
    let is_certain = count >= REPORTS_MIN && percent > TOLERANCE_PERCENT;
    (if is_certain { percent } else { 0 }, count)
}
