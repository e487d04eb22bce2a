//! [`Spillover`] decides when a request may leave its gateway's zone, like Envoy's [priority
//! levels](https://www.envoyproxy.io/docs/envoy/latest/intro/arch_overview/upstream/load_balancing/priority).
//!
//! - A new conversation leaves if it would have to queue, or if every local worker is *saturated*: full, or about to miss
//!   the SLO. It goes only to a remote worker that has *room*. The gap between these two levels keeps equally busy zones
//!   from trading requests.
//! - After a local worker has failed a request, its retry leaves too, if a remote worker has room. The rest of the zone
//!   may be just as overloaded or broken, and a request has only a few attempts.
//! - A queued request may take any remote worker that has room. After [`HOME_WAIT`], it may also take a busier one,
//!   unless a request of the same or a higher rank waits in that worker's zone. Priorities and fair shares thus
//!   remain mesh-wide (I16), while equal requests wait at home.
//!
//! None of this applies to a follow-up that goes to its cached conversation, or if no local worker is eligible. The
//! scorer handles those cases.

use std::time::Duration;

use covey_mesh::input::Load;

use super::context::Context;
use super::entry::Entry;
use super::horizon::ReuseHorizon;
use super::kv_budget::KvBudget;
use super::queue::{Queue, Ticket};
use crate::config::Role;
use crate::scoring::{Scored, Selection, Workers as _, rotated};
use crate::slo::Slo;
use crate::workers::Worker;

/// How long a request waits for its own zone before it takes remote capacity that is merely free.
const HOME_WAIT: Duration = Duration::from_secs(1);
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
        let local = rotated(workers.preferred(), workers.needs.random)
            .filter(|worker| workers.is_eligible(*worker))
            .take(EXAMINED_MAX);

        // The latency of the fastest local worker that is not full.
        let mut local_latency = f64::INFINITY;
        for worker in local.map(|worker| workers.worker(worker)) {
            if self.utilization(worker) < 1.0 {
                local_latency = local_latency.min(self.relative_latency(worker));
            }
            if local_latency < 1.0 {
                return None;
            }
        }

        // A zone that is only slow gains nothing from a remote worker that is almost as slow.
        let latency_max = self.context.pool.tuning.spillover_utilization * local_latency;
        self.find_remote(selection, |remote| {
            let is_faster = self.relative_latency(workers.worker(remote.worker)) < latency_max;
            is_faster && remote.score < best.score && accepts(remote)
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

    /// Returns whether a worker has clearly more room than a full one.
    fn has_room(&self, worker: &Worker) -> bool {
        self.utilization(worker) < self.context.pool.tuning.spillover_utilization
    }

    /// Returns a test for the workers of any role that a queued request may start on right now.
    pub(super) fn queued_filter<'b>(
        &'b self,
        queue: &'b Queue,
        ticket: Ticket,
        entry: &'b Entry,
    ) -> impl Fn(&Worker) -> bool + 'b {
        let context = self.context;
        let is_eligible = entry.worker_filter(context);
        let prefers_local = self.prefers_local(entry, &is_eligible);
        let holder = entry.hold.holder.and_then(|no| context.fleet.worker(no));
        let has_waited = context.now >= entry.joined_at + HOME_WAIT;

        move |worker| {
            if !is_eligible(worker) || !worker.takes_queued_requests(ticket.key, context.now) {
                return false;
            }
            if !prefers_local || !worker.is_remote() {
                return true;
            }

            let goes_first = || queue.outranks_zone(&ticket, worker, |id| context.usage(id));
            holder.is_some_and(|holder| serves_with(holder, worker))
                || self.has_room(worker)
                || (has_waited && goes_first())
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

    /// Returns the share of a worker's slots or of its KV budget that is in use, whichever is higher. At 1, it is full.
    fn utilization(&self, worker: &Worker) -> f64 {
        let Context { pool, now, .. } = *self.context;
        let sent = self.sent_load(worker);
        let external = worker
            .load
            .external(sent.queued_tokens, &pool.state.prefill_rate, now);

        let slots = worker.slots().unwrap_or_else(|| worker.concurrency_limit());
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
