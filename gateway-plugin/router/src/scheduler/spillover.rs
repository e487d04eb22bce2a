//! [`Spillover`] decides when a request may leave its gateway's zone, like Envoy's [priority
//! levels](https://www.envoyproxy.io/docs/envoy/latest/intro/arch_overview/upstream/load_balancing/priority).
//!
//! A worker is *saturated* if it is full or about to miss the SLO, and has *room* if it is clearly below both. A zone lends
//! only workers that have room, so it never suffers for its neighbour. The gap between the two levels keeps equally busy
//! zones from trading requests.
//!
//! - A new conversation leaves if it would have to queue, or if every local worker is saturated.
//! - After a local worker has failed a request, its retry leaves too, because the whole zone may be affected. For the same
//!   reason, a request that has failed in another zone stays at home.
//! - A stall is only a guess, so a request or its hedge gets no more than the room that other zones have. If they have
//!   none, a gateway still sends each of their workers one hedge at a time, so that its requests do not hang for good.
//!
//! None of this applies to a follow-up that goes to its cached conversation, or if the local workers are down or keep
//! failing. The scorer handles those cases.

use covey_mesh::input::Load;

use super::context::Context;
use super::entry::Entry;
use super::horizon::ReuseHorizon;
use super::kv_budget::KvBudget;
use super::queue::Ticket;
use crate::config::Role;
use crate::scoring::{Scored, Selection, Workers as _, rotated};
use crate::slo::Slo;
use crate::workers::Worker;

/// The most workers on either side that one request examines.
const EXAMINED_MAX: usize = 64;
/// The most remote workers with room that one request compares.
const COMPARED_MAX: usize = 4;

/// The spillover rules of one pool at one moment.
pub(super) struct Spillover<'a> {
    context: &'a Context<'a>,
    kv_budget: Option<KvBudget<'a>>,
    slo: Slo,
}

impl<'a> Spillover<'a> {
    pub(super) fn new(context: &'a Context<'a>, horizon: &ReuseHorizon) -> Self {
        let config = context.environment.config.load();
        Self {
            context,
            kv_budget: KvBudget::new(context, horizon),
            slo: config.slo_of(context.pool.name()),
        }
    }

    /// Returns a remote worker for a new conversation that could also start on the `best` local one.
    pub(super) fn find_better(
        &self,
        selection: &Selection<'_>,
        best: &Scored,
        accepts: impl Fn(&Scored) -> bool,
    ) -> Option<Scored> {
        let workers = selection.workers;
        let mut local = rotated(workers.preferred(), workers.needs.random)
            .filter(|worker| workers.is_eligible(*worker))
            .take(EXAMINED_MAX);
        if local.any(|worker| self.saturation(workers.worker(worker)) < 1.0) {
            return None;
        }

        self.find_remote(selection, |remote| {
            remote.score < best.score && accepts(remote)
        })
    }

    /// Returns whether a local worker has just failed the request, and the `best` one for the retry is local as well.
    pub(super) fn would_retry_at_home(selection: &Selection<'_>, best: &Scored) -> bool {
        let is_local = |no| {
            let worker = selection.workers.fleet.worker(no);
            worker.is_some_and(|worker| !worker.is_remote())
        };

        let last_tried = selection.attempt.tried.last().copied();
        last_tried.is_some_and(is_local) && is_local(best.worker)
    }

    /// Returns whether the `chosen` worker is remote and has no room, while a local worker only seems stuck.
    pub(super) fn would_overload_neighbour(
        &self,
        selection: &Selection<'_>,
        chosen: &Scored,
    ) -> bool {
        let workers = selection.workers;
        let worker = workers.worker(chosen.worker);
        if workers.prefers_local || !worker.is_remote() || selection.has_conversation(chosen) {
            return false;
        }

        let is_limited_to_room = if selection.attempt.is_hedge {
            worker.local_load().requests > 0
        } else {
            workers.any_local_stalled()
        };
        is_limited_to_room && !self.has_room(worker)
    }

    /// Returns the best of a few remote workers that have room and that `accepts` agrees to.
    pub(super) fn find_remote(
        &self,
        selection: &Selection<'_>,
        accepts: impl Fn(&Scored) -> bool,
    ) -> Option<Scored> {
        let workers = selection.workers;
        rotated(&workers.model.remote, workers.needs.random)
            .filter(|worker| workers.is_eligible(*worker))
            .take(EXAMINED_MAX)
            .filter(|worker| self.has_room(workers.worker(*worker)))
            .map(|worker| selection.score(worker))
            .filter(accepts)
            .take(COMPARED_MAX)
            .min_by_key(|scored| scored.score)
    }

    /// Returns whether a worker is clearly below saturation, so that its zone can lend it.
    fn has_room(&self, worker: &Worker) -> bool {
        self.saturation(worker) < self.context.pool.tuning.spillover_utilization
    }

    /// Returns whether a worker takes no more requests only because its slow start has yet to catch up with a burst.
    pub(super) fn is_in_slow_start(&self, worker: &Worker) -> bool {
        worker.slots().is_none()
            && self.sent_load(worker).requests >= worker.concurrency_limit()
            && self.saturation(worker) < 1.0
    }

    /// Returns a test for the workers of any role that a queued request may start on right now.
    pub(super) fn queued_filter<'b>(
        &'b self,
        ticket: Ticket,
        entry: &'b Entry,
    ) -> impl Fn(&Worker) -> bool + 'b {
        let context = self.context;
        let is_eligible = entry.worker_filter(context);
        let prefers_local = self.prefers_local(entry, &is_eligible);
        let holder = entry.hold.holder.and_then(|no| context.fleet.worker(no));
        let stays_home = entry.submission.has_failed_abroad;
        let mut local = context.workers().filter(|worker| !worker.is_remote());
        let awaits_slow_start = prefers_local
            && local.any(|worker| is_eligible(worker) && self.is_in_slow_start(worker));

        move |worker| {
            if !is_eligible(worker) || !worker.takes_queued_requests(ticket.key, context.now) {
                return false;
            }
            if !prefers_local || !worker.is_remote() {
                return true;
            }

            let is_holder = holder.is_some_and(|holder| serves_with(holder, worker));
            !stays_home && (is_holder || (!awaits_slow_start && self.has_room(worker)))
        }
    }

    /// Returns whether a queued request's model has remote workers, and the local ones could serve it without them.
    fn prefers_local(&self, entry: &Entry, is_eligible: impl Fn(&Worker) -> bool) -> bool {
        let Context { fleet, pool, .. } = self.context;
        let Some(model) = self.context.model(entry.submission.model()) else {
            return false;
        };
        if model.remote.is_empty() {
            return false;
        }

        let has_local = |has_role: fn(Role) -> bool| {
            let mut local = fleet.resolve(&model.local.ascending);
            local.any(|worker| has_role(worker.role()) && is_eligible(worker))
        };
        let needs_prefill =
            pool.cache_role == Role::Prefill && entry.submission.tried_prefill.is_some();
        has_local(Role::generates) && (!needs_prefill || has_local(|role| role == Role::Prefill))
    }

    /// Returns how close a worker is to being full or to missing the SLO. At 1, it is saturated.
    fn saturation(&self, worker: &Worker) -> f64 {
        self.utilization(worker).max(self.relative_latency(worker))
    }

    /// Returns the share of a worker's slots or of its KV budget that is in use, whichever is higher. At 1, it is full.
    fn utilization(&self, worker: &Worker) -> f64 {
        let Context { pool, now, .. } = *self.context;
        let sent = self.sent_load(worker);
        let external = worker
            .load
            .external(sent.queued_tokens, &pool.state.prefill_rate, now);

        // Slow start is no sign of a full worker, but a lender's capacity must not be tested with a burst.
        let slots = match worker.slots() {
            Some(slots) => slots,
            None if worker.is_remote() => worker.concurrency_limit(),
            None => u32::MAX,
        };
        let of_slots = f64::from(sent.plus(external).requests) / f64::from(slots.max(1));

        let cache = self.kv_budget.and_then(|budget| budget.cache(worker));
        let of_cache = cache.map_or(0.0, |cache| {
            1.0 - cache.headroom / (pool.tuning.admitted_share * cache.size)
        });
        of_slots.max(of_cache)
    }

    /// Returns a worker's latency, scaled so that it is about to miss the SLO at 1. An engine can have free slots and
    /// memory, and still be short of compute.
    fn relative_latency(&self, worker: &Worker) -> f64 {
        let Context { pool, now, .. } = *self.context;
        let prefill_rate = &pool.state.prefill_rate;
        let sent = self.sent_load(worker);

        let queued_tokens = worker.load.progress.left(sent, prefill_rate, now);
        let wait_ms = queued_tokens as f64 / prefill_rate.waiting_tokens_per_us() / 1e3;
        let tpot_ms = worker.learned.decoding.lock().token_s().unwrap_or(0.0) * 1e3;

        let of_slo = (wait_ms / self.slo.ttft_ms).max(tpot_ms / self.slo.tpot_ms);
        of_slo / pool.tuning.spillover_slo_share
    }

    /// Returns the load that all connected gateways have at a worker.
    fn sent_load(&self, worker: &Worker) -> Load {
        let peers = self.context.index.peer_load(worker.no());
        worker.local_load().plus(peers)
    }
}

/// Returns whether `worker` is the `holder` of a conversation, or can decode what that holder prefills.
fn serves_with(holder: &Worker, worker: &Worker) -> bool {
    let is_pair = holder.role() == Role::Prefill
        && worker.role() == Role::Decode
        && holder.zone_id() == worker.zone_id();
    is_pair || holder.no() == worker.no()
}
