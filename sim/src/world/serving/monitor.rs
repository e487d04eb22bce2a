//! Collects the ground truth for the scheduler's invariants (I14, I16, I18 and I19), and passes it to their checkers in
//! [`crate::check::invariants`]. Waiting times and throughput are judged by [twin runs](crate::compare::Twin) instead.
//!
//! Gateways need time to learn of a change. The monitor therefore tracks since when the mesh has been connected, and
//! since when each gateway (`node`) and each worker has been undisturbed.

use std::collections::BTreeMap;

use covey_prompt::Tenant;
use covey_router::{RateLimits, Router};

use super::super::{Checks, World};
use super::clients::{Clients, Sent};
use super::exchange::Exchange;
use super::requests::InFlight;
use crate::check::invariants::i14_service::{Backlog, Contests, Party};
use crate::check::invariants::i16_limits::ReferenceBucket;
use crate::check::invariants::i18_reservations;
use crate::check::invariants::i19_agreement::{self, WorkerState};
use crate::check::invariants::{PROPAGATION_US, Violation};
use crate::scenario::{AGREEMENT_US, Event, Fault, Plan};
use crate::workload::RequestForm;

/// The interval between the periodic checks.
const SAMPLE_US: u64 = 100_000;
/// The time that gateways need after a fault to reconnect and exchange their load.
const RECONNECT_US: u64 = 5_000_000;
/// The longest one-way delay between zones at which the gateways must still act as one.
const ZONE_DELAY_US_MAX: u64 = 150_000;

/// The history that the scheduler's invariants depend on.
#[derive(Default)]
pub(super) struct Monitor {
    /// The longest one-way delay between the workers' zones.
    zone_delay_us: u64,
    /// When a gateway or a link between gateways was last out of order.
    mesh_fault_us: u64,
    /// When each gateway was last stopped or suspended.
    inactive_us: BTreeMap<usize, u64>,
    /// When each worker was last missing from some gateway's list.
    unlisted_us: BTreeMap<usize, u64>,
    /// The tenants that have rate limits, by ID.
    tenants: BTreeMap<u64, LimitedTenant>,
    contests: Contests,
    /// Whether the tenants' shares can be judged. Faults and zones can keep one gateway's tenants from a worker.
    has_comparable_tenants: bool,
}

#[derive(Default)]
struct LimitedTenant {
    limits: RateLimits,
    reference: ReferenceBucket,
}

impl Monitor {
    pub(super) fn new(plan: &Plan) -> Self {
        let is_undisturbed = plan.events.is_empty() && !plan.has_zoned_requests();
        let mut monitor = Self {
            has_comparable_tenants: plan.nodes == 1 || is_undisturbed,
            ..Self::default()
        };
        if plan.has_zoned_requests() {
            let links = plan.network.overrides.iter();
            let longest_us = links.filter_map(|link| link.delay_us).max();
            monitor.zone_delay_us = longest_us.unwrap_or(0).min(ZONE_DELAY_US_MAX);
        }
        monitor
    }
}

impl World {
    fn monitor(&self) -> &Monitor {
        &self.serving().monitor
    }

    /// Returns whether all gateways have been running and able to reach each other promptly for at least `for_us`.
    pub(super) fn has_been_connected(&self, for_us: u64) -> bool {
        let is_established = |(one, other)| {
            self.network.is_up(one, other)
                && self.network.connected_us(one, other) + 1_000_000 <= self.now_us
        };
        self.monitor().mesh_fault_us + for_us <= self.now_us
            && self.gateway_pairs().all(is_established)
    }

    fn gateway_pairs(&self) -> impl Iterator<Item = (usize, usize)> {
        (0..self.slots.len()).flat_map(|one| (0..one).map(move |other| (one, other)))
    }

    /// Returns whether a gateway must know a worker's state, because nothing has happened to either of them, or to the
    /// path between them, for [`AGREEMENT_US`].
    pub(super) fn must_know(&self, node: usize, worker: usize) -> bool {
        let monitor = self.monitor();
        let since_us = self
            .serving()
            .undisturbed_since_us(node, worker)
            .max(monitor.inactive_us.get(&node).copied().unwrap_or(0))
            .max(monitor.unlisted_us.get(&worker).copied().unwrap_or(0));

        since_us + AGREEMENT_US <= self.now_us
            && self.is_zone_listed(node, worker)
            && self.is_in_service(worker)
    }

    /// Returns the requests for which a gateway has selected a worker to generate the response.
    pub(super) fn attempts_on(&self, worker: usize) -> impl Iterator<Item = &InFlight> {
        let id = self.worker_ids.get(worker);
        self.serving().in_flight.values().filter(move |request| {
            let selected = request.exchange.as_ref().and_then(Exchange::worker);
            selected.is_some_and(|selected| *selected.id() == id)
        })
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
        let is_connected = self.has_been_connected(RECONNECT_US);
        let propagation_us = PROPAGATION_US + self.monitor().zone_delay_us;
        let is_known = |other: &&InFlight| {
            let is_announced = is_connected && other.arrived_us + propagation_us <= now_us;
            other.sent.request.tenant == sent.request.tenant
                && (other.node == node || is_announced)
                && !other.is_hedge()
        };
        let in_flight = self.serving().in_flight.values().filter(is_known).count();

        let name = self.slots[node].name.to_string();
        let tenants = &mut self.service().monitor.tenants;
        let tenant = tenants.entry(sent.request.tenant).or_default();
        tenant.limits = limits.into();
        if !is_connected {
            // Each side of a partition may grant the whole limit.
            tenant.reference = ReferenceBucket::default();
        }

        let violation = tenant
            .reference
            .accept(&name, limits, in_flight as u64, now_us);
        self.outcome.violations.extend(violation);
    }

    /// Returns whether the checks of a lone gateway apply.
    const fn checks_lone_gateway(&self) -> bool {
        self.plan.nodes == 1 && !matches!(self.options.checks, Checks::Off)
    }

    /// Returns whether the tenants' service is checked.
    fn checks_service(&self) -> bool {
        self.monitor().has_comparable_tenants && self.options.checks != Checks::Off
    }

    /// Records that a request has got a worker (I14), and checks the worker's concurrency limit at a lone gateway (I18).
    pub(super) fn monitor_grant(&mut self, request_id: usize, worker: usize) {
        let now_us = self.now_us;
        let service = self.service();
        let started = &service.in_flight[&request_id];
        for party in parties(&service.clients, &started.sent) {
            let contests = &mut service.monitor.contests;
            contests.record_start(party, started.tokens(), now_us);
        }

        if !self.checks_lone_gateway() {
            return;
        }
        let service = self.service();
        let description = service.group(worker).description();
        if let Some(slots) = description.and_then(|description| description.slots)
            && self.must_know(0, worker)
        {
            let attempts = self.attempts_on(worker).count();
            let violation = i18_reservations::check_limit(worker, slots, attempts);
            self.outcome.violations.extend(violation);
        }
    }

    /// Records the service that a completed request has received (I14).
    pub(super) fn monitor_completion(&mut self, request: &InFlight) {
        if !self.checks_service() || request.sent.request.is_followup {
            return;
        }

        let service = self.service();
        let served = &service.clients.served[request.sent.served];
        let uncached_tokens = served.prompt_tokens.saturating_sub(served.cached_tokens);
        let tokens = (uncached_tokens + served.output_tokens).into();
        for party in parties(&service.clients, &request.sent) {
            let contests = &mut service.monitor.contests;
            contests.record_completion(party, tokens, request.granted_us);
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
        for node in 0..self.slots.len() {
            let Some(router) = self.router(node) else {
                continue;
            };
            for worker in 0..self.plan.workers {
                let violation = self.check_worker(node, &router, worker);
                self.outcome.violations.extend(violation);
            }
        }

        self.check_owners();
        if self.checks_service() {
            self.check_service();
        }
    }

    fn record_faults(&mut self) {
        let now_us = self.now_us;
        let mut is_connected = self.are_links_timely() && !self.is_membership_confused();

        for node in 0..self.slots.len() {
            if self.router(node).is_none() {
                is_connected = false;
                self.service().monitor.inactive_us.insert(node, now_us);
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

    /// Returns whether all gateways can reach each other, and no frame between them is late for whatever reason.
    fn are_links_timely(&self) -> bool {
        let transit_us_max = PROPAGATION_US / 4 + self.monitor().zone_delay_us;
        let late_before_us = self.now_us.saturating_sub(transit_us_max);

        self.gateway_pairs().all(|(one, other)| {
            self.network.are_mutually_reachable(one, other)
                && !self.network.has_older_frame(one, other, late_before_us)
                && !self.network.has_older_frame(other, one, late_before_us)
        })
    }

    /// Returns whether a fault keeps the gateways from knowing who their peers are. A duplicated identity never ends.
    fn is_membership_confused(&self) -> bool {
        let now_ms = self.now_us / 1_000;
        let is_confusing = |event: &Event| {
            let has_ended = event.at_ms + event.fault.duration_ms() < now_ms;
            let is_temporary = matches!(
                event.fault,
                Fault::NewerVersion { .. } | Fault::Suspect { .. } | Fault::MemberFlap { .. }
            );
            let is_permanent = matches!(
                event.fault,
                Fault::Restore { .. } | Fault::Clone { .. } | Fault::SameName { .. }
            );
            event.at_ms <= now_ms && (is_permanent || (is_temporary && !has_ended))
        };
        self.plan.events.iter().any(is_confusing)
    }

    /// Checks that a gateway holds one reservation for each of its attempts on a worker (I18), and that it knows the
    /// worker's state (I19).
    fn check_worker(&self, node: usize, router: &Router, worker: usize) -> Option<Violation> {
        let name = self.slots[node].name.as_str();
        let entry = router.worker(&self.worker_ids.get(worker))?;

        let requests = self.serving().in_flight.values();
        let attempts = requests
            .filter_map(|request| request.exchange.as_ref())
            .filter(|exchange| exchange.has_lease_on(&entry))
            .count();
        let violation = i18_reservations::check_held(name, worker, entry.reservations(), attempts);
        if violation.is_some() || !self.must_know(node, worker) {
            return violation;
        }

        let engine = &self.engines[worker];
        let state = WorkerState {
            is_down: engine.is_down,
            boot_id: (!self.omits_start_time(worker))
                .then(|| self.worker_ids.boot_id(worker, engine.boot_id())),
            description: self.serving().group(worker).description(),
        };
        state.check(name, &entry)
    }

    /// Checks the tenants' priorities and weighted shares (I14).
    fn check_service(&mut self) {
        let gateways = self.plan.nodes as u64;
        let now_us = self.now_us;
        let service = self.service();

        let mut running_tokens = BTreeMap::new();
        let requests = service.in_flight.values();
        for request in requests.filter(|request| !request.awaits_first_attempt()) {
            for party in parties(&service.clients, &request.sent) {
                *running_tokens.entry(party).or_default() += request.tokens();
            }
        }

        let mut backlogs = BTreeMap::new();
        for request in service.in_flight.values() {
            let client = service.clients.plan(&request.sent);
            let mut pool = service
                .groups
                .iter()
                .filter(|group| group.model == client.model);

            // Other requests need a particular worker, or are charged for more than their tokens.
            let takes_any_slot = request.awaits_first_attempt()
                && !request.sent.request.is_followup
                && client.form == RequestForm::Plain
                && pool.all(|group| group.serves_all_requests_of(client));
            if !takes_any_slot {
                continue;
            }

            for party in parties(&service.clients, &request.sent) {
                let backlog = Backlog {
                    model: client.requested_name(),
                    priority: client.priority_min,
                    weight: client.weight.unwrap_or(1.0),
                    running_tokens: running_tokens.get(&party).copied().unwrap_or(0),
                    turn_tokens: gateways * request.tokens(),
                };
                backlogs.insert(party, backlog);
            }
        }

        let contests = &mut service.monitor.contests;
        contests.set_backlogs(&backlogs, now_us);
        let violation = contests.check(now_us);
        self.outcome.violations.extend(violation);
    }

    /// Checks that the gateways of a quiet mesh agree on each tenant's usage (I19).
    pub(in crate::world) fn check_tenant_usage(&mut self) {
        if self.service.is_none() || !self.has_been_connected(AGREEMENT_US) {
            return;
        }

        let mut violations = Vec::new();
        for (&id, tenant) in &self.monitor().tenants {
            // A tenant has one bucket for requests and one for tokens.
            let mut refill_times = [Vec::new(), Vec::new()];
            for router in (0..self.slots.len()).filter_map(|node| self.router(node)) {
                let limiter = router.rate_limiter();
                let allowances = limiter.allowances(Tenant::new(id), tenant.limits);
                for (times, allowance) in refill_times.iter_mut().zip(allowances) {
                    times.extend(allowance.map(|allowance| allowance.reset));
                }
            }

            for times in refill_times {
                violations.extend(i19_agreement::check_usage(id, &times));
            }
        }
        self.outcome.violations.extend(violations);
    }
}

/// Returns the key of a request, and its named tenant if it has one.
fn parties(clients: &Clients, sent: &Sent) -> impl Iterator<Item = Party> + use<> {
    Party::all_of(sent.request.tenant, clients.named_tenant(sent))
}
