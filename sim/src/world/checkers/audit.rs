//! [`Audit`] tracks what really happens to each request, so that these invariants can be checked:
//!
//! - Gateways only record cache blocks that a worker really computed (I6).
//! - KV event feeds and index lookups are accurate (I7, I8).
//! - The mesh never fails or delays a request that a worker could serve (I11).
//! - Each tenant gets its fair part of a gateway's queue, and a rejected request publishes nothing (I14).
//! - A queued request survives a short outage (I18).
//! - A request times out in the queue only after the whole queue timeout (I20).

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use covey_crdt::hash::BlockHash;
use covey_crdt::id::{Incarnation, WorkerId};
use covey_router::workers::Worker;
use covey_router::{Rejection, Router};

use super::rejections;
use super::scene::RequestScene;
use super::stability::Stability;
use crate::check::invariants::i18_reservations::check_dropped;
use crate::check::invariants::{Query, QueueOccupancy, Unrouted, Violation, check_unrouted};
use crate::scenario::WorkerRole;
use crate::world::findings::Findings;
use crate::world::traffic::Service;

/// Number of recent requests whose chains the checks look up.
const QUERIES: usize = 4;
/// In-flight requests are considered lost if all engines have been idle for this long.
const LOST_US: u64 = 30_000_000;

/// The ground truth about requests.
#[derive(Default)]
pub(crate) struct Audit {
    /// The chains of the latest requests.
    pub(crate) recent: VecDeque<Query>,
    /// The requests that wait at a gateway, by ID.
    waiting: BTreeMap<usize, Waiting>,
    /// The requests that are running on a worker, by ID.
    running: BTreeMap<usize, Running>,
    /// The number of times that a request was polled and had to wait. It orders the polls within one instant.
    polls: u64,
    /// The incarnation that each gateway last knew when it sent a request to a worker.
    incarnations: BTreeMap<(usize, WorkerId), Incarnation>,
    /// The last time during recovery that any engine had a request.
    busy_us: u64,
}

/// A request under audit, with the router of its gateway and the state of the run around it.
#[derive(Clone, Copy)]
pub(crate) struct Audited<'a> {
    scene: RequestScene<'a>,
    stability: &'a Stability,
    id: usize,
    router: &'a Router,
}

impl<'a> Audited<'a> {
    /// Returns `None` if the request's gateway has no router, or if checks are disabled.
    pub(crate) fn new(
        scene: RequestScene<'a>,
        stability: &'a Stability,
        id: usize,
    ) -> Option<Self> {
        let router = scene.audited_router(id)?;
        Some(Self {
            scene,
            stability,
            id,
            router,
        })
    }
}

struct Waiting {
    list: WaitList,
    /// The value of [`Audit::polls`] when the request was last polled.
    last_poll: u64,
    /// The first poll of another request after which this one was awake. That poll may have pushed it out.
    woken_by_poll: Option<u64>,
}

struct Running {
    worker: WorkerId,
    /// The worker's cache lifetime, as the gateway knew it when it sent the request.
    incarnation: Incarnation,
    chain: Arc<[BlockHash]>,
    prompt_blocks: usize,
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

impl Audit {
    /// Forgets the state of a request.
    pub(crate) fn end(&mut self, id: usize) {
        self.waiting.remove(&id);
        self.running.remove(&id);
    }

    /// Records that a request has to wait at its gateway, and checks that its tenant was entitled to the queue space.
    pub(crate) fn on_wait(&mut self, audited: Audited) -> Findings {
        let Audited { scene, id, .. } = audited;
        let request = &scene.service[id];
        let mut findings = Findings::default();
        let list = if request.is_queued() {
            WaitList::Queue
        } else {
            findings.add(check_first_attempt(audited, Unrouted::Delayed));
            WaitList::Workers
        };

        // Only check new entries.
        let previous = self.record_poll(scene.service, id, list);
        if previous.is_some_and(|previous| previous.list == list) {
            return findings;
        }

        // A retry returns to the place that it had before.
        let occupancy = self.occupancy(audited, Counted::ASLEEP)[list as usize];
        if request.awaits_first_attempt() {
            let with_woken = self.occupancy(audited, Counted::ALL)[list as usize];
            findings.add(occupancy.check_granted(with_woken, scene.gateway_name(id)));
        }

        if list == WaitList::Queue {
            let snapshot = audited.router.fleet_snapshot();
            let client = scene.service.client(id);
            let model = snapshot.models().find(Some(&client.model));
            let needs_headroom = model.is_some_and(|model| model.pool().waiting_for_headroom() > 0);
            // A tenant with nothing queued got in, although other tenants have filled half of the queue.
            let passed_flood =
                occupancy.occupied_by_tenant == 0 && 2 * occupancy.occupied >= occupancy.limit;

            findings.situations.push("request-queued");
            findings.count_if(needs_headroom, "room-awaited");
            findings.count_if(passed_flood, "key-passed-flood");
        }
        findings
    }

    /// Records that a polled request waits, and which other requests are now awake. Returns its previous state.
    fn record_poll(&mut self, service: &Service, id: usize, list: WaitList) -> Option<Waiting> {
        self.polls += 1;
        for (other, waiting) in &mut self.waiting {
            if service[*other].is_woken() {
                waiting.woken_by_poll.get_or_insert(self.polls);
            }
        }

        let waiting = Waiting {
            list,
            last_poll: self.polls,
            woken_by_poll: None,
        };
        self.running.remove(&id);
        self.waiting.insert(id, waiting)
    }

    /// Checks that the router had a valid reason to reject a request.
    pub(crate) fn on_rejection(&self, audited: Audited, rejection: &Rejection) -> Findings {
        let Audited { scene, id, .. } = audited;
        let name = scene.gateway_name(id);
        let waiting = self.waiting.get(&id);
        let queued = waiting.filter(|waiting| waiting.list == WaitList::Queue);
        let occupancy_until = |poll| self.contested_occupancy(audited, poll);
        let rejected = rejections::describe(scene, id, rejection);
        let mut findings = Findings::default();

        match (rejection, queued) {
            // The request only learns of its removal when it is polled, so the requests that have joined the queue since it
            // was woken do not count, unless it was awake before they pushed it out.
            (Rejection::QueueFull, Some(queued)) => {
                let check_until =
                    |poll| occupancy_until(poll)[WaitList::Queue as usize].check_pushed_out(name);
                let when_woken = check_until(queued.woken_by_poll.unwrap_or(u64::MAX));
                findings.add(when_woken.and(check_until(u64::MAX)));
                findings.situations.push("request-pushed-out");
            }
            (Rejection::QueueFull, None) => {
                let occupancy = occupancy_until(u64::MAX);
                findings.add(QueueOccupancy::check_refused(&occupancy, name));
                findings.situations.push("queue-full");
            }
            (Rejection::QueueTimeout, _) => findings.add(rejected.check()),
            (Rejection::NoWorker(_), Some(_)) if scene.service[id].is_first_attempt() => {
                findings.add(check_dropped(name, rejected.waited));
            }
            _ => {}
        }

        findings.add(check_first_attempt(audited, Unrouted::Rejected(rejection)));
        findings
    }

    /// Records that an engine accepted a request, along with the blocks that the engine will compute for it.
    pub(crate) fn on_sent(&mut self, audited: Audited, worker: usize) {
        let Audited { scene, id, .. } = audited;
        let request = &scene.service[id];
        let Some(exchange) = &request.exchange else {
            return;
        };
        self.end(id);

        // Keep the request as a query for the lookup checks.
        let key = exchange.key();
        self.recent
            .push_front((Arc::clone(key.keyspace()), exchange.chain().to_vec()));
        self.recent.truncate(QUERIES);

        // A prefill worker does not compute the response, and gateways record no placements for decode workers.
        let chain = match scene.fleet.group(worker).role {
            WorkerRole::Both => exchange.chain(),
            WorkerRole::Prefill => Arc::clone(key.chain()),
            WorkerRole::Decode => return,
        };

        let worker = scene.fleet.ids.get(worker);
        let incarnation = audited.router.link().incarnation(&worker);
        let running = Running {
            incarnation: self.last_known(request.gateway, &worker, incarnation),
            worker,
            chain,
            prompt_blocks: key.chain().len(),
        };
        self.running.insert(id, running);
    }

    /// Returns the last incarnation that a gateway has known for a worker. A gateway can discard its replica between
    /// selecting the worker and sending the request, and then places the prompt under the incarnation from before.
    fn last_known(
        &mut self,
        gateway: usize,
        worker: &WorkerId,
        current: Incarnation,
    ) -> Incarnation {
        let last = self
            .incarnations
            .entry((gateway, worker.clone()))
            .or_insert_with(Incarnation::unknown);
        if current != Incarnation::unknown() {
            *last = current;
        }
        last.clone()
    }

    /// Returns the blocks that an engine has computed for a request: its prompt, and its response if `has_response` is set.
    /// Gateways may only record these blocks as cached (I6).
    pub(crate) fn computed(
        &self,
        id: usize,
        has_response: bool,
    ) -> Option<(&WorkerId, &Incarnation, &[BlockHash])> {
        let running = self.running.get(&id)?;
        let blocks = if has_response {
            running.chain.len()
        } else {
            running.prompt_blocks
        };
        Some((
            &running.worker,
            &running.incarnation,
            &running.chain[..blocks],
        ))
    }

    /// Checks that the requests in flight during recovery are not stuck while all engines are idle.
    pub(crate) fn check_progress(&mut self, now_us: u64, service: &Service) -> Option<Violation> {
        let mut engines = service
            .engines
            .iter()
            .filter_map(|server| server.engine.as_ref());
        if self.busy_us == 0 || engines.any(|engine| engine.backlog().requests > 0) {
            self.busy_us = now_us;
        }

        let stuck = service.in_flight.len();
        let message = format!("{stuck} requests are stuck on idle engines");
        (now_us - self.busy_us > LOST_US).then(|| Violation::new("I11", message))
    }

    /// Like [`Self::occupancy`] for all requests up to a poll, but finds the heaviest tenant among those asleep.
    ///
    /// A woken request that waited for a cold start occupies its place until it is polled, but cannot be pushed out.
    fn contested_occupancy(&self, audited: Audited, until_poll: u64) -> [QueueOccupancy; 2] {
        let count = |includes_woken| {
            let counted = Counted {
                includes_woken,
                until_poll,
            };
            self.occupancy(audited, counted)
        };

        let mut occupancy = count(true);
        for (list, asleep) in occupancy.iter_mut().zip(count(false)) {
            list.occupied_by_heaviest = asleep.occupied_by_heaviest;
            list.occupied_by_heaviest_sibling = asleep.occupied_by_heaviest_sibling;
        }
        occupancy
    }

    /// Returns the occupancy of the two wait lists at a request's gateway, without that request. It is indexed by [`WaitList`].
    fn occupancy(&self, audited: Audited, counted: Counted) -> [QueueOccupancy; 2] {
        let Audited { id, router, .. } = audited;
        let service = audited.scene.service;
        let mut occupancy = [QueueOccupancy {
            limit: router.config().waiting_max,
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

        let request = &service[id];
        for (&other_id, waiting) in &self.waiting {
            let other = &service[other_id];
            let is_counted = (counted.includes_woken || !other.is_woken())
                && waiting.last_poll <= counted.until_poll;
            let is_competitor = waiting.list == WaitList::Workers
                || service.client(other_id).model == service.client(id).model;
            if other_id == id || other.gateway != request.gateway || !is_counted || !is_competitor {
                continue;
            }

            let tenant = other.sent.request.tenant;
            let is_same_tenant = tenant == request.sent.request.tenant;
            let list = &mut occupancy[waiting.list as usize];
            list.occupied += 1;
            list.occupied_by_tenant += usize::from(is_same_tenant);

            // Only queued requests can be pushed out.
            let name = service.clients.named_tenant(&other.sent);
            match waiting.list {
                WaitList::Queue if is_same_tenant => *entries_by_name.entry(name).or_insert(0) += 1,
                WaitList::Queue => *entries_by_tenant.entry(tenant).or_insert(0) += 1,
                WaitList::Workers => {}
            }
        }

        let name = service.clients.named_tenant(&request.sent);
        let queue = &mut occupancy[WaitList::Queue as usize];
        queue.occupied_by_named_tenant = entries_by_name.remove(&name).unwrap_or(0);
        queue.occupied_by_heaviest_sibling = entries_by_name.into_values().max().unwrap_or(0);
        queue.occupied_by_heaviest = entries_by_tenant.into_values().max().unwrap_or(0);
        occupancy
    }
}

/// Checks that a request was not delayed or rejected for lack of workers while a usable one existed (I11). Retries are exempt.
fn check_first_attempt(audited: Audited, outcome: Unrouted) -> Option<Violation> {
    let Audited { scene, id, .. } = audited;
    let request = &scene.service[id];
    if !request.is_first_attempt() {
        return None;
    }

    let client = scene.service.client(id);
    let is_usable = |worker: &Worker| {
        let description = worker.description();
        let mut cards = description.models.iter();
        let is_described = cards.any(|card| card.name.as_str() == client.requested_name());
        let Some(index) = scene.fleet.ids.number(worker.id()) else {
            return false;
        };

        let is_reachable = !scene.fleet[index].is_down
            && scene.undisturbed_since_us(request.gateway, index) < scene.timeline.now_us;
        // A worker that may still seem to be down is a last resort, and only within its concurrency limit (I18).
        let is_idle = scene.attempts_on(index).next().is_none();

        is_described
            && is_reachable
            && (is_idle || audited.stability.must_know(scene, request.gateway, index))
            && worker.spec().role.generates()
            && scene.fleet.group(index).serves_all_requests_of(client)
            && scene.is_in_service(index)
    };

    let snapshot = audited.router.fleet_snapshot();
    let usable_workers = snapshot.workers().filter(|worker| is_usable(worker));
    check_unrouted(scene.gateway_name(id), outcome, usable_workers.count())
}
