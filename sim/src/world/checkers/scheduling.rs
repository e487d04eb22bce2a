//! [`SchedulingChecker`] collects the ground truth for the scheduler's invariants (I14, I16, I18 and I19). Waiting times and
//! throughput are judged by [twin runs](crate::compare::Twin) instead.

use std::collections::BTreeMap;

use covey_prompt::Tenant;
use covey_router::{RateLimits, Router};

use super::scene::RequestScene;
use super::stability::Stability;
use crate::check::invariants::i14_service::{Backlog, Contests, Party};
use crate::check::invariants::i16_limits::ReferenceBucket;
use crate::check::invariants::i19_agreement::{self, WorkerState};
use crate::check::invariants::{PROPAGATION_US, Violation, i18_reservations};
use crate::scenario::{AGREEMENT_US, Plan};
use crate::workload::RequestForm;
use crate::world::hosts::Host;
use crate::world::traffic::{Clients, InFlight, Sent};

/// The time that gateways need after a fault to reconnect and exchange their load.
const RECONNECT_US: u64 = 5_000_000;

/// The history that the scheduler's invariants depend on.
pub(crate) struct SchedulingChecker {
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

impl SchedulingChecker {
    pub(crate) fn new(plan: &Plan) -> Self {
        let is_undisturbed = plan.events.is_empty() && !plan.has_zoned_requests();
        Self {
            tenants: BTreeMap::new(),
            contests: Contests::default(),
            has_comparable_tenants: plan.nodes == 1 || is_undisturbed,
        }
    }

    /// Checks a request that has passed its tenant's rate limits at `gateway`, and is not in flight yet (I16).
    pub(crate) fn on_accepted(
        &mut self,
        scene: RequestScene,
        stability: &Stability,
        gateway: usize,
        sent: &Sent,
    ) -> Option<Violation> {
        let limits = scene.service.clients.plan(sent).limits?;
        let now_us = scene.timeline.now_us;

        let is_connected = stability.has_been_connected(scene, RECONNECT_US);
        let propagation_us = PROPAGATION_US + stability.zone_delay_us;
        let known = scene.service.ids_where(|other| {
            let is_announced = is_connected && other.arrived_us + propagation_us <= now_us;
            other.sent.request.tenant == sent.request.tenant
                && (other.gateway == gateway || is_announced)
                && !other.is_hedge()
        });

        let tenant = self.tenants.entry(sent.request.tenant).or_default();
        tenant.limits = limits.into();
        if !is_connected {
            // Each side of a partition may grant the whole limit.
            tenant.reference = ReferenceBucket::default();
        }

        let name = scene.hosts[gateway].name.as_str();
        tenant
            .reference
            .accept(name, limits, known.len() as u64, now_us)
    }

    /// Records that a request has got a worker (I14), and checks the worker's concurrency limit at a lone gateway (I18).
    pub(crate) fn on_grant(
        &mut self,
        scene: RequestScene,
        stability: &Stability,
        id: usize,
        worker: usize,
    ) -> Option<Violation> {
        let request = &scene.service[id];
        for party in parties(&scene.service.clients, &request.sent) {
            self.contests
                .record_start(party, request.tokens(), scene.timeline.now_us);
        }

        if scene.hosts.len() > 1 || !stability.must_know(scene, 0, worker) {
            return None;
        }
        let slots = scene.fleet.group(worker).description()?.slots?;
        i18_reservations::check_limit(worker, slots, scene.attempts_on(worker).count())
    }

    /// Records the service that a completed request has received (I14).
    pub(crate) fn on_completion(&mut self, clients: &Clients, request: &InFlight) {
        if !self.has_comparable_tenants || request.sent.request.is_followup {
            return;
        }

        let served = &clients.served[request.sent.served];
        let uncached_tokens = served.prompt_tokens.saturating_sub(served.cached_tokens);
        let tokens = (uncached_tokens + served.output_tokens).into();
        for party in parties(clients, &request.sent) {
            self.contests
                .record_completion(party, tokens, request.granted_us);
        }
    }

    /// Checks the tenants' priorities and weighted shares (I14).
    pub(crate) fn check_service(&mut self, scene: RequestScene) -> Option<Violation> {
        if !self.has_comparable_tenants {
            return None;
        }
        let service = scene.service;
        let gateways = scene.hosts.len() as u64;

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
            let groups = &scene.fleet.groups;
            let mut pool = groups.iter().filter(|group| group.model == client.model);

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

        self.contests.set_backlogs(&backlogs, scene.timeline.now_us);
        self.contests.check(scene.timeline.now_us)
    }

    /// Checks that the gateways of a quiet mesh agree on each tenant's usage (I19).
    pub(crate) fn check_usage(&self, scene: RequestScene, stability: &Stability) -> Vec<Violation> {
        let mut violations = Vec::new();
        if !stability.has_been_connected(scene, AGREEMENT_US) {
            return violations;
        }

        for (&id, tenant) in &self.tenants {
            // A tenant has one bucket for requests and one for tokens.
            let mut refill_times = [Vec::new(), Vec::new()];
            for router in scene.hosts.iter().filter_map(Host::active_router) {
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
        violations
    }
}

/// Checks that each gateway holds one reservation for each of its attempts on a worker (I18), and that it knows each worker's
/// state (I19).
pub(crate) fn check_workers(scene: RequestScene, stability: &Stability) -> Vec<Violation> {
    let mut violations = Vec::new();
    for host in scene.hosts {
        if let Some(router) = host.active_router() {
            let check = |worker| check_worker(scene, stability, host, &router, worker);
            violations.extend((0..scene.fleet.len()).filter_map(check));
        }
    }
    violations
}

fn check_worker(
    scene: RequestScene,
    stability: &Stability,
    host: &Host,
    router: &Router,
    worker: usize,
) -> Option<Violation> {
    let fleet = scene.fleet;
    let name = host.name.as_str();
    let entry = router.worker(&fleet.ids.get(worker))?;

    let requests = scene.service.in_flight.values();
    let attempts = requests
        .filter_map(|request| request.exchange.as_ref())
        .filter(|exchange| exchange.has_lease_on(&entry))
        .count();
    let violation = i18_reservations::check_held(name, worker, entry.reservations(), attempts);
    if violation.is_some() || !stability.must_know(scene, host.index, worker) {
        return violation;
    }

    let state = WorkerState {
        is_down: fleet[worker].is_down,
        boot_id: (!fleet.omits_start_time(worker)).then(|| fleet.boot_id(worker)),
        description: fleet.group(worker).description(),
    };
    state.check(name, &entry)
}

/// Returns the key of a request, and its named tenant if it has one.
fn parties(clients: &Clients, sent: &Sent) -> impl Iterator<Item = Party> + use<> {
    Party::all_of(sent.request.tenant, clients.named_tenant(sent))
}
