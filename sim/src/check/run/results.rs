//! The mesh protocol's cost and speed, as measured in a checked run.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::scenario::file::{Metric, ProtocolMetric};

/// The traffic caused by anti-entropy repair sessions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Repair {
    /// Completed sessions.
    pub sessions: u64,
    /// The size of the requests and replies, excluding block hashes.
    pub bytes: u64,
    /// The size of the transferred block hashes.
    pub content_bytes: u64,
    /// Segments that the receiver did not have.
    pub segments: u64,
}

/// A scenario's results. All times are virtual, and all values are deterministic.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Results {
    /// The scenario's name.
    pub name: String,
    /// Number of ops that gateways wrote.
    pub ops: u64,
    /// Number of ops that peers applied, including ops from KV event feeds.
    pub applied: u64,
    /// Virtual seconds between the start and the end of the last fault.
    pub seconds: f64,
    /// Number of worker caches and KV event feeds on which the running gateways disagree at the end.
    pub diverged_holders: u64,
    /// Number of ops whose writer is still running at the end, but which some running gateway has not applied.
    pub missing_ops: u64,
    /// Time from the end of the last fault until the replicas were in sync, or `None` if they never were.
    pub heal_ms: Option<u64>,
    /// Frames that all gateways sent during `heal_ms`.
    pub heal_frames: u64,
    /// Bytes that all gateways sent during `heal_ms`.
    pub heal_bytes: u64,
    /// Frames sent during the whole run.
    pub frames: u64,
    /// Bytes sent during the whole run.
    pub bytes: u64,
    /// The longest time that any gateway took to become ready.
    pub ready_ms: u64,
    /// The 99th percentile of the time from writing an op to applying it at a peer, excluding the link delay.
    pub delay_p99_ms: u64,
    /// Largest number of replica IDs in a vector at the end.
    pub replica_ids: u64,
    /// Local ops that a gateway dropped because of a limit, for example the number of workers.
    pub rejected: u64,
    /// Anti-entropy repair traffic.
    pub repair: Repair,
    /// A description of each invariant violation.
    pub violations: Vec<String>,
}

impl Results {
    /// Returns the repair overhead in bytes per missing segment, or `None` if no segment was missing.
    #[must_use]
    pub fn bytes_per_segment(&self) -> Option<f64> {
        (self.repair.segments > 0).then(|| self.repair.bytes as f64 / self.repair.segments as f64)
    }

    /// Returns a metric's value, in seconds for times, or `None` if this run did not measure it.
    pub(super) fn value(&self, metric: Metric) -> Option<f64> {
        // Convert through `Duration`, as expected values are, so that equal times give equal floats.
        let seconds = |ms| Duration::from_millis(ms).as_secs_f64();

        if metric == Metric::Converge {
            return self.heal_ms.map(seconds);
        }
        let Metric::Protocol(metric) = metric else {
            return None;
        };

        Some(match metric {
            ProtocolMetric::Ready => seconds(self.ready_ms),
            ProtocolMetric::PropagationP99 => seconds(self.delay_p99_ms),
            ProtocolMetric::Losses => {
                (self.diverged_holders + self.missing_ops + self.rejected) as f64
            }
        })
    }
}
