//! A log-linear histogram of propagation delays, which also counts the deliveries that never happened.

/// Each power of two is divided into `2^PRECISION_BITS` buckets, which limits the error to 1.6 %.
const PRECISION_BITS: u32 = 6;

/// The delays of deliveries. A *delivery* is one op's arrival at one peer.
#[derive(Clone, Debug, Default)]
pub(crate) struct Delays {
    buckets: Vec<Bucket>,
    /// Deliveries that did not happen. They rank above all delays.
    pub(crate) undelivered: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Bucket {
    count: u64,
    /// The longest delay stands for the whole bucket, so that no percentile is shorter than the truth.
    longest_us: u64,
}

impl Delays {
    pub(crate) fn record(&mut self, delay_us: u64) {
        self.record_many(delay_us, 1);
    }

    fn record_many(&mut self, delay_us: u64, count: u64) {
        let shift = delay_us.max(1).ilog2().saturating_sub(PRECISION_BITS);
        let index = ((shift as usize) << PRECISION_BITS) + (delay_us >> shift) as usize;
        if index >= self.buckets.len() {
            self.buckets.resize(index + 1, Bucket::default());
        }

        let bucket = &mut self.buckets[index];
        bucket.count += count;
        bucket.longest_us = bucket.longest_us.max(delay_us);
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        self.undelivered += other.undelivered;
        for bucket in &other.buckets {
            self.record_many(bucket.longest_us, bucket.count);
        }
    }

    /// Returns the number of deliveries, including those that did not happen.
    pub(crate) fn total(&self) -> u64 {
        self.undelivered + self.buckets.iter().map(|bucket| bucket.count).sum::<u64>()
    }

    /// Returns the cumulative distribution: delays in seconds, each with the fraction of deliveries that took no longer.
    pub(crate) fn distribution(&self) -> Vec<(f64, f64)> {
        let total = self.total() as f64;
        let mut delivered = 0;
        let mut points = Vec::new();
        for bucket in self.buckets.iter().filter(|bucket| bucket.count > 0) {
            delivered += bucket.count;
            points.push((bucket.longest_us as f64 / 1e6, delivered as f64 / total));
        }
        points
    }

    /// Returns the seconds within which `fraction` of the deliveries happened, or `None` if fewer happened at all.
    pub(crate) fn quantile_s(&self, fraction: f64) -> Option<f64> {
        let mut points = self.distribution().into_iter();
        let (delay_s, _) = points.find(|(_, delivered)| *delivered >= fraction)?;
        Some(delay_s)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_never_too_short_and_count_missing_deliveries() {
        let mut delays = Delays::default();
        for step in 1..=980 {
            delays.record(step * 100);
        }
        delays.undelivered = 20;

        let median_s = delays.quantile_s(0.5);
        assert!((Some(0.05)..Some(0.051)).contains(&median_s));
        assert_eq!(delays.quantile_s(0.98), Some(0.098));
        assert_eq!(delays.quantile_s(0.99), None);
    }
}
