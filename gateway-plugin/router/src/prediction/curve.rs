//! [`CacheCurve`] estimates the hit rate that a pool's recent traffic would have in one shared LRU cache of various
//! sizes. This is the complement of a miss ratio curve.
//!
//! The input is the placements of all gateways. Actual hits are counted exactly, and a sample of the blocks ([`stack`])
//! estimates only the misses that a shared cache would avoid or add. A block that all requests use is a hit either way,
//! so the result does not depend on whether that block happens to be sampled.

mod stack;

use std::time::Duration;

use covey_crdt::change::AppliedPlacement;
use covey_crdt::keyspace::Unit;
use covey_crdt::limits::BYTES_PER_TOKEN;

use self::stack::{Reuse, Stack};
use crate::clock::{Instant, micros};

/// The simulated cache sizes, as multiples of the pool's capacity.
pub const CURVE_SIZES: [f64; 5] = [0.25, 0.5, 1.0, 2.0, 4.0];
/// The largest of [`CURVE_SIZES`].
const SIZE_MAX: u64 = 4;
/// The sampling rate is chosen so that this many samples fill the pool's capacity. With half as many, the error at size
/// ¼ often exceeds 2 percentage points for long conversations, whose curve is steep there.
const SAMPLES: u64 = 8_192;
/// Sampling restarts if the capacity changes so much that the number of samples that fill it leaves this range.
const SAMPLES_ALLOWED: std::ops::RangeInclusive<u64> = SAMPLES / 2..=SAMPLES * 3 / 2;
/// The bucket width of the reuse distance histogram, in samples.
const BUCKET_SAMPLES: u64 = 16;
const BUCKETS: usize = (SIZE_MAX * *SAMPLES_ALLOWED.end() / BUCKET_SAMPLES) as usize;
// Compacting a full stack must free some entries.
const _: () = assert!(SIZE_MAX * *SAMPLES_ALLOWED.end() < stack::SAMPLES_MAX as u64);
/// The age at which a request has half its weight.
const HALF_LIFE: Duration = Duration::from_secs(20 * 60);
/// The interval at which the capacity is read and the counts are decayed.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// How long sampling must run before there is a curve.
const AGE_MIN: Duration = Duration::from_secs(60);
/// The recent traffic that a curve needs, in samples. This is an eighth of the capacity.
const PROMPT_SAMPLES_MIN: f64 = SAMPLES as f64 / 8.0;

/// A pool's cache hit rate as a function of cache size.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Curve {
    /// The total KV cache capacity of the workers that run prefills.
    pub capacity_tokens: u64,
    /// The hit rate of one shared cache for each of [`CURVE_SIZES`], from 0 to 1.
    pub hit_ratios: [f64; CURVE_SIZES.len()],
    /// The hit rate of the same prompts at the workers that served them, according to placements.
    pub actual: f64,
    /// The memory that the estimator uses.
    pub memory_bytes: usize,
}

/// Estimates the [`Curve`] of one pool.
#[derive(Debug, Default)]
pub(crate) struct CacheCurve {
    /// `None` while the capacity is unknown.
    estimate: Option<Estimate>,
    refreshed_at: Option<Instant>,
}

/// The samples and counts that were collected at one sampling rate.
#[derive(Debug)]
struct Estimate {
    stack: Stack,
    counts: Counts,
    capacity_bytes: u64,
    started_at: Instant,
}

/// Exponentially decaying totals, in prompt bytes.
#[derive(Debug, Default)]
struct Counts {
    /// All prompts.
    prompts: f64,
    /// The part of `prompts` that the selected workers had cached.
    held: f64,
    /// The estimate of `held` from the sampled blocks alone.
    sampled_held: f64,
    /// A histogram of the reused samples by reuse distance.
    reused: Vec<f64>,
    /// Samples that a worker had cached before sampling began. They are hits at the pool's capacity and above.
    inherited: f64,
}

impl CacheCurve {
    /// Counts a placement. `capacity_tokens` returns the capacity of the pool, and is called at most once a second.
    pub(crate) fn record(
        &mut self,
        placement: &AppliedPlacement,
        now: Instant,
        capacity_tokens: impl FnOnce() -> Option<u64>,
    ) {
        let is_due = self
            .refreshed_at
            .is_none_or(|refreshed_at| now - refreshed_at >= REFRESH_INTERVAL);
        if is_due {
            self.refresh(now, capacity_tokens());
        }

        if let Some(estimate) = &mut self.estimate {
            estimate.record(placement);
        }
    }

    /// Returns the curve, or `None` if the capacity is unknown or there is too little recent traffic.
    pub(crate) fn curve(&self, now: Instant) -> Option<Curve> {
        let estimate = self.estimate.as_ref()?;
        let Estimate { counts, stack, .. } = estimate;

        let samples = counts.prompts * self.decay(now) / stack.gap_bytes() as f64;
        if now < estimate.started_at + AGE_MIN || samples < PROMPT_SAMPLES_MIN {
            return None;
        }

        Some(Curve {
            capacity_tokens: estimate.capacity_bytes / BYTES_PER_TOKEN,
            hit_ratios: CURVE_SIZES.map(|size| estimate.hit_ratio(size)),
            actual: counts.held / counts.prompts,
            memory_bytes: stack.memory_bytes() + BUCKETS * size_of::<f64>(),
        })
    }

    /// Returns the factor by which the counts have decayed since the last refresh.
    fn decay(&self, now: Instant) -> f64 {
        let elapsed = now - self.refreshed_at.unwrap_or(now);
        (-(micros(elapsed) as f64) / micros(HALF_LIFE) as f64).exp2()
    }

    /// Decays the counts and adopts the current capacity. An unknown capacity discards the estimate.
    fn refresh(&mut self, now: Instant, capacity_tokens: Option<u64>) {
        let decay = self.decay(now);
        let previous = self.estimate.take();
        self.refreshed_at = Some(now);
        let Some(tokens) = capacity_tokens else {
            return;
        };

        // The bounds keep the sampling gap between 1 and `u32::MAX`.
        let capacity_bytes = tokens.clamp(1, 1 << 40) * BYTES_PER_TOKEN;
        let mut estimate = previous
            .filter(|estimate| estimate.suits(capacity_bytes))
            .unwrap_or_else(|| Estimate::new(capacity_bytes, now));

        // Reuse distances are in bytes, so the counts stay valid when the capacity changes.
        estimate.capacity_bytes = capacity_bytes;
        estimate.counts.scale(decay);
        self.estimate = Some(estimate);
    }
}

impl Estimate {
    fn new(capacity_bytes: u64, now: Instant) -> Self {
        Self {
            stack: Stack::new(capacity_bytes.div_ceil(SAMPLES) as u32),
            counts: Counts {
                reused: vec![0.0; BUCKETS],
                ..Counts::default()
            },
            capacity_bytes,
            started_at: now,
        }
    }

    /// Returns whether the sampling rate is still suitable for a pool of this capacity.
    fn suits(&self, capacity_bytes: u64) -> bool {
        let gap_bytes = self.stack.gap_bytes();
        let samples = capacity_bytes.div_ceil(gap_bytes);
        SAMPLES_ALLOWED.contains(&samples) || gap_bytes == capacity_bytes.div_ceil(SAMPLES)
    }

    /// Adds a placement to the exact totals, and its sampled blocks to the reuse distance histogram.
    fn record(&mut self, placement: &AppliedPlacement) {
        // Blocks have the same size here as when placements are counted against a worker's capacity.
        let block_bytes = match placement.keyspace.unit {
            Unit::Tokens => placement.keyspace.block_units * BYTES_PER_TOKEN as u32,
            Unit::Bytes => placement.keyspace.block_units,
        };
        let held_blocks = placement.held_blocks.min(placement.prompt_blocks);
        let counts = &mut self.counts;
        counts.prompts += f64::from(placement.prompt_blocks) * f64::from(block_bytes);
        counts.held += f64::from(held_blocks) * f64::from(block_bytes);

        let bucket_bytes = BUCKET_SAMPLES * self.stack.gap_bytes();
        let bytes_max = SIZE_MAX * self.capacity_bytes;
        // After the warm-up, a block that is missing from the stack counts as too old for every cache size.
        let is_warming_up = self.stack.bytes() < self.capacity_bytes;

        self.stack
            .touch(placement, block_bytes, bytes_max, |reuse: Reuse| {
                counts.sampled_held += reuse.held_bytes as f64;

                if let Some(distance) = reuse.distance_bytes {
                    if let Some(bucket) = counts.reused.get_mut((distance / bucket_bytes) as usize)
                    {
                        *bucket += reuse.prompt_bytes as f64;
                    }
                } else if is_warming_up {
                    counts.inherited += reuse.held_bytes as f64;
                }
            });
    }

    /// Returns the hit rate of a shared cache with `size` times the pool's capacity.
    fn hit_ratio(&self, size: f64) -> f64 {
        let counts = &self.counts;
        let bucket_bytes = BUCKET_SAMPLES * self.stack.gap_bytes();
        let buckets = size * self.capacity_bytes as f64 / bucket_bytes as f64;

        // A reuse is a hit if its distance is within the cache size. The bucket at the boundary counts in proportion.
        let reused: f64 = counts
            .reused
            .iter()
            .enumerate()
            .map(|(bucket, bytes)| bytes * (buckets - bucket as f64).clamp(0.0, 1.0))
            .sum();
        // The reuse distances of inherited blocks are unknown, so assume that they are spread evenly over the capacity.
        let pooled = reused + counts.inherited * size.min(1.0);

        ((counts.held + pooled - counts.sampled_held) / counts.prompts).clamp(0.0, 1.0)
    }
}

impl Counts {
    fn scale(&mut self, factor: f64) {
        let totals = [
            &mut self.prompts,
            &mut self.held,
            &mut self.sampled_held,
            &mut self.inherited,
        ];
        for bytes in totals.into_iter().chain(&mut self.reused) {
            *bytes *= factor;
        }
    }
}
