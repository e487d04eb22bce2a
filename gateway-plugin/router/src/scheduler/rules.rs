//! The admission rules: may this request start on this worker now?
//!
//! [`Rules::check`] lists all rules. They apply alike to new requests, queued requests and retries.
//!
//! To add a rule, write a method here and call it from `check`. Nothing else has to change: if no worker passes, the
//! request is queued, and is checked again whenever it is offered a free slot. Put any parameter into
//! [`Tuning`](crate::Tuning). A rule runs under the scheduler's lock for several workers per request, so keep it cheap.

use std::time::Duration;

use super::cheap_budget::{self, CheapBudget};
use super::context::Context;
use super::kv_budget::{Cache, KvBudget};
use super::queue::{Group, Queue};
use crate::load::SlotClass;
use crate::scoring::{Scored, Selection, Wait};
use crate::workers::{Scope, Worker, WorkerNo};

/// A request is warm if its worker has cached this share of its conversation. The rest can be a long tool result.
const WARM_SHARE: f64 = 0.25;
/// The most groups of queued requests that a new request is compared with.
const GROUPS_MAX: usize = 64;

/// A request's position relative to the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Position {
    /// The request has just arrived, and would be first in the queue.
    First,
    /// The request has just arrived, and others are waiting ahead of it.
    Behind,
    /// The request is near the front of the queue, waiting for this many tokens of headroom. It may need less by now,
    /// because a request with the same prefix has started.
    Waiting { tokens: u32 },
    /// The request is queued, and its turn has come at this worker. With `has_headroom`, it was also given KV budget.
    Offered {
        worker: WorkerNo,
        has_headroom: bool,
    },
}

/// The size of a request at one worker, in tokens.
#[derive(Clone, Copy, Debug)]
pub(super) struct Footprint {
    /// The prompt without the prefix that many conversations share.
    pub(super) own: u64,
    /// The part of the prompt that the worker has not cached.
    uncached: u64,
    /// Whether the request continues a conversation that the worker has cached, and so needs no headroom.
    pub(super) is_warm: bool,
}

/// Why the KV budget lets a request start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Passage {
    Fits,
    /// The request is cheap, and takes this cost out of the [`CheapBudget`].
    Cheap {
        cost: Duration,
    },
}

/// Everything that the rules may consult about one request.
pub(super) struct Rules<'a> {
    pub(super) context: &'a Context<'a>,
    /// The request, its model and its cache lookup.
    pub(super) selection: &'a Selection<'a>,
    pub(super) position: Position,
    pub(super) queue: &'a Queue,
    pub(super) cheap_budget: &'a CheapBudget,
    /// `None` if the request is exempt from the KV budget.
    pub(super) kv_budget: Option<KvBudget<'a>>,
    /// Whether the request's tenant uses much less of the pool than the others.
    pub(super) is_light_tenant: bool,
}

impl Rules<'_> {
    /// Checks all rules for one eligible worker.
    ///
    /// # Errors
    /// What the request would have to wait for. Any rule other than the KV budget returns [`Wait::Slot`].
    pub(super) fn check(&self, candidate: &Scored) -> Result<(), Wait> {
        let worker = self.selection.workers.worker(candidate.worker);
        let footprint = self.footprint(candidate);

        // Without a limit, the request takes nothing away from those that wait.
        if self.is_unlimited(candidate) {
            let is_avoided = self.is_diverted_from(worker) || self.would_waste_retry(worker);
            return if is_avoided { Err(Wait::Slot) } else { Ok(()) };
        }

        let passage = self.pass_kv_budget(worker, footprint)?;
        let goes_first = footprint.is_warm || passage != Passage::Fits;

        let free_slots = self.context.free_slots(worker, self.slot_class(footprint));
        if free_slots == 0 {
            return Err(Wait::Slot);
        }

        // Nobody waits for a worker that is down, so yielding there would only fail the request (I11).
        let may_start = self.selection.workers.is_in_panic()
            || (self.respects_queue_order(worker, goes_first, free_slots)
                && self.respects_backoff(worker));
        if may_start { Ok(()) } else { Err(Wait::Slot) }
    }

    /// Returns whether the request must not be held back from a worker, because only a guess could justify that (I20).
    pub(super) fn is_unlimited(&self, candidate: &Scored) -> bool {
        if self.slot_class(self.footprint(candidate)) != SlotClass::StatedOnly {
            return false;
        }

        let worker = self.selection.workers.worker(candidate.worker);
        !worker.load.capacity.lock().limit.is_stated()
    }

    /// A request must not evict live conversations (I15), unless it is so small that this hardly matters.
    pub(super) fn pass_kv_budget(
        &self,
        worker: &Worker,
        footprint: Footprint,
    ) -> Result<Passage, Wait> {
        let Some(budget) = self.kv_budget else {
            return Ok(Passage::Fits);
        };
        let Some(cache) = budget.cache(worker) else {
            return Ok(Passage::Fits);
        };
        if self.fits_cache(worker, footprint, &cache) {
            return Ok(Passage::Fits);
        }

        // A warm request is held only if running requests fill the cache, and it would add all of its own tokens to them.
        let tokens = if footprint.is_warm {
            footprint.own
        } else {
            footprint.uncached
        };
        let horizon = budget.protection.horizon;
        match cheap_budget::cost(
            self.context,
            self.selection.request,
            tokens,
            &cache,
            horizon,
        ) {
            Some(cost) if !self.cheap_budget.is_exhausted(self.context.now) => {
                Ok(Passage::Cheap { cost })
            }
            Some(_) | None => Err(Wait::Headroom),
        }
    }

    /// Returns whether a request would fit into the cache, and is held only because the queue before it lacks slots.
    /// This explains a wait, and has no influence on it.
    pub(super) fn lacks_only_slots(&self, worker: &Worker, footprint: Footprint) -> bool {
        let Some(cache) = self.kv_budget.and_then(|budget| budget.cache(worker)) else {
            return true;
        };
        if footprint.own as f64 > cache.headroom {
            return false;
        }

        let load = worker
            .local_load()
            .plus(self.context.index.peer_load(worker.no()));
        load.requests >= worker.concurrency_limit() || cache.working_set < cache.headroom
    }

    fn fits_cache(&self, worker: &Worker, footprint: Footprint, cache: &Cache) -> bool {
        let was_given_headroom = self.position
            == Position::Offered {
                worker: worker.no(),
                has_headroom: true,
            };
        if was_given_headroom {
            return true;
        }

        if let Position::Waiting { tokens } = self.position {
            // The cache has shrunk, or the request was sized for a larger one. Waiting cannot free any more.
            if cache.working_set == 0.0 && f64::from(tokens) > cache.headroom {
                return true;
            }

            // A shared prefix is charged once. Its other requests follow at once, while it is still cached.
            return footprint.uncached < u64::from(tokens / 2)
                && footprint.uncached as f64 <= cache.headroom;
        }

        let is_behind =
            self.position == Position::Behind && self.waiting_groups(worker).next().is_some();
        let is_overloaded = is_behind || matches!(self.position, Position::Offered { .. });

        if footprint.is_warm {
            // Conversations grow. If the running ones fill the cache, this one would be evicted while it waits in the
            // engine. Without an overload, that wait is short, and better than giving up its place in the cache.
            let added = if is_overloaded {
                footprint.own as f64
            } else {
                0.0
            };
            return cache.pinned == 0.0
                || cache.pinned + added <= self.context.pool.tuning.pinned_share * cache.size;
        }

        let burst_headroom = if is_overloaded {
            0.0
        } else {
            cache.burst_headroom
        };
        !is_behind && footprint.uncached as f64 <= cache.headroom + burst_headroom
    }

    /// A request must not take a slot that an earlier request is waiting for (I16).
    fn respects_queue_order(&self, worker: &Worker, goes_first: bool, free_slots: u32) -> bool {
        let is_last_slot = free_slots == 1;

        match self.position {
            Position::First => true,
            Position::Behind | Position::Waiting { .. } => {
                // Requests that wait for headroom will need a slot too. Only warm and cheap requests go before them.
                let yields_to_all = is_last_slot && !goes_first;
                !self
                    .waiting_groups(worker)
                    .any(|group| yields_to_all || !group.needs_headroom)
            }
            Position::Offered {
                worker: offered, ..
            } => {
                // The peers expect this request on the offered worker, and may be taking another one's last slot.
                let peers_are_waiting = self.queue.all().len() > self.queue.own().len();
                worker.no() == offered || !(is_last_slot && peers_are_waiting)
            }
        }
    }

    /// A failing worker must not drain the queue, nor attract the new requests because it looks idle.
    fn respects_backoff(&self, worker: &Worker) -> bool {
        if self.position == Position::First {
            return !self.is_diverted_from(worker);
        }

        let tenant = self.selection.request.tenant;
        worker.takes_queued_requests(tenant.id, self.context.now)
    }

    /// Returns whether a worker's circuit breaker asks even new requests to go elsewhere.
    fn is_diverted_from(&self, worker: &Worker) -> bool {
        let scope = Scope::of(self.selection.request.tenant);
        worker.breaker.diverts_arrivals(scope, self.context.now)
            && self.context.environment.config.load().eject_outliers
    }

    /// Returns whether the request would spend one of its few retries as the trial of a worker that keeps failing.
    fn would_waste_retry(&self, worker: &Worker) -> bool {
        let scope = Scope::of(self.selection.request.tenant);
        self.selection.attempt.number > 1 && worker.breaker.is_open(scope, self.context.now)
    }

    /// Returns the groups of queued requests that wait for a worker, at any gateway.
    fn waiting_groups(&self, worker: &Worker) -> impl Iterator<Item = Group> {
        let queue = self.queue.all();
        let groups = queue
            .groups(None)
            .chain(queue.groups(Some(worker.id_hash())));

        groups
            .take(GROUPS_MAX)
            .map(|(group, _)| *group)
            .filter(move |group| {
                self.context
                    .is_awaited_by(*group, worker, self.context.pool.cache_role)
                    && self.queue.competes_for(*group, worker)
            })
    }

    /// Returns whether earlier requests wait for a slot at all of this request's workers, so that none can pass.
    pub(super) fn is_behind_at_every_worker(&self) -> bool {
        let workers = self.selection.workers;
        let mut groups = self.queue.all().groups(None).take(GROUPS_MAX);

        self.position == Position::Behind
            && !workers.is_in_panic()
            && groups.any(|(group, _)| {
                // A peer's requests may be waiting in another zone.
                let is_here = !self.context.pool.has_zones || self.queue.own().has_group(*group);
                is_here
                    && !group.needs_headroom
                    && group.target.context_tokens == 0
                    && self
                        .context
                        .fleet
                        .models()
                        .covers(group.target.scope, workers.model)
            })
    }

    /// Returns which concurrency limits apply to the request.
    pub(super) fn slot_class(&self, footprint: Footprint) -> SlotClass {
        let workers = self.selection.workers;
        let is_multi_tenant = self.selection.request.tenant.has_competitors();
        if !is_multi_tenant && !workers.model.has_learned_limits {
            return SlotClass::StatedOnly;
        }

        // The tenant limits follow the metrics, which are out of date for an unhealthy worker.
        if !is_multi_tenant || workers.is_in_panic() {
            return SlotClass::SingleTenant;
        }

        SlotClass::MultiTenant {
            skips_queue: !matches!(self.position, Position::Offered { .. }),
            may_use_reserve: self.is_light_tenant || footprint.is_warm,
        }
    }

    pub(super) fn footprint(&self, candidate: &Scored) -> Footprint {
        let query = &self.selection.query;
        let own = query.sources.tokens() - query.shared_tokens;
        let uncached = query
            .sources
            .tokens()
            .saturating_sub(candidate.cached.claimed_tokens);

        let is_cached = (uncached as f64) < (1.0 - WARM_SHARE) * own as f64;
        Footprint {
            own,
            uncached,
            is_warm: is_cached && !self.selection.request.prompt.is_first_turn,
        }
    }
}
