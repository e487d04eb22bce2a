//! Input and result of a routing decision.
//!
//! Not here: the decision (`route`).

use std::fmt;
use std::time::Duration;

use covey_crdt::id::{Incarnation, WorkerId};

use super::outcome::Outcome;
use super::ticket::Ticket;
use crate::fleet::Role;
use crate::index::Version;
use crate::policy::{Reason, RoutingMode};

/// Properties of a request besides its prompt.
#[derive(Clone, Copy, Debug, Default)]
pub struct Hints<'a> {
    /// Hash of the session. It selects the worker with the policy `sticky`, and breaks ties with `mesh` and `local`.
    pub session: Option<u64>,
    /// The only worker that can answer the request.
    pub only: Option<&'a WorkerId>,
    /// Workers that are not selected, because they did not take the request.
    pub exclude: &'a [WorkerId],
    /// Whether `exclude` contains the workers outside an allowed subset instead. Health is then ignored if no other worker is healthy.
    pub is_subset: bool,
    /// The part of the request that the worker has to process. [`Role::Both`] stands for all workers that generate responses.
    pub role: Role,
    /// Routing mode of the mesh. [`Covey::route`](crate::Covey::route) uses that of the model in the configuration instead.
    pub routing_mode: RoutingMode,
}

/// The choice that the mesh would make, in a decision without its routing mode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shadow {
    /// The worker.
    pub worker: WorkerId,
    /// Its predicted cached tokens.
    pub predicted_tokens: u64,
    /// Predicted cached tokens of the worker that was selected instead.
    pub selected_tokens: u64,
}

/// A worker that was compared with the selected one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunnerUp {
    /// ID of the worker.
    pub worker: WorkerId,
    /// Predicted cached tokens of the prompt.
    pub predicted_tokens: u64,
    /// Queued tokens that the worker computes first.
    pub queued_tokens: u64,
    /// Tokens that the worker could compute while the request waits for others to run.
    pub busy_tokens: u64,
    /// Score of queued, uncached and busy tokens. Lower is better.
    pub score: u64,
}

/// A routing decision.
#[derive(Debug)]
pub struct Routed {
    /// The selected worker.
    pub worker: WorkerId,
    /// Its incarnation in the index.
    pub incarnation: Incarnation,
    /// Result of the lookup.
    pub outcome: Outcome,
    /// Predicted cached tokens of the prompt; 0 if coverage was ignored.
    pub predicted_tokens: u64,
    /// Length of the prompt in tokens.
    pub prompt_tokens: u64,
    /// Reason for the choice.
    pub reason: Reason,
    /// Queued tokens that the worker computes first.
    pub queued_tokens: u64,
    /// Tokens that the chosen worker could compute while the request waits for others to run.
    pub busy_tokens: u64,
    /// Whether the request may have to wait there, so that a new report of the engine is needed.
    pub needs_report: bool,
    /// Its score.
    pub score: u64,
    /// The other compared workers.
    pub runners_up: Vec<RunnerUp>,
    /// The choice of the mesh, if it is only reported.
    pub shadow: Option<Shadow>,
    /// Version of the index.
    pub version: Version,
    /// Age of the index.
    pub view_age: Duration,
    /// Counts the request as load of the worker.
    pub ticket: Ticket,
}

/// No worker can take the request. Return 503, so that the client tries again later.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NoWorker {
    /// Configured workers.
    pub known: usize,
    /// Workers that cannot be reached or were removed.
    pub unusable: usize,
    /// Workers that did not take the request before.
    pub excluded: usize,
}

impl fmt::Display for NoWorker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            known,
            unusable,
            excluded,
        } = self;
        if *known == 0 {
            return f.write_str("no worker can take the request: none is configured");
        }
        write!(
            f,
            "no worker can take the request: of {known} workers, {unusable} are unreachable or removed "
        )?;
        write!(f, "and {excluded} have already failed it")
    }
}

impl std::error::Error for NoWorker {}
