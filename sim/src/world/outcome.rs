//! The options for observing a simulation run, and the results that it produces.

use std::collections::BTreeMap;

use super::meters::ReplicationCounters;
use crate::check::invariants::Violation;
use crate::check::trace::Tracer;
use crate::scenario::Checks;

/// Options for observing a run. They do not affect the simulated system's behaviour.
#[derive(Default)]
pub struct RunOptions {
    /// Receives every event.
    pub tracer: Option<Box<dyn Tracer>>,
    /// How thoroughly invariants are checked.
    pub checks: Checks,
    /// Stops the run at this time on the [scenario file's timeline](super::World::timeline_start_us).
    pub until_us: Option<u64>,
}

/// Result of a run.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// Invariant violations. The run stops after the first event that causes one.
    pub violations: Vec<Violation>,
    /// A hash of all events. The same plan always produces the same hash.
    pub trace: u64,
    /// Number of events.
    pub events: u64,
    /// The number of inputs and outputs that mesh nodes processed.
    pub core_events: u64,
    /// Number of ops that were written.
    pub ops: u64,
    /// Number of frames that were sent.
    pub frames: u64,
    /// The total size of all sent frames.
    pub bytes: u64,
    /// The gateways' replication work.
    pub replication: ReplicationCounters,
    /// Virtual milliseconds between the end of the faults and convergence.
    pub converged_ms: Option<u64>,
    /// Largest allowed value of `converged_ms`.
    pub bound_ms: u64,
    /// How often each situation of interest occurred.
    pub coverage_counters: BTreeMap<&'static str, u64>,
    /// Virtual microseconds at the end of the run.
    pub ended_us: u64,
}
