//! [`Candidates`]: the workers of one model as a decision sees them, with their eligibility, load and trust.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use covey_crdt::keyspace::Keyspace;
use covey_mesh::input::Load;
use covey_prompt::{Request, Work};

use super::decision::{Candidate, Wait};
use super::eviction::eviction_cost;
use super::score::{EngineWait, Scored, Workers};
use super::sources::Trust;
use crate::clock::{Instant, micros};
use crate::config::Role;
use crate::index::IndexSnapshot;
use crate::prediction::CheckState;
use crate::rejection::Rejection;
use crate::tuning::Tuning;
use crate::workers::{
    FleetSnapshot, Ineligible, Model, Needs, Pool, Tolerance, Worker, WorkerList, WorkerNo, ZoneId,
    eligibility,
};

/// Time after which the measured speed of an idle worker is ignored.
const SLOWNESS_AGE_MAX: Duration = Duration::from_secs(30);

/// What earlier attempts of a request demand of the next worker.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Attempt<'a> {
    pub(crate) number: u32,
    pub(crate) role: Role,
    /// The zone of the attempt's other worker, if it has a separate prefill.
    pub(crate) zone: ZoneId,
    pub(crate) only: Option<WorkerNo>,
    pub(crate) tried: &'a [WorkerNo],
    /// Whether a worker of any role in another zone has failed the request, so that it must stay in this one.
    pub(crate) has_failed_abroad: bool,
    /// Whether only local workers are eligible, even if they are stalled.
    pub(crate) stays_home: bool,
    /// Whether another attempt of the request is still running.
    pub(crate) is_hedge: bool,
    /// Shortest context that has not rejected the request.
    pub(crate) context_tokens_min: u64,
    pub(crate) waited: Duration,
    pub(crate) waited_for: Option<Wait>,
}

/// The inputs of a decision that differ between two equal requests.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Moment {
    pub(crate) now: Instant,
    pub(crate) random: u64,
}

/// The workers of one model as a decision sees them.
#[derive(Clone, Copy)]
pub(crate) struct Candidates<'a> {
    pub(crate) fleet: &'a FleetSnapshot,
    pub(crate) index: &'a IndexSnapshot,
    pub(crate) model: &'a Model,
    pub(crate) needs: Needs<'a>,
    /// Whether the local workers are preferred, because the model also has remote ones and a local one is eligible.
    pub(crate) prefers_local: bool,
    /// Whether the load of other gateways counts.
    pub(crate) counts_others: bool,
    /// Keyspace in which the request will be placed; `None` if coverage is ignored, so that evictions have no cost.
    pub(crate) keyspace: Option<&'a Arc<Keyspace>>,
    /// Result of the self-check for the request; `None` if the engine's tokens are unknown.
    pub(crate) check: Option<CheckState>,
}

impl<'a> Candidates<'a> {
    /// Returns the candidates of an attempt, with the strictest needs that the model's workers could meet.
    pub(crate) fn new(
        fleet: &'a FleetSnapshot,
        index: &'a IndexSnapshot,
        model: &'a Model,
        request: &'a Request,
        attempt: &Attempt<'a>,
        moment: Moment,
    ) -> Self {
        let prompt = &request.prompt;
        let checks = &model.pool().state.checks;

        Self {
            check: prompt.engine_key().map(|_| checks.state(prompt.kind)),
            fleet,
            index,
            model,
            needs: Self::needs(model, request, attempt, moment),
            prefers_local: false,
            counts_others: true,
            keyspace: None,
        }
    }

    /// Returns what an attempt requires of its worker.
    pub(crate) fn needs(
        model: &'a Model,
        request: &'a Request,
        attempt: &Attempt<'a>,
        moment: Moment,
    ) -> Needs<'a> {
        // The length can be an estimate, so a request that seems to fit nowhere goes to the longest context.
        let wanted = request.context_tokens(model.pool().state.density.peak());
        let wanted = wanted.min(model.context_tokens().unwrap_or(u64::MAX));

        Needs {
            serving: Some(&model.serving),
            role: Some(attempt.role),
            zone: attempt.zone,
            context_tokens: if attempt.only.is_some() {
                0
            } else {
                wanted.max(attempt.context_tokens_min)
            },
            only: attempt.only,
            in_grace: None,
            subset: request.subset.as_ref(),
            tried: attempt.tried,
            stays_home: attempt.stays_home,
            is_administrative: request.work == Work::Administration,
            tenant: request.tenant.id,
            tolerance: Tolerance::Healthy,
            now: moment.now,
            random: moment.random,
        }
    }

    fn check(&self, worker: &Worker) -> Result<(), Ineligible> {
        eligibility(worker, self.index.record(worker), &self.needs)
    }

    fn checks(&self) -> impl Iterator<Item = Result<(), Ineligible>> {
        self.fleet
            .resolve(self.model.workers())
            .map(|worker| self.check(worker))
    }

    /// Returns whether any worker is eligible.
    pub(crate) fn any(&self) -> bool {
        self.checks().any(|check| check.is_ok())
    }

    fn any_local(&self) -> bool {
        let mut local = self.fleet.resolve(&self.model.local.ascending);
        local.any(|worker| self.check(worker).is_ok())
    }

    /// Returns whether a local worker would be eligible, had it not stalled.
    pub(crate) fn any_local_stalled(&self) -> bool {
        let needs = Needs {
            tolerance: Tolerance::Alive,
            ..self.needs
        };

        let mut local = self.fleet.resolve(&self.model.local.ascending);
        local.any(|worker| {
            eligibility(worker, self.index.record(worker), &needs).is_ok()
                && worker.health().lacks_progress()
        })
    }

    /// Returns the workers from which a selection takes its sample.
    const fn preferred_list(&self) -> &'a WorkerList {
        if self.prefers_local {
            &self.model.local
        } else {
            &self.model.all
        }
    }

    /// Returns whether a healthy worker has already answered the request. That shows that the health checks work, and its
    /// error response is better than that of a dead worker.
    fn has_healthy_answer(&self, attempt: &Attempt<'_>) -> bool {
        let mut tried = self.fleet.resolve(attempt.tried);
        attempt.context_tokens_min > 0
            || tried.any(|worker| self.check(worker) == Err(Ineligible::Excluded))
    }

    /// Returns whether no worker passes its health checks, so that even workers that are down are eligible.
    pub(crate) fn is_in_panic(&self) -> bool {
        self.needs.tolerance == Tolerance::Panic
    }

    /// Relaxes the needs until a worker is eligible: first its health, then an estimated length down to
    /// `context_tokens_min`.
    pub(crate) fn relaxed(
        mut self,
        context_tokens_min: u64,
        attempt: &Attempt<'_>,
    ) -> Result<Self, Rejection> {
        loop {
            for tolerance in [Tolerance::Healthy, Tolerance::Alive, Tolerance::Panic] {
                if tolerance == Tolerance::Panic && self.has_healthy_answer(attempt) {
                    break;
                }

                self.needs.tolerance = tolerance;
                if self.any() {
                    // A last resort cannot be waited for, so any zone's free slot will do.
                    self.prefers_local =
                        !self.model.remote.is_empty() && !self.is_in_panic() && self.any_local();
                    self.needs.stays_home |= self.prefers_local && attempt.has_failed_abroad;
                    return Ok(self);
                }
            }

            let workers = self.fleet.resolve(self.model.workers());
            let too_short =
                workers.filter(|worker| self.check(worker) == Err(Ineligible::ContextTooShort));
            match too_short.map(|worker| worker.context_tokens()).max() {
                Some(longest) if longest >= context_tokens_min => {
                    self.needs.context_tokens = longest
                }
                Some(_) | None => return Err(self.rejection()),
            }
        }
    }

    /// Returns a rejection that counts the workers by the reason why they are ineligible.
    pub(crate) fn rejection(mut self) -> Rejection {
        self.needs.tolerance = Tolerance::Healthy;
        let mut reasons = BTreeMap::new();
        for reason in self.checks().filter_map(Result::err) {
            *reasons.entry(reason).or_default() += 1;
        }
        Rejection::NoWorker(reasons)
    }

    pub(crate) fn worker(&self, no: WorkerNo) -> &'a Arc<Worker> {
        self.fleet
            .worker(no)
            .expect("only eligible workers are scored")
    }

    pub(crate) fn candidate(&self, scored: &Scored) -> Candidate {
        Candidate {
            worker: self.worker(scored.worker).id().clone(),
            predicted_tokens: scored.cached.tokens,
            queued_tokens: scored.queued,
            waiting_tokens: scored.waiting,
            terms: scored.terms,
            score: scored.score,
        }
    }
}

impl Workers for Candidates<'_> {
    fn preferred(&self) -> &[WorkerNo] {
        &self.preferred_list().ascending
    }

    fn is_preferred(&self, no: WorkerNo) -> bool {
        !self.prefers_local
            || self
                .fleet
                .worker(no)
                .is_some_and(|worker| !worker.is_remote())
    }

    fn is_eligible(&self, worker: WorkerNo) -> bool {
        self.fleet
            .worker(worker)
            .is_some_and(|worker| self.check(worker).is_ok())
    }

    fn trust(&self, no: WorkerNo) -> Trust {
        let worker = self.worker(no);
        Trust {
            events_overrule: self.check == Some(CheckState::Passed)
                && has_exact_feed(worker, self.model.pool(), self.index),
            correction: worker.learned.corrections.get(self.needs.tenant),
        }
    }

    fn own_load(&self, worker: WorkerNo) -> Load {
        self.worker(worker).local_load()
    }

    fn others_load(&self, worker: WorkerNo) -> Load {
        if self.counts_others {
            self.index.peer_load(worker)
        } else {
            Load::default()
        }
    }

    fn external_load(&self, worker: WorkerNo, accounted: u64) -> Load {
        self.worker(worker).load.external(
            accounted,
            &self.model.pool().state.prefill_rate,
            self.needs.now,
        )
    }

    fn uncomputed(&self, worker: WorkerNo, load: Load) -> u64 {
        self.worker(worker).load.progress.left(
            load,
            &self.model.pool().state.prefill_rate,
            self.needs.now,
        )
    }

    fn engine_wait(&self, worker: WorkerNo, load: Load, pinned_tokens: u64) -> EngineWait {
        let new = Load {
            requests: 1,
            pinned_tokens,
            ..Load::default()
        };
        let pool = &self.model.pool().state;
        let service_us = micros(pool.service_time()) as f64;
        // With the worker's own speed, an equal wait would cost more at a worker that seems faster.
        let tokens_per_us = pool.prefill_rate.waiting_tokens_per_us();
        let to_tokens = |excess: f64| (excess * service_us * tokens_per_us) as u64;

        let capacity = self.worker(worker).load.capacity.lock();
        EngineWait {
            slot_tokens: to_tokens(capacity.slot_excess(load, new)),
            total_tokens: to_tokens(capacity.excess(load, new, self.needs.now)),
        }
    }

    fn distance_tokens(&self, worker: WorkerNo) -> u64 {
        if self.model.remote.is_empty() {
            return 0;
        }
        let prefill_rate = &self.model.pool().state.prefill_rate;
        prefill_rate.tokens_in(self.worker(worker).round_trip())
    }

    fn evicted(&self, worker: WorkerNo, after_tokens: u64, tokens: u64) -> f64 {
        let tokens = after_tokens..after_tokens.saturating_add(tokens);
        self.keyspace.map_or(0.0, |keyspace| {
            let density = self.model.pool().state.density.mean();
            eviction_cost(self.index, worker, keyspace, tokens, density)
        })
    }

    fn slowness(&self, no: WorkerNo) -> f64 {
        // Without streams, a worker that is busy decoding, or has many cache hits, would look slow.
        let pool_rate = &self.model.pool().state.prefill_rate;
        if !pool_rate.is_from_stream() {
            return 1.0;
        }

        let progress = &self.worker(no).load.progress;
        // Old measurements expire, because a slow worker that gets no requests cannot show that it has recovered.
        let is_outdated = self.needs.now > progress.moved_at() + SLOWNESS_AGE_MAX
            && self.own_load(no).queued_tokens == 0
            && self.others_load(no).queued_tokens == 0;
        if is_outdated {
            return 1.0;
        }

        let slowness = progress.slowness(pool_rate);
        let max = self.tuning().slowness_max;
        slowness.min(max).max(max.recip())
    }

    fn decoding_share(&self) -> f64 {
        self.model.pool().state.decoding_share()
    }

    fn room_share(&self) -> f64 {
        self.model.pool().state.room_share()
    }

    fn last_used_at(&self, worker: WorkerNo) -> Instant {
        self.worker(worker).load.progress.moved_at()
    }

    fn tuning(&self) -> &Tuning {
        &self.model.pool().tuning
    }

    fn ring(&self) -> &[(u64, WorkerNo)] {
        &self.preferred_list().ring
    }
}

/// Returns whether a worker's KV events currently describe its whole cache, in its pool's block size.
pub(crate) fn has_exact_feed(worker: &Worker, pool: &Pool, index: &IndexSnapshot) -> bool {
    index.feed(worker.no()).is_some_and(|feed| {
        let is_comparable =
            feed.keyspace.is_none() || feed.keyspace.as_ref() == pool.token_keyspace();
        feed.is_complete && is_comparable && worker.has_current_events()
    })
}
