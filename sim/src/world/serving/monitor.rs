//! Collects the ground truth for the scheduling invariants (I16 to I19), and passes it to their checkers in
//! [`crate::check::invariants`].
//!
//! Most of these invariants only apply some time after a fault. The monitor therefore tracks since when the mesh has
//! been connected, and since when each gateway (`node`) has had no trouble with each worker.

use std::collections::{BTreeMap, BTreeSet};

use covey_prompt::Tenant;
use covey_router::{Failure, RateLimits, Router};

use super::super::{Checks, World};
use super::clients::Sent;
use super::demand::Class;
use super::exchange::Exchange;
use super::requests::InFlight;
use crate::check::invariants::i16_cache_room::CacheSize;
use crate::check::invariants::i16_limits::ReferenceBucket;
use crate::check::invariants::i16_queues::{
    Circumstance, PASSED_OVER_US_MAX, QueueWait, Utilization,
};
use crate::check::invariants::i17_estimates::{CORRECTION_US, QueueProgress, RecentLoad, Size};
use crate::check::invariants::i18_reservations::{self, Grant};
use crate::check::invariants::i19_local_faults::{
    self, AGREEMENT_US, EJECTION_US_MAX, IdleWorker, UsageAgreement,
};
use crate::check::invariants::{PROPAGATION_US, Violation};
use crate::scenario::{Fault, NetworkPlan, PathFault, PathOverride, Plan, WorkerRole};
use crate::workload::RequestForm;

/// The interval between the periodic checks.
const SAMPLE_US: u64 = 100_000;
/// The time that gateways need after a fault to reconnect and exchange their load.
const RECONNECT_US: u64 = 5_000_000;
/// The longest one-way delay between zones at which the gateways must still act as one.
const ZONE_DELAY_US_MAX: u64 = 150_000;

/// The history that the scheduling invariants depend on.
#[derive(Default)]
pub(super) struct Monitor {
    /// Whether messages between running gateways arrive within [`Self::propagation_us`], except in a partition.
    has_timely_mesh: bool,
    /// The longest one-way delay between the workers' zones.
    zone_delay_us: u64,
    /// When a gateway or a link between gateways was last out of order.
    mesh_fault_us: u64,
    /// When each gateway was last stopped or suspended.
    inactive_us: BTreeMap<usize, u64>,
    /// When a gateway last had a reason to eject a worker, by gateway and worker.
    failed_us: BTreeMap<(usize, usize), u64>,
    /// When each worker was last missing from some gateway's list.
    unlisted_us: BTreeMap<usize, u64>,
    /// The workers that a gateway leaves idle while its peers cannot use them, by gateway and worker.
    idle_workers: BTreeMap<(usize, usize), IdleWorker>,
    /// The load with which peers that a gateway has never met have recently filled a worker, by gateway and worker.
    external_loads: BTreeMap<(usize, usize), ExternalLoad>,
    /// When each worker last had a request.
    busy_us: BTreeMap<usize, u64>,
    engine_loads: BTreeMap<usize, RecentLoad>,
    engine_queues: BTreeMap<usize, QueueProgress>,
    utilizations: BTreeMap<usize, Utilization>,
    /// When each worker last had a request that looks larger than it is.
    misled_us: BTreeMap<usize, u64>,
    /// The queued requests that no worker has received yet, by ID.
    queued: BTreeMap<usize, Queued>,
    /// The tenants that have rate limits, by ID.
    tenants: BTreeMap<u64, LimitedTenant>,
}

#[derive(Default)]
struct Queued {
    wait: QueueWait,
    /// When the request's gateway last had a worker for it, whether busy or not.
    had_worker_us: Option<u64>,
}

#[derive(Default)]
struct ExternalLoad {
    sequences_max: usize,
    /// When the gateway must have noticed that this load has ended.
    expires_us: u64,
}

#[derive(Default)]
struct LimitedTenant {
    limits: RateLimits,
    reference: ReferenceBucket,
    /// The agreement on the request bucket and on the token bucket.
    agreements: [UsageAgreement; 2],
}

impl Monitor {
    pub(super) fn new(plan: &Plan) -> Self {
        let is_degraded = plan
            .events
            .iter()
            .any(|event| matches!(event.fault, Fault::Degrade { .. }));
        let (network, zone_delay_us) = without_zone_delays(plan);
        let has_fast_links = network.delivers_within(PROPAGATION_US / 4) && !is_degraded;
        let confuses_membership = plan.events.iter().any(|event| {
            matches!(
                event.fault,
                Fault::Restore { .. }
                    | Fault::Clone { .. }
                    | Fault::SameName { .. }
                    | Fault::NewerVersion { .. }
                    | Fault::Suspect { .. }
                    | Fault::MemberFlap { .. }
            )
        });

        Self {
            has_timely_mesh: has_fast_links
                && !confuses_membership
                && (plan.nodes == 1 || plan.has_mesh()),
            zone_delay_us,
            ..Self::default()
        }
    }

    /// Returns the time within which all gateways must have heard of a change.
    const fn propagation_us(&self) -> u64 {
        PROPAGATION_US + self.zone_delay_us
    }
}

/// Returns a plan's network without the links between zones that only add a moderate delay, and the longest such delay.
fn without_zone_delays(plan: &Plan) -> (NetworkPlan, u64) {
    let mut network = plan.network.clone();
    if plan.zones().is_empty() {
        return (network, 0);
    }

    let is_moderate_delay = |link: &mut PathOverride| {
        let delay_only = PathOverride {
            delay_us: link.delay_us.filter(|us| *us <= ZONE_DELAY_US_MAX),
            ..PathOverride::new(link.links)
        };
        *link == delay_only
    };
    let links = network.overrides.extract_if(.., is_moderate_delay);
    let delay_us = links.filter_map(|link| link.delay_us).max();
    (network, delay_us.unwrap_or(0))
}

impl World {
    fn monitor(&self) -> &Monitor {
        &self.serving().monitor
    }

    fn owned_name(&self, node: usize) -> String {
        self.slots[node].name.to_string()
    }

    /// Returns for how long all gateways have been running and able to reach each other.
    pub(super) fn connected_us(&self) -> u64 {
        self.now_us - self.monitor().mesh_fault_us
    }

    /// Returns whether the gateways must act as one, because every link has been up for long enough.
    pub(super) fn is_mesh_settled(&self) -> bool {
        let is_established = |(one, other)| {
            self.network.is_up(one, other)
                && self.network.connected_us(one, other) + 1_000_000 <= self.now_us
        };
        self.connected_us() >= RECONNECT_US && self.gateway_pairs().all(is_established)
    }

    fn gateway_pairs(&self) -> impl Iterator<Item = (usize, usize)> {
        (0..self.slots.len()).flat_map(|one| (0..one).map(move |other| (one, other)))
    }

    /// Returns whether a gateway has been able to reach a running worker for at least `for_us`.
    pub(super) fn has_reached(&self, node: usize, worker: usize, for_us: u64) -> bool {
        let engine = &self.engines[worker];
        let inactive_us = self.monitor().inactive_us.get(&node).copied().unwrap_or(0);
        let unlisted_us = self
            .monitor()
            .unlisted_us
            .get(&worker)
            .copied()
            .unwrap_or(0);
        let since_us = self
            .serving()
            .undisturbed_since_us(node, worker)
            .max(inactive_us)
            .max(unlisted_us);

        since_us + for_us <= self.now_us
            && !engine.is_down
            && engine.listed_by == u64::MAX
            && self.is_zone_listed(node, worker)
            && self.is_in_service(worker)
    }

    /// Returns whether a gateway has no reason to avoid a worker.
    fn must_trust(&self, node: usize, worker: usize) -> bool {
        let failed_us = self.monitor().failed_us.get(&(node, worker));
        failed_us.is_none_or(|at_us| at_us + EJECTION_US_MAX < self.now_us)
            && self.has_reached(node, worker, AGREEMENT_US)
    }

    /// Returns whether only a lack of capacity can keep a request from starting on a worker.
    pub(super) fn is_suitable(&self, request: &InFlight, worker: usize) -> bool {
        let service = self.serving();
        let group = service.group(worker);
        group.role == WorkerRole::Both
            && group.serves_all_requests_of(service.clients.plan(&request.sent))
            && self.must_trust(request.node, worker)
    }

    /// Returns the requests for which a gateway has selected a worker to generate the response.
    fn attempts_on(&self, worker: usize) -> impl Iterator<Item = &InFlight> {
        let id = self.worker_ids.get(worker);
        self.serving().in_flight.values().filter(move |request| {
            let selected = request.exchange.as_ref().and_then(Exchange::worker);
            selected.is_some_and(|selected| *selected.id() == id)
        })
    }

    /// Returns whether a request has been running for long enough that metrics must have corrected its estimate.
    fn is_measured(&self, request: &InFlight) -> bool {
        let served = &self.serving().clients.served[request.sent.served];
        served
            .first_token_us
            .is_some_and(|after_us| served.arrived_us + after_us + CORRECTION_US <= self.now_us)
    }

    /// Returns whether a worker's KV cache gives no reason to hold any waiting request.
    pub(super) fn has_cache_room(&self, worker: usize) -> bool {
        let service = self.serving();
        service
            .demand
            .has_cache_room(worker, &service.group(worker).model)
    }

    /// Returns whether a worker clearly has the cache and the compute for another request. Compute only matters with
    /// several tenants, because fair queueing cannot reorder the requests that wait for it inside an engine.
    fn has_room(&self, worker: usize) -> bool {
        let utilization = self.monitor().utilizations.get(&worker);
        let is_busy = utilization.is_some_and(|utilization| utilization.is_high);
        let lacks_compute = is_busy && self.serving().clients.is_multi_tenant;

        self.has_cache_room(worker) && !lacks_compute
    }

    /// Records that a worker gets a request, which may end before the next sample.
    pub(super) fn monitor_sent(&mut self, worker: usize) {
        let now_us = self.now_us;
        self.service().monitor.busy_us.insert(worker, now_us);
    }

    /// Returns whether a worker has had no request for at least `for_us`.
    pub(super) fn has_been_idle(&self, worker: usize, for_us: u64) -> bool {
        let busy_us = self.monitor().busy_us.get(&worker);
        busy_us.is_none_or(|at_us| at_us + for_us <= self.now_us)
    }

    /// Returns whether a worker's distance is no reason to keep a request waiting. A request may wait at home until a
    /// remote worker has clearly more room, which an idle worker has.
    fn is_worth_the_distance(&self, node: usize, worker: usize) -> bool {
        !self.serving().zones.is_remote(node, worker) || self.attempts_on(worker).next().is_none()
    }

    /// Records that a gateway has started. A restart can be too quick for any tick to see the gateway stopped.
    pub(super) fn monitor_start(&mut self, node: usize) {
        let now_us = self.now_us;
        self.service().monitor.inactive_us.insert(node, now_us);
    }

    /// Checks a request that has passed its tenant's rate limits (I16).
    pub(super) fn monitor_accepted(&mut self, node: usize, sent: &Sent) {
        let Some(limits) = self.serving().clients.plan(sent).limits else {
            return;
        };
        if self.options.checks == Checks::Off {
            return;
        }

        let now_us = self.now_us;
        let is_settled = self.is_mesh_settled();
        let propagation_us = self.monitor().propagation_us();
        let is_known = |other: &&InFlight| {
            let is_announced = is_settled && other.arrived_us + propagation_us <= now_us;
            other.sent.request.tenant == sent.request.tenant && (other.node == node || is_announced)
        };
        let in_flight = self.serving().in_flight.values().filter(is_known).count();

        let name = self.owned_name(node);
        // The gateways agree until the tenant's first request, because it has no usage yet.
        let agreement = UsageAgreement::new(now_us, self.monitor().zone_delay_us);
        let tenant = self
            .service()
            .monitor
            .tenants
            .entry(sent.request.tenant)
            .or_insert_with(|| LimitedTenant {
                agreements: [agreement.clone(), agreement],
                ..LimitedTenant::default()
            });
        tenant.limits = limits.into();
        if !is_settled {
            // Each side of a partition may grant the whole limit.
            tenant.reference = ReferenceBucket::default();
        }
        let violation = tenant
            .reference
            .accept(&name, limits, in_flight as u64, now_us);
        self.outcome.violations.extend(violation);
    }

    /// Checks that a request that was just given a worker respects the concurrency limit (I18), fair shares and
    /// priorities (I16).
    pub(super) fn monitor_grant(&mut self, request_id: usize, worker: usize) {
        if self.options.checks == Checks::Off {
            return;
        }

        let violation = self.check_concurrency(request_id, worker);
        self.outcome.violations.extend(violation);

        let now_us = self.now_us;
        let service = self.service();
        let started = &service.in_flight[&request_id];
        let violation =
            service
                .demand
                .check_start(started, &service.in_flight, &service.clients, now_us);
        self.outcome.violations.extend(violation);

        // A request with a cache hit may overtake one that waits for room in the cache.
        if self.is_mesh_settled() && self.has_cache_room(worker) {
            self.check_priorities(request_id, worker);
        }
    }

    fn check_concurrency(&self, request_id: usize, worker: usize) -> Option<Violation> {
        let service = self.serving();
        let request = &service.in_flight[&request_id];
        let node = request.node;
        let router = self.router(node)?;
        // A learned limit has no ground truth. That a gateway knows the stated slots is part of I19.
        let exchange = request.exchange.as_ref()?;
        let slots = exchange.worker()?.description().slots?;

        let external_load = self.monitor().external_loads.get(&(node, worker));
        let misled_us = self.monitor().misled_us.get(&worker);
        let mut grant = Grant {
            slots: slots as usize,
            local: 0,
            announced: 0,
            external: external_load.map_or(0, |load| load.sequences_max),
            gateways: self.slots.len(),
            may_doubt_peers: router.link().is_stale()
                || service.group(worker).role == WorkerRole::Decode
                || misled_us.is_some_and(|at_us| self.now_us < at_us + CORRECTION_US)
                || (0..self.slots.len()).any(|peer| {
                    self.is_zone_listed(peer, worker)
                        && !self.has_reached(peer, worker, CORRECTION_US)
                }),
        };

        let is_settled = self.is_mesh_settled() && self.is_in_service(worker);
        for attempt in self.attempts_on(worker) {
            if attempt.node == node {
                grant.local += 1;
            } else if is_settled
                // A gateway does not announce its attempts on a worker that it cannot reach (I19).
                && self.has_reached(attempt.node, worker, AGREEMENT_US)
                && attempt.granted_us + self.monitor().propagation_us() <= self.now_us
            {
                grant.announced += 1;
            }
        }
        grant.check(&self.owned_name(node), worker)
    }

    fn check_priorities(&mut self, started_id: usize, worker: usize) {
        let service = self.serving();

        // An attempt that fails before it reaches the engine takes no slot, so it overtakes nobody.
        let sender = service.in_flight[&started_id].node;
        let fault = self.path_fault(sender, worker);
        if fault.is_some_and(|fault| fault != PathFault::Dropped) {
            return;
        }

        // A priority counts only against tenants that may not claim it.
        let started = service.clients.plan(&service.in_flight[&started_id].sent);
        let is_more_urgent = |request: &InFlight| {
            let client = service.clients.plan(&request.sent);
            Some(client.priority).max(client.priority_min) < started.priority_min
        };

        let mut overtaken = Vec::new();
        for (&request_id, request) in service.in_flight.range(..started_id) {
            if is_more_urgent(request)
                && request.awaits_first_attempt()
                && self.is_suitable(request, worker)
            {
                overtaken.push((request_id, self.owned_name(request.node)));
            }
        }

        for (request_id, name) in overtaken {
            let waited_us = self.now_us - self.in_flight(request_id).arrived_us;
            let queued = self.service().monitor.queued.entry(request_id).or_default();
            let violation = queued.wait.record_overtaken(&name, waited_us);
            self.outcome.violations.extend(violation);
        }
    }

    /// Records a failed attempt. Unless the request was never sent, it may now fail, and the worker may be ejected.
    pub(super) fn monitor_failure(&mut self, request_id: usize, worker: usize, failure: Failure) {
        if self.options.checks == Checks::Off || failure == Failure::Unreachable {
            return;
        }

        let now_us = self.now_us;
        let node = self.in_flight(request_id).node;
        let monitor = &mut self.service().monitor;
        monitor.queued.remove(&request_id);
        monitor.failed_us.insert((node, worker), now_us);
    }

    /// Checks that a request that fails for lack of a worker was not entitled to stay in the queue (I18).
    pub(super) fn monitor_no_worker(&mut self, request_id: usize) {
        let node = self.in_flight(request_id).node;
        if let Some(queued) = self.monitor().queued.get(&request_id)
            && let Some(had_worker_us) = queued.had_worker_us
        {
            let violation = i18_reservations::check_dropped(
                &self.owned_name(node),
                self.now_us - had_worker_us,
            );
            self.outcome.violations.extend(violation);
        }
    }

    /// Updates the history at every tick, and runs the periodic checks when they are due.
    pub(super) fn check_scheduling(&mut self) {
        if self.options.checks == Checks::Off {
            return;
        }
        self.record_faults();
        if !self.now_us.is_multiple_of(SAMPLE_US) {
            return;
        }

        // Let the requests collect the reservations that this tick has granted.
        self.continue_woken();
        self.record_engine_loads();
        self.record_external_loads();
        self.record_cache_use();
        for node in 0..self.slots.len() {
            let Some(router) = self.router(node) else {
                continue;
            };
            for worker in 0..self.plan.workers {
                let violations = [
                    self.check_worker_view(node, &router, worker),
                    self.check_estimates(node, &router, worker),
                    self.check_reservations(node, &router, worker),
                ];
                self.outcome
                    .violations
                    .extend(violations.into_iter().flatten());
            }
        }
        self.check_queued_requests();
        self.record_backlogs();
        self.check_idle_workers();
        self.check_owners();
        self.check_tenant_usage();
    }

    fn record_faults(&mut self) {
        let now_us = self.now_us;
        let mut is_connected = self.monitor().has_timely_mesh
            && self
                .gateway_pairs()
                .all(|(one, other)| self.network.are_mutually_reachable(one, other));

        for node in 0..self.slots.len() {
            if self.router(node).is_none() {
                is_connected = false;
                self.service().monitor.inactive_us.insert(node, now_us);
            }
            for worker in 0..self.plan.workers {
                // A paused engine sits on its requests, and from behind dropped packets, any engine seems to.
                let is_paused = now_us < self.serving().servers[worker].paused_until_us;
                if is_paused || self.path_fault(node, worker) == Some(PathFault::Dropped) {
                    self.service()
                        .monitor
                        .failed_us
                        .insert((node, worker), now_us);
                }
            }
        }

        for worker in 0..self.plan.workers {
            if self.engines[worker].listed_by != u64::MAX {
                self.service().monitor.unlisted_us.insert(worker, now_us);
            }
        }

        if !is_connected {
            self.service().monitor.mesh_fault_us = now_us;
        }
    }

    fn record_engine_loads(&mut self) {
        let now_us = self.now_us;
        for worker in 0..self.plan.workers {
            let is_shared = self.is_shared(worker);
            let is_misled = self.misleading_attempts(worker).next().is_some();
            let is_busy = self.attempts_on(worker).next().is_some();
            let capacity_tokens = self.reported_capacity_tokens(worker);
            let service = self.service();
            if is_busy {
                service.monitor.busy_us.insert(worker, now_us);
            }
            if is_misled {
                service.monitor.misled_us.insert(worker, now_us);
            }

            if let Some(engine) = &service.servers[worker].engine {
                let load = Size {
                    sequences: engine.backlog().requests.into(),
                    kv_tokens: (engine.stats().kv_usage() * capacity_tokens as f64).ceil() as u64,
                };
                service
                    .monitor
                    .engine_loads
                    .entry(worker)
                    .or_default()
                    .record(load, now_us);

                let stats = engine.stats();
                let queue = service.monitor.engine_queues.entry(worker).or_default();
                queue.record(stats.waiting == 0, stats.prompt_tokens, is_shared, now_us);

                let utilization = service.monitor.utilizations.entry(worker).or_default();
                utilization.record(stats.work_us, now_us);
            }
        }
    }

    /// Records the workers that seem to be filled by clients that bypass the mesh. That is how a peer appears to a gateway
    /// that has never met it.
    fn record_external_loads(&mut self) {
        let now_us = self.now_us;
        let loads = &mut self.service().monitor.external_loads;
        loads.retain(|_, load| now_us < load.expires_us);

        for node in 0..self.slots.len() {
            let strangers: Vec<usize> = (0..self.slots.len())
                .filter(|&peer| peer != node && self.network.connection(node, peer) == 0)
                .collect();
            if strangers.is_empty() {
                continue;
            }

            for worker in 0..self.plan.workers {
                let sequences: usize = self
                    .attempts_on(worker)
                    .filter(|request| strangers.contains(&request.node))
                    .map(|request| self.serving().clients.plan(&request.sent).form)
                    .map(|form| form.actual_sequences() as usize)
                    .sum();

                if sequences >= self.serving().group(worker).engine.running_max {
                    let loads = &mut self.service().monitor.external_loads;
                    let load = loads.entry((node, worker)).or_default();
                    load.sequences_max = load.sequences_max.max(sequences);
                    load.expires_us = now_us + CORRECTION_US;
                }
            }
        }
    }

    fn record_cache_use(&mut self) {
        let now_us = self.now_us;
        let service = self.service();
        service
            .demand
            .record_requests(&service.in_flight, &service.clients, now_us);

        for worker in 0..self.plan.workers {
            let size = self.cache_size(worker);
            self.service().demand.measure_cache(worker, size, now_us);
        }
    }

    fn cache_size(&self, worker: usize) -> CacheSize {
        let service = self.serving();
        let group = service.group(worker);

        // The gateways cannot be blamed for believing a wrong size.
        let stated_tokens = service
            .config
            .worker_capacity_tokens
            .unwrap_or(self.reported_capacity_tokens(worker));
        let smallest_tokens = stated_tokens.min(group.cache_tokens);
        let largest_tokens =
            stated_tokens.max(group.largest_tier_tokens(service.clients.block_tokens));

        CacheSize {
            // In a hybrid model, each attention group may need its own blocks for a token.
            certain_tokens: smallest_tokens / group.engine.cache.groups.len() as u64,
            refill_us: largest_tokens * 1_000_000 / u64::from(group.engine.prefill_tokens_per_s),
        }
    }

    /// Returns whether a worker has requests from more than one sender.
    fn is_shared(&self, worker: usize) -> bool {
        let mut nodes = self.attempts_on(worker).map(|request| request.node);
        nodes
            .next()
            .is_some_and(|first| nodes.any(|node| node != first))
    }

    fn misleading_attempts(&self, worker: usize) -> impl Iterator<Item = &InFlight> {
        let clients = &self.serving().clients;
        self.attempts_on(worker)
            .filter(|request| clients.plan(&request.sent).form.is_misleading())
    }

    /// Checks what a gateway believes about a worker that it can reach (I19).
    fn check_worker_view(&self, node: usize, router: &Router, worker: usize) -> Option<Violation> {
        if !self.has_reached(node, worker, AGREEMENT_US) {
            return None;
        }
        let name = self.slots[node].name.as_str();
        let entry = router.worker(&self.worker_ids.get(worker))?;

        if self.must_trust(node, worker)
            && let Some(violation) =
                i19_local_faults::check_eligibility(name, worker, router.eligibility(&entry))
        {
            return Some(violation);
        }

        let truth = self.serving().group(worker).description()?;
        i19_local_faults::check_description(name, worker, &entry.description(), &truth)
    }

    /// Checks that a gateway holds exactly one reservation for each of its attempts on a worker (I18).
    fn check_reservations(&self, node: usize, router: &Router, worker: usize) -> Option<Violation> {
        let entry = router.worker(&self.worker_ids.get(worker))?;
        let exchanges = self
            .serving()
            .in_flight
            .values()
            .filter_map(|request| request.exchange.as_ref());
        let attempts = exchanges
            .filter(|exchange| exchange.has_lease_on(&entry))
            .count();
        i18_reservations::check_held(
            self.slots[node].name.as_str(),
            worker,
            entry.reservations(),
            attempts,
        )
    }

    /// Compares the load that a gateway counts on a worker with the engine's true load (I17).
    fn check_estimates(&self, node: usize, router: &Router, worker: usize) -> Option<Violation> {
        let service = self.serving();
        if service.group(worker).role != WorkerRole::Both
            || !self.has_reached(node, worker, CORRECTION_US)
        {
            return None;
        }

        let has_stalled = self
            .monitor()
            .engine_queues
            .get(&worker)?
            .has_stalled_while_shared(self.now_us);

        let mut unverified = Size::default();
        for request in self
            .attempts_on(worker)
            .filter(|request| request.node == node)
        {
            if self.is_measured(request) {
                unverified.sequences += 1;

                // For all that the gateway knows, this request could be the one that waits.
                if has_stalled && !request.sent.is_stream {
                    unverified.kv_tokens += request.exchange.as_ref()?.decision()?.prompt_tokens;
                }
            } else {
                let sequences =
                    u64::from(service.clients.plan(&request.sent).form.claimed_sequences());
                unverified.sequences += sequences;
                unverified.kv_tokens +=
                    sequences * request.exchange.as_ref()?.decision()?.prompt_tokens;
            }
        }

        let entry = router.worker(&self.worker_ids.get(worker))?;
        let load = entry.local_load();
        let counted = Size {
            sequences: load.requests.into(),
            kv_tokens: load.pinned_tokens,
        };
        let engine_load = self.monitor().engine_loads.get(&worker)?;
        engine_load.check(self.slots[node].name.as_str(), worker, counted, unverified)
    }

    /// Returns a worker's circumstance if it has a free slot that the gateways must know about.
    fn free_slot(&self, worker: usize) -> Option<Circumstance> {
        let service = self.serving();
        let sequences = service.servers[worker].engine.as_ref()?.backlog().requests;
        if sequences as usize >= service.group(worker).engine.running_max
            || !self
                .misleading_attempts(worker)
                .all(|request| self.is_measured(request))
        {
            return None;
        }

        Some(if self.misleading_attempts(worker).next().is_some() {
            Circumstance::MisleadingRequest
        } else if (0..self.slots.len()).any(|node| self.path_fault(node, worker).is_some()) {
            Circumstance::FaultAtPeer
        } else {
            Circumstance::Normal
        })
    }

    /// Checks that no request keeps waiting while a worker has a free slot and room (I16, I17, I19).
    fn check_queued_requests(&mut self) {
        let now_us = self.now_us;
        let service = self.service();
        service
            .monitor
            .queued
            .retain(|request_id, _| service.in_flight.contains_key(request_id));

        let is_settled = self.is_mesh_settled();
        let mut free_slots = Vec::new();
        if is_settled {
            free_slots.extend(
                (0..self.plan.workers).filter_map(|worker| Some((worker, self.free_slot(worker)?))),
            );
        }

        let waiting = self.requests_where(InFlight::is_waiting).len();
        self.outcome.activity.waiting_us += waiting as u64 * SAMPLE_US;

        for request_id in self.requests_where(InFlight::awaits_first_attempt) {
            let request = &self.serving().in_flight[&request_id];
            let node = request.node;
            if !(0..self.plan.workers).any(|worker| self.is_suitable(request, worker)) {
                continue;
            }

            let mut suitable = free_slots
                .iter()
                .filter(|(worker, _)| self.is_suitable(request, *worker))
                .peekable();
            let has_free_slot = suitable.peek().is_some();
            let free_slot = suitable.find(|(worker, _)| {
                self.has_room(*worker) && self.is_worth_the_distance(node, *worker)
            });

            if is_settled {
                self.outcome.activity.waiting_checked_us += SAMPLE_US;
            }
            if has_free_slot && free_slot.is_none() {
                self.outcome.activity.waiting_excused_us += SAMPLE_US;
            }

            let name = self.owned_name(node);
            let queued = self.service().monitor.queued.entry(request_id).or_default();
            queued.had_worker_us = Some(now_us);
            if let Some(&(worker, circumstance)) = free_slot {
                let violation =
                    queued
                        .wait
                        .record_free_slot(&name, worker, circumstance, SAMPLE_US);
                self.outcome.violations.extend(violation);
            } else {
                queued.wait.record_busy(SAMPLE_US);
            }
        }
    }

    /// Tells the fair share check which tenants are backlogged (I16).
    fn record_backlogs(&mut self) {
        let service = self.serving();
        let mut backlogs: BTreeMap<Class, BTreeSet<u64>> = BTreeMap::new();
        let mut first_tenants = BTreeMap::new();
        let mut is_contended = false;

        for request in service
            .in_flight
            .values()
            .filter(|request| request.is_waiting())
        {
            let client = service.clients.plan(&request.sent);
            let tenant = request.sent.request.tenant;
            is_contended |= *first_tenants.entry(&client.model).or_insert(tenant) != tenant;

            if self.is_backlog(request) {
                backlogs
                    .entry(Class::of(client))
                    .or_default()
                    .insert(tenant);
            }
        }

        let now_us = self.now_us;
        let fair_models = self.fair_models();
        let is_checked = self
            .service()
            .demand
            .record_backlogs(&backlogs, &fair_models, now_us);

        if is_contended {
            self.outcome.activity.contention_us += SAMPLE_US;
        }
        if is_checked {
            self.outcome.activity.contention_checked_us += SAMPLE_US;
        }
    }

    /// Returns whether all gateways must know that a waiting request would take a slot at any worker of its model.
    fn is_backlog(&self, request: &InFlight) -> bool {
        let service = self.serving();
        let client = service.clients.plan(&request.sent);
        let mut pool = service
            .groups
            .iter()
            .filter(|group| group.model == client.model);

        // A follow-up may first wait for the worker that has its conversation.
        let waited_us_min = if request.sent.request.is_followup {
            PASSED_OVER_US_MAX
        } else {
            self.monitor().propagation_us()
        };

        request.awaits_first_attempt()
            && request.arrived_us + waited_us_min <= self.now_us
            && client.form == RequestForm::Plain
            && pool.all(|group| group.serves_all_requests_of(client))
    }

    /// Returns the models whose tenants' shares depend only on the queue. All gateways must be able to use all of the
    /// model's workers. If prompts are reused, the caches must have room, because cache hits bypass a queue for the cache.
    fn fair_models(&self) -> BTreeSet<String> {
        let service = self.serving();
        if !self.is_mesh_settled() {
            return BTreeSet::new();
        }

        let mut models: BTreeSet<_> = service
            .groups
            .iter()
            .map(|group| group.model.clone())
            .collect();
        for worker in 0..self.plan.workers {
            let group = service.group(worker);
            let is_trusted = (0..self.slots.len()).all(|node| self.must_trust(node, worker));
            let may_be_bypassed = service.demand.has_reuse() && !self.has_cache_room(worker);
            if group.role != WorkerRole::Both || !is_trusted || may_be_bypassed {
                models.remove(&group.model);
            }
        }
        models
    }

    /// Checks that no gateway keeps a worker idle for peers that cannot use it (I19).
    fn check_idle_workers(&mut self) {
        let mut previous = std::mem::take(&mut self.service().monitor.idle_workers);
        if !self.is_mesh_settled() {
            return;
        }

        for worker in 0..self.plan.workers {
            let Some(node) = self.sole_claimant(worker) else {
                continue;
            };

            let mut idle = previous.remove(&(node, worker)).unwrap_or_default();
            let violation = idle.record(self.slots[node].name.as_str(), worker, SAMPLE_US);
            self.outcome.violations.extend(violation);
            self.service()
                .monitor
                .idle_workers
                .insert((node, worker), idle);
        }
    }

    /// Returns the gateway that should be using an idle worker, if other gateways have waiting requests too, but all of
    /// them know that they cannot reach the worker.
    fn sole_claimant(&self, worker: usize) -> Option<usize> {
        let id = self.worker_ids.get(worker);
        let is_cut_off = |node: usize| {
            self.path_fault(node, worker).is_some()
                && self
                    .router(node)
                    .and_then(|router| router.worker(&id))
                    .is_some_and(|entry| entry.health().is_down())
        };
        let is_idle = self.attempts_on(worker).next().is_none() && self.has_cache_room(worker);
        if !is_idle || !(0..self.slots.len()).any(is_cut_off) {
            return None;
        }

        let mut claimant = None;
        let mut has_cut_off_peer = false;
        let mut has_suitable_request = false;
        for request in self.serving().in_flight.values() {
            let exchange = request.exchange.as_ref()?;
            if !exchange.is_waiting() {
                continue;
            }

            let node = request.node;
            if is_cut_off(node) {
                has_cut_off_peer = true;
                continue;
            }
            if *claimant.get_or_insert(node) != node {
                return None;
            }
            has_suitable_request |= exchange.is_first_attempt()
                && exchange.awaits_any_worker()
                && self.is_suitable(request, worker);
        }

        claimant.filter(|_| has_cut_off_peer && has_suitable_request)
    }

    /// Checks that the gateways agree on each tenant's usage (I19).
    fn check_tenant_usage(&mut self) {
        let now_us = self.now_us;
        let connected_us = self.connected_us();
        let routers: Vec<_> = (0..self.slots.len())
            .filter_map(|node| self.router(node))
            .collect();

        let mut violations = Vec::new();
        for (&id, tenant) in &mut self.service().monitor.tenants {
            let allowances: Vec<_> = routers
                .iter()
                .map(|router| {
                    router
                        .rate_limiter()
                        .allowances(Tenant::new(id), tenant.limits)
                })
                .collect();
            for (bucket, agreement) in tenant.agreements.iter_mut().enumerate() {
                let refill_times: Vec<_> = allowances
                    .iter()
                    .filter_map(|buckets| Some(buckets[bucket]?.reset))
                    .collect();
                violations.extend(agreement.check(id, &refill_times, connected_us, now_us));
            }
        }
        self.outcome.violations.extend(violations);
    }
}
