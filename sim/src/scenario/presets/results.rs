//! The results of a scenario and their limits.

use serde::{Deserialize, Serialize};

/// Limits of the results of a scenario.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Virtual milliseconds between the last fault and equal replicas.
    pub heal_ms: u64,
    /// Virtual milliseconds between the start of a gateway and its readiness.
    pub ready_ms: u64,
    /// 99th percentile of the time between an op and its application at a peer, without the link delay, in
    /// milliseconds. `None` if faults delay ops.
    pub delay_p99_ms: Option<u64>,
}

impl Limits {
    /// Limits of scenarios with faults.
    pub const DEFAULT: Self = Self {
        heal_ms: 2_000,
        ready_ms: 3_000,
        delay_p99_ms: None,
    };
}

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

    /// Returns the results outside of their limits.
    #[must_use]
    pub fn missed(&self, limits: &Limits) -> Vec<String> {
        let mut missed = self.violations.clone();
        let mut check = |name: &str, value: u64, most: u64| {
            if value > most {
                missed.push(format!("{name}: {value}, at most {most} allowed"));
            }
        };
        check("diverged holders", self.diverged_holders, 0);
        check("missing ops", self.missing_ops, 0);
        check("rejected ops", self.rejected, 0);
        check(
            "virtual ms until the replicas are equal",
            self.heal_ms.unwrap_or(u64::MAX),
            limits.heal_ms,
        );
        check(
            "virtual ms until a gateway is ready",
            self.ready_ms,
            limits.ready_ms,
        );
        let delay_max = limits.delay_p99_ms.unwrap_or(u64::MAX);
        check(
            "p99 of the delay above the link delay in ms",
            self.delay_p99_ms,
            delay_max,
        );
        missed
    }
}
