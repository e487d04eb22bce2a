//! A [`Grant`] is the scheduler's permission to start an attempt. It carries a [`Reservation`] at the selected worker.

use std::sync::Arc;

use covey_crdt::id::Incarnation;
use covey_mesh::input::Load;
use covey_prompt::{Request, Work};

use super::context::Context;
use super::horizon::ReuseSample;
use crate::clock::Instant;
use crate::config::Role;
use crate::load::{ReservationId, SlotClass};
use crate::scoring::{Attempt, Comparison, Decision, Moment, PendingId, has_exact_feed};
use crate::workers::{Model, Pool, Scope, Worker};

/// Capacity at a worker. Dropping the reservation returns the capacity, so it cannot leak.
#[derive(Debug)]
pub(crate) struct Reservation {
    worker: Arc<Worker>,
    pub(super) id: ReservationId,
    /// The prompt tokens that the worker is expected to compute.
    pub(crate) uncached_tokens: u64,
    /// The length of the engine's queue when the attempt started, as a multiple of its slots.
    pub(crate) excess: f64,
}

impl Reservation {
    pub(super) const fn worker(&self) -> &Arc<Worker> {
        &self.worker
    }

    /// Records that the attempt has produced its first token.
    pub(crate) fn on_first_token(&self, now: Instant) {
        let mut capacity = self.worker.load.capacity.lock();
        capacity.reservations.on_first_token(self.id, now);
    }

    /// Stops counting the prompt as waiting for prefill. Returns the reservation's load before this change.
    pub(crate) fn end_prefill(&self) -> Load {
        self.worker
            .load
            .capacity
            .lock()
            .reservations
            .end_prefill(self.id)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.worker
            .load
            .capacity
            .lock()
            .reservations
            .remove(self.id);
    }
}

/// An attempt that may start. The request turns it into a [`Lease`](crate::Lease) outside the scheduler's lock.
pub(crate) struct Grant {
    pub(crate) worker: Arc<Worker>,
    /// The worker's incarnation when it was selected. If the engine restarts, the attempt's placement is discarded.
    pub(crate) incarnation: Incarnation,
    pub(crate) pool: Arc<Pool>,
    pub(crate) decision: Arc<Decision>,
    /// `None` for a request that does not run the model.
    pub(crate) reservation: Option<Reservation>,
    pub(crate) pending: Option<PendingId>,
    /// Whether the prompt was looked up in KV events that showed the worker's whole cache.
    pub(crate) had_exact_events: bool,
    /// What the attempt has added to the estimate of the reuse horizon.
    pub(crate) reuse: Option<ReuseSample>,
    /// The grant for a separate prefill worker.
    pub(crate) prefill: Option<Box<Self>>,
}

impl Grant {
    /// Creates a grant that holds no capacity yet.
    pub(super) fn new(context: &Context<'_>, worker: &Arc<Worker>, decision: Decision) -> Self {
        let record = context.index.record(worker);
        let had_exact_events = decision.check.is_some()
            && decision.outcome.is_of_lookup()
            && decision.prediction.stored.unknown.is_none()
            && has_exact_feed(worker, context.pool, context.index);

        Self {
            worker: Arc::clone(worker),
            incarnation: record
                .map_or_else(Incarnation::unknown, |record| record.incarnation.clone()),
            pool: Arc::clone(context.pool),
            decision: Arc::new(decision),
            reservation: None,
            pending: None,
            had_exact_events,
            reuse: None,
            prefill: None,
        }
    }

    /// Starts an attempt at a worker that the driver has chosen. The driver sends the request there in any case, so
    /// neither the worker's eligibility nor its limits are checked.
    pub(crate) fn imposed(
        context: &Context<'_>,
        model: &Model,
        request: &Request,
        worker: &Arc<Worker>,
        attempt: &Attempt<'_>,
    ) -> Self {
        let comparison = Comparison {
            scorer: &context.environment.scorer,
            fleet: context.fleet,
            index: context.index,
            is_stale: context.is_stale,
            model,
            request,
            attempt,
            offered: None,
            moment: Moment {
                now: context.now,
                random: context.now.as_micros(),
            },
            turn: 0,
        };
        let mut grant = Self::new(context, worker, comparison.assess(worker.no()));

        let is_reserved = grant.reserve(context, model, request, None);
        assert!(is_reserved, "a reservation without limits should succeed");
        grant.announce(context, request);
        grant
    }

    /// Reserves capacity within the limits of `class`, or regardless of any limit for `None`. Returns `false` if the
    /// worker is full, which happens if another pool has just taken its last slot.
    #[must_use]
    pub(super) fn reserve(
        &mut self,
        context: &Context<'_>,
        model: &Model,
        request: &Request,
        class: Option<SlotClass>,
    ) -> bool {
        // Such a request takes no slot, and must not make an idle engine look stalled.
        if request.work == Work::Information {
            return true;
        }

        let worker = &self.worker;
        let card = model.card();
        let adapter = card.is_adapter.then_some(&card.name);
        let estimate = self.estimate_load(request);
        let query = class.map(|class| context.slot_query(worker, class));
        let peers = context.index.peer_load(worker.no());

        let mut capacity = worker.load.capacity.lock();
        if query.is_some_and(|query| capacity.free_slots(query) == 0) {
            return false;
        }
        let before = capacity.reservations.total().plus(peers);
        let id = capacity.reserve(estimate, adapter.cloned(), context.now);
        // Engines split embedding batches and parallel samples into several requests, which could look like other clients'.
        if request.api.is_none() || estimate.requests > capacity.limit.get() / 2 {
            capacity.forget_external_load();
        }
        let after = capacity.reservations.total().plus(peers);
        let counted = Load {
            requests: after.requests.saturating_sub(before.requests),
            ..estimate
        };
        let excess = capacity.excess(before, counted, context.now);
        drop(capacity);
        context.pool.state.record_start(excess > 0.0);

        self.reservation = Some(Reservation {
            worker: Arc::clone(worker),
            id,
            uncached_tokens: estimate.queued_tokens,
            excess,
        });
        worker.load.progress.added(
            before,
            estimate,
            &context.pool.state.prefill_rate,
            context.now,
        );
        worker.record_load(after, context.now);
        true
    }

    fn estimate_load(&self, request: &Request) -> Load {
        let decision = &self.decision;
        let generates = decision.role.generates();

        // Engines run each sequence as a request of its own, but compute the prompt once.
        let sequences = if generates {
            request.sequences.max(1)
        } else {
            1
        };
        // If the estimate exceeds the context, either it is wrong or the engine will reject the request.
        let prompt_tokens = decision.prompt_tokens.min(self.worker.context_tokens());
        let cached_tokens = decision
            .prediction
            .scored_tokens
            .min(decision.prediction.claimed_tokens);
        let uncached_tokens = (decision.prompt_tokens - cached_tokens).min(prompt_tokens);

        // A new conversation that follows a request with the same prefix, such as a sibling rollout, adds only the rest.
        let mut shared_tokens = decision.shared_tokens;
        if request.prompt.is_first_turn {
            shared_tokens = shared_tokens.max(decision.prediction.pending_tokens);
        }
        let hides_first_token = generates && request.api.is_some() && !request.is_stream;

        Load {
            requests: sequences,
            queued_tokens: uncached_tokens,
            non_streaming_tokens: if hides_first_token {
                uncached_tokens
            } else {
                0
            },
            pinned_tokens: prompt_tokens.saturating_sub(shared_tokens),
        }
    }

    /// Tells the worker's circuit breaker that the attempt starts. Tells all gateways about its load, and about the part
    /// of its prompt that the worker does not have yet.
    pub(super) fn announce(&mut self, context: &Context<'_>, request: &Request) {
        let environment = context.environment;
        let scope = Scope::of(request.tenant);
        self.worker.breaker.on_start(scope, context.now);

        if self.decision.role != Role::Decode && environment.scorer.policy.uses_coverage() {
            let key = &request.prompt.key;
            let length = key.length().with_tokens(self.decision.prompt_tokens);

            // A worker keeps only the start of a prompt that exceeds its cache.
            let capacity_tokens = context
                .index
                .record(&self.worker)
                .and_then(|record| record.capacity_tokens);
            let blocks = key
                .chain()
                .len()
                .min(key.keyspace().capacity_blocks(capacity_tokens) as usize);

            self.pending = environment.scorer.pending.lock().add(
                &self.worker,
                &self.incarnation,
                request.tenant.id,
                &key.chain()[..blocks],
                |depth| length.reusable_tokens(depth) > self.decision.prediction.settled_tokens,
            );
        }

        environment.fleet.activate(&self.worker);
        environment.link.load_changed();
    }

    /// Undoes a grant whose request was cancelled before it could be sent.
    pub(super) fn revoke(mut self, context: &Context<'_>) {
        if let Some(prefill) = self.prefill.take() {
            prefill.revoke(context);
        }
        if let Some(id) = self.pending {
            context
                .environment
                .scorer
                .pending
                .lock()
                .remove(self.worker.no(), id);
        }

        drop(self);
        context.environment.link.load_changed();
    }
}
