//! The options for observing a simulation run, and the results that it produces.

use std::collections::BTreeMap;

use super::ReplicationCounters;
use crate::check::invariants::Violation;
use crate::check::trace::Tracer;
use crate::scenario::{Checks, Process};
use crate::workload::RequestRole;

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

/// The state of a workload at one point in time.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct WorkloadGauges {
    /// Requests that are queued or running.
    pub(crate) in_flight: usize,
    /// In-flight requests that are still waiting for their first token.
    pub(crate) waiting: usize,
    pub(crate) sessions_live: usize,
    pub(crate) sessions_ended: usize,
}

/// The state of a group of workers at one point in time.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct GroupGauges {
    /// The number of running engines.
    pub(crate) running: usize,
    /// Sum of [`covey_engine::Stats::work_us`] over all engines so far.
    pub(crate) work_us: u64,
    /// Tokens that the running engines have computed.
    pub(crate) computed_tokens: u64,
    /// Sum of the running engines' KV cache usage fractions.
    pub(crate) kv_usage_sum: f64,
    /// Prompt tokens that were looked up in a GPU cache.
    pub(crate) queried_tokens: u64,
    /// Prompt tokens that were found in a GPU cache.
    pub(crate) hit_tokens: u64,
    /// Prompt tokens that were looked up in host memory or an external KV store.
    pub(crate) external_queried_tokens: u64,
    /// Prompt tokens that were loaded from host memory or an external KV store.
    pub(crate) external_hit_tokens: u64,
    pub(crate) preemptions: u64,
}

impl GroupGauges {
    /// Adds the counters that keep counting after their engine has stopped.
    pub(super) const fn add_counters(&mut self, stats: &covey_engine::Stats) {
        self.work_us += stats.work_us;
        self.queried_tokens += stats.queried_tokens;
        self.hit_tokens += stats.hit_tokens;
        self.external_queried_tokens += stats.external_queried_tokens;
        self.external_hit_tokens += stats.external_hit_tokens;
        self.preemptions += stats.preempted;
    }
}

/// An autoscaler's input and its fleet at one instant.
#[derive(Clone, Copy, Debug, PartialEq, serde::Serialize)]
pub struct ScalingSample {
    /// Seconds on the scenario file's timeline.
    pub at_s: u64,
    /// The metric's total for the pool, or `None` while nothing exports it.
    pub metric: Option<f64>,
    /// `covey_fleet_model_needed_workers`, if the autoscaler reads the gateways' metrics.
    pub needed_workers: Option<f64>,
    /// All workers, including those that are starting or draining.
    pub workers: usize,
    /// The workers that are neither starting nor draining.
    pub ready_workers: usize,
}

/// The record of one request, including any client retries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Served {
    /// The virtual time when the request first arrived.
    pub arrived_us: u64,
    /// The time to first token (TTFT). Also recorded for non-streaming requests, whose clients cannot observe it.
    pub first_token_us: Option<u64>,
    /// The end-to-end latency, or `None` if the request failed or is still running.
    pub completed_us: Option<u64>,
    /// The virtual time when the client received its final error or gave up. A request that is still running when the
    /// run ends counts as neither failed nor completed.
    pub failed_at_us: Option<u64>,
    /// The process whose failure broke the request.
    pub broken_by: Option<Process>,
    /// The index of the request's workload.
    pub workload: usize,
    /// The number of client retries.
    pub retries: u32,
    /// The length of the prefix that other sessions may share.
    pub shared_tokens: u32,
    /// The gateway that received the request.
    pub gateway: usize,
    /// The worker that handled the last attempt.
    pub worker: Option<usize>,
    /// Whether that worker is outside the client's zone, or `None` if no worker is in a zone. A client without a zone
    /// counts as being in its gateway's.
    pub is_remote: Option<bool>,
    /// The worker that served the session's previous turn, if there was one.
    pub previous_worker: Option<usize>,
    /// The prompt length.
    pub prompt_tokens: u32,
    /// Prompt tokens that the engine found in its cache.
    pub cached_tokens: u32,
    /// The response length.
    pub output_tokens: u32,
    /// The number of completions (`n`), each of which has that length.
    pub sequences: u32,
    /// Whether the request continues an existing session.
    pub is_followup: bool,
    /// Whether the request starts a task.
    pub is_first_turn: bool,
    /// The request's part in its task.
    pub role: RequestRole,
    /// The task's result, if this request decided it. At most one request per task has a result.
    pub task_end: Option<TaskEnd>,
    /// Where the prompt's prefix was cached. Empty unless [recording is enabled](super::World::record_origins).
    pub origin: TrueOrigin,
}

/// The result of a task, which is a conversation together with its side calls and sub-agents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TaskEnd {
    /// How the task ended.
    pub outcome: TaskOutcome,
    /// The virtual time of the task's first request.
    pub started_us: u64,
    /// The virtual time of the task's last token, or of its first failed turn.
    pub ended_us: u64,
}

/// How a task ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskOutcome {
    /// All turns succeeded.
    Finished,
    /// The first turn succeeded, and a later one failed.
    Abandoned,
    /// The first turn failed.
    TurnedAway,
}

/// Ground truth for attributing cache misses: where a prompt's prefix had been computed when it was sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TrueOrigin {
    /// The longest prefix cached on any other worker, excluding drained workers.
    pub elsewhere_tokens: u32,
    /// The longest prefix shared with any earlier request.
    pub known_tokens: u32,
    /// Whether the last worker to compute the known prefix was stopped or drained.
    pub is_lost: bool,
}

impl Served {
    /// Returns whether the client received an error or gave up.
    #[must_use]
    pub const fn has_failed(&self) -> bool {
        self.failed_at_us.is_some()
    }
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
