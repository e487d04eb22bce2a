//! [`Results`]: the cost and the speed of the protocol in a checked run.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::scenario::file::{Metric, ProtocolMetric};

/// Traffic of repair sessions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Repair {
    /// Completed sessions.
    pub sessions: u64,
    /// Bytes of requests and replies, without chain content.
    pub bytes: u64,
    /// Bytes of chain content.
    pub content_bytes: u64,
    /// Segments that the receiver did not have.
    pub segments: u64,
}

/// The results of a scenario. They are virtual and deterministic.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Results {
    /// Name of the scenario.
    pub name: String,
    /// Number of ops that gateways wrote.
    pub ops: u64,
    /// Number of ops that peers applied, including those of engine feeds.
    pub applied: u64,
    /// Virtual seconds between the start and the end of the last fault.
    pub seconds: f64,
    /// Holders and feeds that differ between the running gateways at the end.
    pub diverged_holders: u64,
    /// Ops of running gateways that a running gateway has not applied at the end.
    pub missing_ops: u64,
    /// Virtual milliseconds between the end of the last fault and equal replicas.
    pub heal_ms: Option<u64>,
    /// Frames that all gateways sent during this time.
    pub heal_frames: u64,
    /// Bytes of these frames.
    pub heal_bytes: u64,
    /// Frames of the whole scenario.
    pub frames: u64,
    /// Bytes of all frames.
    pub bytes: u64,
    /// Longest time between the start of a gateway and its readiness, in virtual milliseconds.
    pub ready_ms: u64,
    /// 99th percentile of the time between an op and its application at a peer, without the link delay, in
    /// milliseconds.
    pub delay_p99_ms: u64,
    /// Largest number of replica IDs in a vector at the end.
    pub replica_ids: u64,
    /// Local ops that a gateway dropped because of a limit, for example the number of workers.
    pub rejected: u64,
    /// Traffic of repair sessions.
    pub repair: Repair,
    /// Violations of invariants.
    pub violations: Vec<String>,
}

impl Results {
    /// Returns the bytes of repair sessions per missing segment; `None` if no segment was missing.
    #[must_use]
    pub fn bytes_per_segment(&self) -> Option<f64> {
        (self.repair.segments > 0).then(|| self.repair.bytes as f64 / self.repair.segments as f64)
    }

    /// Returns a result in seconds or as a number; `None` if it was not measured.
    pub(super) fn value(&self, metric: Metric) -> Option<f64> {
        // The same conversion as for a bound, so that equal times compare as equal.
        let seconds = |ms| Duration::from_millis(ms).as_secs_f64();
        let Metric::Protocol(metric) = metric else {
            return self
                .heal_ms
                .filter(|_| metric == Metric::Converge)
                .map(seconds);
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
