//! [`CacheCurve`]: the hit ratio that the recent traffic of a pool would have with one pooled LRU cache of several sizes.
//!
//! The input is the placements of all gateways. The actual hits are counted exactly. The sample ([`stack`]) estimates
//! only the misses that a pooled cache would avoid or add. A block that all requests share is a hit in both, so it does
//! not distort the result.

mod stack;

use covey_crdt::change::Touched;
use covey_crdt::keyspace::Unit;
use covey_crdt::limits::BYTES_PER_TOKEN;

use self::stack::{Reuse, Stack};

/// Sizes of the pooled caches, as multiples of the capacity of the pool.
pub const CURVE_SIZES: [f64; 5] = [0.25, 0.5, 1.0, 2.0, 4.0];
const SIZE_MAX: u64 = 4;
/// Number of samples in a cache of size 1, when the sample starts. With half as many, the error at size ¼ often exceeds
/// 2 points for long conversations, whose curve is steep there.
const SAMPLES: u64 = 8_192;
/// The sample starts again if the capacity has changed so much that this number is outside the range.
const SAMPLES_ALLOWED: std::ops::RangeInclusive<u64> = SAMPLES / 2..=SAMPLES * 3 / 2;
/// Width of a bucket of distances, in samples.
const BUCKET_SAMPLES: u64 = 16;
const BUCKETS: usize = (SIZE_MAX * *SAMPLES_ALLOWED.end() / BUCKET_SAMPLES) as usize;
// A compaction must make room.
const _: () = assert!(SIZE_MAX * *SAMPLES_ALLOWED.end() < stack::SAMPLES_MAX as u64);
/// Time after which a request counts half, in microseconds.
const HALF_LIFE_US: f64 = 20.0 * 60e6;
/// Time between two updates of the capacity and of the weights.
const REFRESH_US: u64 = 1_000_000;
/// Age of the sample, and recent prompts in samples, from which there is a result. The latter is 1/8 of the capacity.
const AGE_US_MIN: u64 = 60_000_000;
const PROMPT_SAMPLES_MIN: f64 = SAMPLES as f64 / 8.0;

/// The cache curve of a pool.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Curve {
    /// Capacity of all its workers that compute prompts.
    pub capacity_tokens: u64,
    /// Hit ratio of one pooled cache for each of [`CURVE_SIZES`], 0 to 1.
    pub hit_ratios: [f64; CURVE_SIZES.len()],
    /// Hit ratio of the same prompts at the workers that they were sent to, by the placements.
    pub actual: f64,
    /// Memory that the estimate uses.
    pub memory_bytes: usize,
}

/// The estimator of one pool.
#[derive(Debug, Default)]
pub(crate) struct CacheCurve {
    /// `None` while the capacity is unknown.
    estimate: Option<Estimate>,
    refreshed_us: Option<u64>,
}

#[derive(Debug)]
struct Estimate {
    stack: Stack,
    counts: Counts,
    capacity_bytes: u64,
    started_us: u64,
}

/// Bytes of prompts, weighted by their age.
#[derive(Debug, Default)]
struct Counts {
    /// All prompts, and the part that their workers had.
    prompts: f64,
    held: f64,
    /// Estimate of `held` from the sample.
    sampled_held: f64,
    /// Reused samples by their distance.
    reused: Vec<f64>,
    /// Samples that a worker had from the time before the sample. They are hits from size 1 on.
    inherited: f64,
}

impl CacheCurve {
    /// Counts a placement. `capacity_tokens` returns the capacity of the pool, and is called at most once a second.
    pub(crate) fn record(
        &mut self,
        touched: &Touched,
        now_us: u64,
        capacity_tokens: impl FnOnce() -> Option<u64>,
    ) {
        let since_us = self.refreshed_us.map(|us| now_us.saturating_sub(us));
        if since_us.is_none_or(|us| us >= REFRESH_US) {
            self.refresh(now_us, capacity_tokens());
        }
        if let Some(estimate) = &mut self.estimate {
            estimate.record(touched);
        }
    }

    /// Returns the curve; `None` if the capacity is unknown, or there were too few recent requests.
    pub(crate) fn curve(&self, now_us: u64) -> Option<Curve> {
        let estimate = self.estimate.as_ref()?;
        let (counts, stack) = (&estimate.counts, &estimate.stack);
        let samples = counts.prompts * self.decay(now_us) / stack.gap_bytes() as f64;
        let is_known = now_us >= estimate.started_us + AGE_US_MIN && samples >= PROMPT_SAMPLES_MIN;
        is_known.then(|| Curve {
            capacity_tokens: estimate.capacity_bytes / BYTES_PER_TOKEN,
            hit_ratios: CURVE_SIZES.map(|size| estimate.hit_ratio(size)),
            actual: counts.held / counts.prompts,
            memory_bytes: stack.memory_bytes() + BUCKETS * size_of::<f64>(),
        })
    }

    /// Returns the factor by which the counts have aged since the last refresh.
    fn decay(&self, now_us: u64) -> f64 {
        let since_us = now_us.saturating_sub(self.refreshed_us.unwrap_or(now_us));
        (-(since_us as f64) / HALF_LIFE_US).exp2()
    }

    fn refresh(&mut self, now_us: u64, capacity_tokens: Option<u64>) {
        let (decay, old) = (self.decay(now_us), self.estimate.take());
        self.refreshed_us = Some(now_us);
        let Some(tokens) = capacity_tokens else {
            return;
        };
        // The bounds keep the gap between 1 and the largest `u32`.
        let capacity_bytes = tokens.clamp(1, 1 << 40) * BYTES_PER_TOKEN;
        let gap_bytes = capacity_bytes.div_ceil(SAMPLES);
        let fits = |old: &Estimate| {
            let samples = capacity_bytes.div_ceil(old.stack.gap_bytes());
            SAMPLES_ALLOWED.contains(&samples) || old.stack.gap_bytes() == gap_bytes
        };
        let mut estimate = old.filter(fits).unwrap_or_else(|| Estimate {
            stack: Stack::new(gap_bytes as u32),
            counts: Counts {
                reused: vec![0.0; BUCKETS],
                ..Counts::default()
            },
            capacity_bytes,
            started_us: now_us,
        });
        // Distances are absolute, so the counts stay valid for another capacity.
        estimate.capacity_bytes = capacity_bytes;
        estimate.counts.scale(decay);
        self.estimate = Some(estimate);
    }
}

impl Estimate {
    fn record(&mut self, touched: &Touched) {
        // The same sizes as in the capacity of a worker's placements.
        let block_bytes = match touched.keyspace.unit {
            Unit::Tokens => touched.keyspace.block_units * BYTES_PER_TOKEN as u32,
            Unit::Bytes => touched.keyspace.block_units,
        };
        let bytes = |blocks: u32| f64::from(blocks) * f64::from(block_bytes);
        let counts = &mut self.counts;
        counts.prompts += bytes(touched.prompt_blocks);
        counts.held += bytes(touched.held_blocks.min(touched.prompt_blocks));
        let bucket_bytes = BUCKET_SAMPLES * self.stack.gap_bytes();
        let bytes_max = SIZE_MAX * self.capacity_bytes;
        // Later, a block that the stack lacks is too old for all sizes.
        let is_young = self.stack.bytes() < self.capacity_bytes;
        let count = |reuse: Reuse| {
            counts.sampled_held += reuse.held_bytes as f64;
            let Some(distance) = reuse.distance_bytes else {
                counts.inherited += f64::from(is_young) * reuse.held_bytes as f64;
                return;
            };
            if let Some(bucket) = counts.reused.get_mut((distance / bucket_bytes) as usize) {
                *bucket += reuse.prompt_bytes as f64;
            }
        };
        self.stack.touch(touched, block_bytes, bytes_max, count);
    }

    fn hit_ratio(&self, size: f64) -> f64 {
        let counts = &self.counts;
        let bucket_bytes = BUCKET_SAMPLES * self.stack.gap_bytes();
        let buckets = size * self.capacity_bytes as f64 / bucket_bytes as f64;
        let within = |(nth, bytes): (usize, &f64)| bytes * (buckets - nth as f64).clamp(0.0, 1.0);
        let reused: f64 = counts.reused.iter().enumerate().map(within).sum();
        // The distance of inherited blocks is unknown, so they count as evenly spread over the capacity.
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
