//! An [`Entry`] holds what only this gateway knows about one of its queued requests. The mesh sees just its ticket.

use std::task::Waker;
use std::time::Duration;

use super::admission::Hold;
use super::context::Context;
use super::submission::Submission;
use crate::scoring::{Attempt, Candidates, Moment};
use crate::workers::{Needs, Tolerance, Worker, WorkerNo, eligibility};

/// How long a queued request keeps its place after losing its last worker, in microseconds.
pub(crate) const OUTAGE_GRACE_US: u64 = 10_000_000;
/// The interval at which an entry checks that it still has a worker, in microseconds.
const REVIEW_INTERVAL_US: u64 = 500_000;

/// A queued request.
pub(super) struct Entry {
    pub(super) submission: Submission,
    pub(super) hold: Hold,
    pub(super) waker: Waker,
    pub(super) joined_us: u64,
    /// The part of the ticket's age that the request has not really waited.
    pub(super) head_start_us: u64,
    /// The entry's key in the scheduler's timers.
    pub(super) review_us: u64,

    /// Whether the request had a live worker at its last review.
    pub(super) has_worker: bool,
    /// Whether that worker was healthy, or only alive.
    tolerance: Tolerance,
    /// The worker found at the last review. Checking it first usually saves a search.
    known_worker: Option<WorkerNo>,
    /// When the request first passed up a free worker to wait for a preferred one.
    affinity_since_us: Option<u64>,
    /// When the current preference ends.
    pub(super) affinity_until_us: Option<u64>,
}

impl Entry {
    pub(super) fn new(submission: Submission, hold: Hold, now_us: u64) -> Self {
        let mut entry = Self {
            submission,
            hold,
            waker: Waker::noop().clone(),
            joined_us: now_us,
            head_start_us: 0,
            review_us: now_us,
            has_worker: false,
            tolerance: Tolerance::Healthy,
            known_worker: None,
            affinity_since_us: None,
            affinity_until_us: None,
        };
        entry.set_hold(hold, now_us);
        entry
    }

    pub(super) fn set_hold(&mut self, hold: Hold, now_us: u64) {
        self.hold = hold;

        // Reconsider a preference regularly, because the other workers may have become idle.
        self.affinity_until_us = hold
            .affinity_us
            .map(|wait_us| now_us + wait_us.min(REVIEW_INTERVAL_US));
        if hold.affinity_us.is_some() {
            self.affinity_since_us.get_or_insert(now_us);
        }
    }

    pub(super) fn affinity_waited_us(&self, now_us: u64) -> u64 {
        self.affinity_since_us
            .map_or(0, |since_us| now_us.saturating_sub(since_us))
    }

    /// Records that the request has a worker to wait for. This starts its queue timeout and renews its grace period.
    pub(super) fn confirm_worker(&mut self, context: &Context<'_>) {
        let submission = &mut self.submission;
        submission.worker_deadline_us = submission
            .worker_deadline_us
            .max(context.now_us + OUTAGE_GRACE_US);
        submission
            .place
            .deadline_us
            .get_or_insert_with(|| context.now_us.saturating_add(context.queue_timeout_us()));

        self.has_worker = true;
    }

    /// Updates [`Self::has_worker`]. Returns the number of workers that were examined.
    pub(super) fn look_for_worker(
        &mut self,
        context: &Context<'_>,
        responsive: &[WorkerNo],
    ) -> usize {
        let mut steps = 0;

        self.tolerance = Tolerance::Healthy;
        let mut found = self.find_worker(context, responsive, &mut steps);
        if found.is_none() {
            self.tolerance = Tolerance::Alive;
            found = self.find_worker(context, responsive, &mut steps);
        }

        self.known_worker = found;
        match found {
            Some(_) => self.confirm_worker(context),
            None => self.has_worker = false,
        }
        steps
    }

    fn find_worker(
        &self,
        context: &Context<'_>,
        responsive: &[WorkerNo],
        steps: &mut usize,
    ) -> Option<WorkerNo> {
        let can_use = self.worker_filter(context);
        let known = context.fleet.resolve(self.known_worker.as_slice());

        known
            .chain(context.fleet.resolve(responsive))
            .find_map(|worker| {
                *steps += 1;
                (worker.role().generates() && can_use(worker)).then(|| worker.no())
            })
    }

    /// Returns what the request waits for from now on, if it stops waiting for a preferred worker or for headroom.
    pub(super) fn relaxed_hold(&self, context: &Context<'_>) -> Option<Hold> {
        let loses_affinity = self
            .affinity_until_us
            .is_some_and(|until_us| until_us <= context.now_us);
        let skips_headroom = self.hold.is_started
            && self.hold.tokens > 0
            && context.patience_us(self.attempt(context.now_us).waited) == 0;

        let mut hold = self.hold;
        if loses_affinity {
            hold.affinity_us = None;
            hold.target.worker = None;
        }
        if skips_headroom {
            hold.tokens = 0;
        }
        (loses_affinity || skips_headroom).then_some(hold)
    }

    /// Returns a test for the workers of any role that the request is eligible for.
    pub(super) fn worker_filter<'a>(
        &'a self,
        context: &'a Context<'a>,
    ) -> impl Fn(&Worker) -> bool + 'a {
        let submission = &self.submission;
        let moment = Moment {
            now_us: context.now_us,
            random: context.now_us ^ self.joined_us,
        };

        let needs = context.model(submission.model()).map(|model| Needs {
            role: None,
            tolerance: self.tolerance,
            context_tokens: self.hold.target.context_tokens,
            in_grace: self.hold.in_grace,
            ..Candidates::needs(model, &submission.request, &submission.attempt(), moment)
        });
        move |worker| {
            needs.as_ref().is_some_and(|needs| {
                eligibility(worker, context.index.record(worker), needs).is_ok()
            })
        }
    }

    /// Returns the attempt that the request would make now.
    pub(super) fn attempt(&self, now_us: u64) -> Attempt<'_> {
        Attempt {
            waited: self.submission.waited
                + Duration::from_micros(now_us.saturating_sub(self.joined_us)),
            waited_for: Some(self.hold.limit),
            ..self.submission.attempt()
        }
    }

    /// Returns when the entry next needs attention, which is always after `now_us`.
    pub(super) fn next_review_us(&self, context: &Context<'_>) -> u64 {
        let now_us = context.now_us;
        let patience_us = context.patience_us(self.attempt(now_us).waited);

        let deadlines = [
            self.submission.place.deadline_us,
            Some(self.submission.worker_deadline_us),
            self.affinity_until_us,
            (patience_us > 0).then(|| now_us + patience_us),
        ];
        let earliest_us = deadlines
            .into_iter()
            .flatten()
            .fold(now_us + REVIEW_INTERVAL_US, u64::min);
        earliest_us.max(now_us + 1)
    }
}
