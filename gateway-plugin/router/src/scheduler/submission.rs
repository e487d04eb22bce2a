//! [`Submission`] asks a scheduler for a request's next attempt.

use std::sync::Arc;
use std::time::Duration;

use covey_prompt::Request;
use tracing::Span;

use super::queue::{QueueTime, Ticket};
use crate::clock::Instant;
use crate::config::Role;
use crate::random::mix;
use crate::scoring::{Attempt, Wait};
use crate::workers::{WorkerNo, ZoneId};

/// A request, with what its earlier attempts demand of the next one.
pub(crate) struct Submission {
    pub(crate) request: Arc<Request>,
    /// The model to use if the request names none.
    pub(crate) implied_model: Option<String>,
    /// The number of the attempt, starting at 1.
    pub(crate) number: u32,
    /// The only worker that can answer, such as the one with the request's stored response.
    pub(crate) only: Option<WorkerNo>,
    /// The workers that have failed the request.
    pub(crate) tried: Vec<WorkerNo>,
    /// The prefill workers that have failed it, or `None` if it needs no separate prefill.
    pub(crate) tried_prefill: Option<Vec<WorkerNo>>,
    /// Whether any of those workers is in another zone.
    pub(crate) has_failed_abroad: bool,
    /// The shortest context that has not rejected the request, in tokens.
    pub(crate) context_tokens_min: u64,

    /// How long the request has waited before, and for what.
    pub(crate) waited: Duration,
    pub(crate) waited_for: Option<Wait>,
    pub(crate) place: QueuePlace,
    /// Until this time, the request waits if it has no healthy worker.
    pub(crate) worker_deadline: Instant,
    /// The parent of all debug logs about the request.
    pub(crate) span: Span,
}

/// A request's place in the queue, which it keeps across attempts (I18).
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct QueuePlace {
    /// The time by which the request is ordered, or `None` if it has never been queued.
    pub(crate) since: Option<QueueTime>,
    /// When `queue_timeout` ends. It starts once the request has workers to wait for.
    pub(crate) deadline: Option<Instant>,
}

impl QueuePlace {
    /// Returns the place of a cross-check, which takes the next free slot.
    pub(crate) const fn of_cross_check(deadline: Instant) -> Self {
        Self {
            since: Some(Ticket::FRONT),
            deadline: Some(deadline),
        }
    }
}

impl Submission {
    pub(super) fn is_cross_check(&self) -> bool {
        self.place.since == Some(Ticket::FRONT)
    }

    pub(super) fn model(&self) -> Option<&str> {
        self.request
            .model
            .as_deref()
            .or(self.implied_model.as_deref())
    }

    /// Returns the requirements for the worker that generates the response.
    pub(super) fn attempt(&self) -> Attempt<'_> {
        Attempt {
            number: self.number,
            role: Role::Both,
            zone: ZoneId::default(),
            only: self.only,
            tried: &self.tried,
            has_failed_abroad: self.has_failed_abroad,
            context_tokens_min: self.context_tokens_min,
            waited: self.waited,
            waited_for: self.waited_for,
            ..Attempt::default()
        }
    }
}

/// Returns a hash of the tenant and the prompt, by which a client's retry is recognized.
pub(super) fn fingerprint(request: &Request) -> u64 {
    let key = &request.prompt.key;
    let tip = key.chain().last().map_or(0, |hash| hash.0);
    mix(mix(request.tenant.queue_id() ^ tip) ^ key.length().units())
}
