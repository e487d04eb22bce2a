//! The driver's live counters and histograms, which any thread can update.

use std::sync::atomic::{AtomicU64, Ordering};

use covey_mesh::class::Class;
use hdrhistogram::Histogram;
use parking_lot::Mutex;

use crate::statistics::link_failure::LinkFailure;
use crate::statistics::snapshots::{ByClass, LinkSnapshot, NetSnapshot, Quantiles};

/// An atomic counter or gauge.
#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn add(&self, n: u64) {
        self.0.fetch_add(n, Ordering::Relaxed);
    }

    pub(crate) fn set(&self, n: u64) {
        self.0.store(n, Ordering::Relaxed);
    }

    fn read(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// One counter per traffic class.
#[derive(Debug, Default)]
pub(crate) struct ClassCounter([Counter; 3]);

impl ClassCounter {
    pub(crate) fn add(&self, class: Class, n: u64) {
        self.0[class as usize].add(n);
    }

    fn read(&self) -> ByClass {
        let [push, control, repair] = [0, 1, 2].map(|i| self.0[i].read());
        ByClass {
            push,
            control,
            repair,
        }
    }
}

/// One counter per failure reason.
#[derive(Debug, Default)]
pub(crate) struct FailureCounter([Counter; LinkFailure::ALL.len()]);

impl FailureCounter {
    pub(crate) fn add(&self, reason: LinkFailure) {
        self.0[reason as usize].add(1);
    }

    fn read(&self) -> Vec<(LinkFailure, u64)> {
        LinkFailure::ALL
            .iter()
            .map(|reason| (*reason, self.0[*reason as usize].read()))
            .collect()
    }
}

/// Histogram values are clamped to this limit (71 minutes in microseconds), which bounds memory use to 184 KiB.
const VALUE_MAX: u64 = u32::MAX as u64;

/// An HDR histogram with three significant digits, which grows to fit its largest value.
#[derive(Debug)]
pub(crate) struct Recorder(Mutex<Histogram<u64>>);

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

    fn read(&self) -> Quantiles {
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

/// All counters. The fields are described in [`NetSnapshot`].
#[derive(Debug, Default)]
pub(crate) struct NetCounters {
    pub(crate) frames_out: ClassCounter,
    pub(crate) bytes_out: ClassCounter,
    pub(crate) frames_in: ClassCounter,
    pub(crate) bytes_in: ClassCounter,
    pub(crate) frames_dropped: ClassCounter,
    pub(crate) frames_malformed: Counter,
    pub(crate) commands_dropped: Counter,
    pub(crate) dials: Counter,
    pub(crate) dials_failed: FailureCounter,
    pub(crate) handshakes_refused: FailureCounter,
    pub(crate) handshakes_ignored: Counter,
    pub(crate) new_replica_ids: Counter,
    pub(crate) restarts_panicked: Counter,
    pub(crate) restarts_stalled: Counter,
    pub(crate) restarts_failed: Counter,
    pub(crate) membership_restarts: Counter,
    pub(crate) membership_messages_out: Counter,
    pub(crate) membership_bytes_out: Counter,
    pub(crate) membership_messages_in: Counter,
    pub(crate) membership_refused: Counter,
    pub(crate) members_live: Counter,
    pub(crate) propagation_ms: Recorder,
    pub(crate) quic_rtt_us: Recorder,
}

impl NetCounters {
    /// Copies the current values into a snapshot. Each counter is read separately, so the copy is not atomic.
    pub(crate) fn snapshot(&self, links: Vec<LinkSnapshot>) -> NetSnapshot {
        NetSnapshot {
            frames_out: self.frames_out.read(),
            bytes_out: self.bytes_out.read(),
            frames_in: self.frames_in.read(),
            bytes_in: self.bytes_in.read(),
            frames_dropped: self.frames_dropped.read(),
            frames_malformed: self.frames_malformed.read(),
            commands_dropped: self.commands_dropped.read(),
            dials: self.dials.read(),
            dials_failed: self.dials_failed.read(),
            handshakes_refused: self.handshakes_refused.read(),
            handshakes_ignored: self.handshakes_ignored.read(),
            new_replica_ids: self.new_replica_ids.read(),
            restarts_panicked: self.restarts_panicked.read(),
            restarts_stalled: self.restarts_stalled.read(),
            restarts_failed: self.restarts_failed.read(),
            membership_restarts: self.membership_restarts.read(),
            membership_messages_out: self.membership_messages_out.read(),
            membership_bytes_out: self.membership_bytes_out.read(),
            membership_messages_in: self.membership_messages_in.read(),
            membership_refused: self.membership_refused.read(),
            members_live: self.members_live.read(),
            propagation_ms: self.propagation_ms.read(),
            quic_rtt_us: self.quic_rtt_us.read(),
            links,
        }
    }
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
        for (i, reason) in LinkFailure::ALL.into_iter().enumerate() {
            assert_eq!(reason as usize, i, "ALL is in declaration order");
            counters.dials_failed.add(reason);
        }
        let snapshot = counters.snapshot(Vec::new());
        assert_eq!(
            snapshot.frames_in,
            ByClass {
                push: 1,
                control: 2,
                repair: 3
            }
        );
        assert_eq!(snapshot.frames_in.get(Class::Repair), 3);
        assert!(snapshot.dials_failed.iter().all(|(_, n)| *n == 1));
    }

    #[test]
    fn large_values_keep_three_digits() {
        for (value, expected) in [(2_100, 2_100), (120_000, 120_000), (u64::MAX, VALUE_MAX)] {
            let recorder = Recorder::default();
            recorder.record(value);
            let Quantiles { p50, p99, max, .. } = recorder.read();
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
        assert_eq!(recorder.read(), Quantiles::default());
        for value in 1..=100 {
            recorder.record(value);
        }
        assert_eq!(
            recorder.read(),
            Quantiles {
                count: 100,
                p50: 50,
                p99: 99,
                max: 100
            }
        );
    }
}
