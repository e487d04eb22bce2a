//! Options and result of a run.

use std::collections::BTreeMap;

use crate::check::invariants::Violation;
use crate::check::trace::Tracer;

/// Extent of the checks that expand replicas block by block.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Checks {
    /// Checks nothing and records no ops. For runs that only measure.
    #[serde(skip)]
    Off,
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

/// A gateway or a worker, by its number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Process {
    /// A gateway.
    Gateway(usize),
    /// The engine of a worker.
    Worker(usize),
}

/// The state of a workload at one moment.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct WorkloadGauges {
    /// Requests that wait or run.
    pub(crate) in_flight: usize,
    /// Those that have no first token.
    pub(crate) waiting: usize,
    pub(crate) sessions_live: usize,
    pub(crate) sessions_ended: usize,
}

/// The state of a group of workers at one moment.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct GroupGauges {
    /// Number of engines that run.
    pub(crate) running: usize,
    /// Sum of [`covey_engine::Stats::work_us`] over all engines so far.
    pub(crate) work_us: u64,
    /// Tokens that the running engines have computed.
    pub(crate) computed_tokens: u64,
}

/// The course of one request, including the retries of its client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Served {
    /// Virtual time of its arrival in microseconds.
    pub arrived_us: u64,
    /// Time from its arrival to its first token in microseconds. Without streaming, the client does not see that token.
    pub first_token_us: Option<u64>,
    /// Time from its arrival to the end of a complete response in microseconds; `None` if it has failed or still runs.
    pub completed_us: Option<u64>,
    /// Virtual time at which its client received the last error, or gave up. A request that still runs at the end has
    /// neither failed nor completed.
    pub failed_at_us: Option<u64>,
    /// The process whose end has made it fail.
    pub broken_by: Option<Process>,
    /// Number of its workload.
    pub workload: usize,
    /// Further attempts of its client.
    pub retries: u32,
    /// Length of the prefix that other sessions can have, too.
    pub shared_tokens: u32,
    /// The gateway that received it.
    pub gateway: usize,
    /// The worker of its last attempt.
    pub worker: Option<usize>,
    /// Length of its prompt.
    pub prompt_tokens: u32,
    /// Prompt tokens that the engine found in its cache.
    pub cached_tokens: u32,
    /// Length of its response.
    pub output_tokens: u32,
    /// Whether its session had a request before.
    pub is_followup: bool,
    /// Empty unless the run [records it](super::World::record_origins).
    pub origin: TrueOrigin,
}

/// Where the start of a prompt had really been computed when it was sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TrueOrigin {
    /// The most tokens in the cache of another worker that is not drained.
    pub elsewhere_tokens: u32,
    /// The tokens that any earlier request had.
    pub known_tokens: u32,
    /// Whether the last worker that had them has stopped or is drained.
    pub is_lost: bool,
}

impl Served {
    /// Returns whether its client has received an error, or has given up.
    #[must_use]
    pub const fn has_failed(&self) -> bool {
        self.failed_at_us.is_some()
    }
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
