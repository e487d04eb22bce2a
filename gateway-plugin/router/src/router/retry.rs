//! [`Retries`]: decides whether a request that a worker did not serve goes to another one, and to which.
//!
//! A request is repeated only if no engine can have generated output for it. Responses that end an attempt use the
//! budget of the pool, so that an overloaded pool does not get more requests than its clients send.

use covey_prompt::Request;

use super::candidates::Attempt;
use crate::fleet::{Model, Roster, Worker, WorkerNo};

/// Workers that are tried for one request.
const ATTEMPTS_MAX: u32 = 8;
/// Workers that a request is sent to after the first one has rejected it.
const REJECTIONS_MAX: u32 = 2;

/// Reason why an attempt has ended without a result for the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// No connection could be established, so nothing was sent.
    Unreachable,
    /// The worker responded with this status.
    Status(u16),
    /// A decode worker did not receive the KV blocks of its prefill worker.
    Transfer {
        /// Whether it is certain that the decode worker is not the cause.
        is_prefill_at_fault: bool,
    },
}

/// The attempts of one request.
#[derive(Debug, Default)]
pub(super) struct Retries {
    attempts: u32,
    rejections: u32,
    tried: Vec<WorkerNo>,
    context_tokens_min: u64,
}

impl Retries {
    /// Returns the demands of the next attempt.
    pub(super) fn next(&self) -> Attempt<'_> {
        Attempt {
            number: self.attempts + 1,
            tried: &self.tried,
            context_tokens_min: self.context_tokens_min,
            ..Attempt::default()
        }
    }

    pub(super) const fn attempts(&self) -> u32 {
        self.attempts
    }

    pub(super) const fn count_attempt(&mut self) {
        self.attempts += 1;
    }

    pub(super) const fn has_attempts_left(&self) -> bool {
        self.attempts < ATTEMPTS_MAX
    }

    /// Returns whether a worker has responded. The client gets that response instead of waiting for a cold start.
    pub(super) const fn was_rejected(&self) -> bool {
        self.rejections > 0
    }

    pub(super) fn exclude(&mut self, worker: &Worker) {
        self.tried.push(worker.no());
    }

    /// Excludes all data-parallel ranks of the worker's engine.
    pub(super) fn exclude_engine(&mut self, worker: &Worker, roster: &Roster) {
        self.exclude(worker);
        self.tried
            .extend(roster.at(&worker.spec().url).map(|rank| rank.no()));
    }

    /// Allows the workers that were unreachable again, because the request waits until one of them has started.
    pub(super) fn forget_unreachable(&mut self) {
        self.tried.clear();
    }

    /// Returns whether a request that the worker answered with `status` goes to another one, and excludes those that
    /// would answer the same.
    pub(super) fn after_status(
        &mut self,
        status: u16,
        request: &Request,
        worker: &Worker,
        model: &Model,
        now_us: u64,
    ) -> bool {
        let is_bound = request.stored_response.is_some();
        let has_longer_context =
            worker.context_tokens() < model.context_tokens().unwrap_or(u64::MAX);
        let may_succeed_elsewhere = match status {
            // Another worker would report that the stored response does not exist.
            429 | 503 => !is_bound,
            // The estimate of the length may have been too low. The message is not read, because engines word it
            // differently, and an invalid request costs a second worker nearly nothing.
            400 => has_longer_context && !is_bound,
            // The worker may have unloaded the adapter or changed its model since it has described itself.
            404 if request.api.is_some() && request.model.is_some() && !is_bound => {
                worker.probe_wanted.raise();
                true
            }
            _ => false,
        };
        let is_retried = may_succeed_elsewhere
            && self.rejections < REJECTIONS_MAX
            && model.pool().state.retries.withdraw(now_us);
        if is_retried {
            self.rejections += 1;
            self.exclude(worker);
            if status == 400 {
                self.context_tokens_min = worker.context_tokens() + 1;
            }
        }
        is_retried
    }
}
