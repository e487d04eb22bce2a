//! [`Hold`] says why a request cannot start yet. Admission creates it, and the request's queue entry keeps it.

use std::time::Duration;

use super::queue::Target;
use crate::scoring::Wait;
use crate::workers::{Model, WorkerNo};

/// What a request has to wait for.
#[derive(Clone, Copy, Debug)]
pub(super) struct Hold {
    pub(super) wait: Wait,
    /// The limit that was reached, for display only. A request can need headroom while only the slots are scarce.
    pub(super) limit: Wait,
    /// The headroom that the request needs, in tokens.
    pub(super) tokens: u32,
    pub(super) target: Target,
    /// How long to wait for [`Target::worker`], if that worker is only preferred.
    pub(super) affinity_wait: Option<Duration>,
    /// A draining worker on which the request's conversation may continue.
    pub(super) in_grace: Option<WorkerNo>,
    /// The worker that has the request's conversation cached, if it is also the best one.
    pub(super) holder: Option<WorkerNo>,
    /// Whether the request's conversation would lose its cache during a long wait.
    pub(super) is_warm: bool,
    /// Whether the mesh has recently served an earlier turn of the conversation, even if that has been evicted since.
    pub(super) is_started: bool,
    /// Whether the conversation has to give its headroom to another tenant.
    pub(super) is_preempted: bool,
}

impl Hold {
    pub(super) fn new(wait: Wait, model: &Model) -> Self {
        Self {
            wait,
            limit: wait,
            tokens: 0,
            target: Target {
                scope: model.scope,
                ..Target::default()
            },
            affinity_wait: None,
            in_grace: None,
            holder: None,
            is_warm: false,
            is_started: false,
            is_preempted: false,
        }
    }
}
