//! [`Served`]: the record of one request, from which a benchmark's results are computed.

use crate::scenario::Process;
use crate::workload::RequestRole;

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
    /// Where the prompt's prefix was cached. Empty unless [recording is enabled](crate::world::World::record_origins).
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
