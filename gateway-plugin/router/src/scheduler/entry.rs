//! An [`Entry`] holds what only this gateway knows about one of its queued requests. The mesh sees just its ticket.

use std::task::Waker;
use std::time::Duration;

use super::context::Context;
use super::hold::Hold;
use super::submission::Submission;
use crate::clock::Instant;
use crate::scoring::{Attempt, Candidates, Moment};
use crate::workers::{Needs, Tolerance, Worker, WorkerNo, eligibility};

/// How long a queued request keeps its place after losing its last worker.
pub const OUTAGE_GRACE: Duration = Duration::from_secs(10);
/// The interval at which an entry checks that it still has a worker.
const REVIEW_INTERVAL: Duration = Duration::from_millis(500);

/// A queued request.
pub(super) struct Entry {
    pub(super) submission: Submission,
    pub(super) hold: Hold,
    pub(super) waker: Waker,
    pub(super) joined_at: Instant,
    /// The part of the ticket's age that the request has not really waited.
    pub(super) head_start: Duration,
    /// The entry's key in the scheduler's timers.
    pub(super) review_at: Instant,

    /// Whether the request had a live worker at its last review.
    pub(super) has_worker: bool,
    /// Whether that worker was healthy, or only alive.
    tolerance: Tolerance,
    /// The worker found at the last review. Checking it first usually saves a search.
    known_worker: Option<WorkerNo>,
    /// When the request first passed up a free worker to wait for a preferred one.
    affinity_since: Option<Instant>,
    /// When the current preference ends.
    pub(super) affinity_until: Option<Instant>,
}

impl Entry {
    pub(super) fn new(submission: Submission, hold: Hold, now: Instant) -> Self {
        let mut entry = Self {
            submission,
            hold,
            waker: Waker::noop().clone(),
            joined_at: now,
            head_start: Duration::ZERO,
            review_at: now,
            has_worker: false,
            tolerance: Tolerance::Healthy,
            known_worker: None,
            affinity_since: None,
            affinity_until: None,
        };
        entry.set_hold(hold, now);
        entry
    }

    pub(super) fn set_hold(&mut self, hold: Hold, now: Instant) {
        self.hold = hold;

        // Reconsider a preference regularly, because the other workers may have become idle.
        self.affinity_until = hold
            .affinity_wait
            .map(|wait| now + wait.min(REVIEW_INTERVAL));
        if hold.affinity_wait.is_some() {
            self.affinity_since.get_or_insert(now);
        }
    }

    pub(super) fn affinity_waited(&self, now: Instant) -> Duration {
        self.affinity_since
            .map_or(Duration::ZERO, |since| now - since)
    }

    /// Records that the request has a worker to wait for. This starts its queue timeout and renews its grace period.
    pub(super) fn confirm_worker(&mut self, context: &Context<'_>) {
        let submission = &mut self.submission;
        submission.worker_deadline = submission.worker_deadline.max(context.now + OUTAGE_GRACE);
        submission
            .place
            .deadline
            .get_or_insert_with(|| context.now + context.queue_timeout());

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
            .affinity_until
            .is_some_and(|until| until <= context.now);
        let skips_headroom = self.hold.is_started
            && self.hold.tokens > 0
            && context.patience(self.attempt(context.now).waited).is_zero();

        let mut hold = self.hold;
        if loses_affinity {
            hold.affinity_wait = None;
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
            now: context.now,
            random: context.now.as_micros() ^ self.joined_at.as_micros(),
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
    pub(super) fn attempt(&self, now: Instant) -> Attempt<'_> {
        Attempt {
            waited: self.submission.waited + (now - self.joined_at),
            waited_for: Some(self.hold.limit),
            ..self.submission.attempt()
        }
    }

    /// Returns when the entry next needs attention, which is always in the future.
    pub(super) fn next_review(&self, context: &Context<'_>) -> Instant {
        let now = context.now;
        let patience = context.patience(self.attempt(now).waited);

        let deadlines = [
            self.submission.place.deadline,
            Some(self.submission.worker_deadline),
            self.affinity_until,
            (!patience.is_zero()).then(|| now + patience),
        ];
        let earliest = deadlines
            .into_iter()
            .flatten()
            .fold(now + REVIEW_INTERVAL, Instant::min);
        earliest.max(now + Duration::from_micros(1))
    }
}
