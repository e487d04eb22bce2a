//! [`CounterWindow`] turns a gateway's cumulative mesh counters into recent rates and propagation delays.

use std::collections::VecDeque;

use covey_mesh::summary::DELAY_BOUNDS_MS;

use crate::GatewayView;

const WINDOW_MS: u64 = 10_000;
/// Snapshots can repeat a report, so reports that seem closer together than this count as one.
const REPORT_GAP_MS_MIN: u64 = 500;
const BUCKETS: usize = DELAY_BOUNDS_MS.len() + 1;

/// A sliding window over the reports that a gateway sent under one replica ID.
#[derive(Debug, Default)]
pub(super) struct CounterWindow {
    /// Oldest first.
    samples: VecDeque<Sample>,
}

#[derive(Debug)]
struct Sample {
    /// When the report arrived.
    at_ms: u64,
    delays: [u64; BUCKETS],
    sent_bytes: u64,
    repair_bytes: u64,
}

impl CounterWindow {
    /// Records a gateway's counters, and returns its recent activity. Returns `None` until there are two reports.
    pub(super) fn update(&mut self, now_ms: u64, row: &GatewayView) -> Option<Activity> {
        let traffic = row.traffic?;
        let at_ms = now_ms.checked_sub(row.age_ms?)?;
        if self
            .samples
            .back()
            .is_none_or(|last| at_ms >= last.at_ms + REPORT_GAP_MS_MIN)
        {
            self.samples.push_back(Sample {
                at_ms,
                delays: row.propagation.as_deref()?.try_into().ok()?,
                sent_bytes: traffic.sent_bytes,
                repair_bytes: traffic.repair_bytes,
            });
        }

        // Keep one sample from before the window as the baseline.
        while self
            .samples
            .get(1)
            .is_some_and(|second| second.at_ms + WINDOW_MS <= at_ms)
        {
            self.samples.pop_front();
        }

        // Peers choose these numbers, so they may decrease or be huge.
        let first = self.samples.front()?;
        let last = self.samples.back()?;
        let per_second = |bytes: u64| {
            bytes
                .saturating_mul(1_000)
                .checked_div(last.at_ms - first.at_ms)
        };
        Some(Activity {
            delays: std::array::from_fn(|bucket| {
                last.delays[bucket].saturating_sub(first.delays[bucket]) as f64
            }),
            sent_bytes_per_s: per_second(last.sent_bytes.saturating_sub(first.sent_bytes))?,
            repair_bytes_per_s: per_second(last.repair_bytes.saturating_sub(first.repair_bytes))?,
        })
    }
}

/// What one or more gateways did within the window.
#[derive(Debug, Default)]
pub(super) struct Activity {
    /// The number of applied ops in each bucket of [`DELAY_BOUNDS_MS`].
    delays: [f64; BUCKETS],
    pub(super) sent_bytes_per_s: u64,
    pub(super) repair_bytes_per_s: u64,
}

impl Activity {
    pub(super) fn add(&mut self, other: &Self) {
        for (total, count) in self.delays.iter_mut().zip(other.delays) {
            *total += count;
        }
        self.sent_bytes_per_s = self.sent_bytes_per_s.saturating_add(other.sent_bytes_per_s);
        self.repair_bytes_per_s = self
            .repair_bytes_per_s
            .saturating_add(other.repair_bytes_per_s);
    }

    /// Estimates a quantile of the propagation delay like Prometheus's `histogram_quantile`, in whole milliseconds.
    /// Returns `None` if no op was applied.
    pub(super) fn delay_quantile_ms(&self, quantile: f64) -> Option<f64> {
        let mut rank = quantile * self.delays.iter().sum::<f64>();
        if rank <= 0.0 {
            return None;
        }

        let mut lower_ms = 0.0;
        for (count, bound_ms) in self.delays.into_iter().zip(DELAY_BOUNDS_MS) {
            let upper_ms = bound_ms as f64;
            if rank <= count {
                return Some((lower_ms + (upper_ms - lower_ms) * rank / count).ceil());
            }
            rank -= count;
            lower_ms = upper_ms;
        }
        Some(lower_ms)
    }
}
