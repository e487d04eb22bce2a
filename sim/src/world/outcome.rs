//! Options and result of a run.
//!
//! Not here: the run itself (`world`).

use std::collections::BTreeMap;

use crate::invariants::Violation;
use crate::trace::Tracer;

/// Extent of the checks that expand replicas block by block.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Checks {
    /// Compares digests only. For replicas that are too large to expand.
    Digests,
    /// Expands replicas once, after convergence.
    AtEnd,
    /// Expands one replica per second, and all after convergence.
    #[default]
    Full,
}

/// Observation of a run. It does not change the run.
#[derive(Default)]
pub struct Watch {
    /// Receives every event.
    pub tracer: Option<Box<dyn Tracer>>,
    /// Extent of the checks.
    pub checks: Checks,
    /// End of the run in virtual microseconds.
    pub until_us: Option<u64>,
}

/// Result of a run.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// Violations. The run ends with the event that causes the first one.
    pub violations: Vec<Violation>,
    /// Hash of all events. Equal plans have equal hashes.
    pub trace: u64,
    /// Number of events.
    pub events: u64,
    /// Number of inputs and outputs of nodes.
    pub core_events: u64,
    /// Number of ops that were written.
    pub ops: u64,
    /// Number of frames that were sent.
    pub frames: u64,
    /// Bytes of all frames.
    pub bytes: u64,
    /// Virtual milliseconds between the end of the faults and convergence.
    pub converged_ms: Option<u64>,
    /// Largest allowed value of `converged_ms`.
    pub bound_ms: u64,
    /// Count of each coverage counter.
    pub coverage_counters: BTreeMap<&'static str, u64>,
    /// Virtual microseconds at the end of the run.
    pub ended_us: u64,
}
