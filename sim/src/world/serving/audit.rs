//! Tracks what really happens to each request, so that these invariants can be checked:
//!
//! - Gateways only record cache blocks that a worker really computed (I6).
//! - KV event feeds and index lookups are accurate (I7, I8).
//! - The mesh never fails or delays a request that a worker could serve (I11).
//! - Each tenant gets its fair part of a gateway's queue, and a rejected request publishes nothing (I14).
//! - A queued request survives a short outage (I18).
//! - A request times out in the queue only after the whole queue timeout (I20).
//!
//! The checks themselves are in [`crate::check::invariants`]. Nothing is tracked when checks are disabled. `node` is
//! the index of a request's gateway, or `None` if that gateway has left the mesh and is only finishing its requests.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use covey_crdt::hash::BlockHash;
use covey_crdt::id::{Incarnation, WorkerId};
use covey_engine::BlockKey;
use covey_router::workers::Worker;
use covey_router::{Rejection, Router};

use super::super::{Checks, Violation, World};
use super::exchange::{Exchange, token_key};
use crate::check::invariants::i18_reservations::check_dropped;
use crate::check::invariants::{Published, Query, QueueOccupancy, Unrouted, check_unrouted};
use crate::scenario::{Fault, WorkerRole};
use crate::workload::{MODEL, RequestForm};

/// Number of recent requests whose chains the checks look up.
const QUERIES: usize = 4;
/// In-flight requests are considered lost if all engines have been idle for this long.
const LOST_US: u64 = 30_000_000;

/// The ground truth about requests.
#[derive(Default)]
pub(super) struct Audit {
    /// The waiting and running requests, by ID.
    requests: BTreeMap<usize, RequestState>,
    /// The number of times that a request was polled and had to wait. It orders the polls within one instant.
    polls: u64,
    /// Maps each engine block key to the hash that gateways use. Never iterated, so hash order cannot affect a run.
    pub(super) mesh_hashes: HashMap<BlockKey, BlockHash>,
    recent: VecDeque<Query>,
    /// The incarnation that each gateway last knew when it sent a request to a worker.
    incarnations: BTreeMap<(usize, WorkerId), Incarnation>,
    /// The last time during recovery that any engine had a request.
    busy_us: u64,
}

impl Audit {
    /// Returns the last incarnation that a gateway has known for a worker. A gateway can discard its replica between
    /// selecting the worker and sending the request, and then places the prompt under the incarnation from before.
    fn last_known(&mut self, node: usize, worker: &WorkerId, current: Incarnation) -> Incarnation {
        let last = self
            .incarnations
            .entry((node, worker.clone()))
            .or_insert_with(Incarnation::unknown);
        if current != Incarnation::unknown() {
            *last = current;
        }
        last.clone()
    }

    /// Forgets the state of a request.
    pub(super) fn end(&mut self, request_id: usize) {
        self.requests.remove(&request_id);
    }
}

/// The state of a request.
enum RequestState {
    /// The request is waiting at a gateway.
    Waiting {
        node: usize,
        kind: WaitList,
        /// The value of [`Audit::polls`] when the request was last polled.
        last_poll: u64,
        /// The first poll of another request after which this one was awake. That poll may have pushed it out.
        woken_by_poll: Option<u64>,
    },
    /// The request is running on a worker. `incarnation` is the worker's cache lifetime as the gateway knew it then.
    Sent {
        worker: WorkerId,
        incarnation: Incarnation,
        chain: Arc<[BlockHash]>,
        prompt_blocks: usize,
    },
}

/// Where a request waits at a gateway. Each list has a separate size limit.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WaitList {
    /// The pool's admission queue, for requests whose workers are at capacity.
    Queue,
    /// The list of requests that are waiting for a worker to appear.
    Workers,
}

/// Which waiting requests count towards the occupancy of a wait list.
#[derive(Clone, Copy)]
struct Counted {
    /// Whether to count those that were woken, but not yet polled.
    includes_woken: bool,
    /// Requests that were polled later than this are left out. See [`Audit::polls`].
    until_poll: u64,
}

impl Counted {
    const ALL: Self = Self {
        includes_woken: true,
        until_poll: u64::MAX,
    };
    const ASLEEP: Self = Self {
        includes_woken: false,
        ..Self::ALL
    };
}

impl World {
    /// Returns a gateway's router, or `None` if it has no router or checks are disabled.
    fn audited_router(&self, node: usize) -> Option<&Router> {
        if self.options.checks == Checks::Off {
            return None;
        }
        Some(&self.slots[node].gateway.as_ref()?.router)
    }

    fn requested_model(&self, request_id: usize) -> &str {
        let service = self
            .service
            .as_ref()
            .expect("the plan should serve requests");
        &service
            .clients
            .plan(&service.in_flight[&request_id].sent)
            .model
    }

    /// Returns what a gateway's router has published to the mesh, or `None` if the gateway is not audited.
    pub(super) fn published(&self, node: usize) -> Option<Published> {
        let router = self.audited_router(node)?;
        Some(Published {
            placements: router.link().placements(),
            pending: router.pending_prompts().current,
        })
    }

    /// Records that a request has to wait at its gateway, and checks that its tenant was entitled to the queue space.
    pub(super) fn audit_waiting(&mut self, request_id: usize, node: usize) {
        let Some(router) = self.audited_router(node) else {
            return;
        };

        let snapshot = router.fleet_snapshot();
        let model = snapshot
            .models()
            .find(Some(self.requested_model(request_id)));
        let exchange = self.serving().in_flight[&request_id].exchange.as_ref();
        let needs_headroom = model.is_some_and(|model| model.pool().waiting_for_headroom() > 0);

        // The occupancy excludes this request.
        let [queue, workers] = self.occupancy(request_id, node, router, Counted::ASLEEP);
        let with_woken = self.occupancy(request_id, node, router, Counted::ALL);
        let (kind, occupancy) = if exchange.is_some_and(Exchange::is_queued) {
            (WaitList::Queue, queue)
        } else {
            self.check_first_attempt(request_id, node, Unrouted::Delayed);
            (WaitList::Workers, workers)
        };

        // Only check new entries.
        if let Some(RequestState::Waiting { kind: previous, .. }) =
            self.record_poll(request_id, node, kind)
            && previous == kind
        {
            return;
        }
        // A retry returns to the place that it had before.
        if self.serving().in_flight[&request_id].awaits_first_attempt() {
            let violations =
                occupancy.check_granted(with_woken[kind as usize], self.slots[node].name.as_str());
            self.outcome.violations.extend(violations);
        }

        if kind == WaitList::Queue {
            self.increment_counter("request-queued");
            if needs_headroom {
                self.increment_counter("room-awaited");
            }

            // A tenant with nothing queued got in, although other tenants have filled half of the queue.
            if occupancy.occupied_by_tenant == 0 && 2 * occupancy.occupied >= occupancy.limit {
                self.increment_counter("key-passed-flood");
            }
        }
    }

    /// Records that a polled request waits, and which other requests are now awake. Returns its previous state.
    fn record_poll(
        &mut self,
        request_id: usize,
        node: usize,
        kind: WaitList,
    ) -> Option<RequestState> {
        let service = self.service();
        let audit = &mut service.audit;
        audit.polls += 1;

        for (other, state) in &mut audit.requests {
            if let RequestState::Waiting { woken_by_poll, .. } = state
                && let Some(exchange) = &service.in_flight[other].exchange
                && exchange.is_woken()
            {
                woken_by_poll.get_or_insert(audit.polls);
            }
        }

        let state = RequestState::Waiting {
            node,
            kind,
            last_poll: audit.polls,
            woken_by_poll: None,
        };
        audit.requests.insert(request_id, state)
    }

    /// Checks a request's removal from a wait list. The request only learns of it when it is polled, so the requests
    /// that have joined the list since it was woken do not count, unless it was awake before they pushed it out.
    fn check_pushed_out(
        &self,
        request_id: usize,
        node: usize,
        router: &Router,
        kind: WaitList,
    ) -> Option<Violation> {
        let until_poll = match self.serving().audit.requests.get(&request_id) {
            Some(RequestState::Waiting {
                woken_by_poll: Some(poll),
                ..
            }) => *poll,
            Some(_) | None => u64::MAX,
        };

        let check_until = |until_poll| {
            let occupancy = self.contested_occupancy(request_id, node, router, until_poll);
            occupancy[kind as usize].check_pushed_out(self.slots[node].name.as_str())
        };
        check_until(until_poll).and(check_until(u64::MAX))
    }

    /// Like [`Self::occupancy`] for all requests up to a poll, but finds the heaviest tenant among those asleep.
    ///
    /// A woken request that waited for a cold start occupies its place until it is polled, but cannot be pushed out.
    fn contested_occupancy(
        &self,
        request_id: usize,
        node: usize,
        router: &Router,
        until_poll: u64,
    ) -> [QueueOccupancy; 2] {
        let count = |includes_woken| {
            let counted = Counted {
                includes_woken,
                until_poll,
            };
            self.occupancy(request_id, node, router, counted)
        };

        let mut occupancy = count(true);
        for (list, asleep) in occupancy.iter_mut().zip(count(false)) {
            list.occupied_by_heaviest = asleep.occupied_by_heaviest;
            list.occupied_by_heaviest_sibling = asleep.occupied_by_heaviest_sibling;
        }
        occupancy
    }

    /// Checks that the router had a valid reason to reject a request.
    pub(super) fn audit_unrouted(&mut self, request_id: usize, node: usize, rejection: &Rejection) {
        let Some(router) = self.audited_router(node) else {
            return;
        };

        if *rejection == Rejection::QueueFull {
            let occupancy = self.contested_occupancy(request_id, node, router, u64::MAX);
            let check_pushed_out = |kind| self.check_pushed_out(request_id, node, router, kind);

            let name = self.slots[node].name.as_str();
            let state = self.serving().audit.requests.get(&request_id);
            let (violation, counter) = match state {
                Some(RequestState::Waiting {
                    kind: WaitList::Queue,
                    ..
                }) => (check_pushed_out(WaitList::Queue), "request-pushed-out"),
                Some(_) | None => (
                    QueueOccupancy::check_refused(&occupancy, name),
                    "queue-full",
                ),
            };
            self.outcome.violations.extend(violation);
            self.increment_counter(counter);
        }

        let rejected = self.describe_rejection(request_id, rejection);
        if *rejection == Rejection::QueueTimeout {
            self.outcome.violations.extend(rejected.check());
        }

        if matches!(rejection, Rejection::NoWorker(_)) && self.is_queued_first_attempt(request_id) {
            let violation = check_dropped(self.slots[node].name.as_str(), rejected.waited);
            self.outcome.violations.extend(violation);
        }

        self.check_first_attempt(request_id, node, Unrouted::Rejected(rejection));
    }

    /// Returns whether a request was last seen in the queue, and has never had a worker.
    fn is_queued_first_attempt(&self, request_id: usize) -> bool {
        let service = self.serving();
        let exchange = service.in_flight[&request_id].exchange.as_ref();
        let state = service.audit.requests.get(&request_id);

        exchange.is_some_and(Exchange::is_first_attempt)
            && matches!(
                state,
                Some(RequestState::Waiting {
                    kind: WaitList::Queue,
                    ..
                })
            )
    }

    /// Checks that a request rejected by its worker published nothing to the mesh (I14). `before` is what the router
    /// had published before it selected the worker.
    pub(super) fn audit_rejected(
        &mut self,
        request_id: usize,
        node: usize,
        before: Option<Published>,
    ) {
        if let (Some(mut before), Some(after)) = (before, self.published(node)) {
            // The freed slot may have gone to queued requests, whose prompts are announced at once.
            before.pending += self.serving().woken.lock().len();
            let violations = before.check_rejected(after, self.slots[node].name.as_str());
            self.outcome.violations.extend(violations);
            self.increment_counter("request-rejected");
            self.service().audit.end(request_id);
        }
    }

    /// Remembers how gateways hash a request's blocks, so that feeds can be compared with the engine's cache. Call this
    /// before submitting the request: an engine can cache one sequence's blocks, and then refuse the next sequence.
    pub(super) fn audit_blocks(&mut self, request_id: usize) {
        if self.options.checks == Checks::Off || self.feeds.is_none() {
            return;
        }

        let service = self.service();
        let request = &service.in_flight[&request_id];
        let model = &service.clients.plan(&request.sent).model;
        let block_tokens = service.clients.block_tokens;
        let key = token_key(model, block_tokens, &request.job.token_ids());

        let blocks = request.job.chain(block_tokens);
        let keys = blocks.iter().map(|block| block.key);
        service
            .audit
            .mesh_hashes
            .extend(keys.zip(key.chain().iter().copied()));
    }

    /// Records that an engine accepted a request, along with the blocks that the engine will compute for it.
    pub(super) fn audit_sent(&mut self, request_id: usize, node: usize, worker: usize) {
        if self.options.checks == Checks::Off {
            return;
        }
        self.count_request_kind(request_id);

        let role = self.service().group(worker).role;
        let worker = self.worker_ids.get(worker);
        let router = self.audited_router(node);
        let incarnation = router.map(|router| router.link().incarnation(&worker));

        let service = self.service();
        let request = &service.in_flight[&request_id];
        let audit = &mut service.audit;
        let Some(exchange) = &request.exchange else {
            return;
        };

        // Keep the request as a query for the lookup checks.
        let key = exchange.key();
        audit
            .recent
            .push_front((Arc::clone(key.keyspace()), exchange.chain().to_vec()));
        audit.recent.truncate(QUERIES);

        // A prefill worker does not compute the response, and gateways record no placements for decode workers.
        let chain = match role {
            WorkerRole::Both => exchange.chain(),
            WorkerRole::Prefill => Arc::clone(key.chain()),
            WorkerRole::Decode => return audit.end(request_id),
        };

        if let Some(current) = incarnation {
            let incarnation = audit.last_known(node, &worker, current);
            let state = RequestState::Sent {
                worker,
                incarnation,
                chain,
                prompt_blocks: key.chain().len(),
            };
            audit.requests.insert(request_id, state);
        }
    }

    /// Counts the less common request types, to record that the run exercised them.
    fn count_request_kind(&mut self, request_id: usize) {
        let service = self.service();
        let sent = &service.in_flight[&request_id].sent;
        let plan = service.clients.plan(sent);
        let counters = [
            plan.bytes_per_token.map(|_| "request-text"),
            (!sent.is_stream).then_some("request-non-streaming"),
            (plan.model != MODEL).then_some("request-second-pool"),
            plan.adapter.is_some().then_some("request-adapter"),
            match plan.form {
                RequestForm::Plain => None,
                RequestForm::Sequences(_) => Some("request-sequences"),
                RequestForm::IgnoredSequences(_) => Some("request-ignored-sequences"),
                RequestForm::IgnoredText(_) => Some("request-ignored-text"),
                RequestForm::Computation => Some("request-computation"),
                RequestForm::Failing => Some("request-failing"),
                RequestForm::FailingRepeats(_) => Some("request-failing-repeats"),
                RequestForm::Crashing => Some("request-crashing"),
            },
        ];

        for counter in counters.into_iter().flatten() {
            self.increment_counter(counter);
        }
    }

    /// Tells the reference model that an engine computed a request's prompt, and its response if `has_response` is set.
    /// Gateways may only record these blocks as cached (I6).
    pub(super) fn audit_computed(&mut self, request_id: usize, has_response: bool) {
        let Some(service) = &self.service else { return };
        if let Some(RequestState::Sent {
            worker,
            incarnation,
            chain,
            prompt_blocks,
        }) = service.audit.requests.get(&request_id)
        {
            let prompt = &chain[..*prompt_blocks];
            let computed = if has_response { &chain[..] } else { prompt };
            self.oracle.accept(worker, incarnation, computed);
        }
    }

    /// Returns the occupancy of a gateway's two wait lists, indexed by [`WaitList`] and excluding the given request.
    /// `occupied` counts all requests, and `own` counts those from the same tenant.
    fn occupancy(
        &self,
        request_id: usize,
        node: usize,
        router: &Router,
        counted: Counted,
    ) -> [QueueOccupancy; 2] {
        let service = self
            .service
            .as_ref()
            .expect("the plan should serve requests");
        let config = router.config();

        let mut occupancy = [QueueOccupancy {
            limit: config.waiting_max,
            reserves_entries: false,
            occupied: 0,
            occupied_by_tenant: 0,
            occupied_by_named_tenant: 0,
            occupied_by_heaviest: 0,
            occupied_by_heaviest_sibling: 0,
        }; 2];
        let has_several_pools = router.fleet_snapshot().models().pools().len() > 1;
        occupancy[WaitList::Workers as usize].reserves_entries =
            service.clients.is_multi_tenant || has_several_pools;

        let mut entries_by_tenant = BTreeMap::new();
        let mut entries_by_name = BTreeMap::new();

        let tenant = |request_id: usize| service.in_flight[&request_id].sent.request.tenant;
        let name = |request_id: usize| {
            service
                .clients
                .named_tenant(&service.in_flight[&request_id].sent)
        };
        for (&other, request) in &service.in_flight {
            let (waiting_at, kind, last_poll) = match service.audit.requests.get(&other) {
                Some(&RequestState::Waiting {
                    node,
                    kind,
                    last_poll,
                    ..
                }) => (node, kind, last_poll),
                Some(RequestState::Sent { .. }) | None => continue,
            };

            let is_woken = request.exchange.as_ref().is_some_and(Exchange::is_woken);
            let is_counted =
                (counted.includes_woken || !is_woken) && last_poll <= counted.until_poll;
            let is_at_this_gateway = waiting_at == node;
            let is_in_same_queue = self.requested_model(other) == self.requested_model(request_id);

            let is_competitor = kind == WaitList::Workers || is_in_same_queue;
            if other == request_id || !is_at_this_gateway || !is_counted || !is_competitor {
                continue;
            }

            let is_same_tenant = tenant(other) == tenant(request_id);
            let list = &mut occupancy[kind as usize];
            list.occupied += 1;
            list.occupied_by_tenant += usize::from(is_same_tenant);

            // Only queued requests can be pushed out.
            match kind {
                WaitList::Queue if is_same_tenant => {
                    *entries_by_name.entry(name(other)).or_insert(0) += 1
                }
                WaitList::Queue => *entries_by_tenant.entry(tenant(other)).or_insert(0) += 1,
                WaitList::Workers => {}
            }
        }

        let queue = &mut occupancy[WaitList::Queue as usize];
        queue.occupied_by_named_tenant = entries_by_name.remove(&name(request_id)).unwrap_or(0);
        queue.occupied_by_heaviest_sibling = entries_by_name.into_values().max().unwrap_or(0);
        queue.occupied_by_heaviest = entries_by_tenant.into_values().max().unwrap_or(0);
        occupancy
    }

    /// Checks that a request was not delayed or rejected for lack of workers while a usable one existed (I11). Retries
    /// are exempt.
    fn check_first_attempt(&mut self, request_id: usize, node: usize, outcome: Unrouted<'_>) {
        let (Some(service), Some(router)) = (&self.service, self.audited_router(node)) else {
            return;
        };
        let exchange = service.in_flight[&request_id].exchange.as_ref();
        if !exchange.is_some_and(Exchange::is_first_attempt) {
            return;
        }

        let client = service.clients.plan(&service.in_flight[&request_id].sent);
        let is_usable = |worker: &Worker| {
            let is_described = worker
                .description()
                .models
                .iter()
                .any(|card| card.name.as_str() == client.requested_name());
            let Some(index) = self.worker_ids.number(worker.id()) else {
                return false;
            };

            let is_reachable = !self.engines[index].is_down
                && service.undisturbed_since_us(node, index) < self.now_us;
            // A worker that may still seem to be down is a last resort, and only within its concurrency limit (I18).
            let is_idle = self.attempts_on(index).next().is_none();

            is_described
                && is_reachable
                && (is_idle || self.must_know(node, index))
                && worker.spec().role.generates()
                && service.group(index).serves_all_requests_of(client)
                && self.is_in_service(index)
        };
        let usable_workers = router
            .fleet_snapshot()
            .workers()
            .filter(|worker| is_usable(worker))
            .count();
        let violations = check_unrouted(self.slots[node].name.as_str(), outcome, usable_workers);
        self.outcome.violations.extend(violations);
    }

    /// Returns whether a worker has never been removed, replaced or drained. A worker that has since returned does not
    /// count, because a gateway may not know about its return yet.
    pub(super) fn is_in_service(&self, index: usize) -> bool {
        let mut events = self.plan.events.iter();
        let was_drained = events.any(|event| {
            matches!(event.fault, Fault::Label { worker, is_set: true, .. } | Fault::Drain { worker, .. } if worker == index)
                && event.at_ms * 1_000 <= self.now_us
        });
        !was_drained && !self.engines[index].is_disturbed
    }

    /// Returns the chains of recent requests.
    pub(in crate::world) fn recent_queries(&self) -> Vec<Query> {
        let Some(service) = &self.service else {
            return Vec::new();
        };
        service.audit.recent.iter().cloned().collect()
    }

    /// Returns whether requests are still in flight during recovery. Reports a violation if they are stuck while all
    /// engines are idle.
    pub(in crate::world) fn is_draining(&mut self) -> bool {
        let Some(service) = self.service.as_mut().filter(|service| !service.is_idle()) else {
            return false;
        };

        let mut engines = service
            .servers
            .iter()
            .filter_map(|server| server.engine.as_ref());
        if service.audit.busy_us == 0 || engines.any(|engine| engine.backlog().requests > 0) {
            service.audit.busy_us = self.now_us;
        }

        if self.now_us - service.audit.busy_us > LOST_US {
            let message = format!(
                "{} requests are stuck on idle engines",
                service.in_flight.len()
            );
            self.report_violation("I11", message);
        }
        true
    }
}
