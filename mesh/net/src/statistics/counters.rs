//! The driver's live counters and histograms, which any thread can update and read.
//!
//! Each value is read separately, so several reads do not form a consistent snapshot.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

use covey_mesh::class::Class;
use hdrhistogram::Histogram;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::statistics::link_failure::LinkFailure;

/// The driver's live counters, which survive restarts of the mesh thread.
#[derive(Debug, Default)]
pub struct NetCounters {
    /// Bytes of frames sent, without length prefixes.
    pub bytes_out: ClassCounter,
    /// Frames received.
    pub frames_in: ClassCounter,
    /// Bytes of frames received.
    pub bytes_in: ClassCounter,
    /// Frames that were not sent because the link was down or its queue was full. A full queue closes the link.
    pub frames_dropped: ClassCounter,
    /// Connections closed because of invalid framing.
    pub frames_malformed: Counter,
    /// Events that [`Mesh::submit`](crate::Mesh::submit) dropped because the queue was full.
    pub commands_dropped: Counter,
    /// Connection attempts.
    pub dials: Counter,
    /// Failed connection attempts by reason.
    pub dials_failed: FailureCounter,
    /// Failed incoming handshakes by reason.
    pub handshakes_refused: FailureCounter,
    /// Incoming handshakes ignored because too many were in progress.
    pub handshakes_ignored: Counter,
    /// How often the node switched to a new replica ID while keeping its state.
    pub new_replica_ids: Counter,
    /// Restarts of the mesh thread after a panic.
    pub restarts_panicked: Counter,
    /// Restarts of the mesh thread after a stall.
    pub restarts_stalled: Counter,
    /// Restarts of the network or the mesh thread after an error.
    pub restarts_failed: Counter,
    /// Restarts of the membership service alone.
    pub membership_restarts: Counter,
    /// Membership messages sent.
    pub membership_messages_out: Counter,
    /// Membership messages received and accepted.
    pub membership_messages_in: Counter,
    /// Membership messages rejected before the membership service received them.
    pub membership_refused: Counter,
    /// Linked gateways that the failure detector does not suspect.
    pub members_live: Counter,
    /// Milliseconds from when a peer created an op until this gateway applied it.
    pub propagation_ms: Recorder,
}
/// An atomic counter or gauge.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn add(&self, n: u64) {
        self.0.fetch_add(n, Ordering::Relaxed);
    }

    pub(crate) fn set(&self, n: u64) {
        self.0.store(n, Ordering::Relaxed);
    }

    /// Returns the current value.
    #[must_use]
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// One counter per traffic class.
#[derive(Debug, Default)]
pub struct ClassCounter([Counter; 3]);

impl ClassCounter {
    pub(crate) fn add(&self, class: Class, n: u64) {
        self.0[class as usize].add(n);
    }

    /// Returns the count for one traffic class.
    #[must_use]
    pub fn get(&self, class: Class) -> u64 {
        self.0[class as usize].get()
    }
}

/// One counter per failure reason.
#[derive(Default)]
pub struct FailureCounter([Counter; LinkFailure::ALL.len()]);

impl FailureCounter {
    pub(crate) fn add(&self, reason: LinkFailure) {
        self.0[reason as usize].add(1);
    }

    /// Returns the count for one reason.
    #[must_use]
    pub fn get(&self, reason: LinkFailure) -> u64 {
        self.0[reason as usize].get()
    }
}

impl fmt::Debug for FailureCounter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts = LinkFailure::ALL
            .iter()
            .map(|&reason| (reason, self.get(reason)));
        f.debug_map().entries(counts).finish()
    }
}

/// Histogram values are clamped to this limit (71 minutes in microseconds), which bounds memory use to 184 KiB.
const VALUE_MAX: u64 = u32::MAX as u64;

/// An HDR histogram with three significant digits, which grows to fit its largest value.
pub struct Recorder(Mutex<Histogram<u64>>);

impl Default for Recorder {
    fn default() -> Self {
        Self(Mutex::new(
            Histogram::new(3).expect("the histogram precision should be valid"),
        ))
    }
}

impl Recorder {
    pub(crate) fn record(&self, value: u64) {
        // `saturating_record` would not grow the histogram, but clamp the value to its initial range.
        let recorded = self.0.lock().record(value.min(VALUE_MAX));
        recorded.expect("the histogram should grow to fit the value");
    }

    /// Summarizes all values that have been recorded.
    #[must_use]
    pub fn quantiles(&self) -> Quantiles {
        let histogram = self.0.lock();
        if histogram.is_empty() {
            return Quantiles::default();
        }

        Quantiles {
            count: histogram.len(),
            p50: histogram.value_at_quantile(0.5),
            p99: histogram.value_at_quantile(0.99),
            max: histogram.max(),
        }
    }
}

impl fmt::Debug for Recorder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.quantiles().fmt(f)
    }
}

/// Quantiles of a histogram, in the unit of the containing field. All values are zero before the first recording.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quantiles {
    /// Number of recorded values.
    pub count: u64,
    /// Median.
    pub p50: u64,
    /// 99th percentile.
    pub p99: u64,
    /// Maximum.
    pub max: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_class_and_reason_has_its_own_slot() {
        let counters = NetCounters::default();
        for (i, class) in Class::ALL.into_iter().enumerate() {
            counters.frames_in.add(class, i as u64 + 1);
        }
        for (i, &reason) in LinkFailure::ALL.iter().enumerate() {
            assert_eq!(reason as usize, i, "ALL is in declaration order");
            counters.dials_failed.add(reason);
        }
        assert_eq!(
            Class::ALL.map(|class| counters.frames_in.get(class)),
            [1, 2, 3]
        );
        assert!(
            LinkFailure::ALL
                .iter()
                .all(|reason| counters.dials_failed.get(*reason) == 1)
        );
    }

    #[test]
    fn large_values_keep_three_digits() {
        for (value, expected) in [(2_100, 2_100), (120_000, 120_000), (u64::MAX, VALUE_MAX)] {
            let recorder = Recorder::default();
            recorder.record(value);
            let Quantiles { p50, p99, max, .. } = recorder.quantiles();
            for read in [p50, p99, max] {
                assert!(
                    read.abs_diff(expected) <= expected / 1_000,
                    "{read} for {value}"
                );
            }
        }
    }

    #[test]
    fn quantiles_are_zero_without_values_and_correct_for_a_hundred_values() {
        let recorder = Recorder::default();
        assert_eq!(recorder.quantiles(), Quantiles::default());
        for value in 1..=100 {
            recorder.record(value);
        }
        assert_eq!(
            recorder.quantiles(),
            Quantiles {
                count: 100,
                p50: 50,
                p99: 99,
                max: 100
            }
        );
    }
}
