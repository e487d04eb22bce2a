//! [Request hedging](https://doi.org/10.1145/2408776.2408794): a second attempt that runs beside one that seems stuck.
//!
//! That a worker is stalled or unreachable is only a guess, so it never ends an attempt (I20). The driver keeps both
//! attempts until one has output, and then cancels the other. A request is hedged at most once, only into a free slot,
//! and only if it could also be retried after a crash.

use std::sync::Arc;

use covey_prompt::Work;
use tracing::debug;

use super::{Dispatch, Stage, withdraw_retry};
use crate::clock::Instant;
use crate::config::Role;
use crate::end::Failure;
use crate::request::branch::Branch;
use crate::request::lease::{Lease, Unsent};
use crate::scoring::Attempt;
use crate::workers::{FleetSnapshot, Model, Worker, WorkerNo};

impl Dispatch {
    /// Returns the branch to which this dispatch's attempts belong.
    #[must_use]
    #[doc(hidden)]
    pub const fn branch(&self) -> &Branch {
        &self.branch
    }

    /// Returns whether `worker` seems to do nothing for an attempt that was sent at `sent_at` and has no output yet.
    /// While that holds for all of a request's attempts, its client should get no keep-alives.
    #[must_use]
    #[doc(hidden)]
    pub fn lacks_progress(&self, worker: &Worker, sent_at: Instant) -> bool {
        // An engine's metrics can stand still until a long prefill ends, which is just when keep-alives are needed.
        let prompt_tokens = self.request.expected_prompt_tokens();
        let prefill_time = worker.prefill_rate().time_max_for(prompt_tokens);
        let is_overdue =
            self.is_stalled_at(worker) && worker.health().stalled_for() >= prefill_time;

        is_overdue || self.dispatcher.probes.is_unreachable(worker, sent_at)
    }

    /// Starts a hedge if `worker` seems stalled or unreachable, and a healthy engine has a free slot. Call this regularly
    /// while the attempt that was sent at `sent_at` has no output.
    ///
    /// The hedge is a dispatch of its own, whose first [`Self::lease`] is ready. It replaces this dispatch once the driver
    /// has called [`Branch::promote_hedge`]. Until then, a failed hedge is dropped instead of retried.
    #[must_use]
    #[doc(hidden)]
    pub fn hedge(&mut self, worker: &Arc<Worker>, sent_at: Instant) -> Option<Self> {
        let seems_stuck =
            self.is_stalled_at(worker) || self.dispatcher.probes.is_unreachable(worker, sent_at);
        if !seems_stuck || !self.may_hedge() {
            return None;
        }

        let fleet = self.dispatcher.fleet.snapshot();
        let model = fleet.models().find(self.model_name().as_deref())?;
        let mut hedge = self.fork(worker, &fleet);
        let avoided = self.workers_without_progress(worker, &fleet, model);
        hedge.reserve(&avoided, &fleet, model)?;
        withdraw_retry(&self.dispatcher, model.pool(), &self.request).ok()?;

        debug!(parent: &self.span, worker = %worker.id(), "worker seems stuck, and the attempt is hedged");
        self.branch.start_race();
        self.retries.count_attempt();
        Some(hedge)
    }

    fn is_stalled_at(&self, worker: &Worker) -> bool {
        // The HTTP server of a stalled engine still answers the requests that do not run the model.
        let runs_model = matches!(self.request.work, Work::Generation | Work::Computation);
        runs_model && worker.health().is_stalled()
    }

    fn may_hedge(&self) -> bool {
        !self.branch.is_hedged()
            && self.dispatcher.config.load().retry_started
            && self.retries.may_repeat_started(&self.request)
            && self.retries.has_attempts_left()
    }

    /// Returns the state that this dispatch would have if its attempt at the `stuck` worker had broken.
    fn fork(&self, stuck: &Arc<Worker>, fleet: &FleetSnapshot) -> Self {
        let mut retries = self.retries.clone();
        retries.after_start(&self.request);
        retries.suspect(self.suspect(Arc::clone(stuck), Failure::Broken));

        let mut prefill = self.prefill.clone();
        if stuck.role() == Role::Prefill {
            prefill.exclude_current();
        } else {
            retries.exclude_engine(stuck, fleet);
        }

        Self {
            dispatcher: Arc::clone(&self.dispatcher),
            request: Arc::clone(&self.request),
            stage: Stage::Ready,
            demand: None,
            pool: self.pool.clone(),
            holder: None,
            current: None,
            retries,
            branch: self.branch.for_hedge(),
            reserved: Unsent::default(),
            prefill,
            permit: self.permit.clone(),
            span: self.span.clone(),
            ..*self
        }
    }

    /// Returns the workers that are no better than the `stuck` one. If a whole pool pauses, its workers do not reach the
    /// stall timeout together, and the only hedge must not go to one that is on its way there.
    fn workers_without_progress(
        &self,
        stuck: &Worker,
        fleet: &FleetSnapshot,
        model: &Model,
    ) -> Vec<WorkerNo> {
        // A decode worker that waits for a stuck prefill worker is not at fault.
        let waiting_decode = match &self.current {
            Some(decode) if stuck.role() == Role::Prefill => Some(decode.no()),
            Some(_) | None => None,
        };

        fleet
            .resolve(model.workers())
            .filter(|worker| worker.health().lacks_progress())
            .map(|worker| worker.no())
            .filter(|worker| Some(*worker) != waiting_decode)
            .collect()
    }

    /// Reserves the hedge's workers, none of which is `avoided`. Returns `None` if a worker that it needs is not free.
    fn reserve(
        &mut self,
        avoided: &[WorkerNo],
        fleet: &FleetSnapshot,
        model: &Model,
    ) -> Option<()> {
        let next = Attempt {
            number: self.retries.next().number,
            is_hedge: true,
            ..self.current_attempt()
        };
        let mut lease = self.start_on_healthy(&next, avoided, fleet, model)?;

        let wants_prefill = self
            .prefill
            .is_wanted(&self.request, &self.dispatcher.config.load());
        if lease.decision().role == Role::Decode && wants_prefill {
            let attempt = Attempt {
                number: next.number,
                zone: lease.worker().zone_id(),
                ..self.prefill_attempt()
            };
            lease.prefill = Unsent::new(self.start_on_healthy(&attempt, avoided, fleet, model));
        }
        if self.requires_prefill(&lease) && !lease.prefill.is_some() {
            lease.withdraw();
            return None;
        }

        self.reserved = Unsent::new(Some(self.adopt(lease)));
        Some(())
    }

    /// Starts an attempt at once, without the scheduler's fallback to unhealthy workers.
    fn start_on_healthy(
        &self,
        attempt: &Attempt<'_>,
        avoided: &[WorkerNo],
        fleet: &FleetSnapshot,
        model: &Model,
    ) -> Option<Lease> {
        // Spillover looks at the worker that was tried last, so that one stays at the end.
        let tried = &[avoided, attempt.tried].concat();
        let attempt = Attempt { tried, ..*attempt };
        if !self.has_healthy(fleet, model, &attempt) {
            return None;
        }
        self.start_now(&attempt).ok()
    }
}
