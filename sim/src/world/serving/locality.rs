//! Collects the ground truth for the zone invariant (I21), and passes it to [`crate::check::invariants::i21_zones`].

use covey_mesh::feed::Role;

use super::super::{Checks, World};
use super::requests::{InFlight, Stage};
use crate::check::invariants::Violation;
use crate::check::invariants::i17_estimates::CORRECTION_US;
use crate::check::invariants::i19_local_faults::AGREEMENT_US;
use crate::check::invariants::i21_zones::{Attempt, Owners};
use crate::workload::RequestForm;

impl World {
    /// Checks where a gateway is about to send one stage of a request. The cheap parts also run in benchmarks.
    pub(super) fn check_destination(&mut self, request_id: usize, worker: usize, stage: Stage) {
        let service = self.serving();
        if !service.zones.has_workers() {
            return;
        }

        let request = &service.in_flight[&request_id];
        let node = request.node;
        let is_remote = service.zones.is_remote(node, worker);
        let must_stay = self.options.checks > Checks::Off && self.must_stay_at_home(request);
        let attempt = Attempt {
            is_unlisted: !service.zones.lists(node, worker),
            // The baselines know nothing about zones.
            is_split_across_zones: request.exchange.is_some()
                && matches!(stage, Stage::Prefill { decode } if service.zones.are_apart(worker, decode)),
            leaves_idle_zone: must_stay && is_remote,
        };

        let violation = attempt.check(self.slots[node].name.as_str(), worker);
        self.outcome.violations.extend(violation);
        self.monitor_sent(worker);
        if must_stay {
            self.increment_counter("zone-idle");
        }
        if is_remote {
            self.increment_counter("request-remote");
        }
    }

    /// Returns whether a request starts a conversation, and its gateway must know that all of its zone's workers for the
    /// model are idle. One idle worker would not suffice, because a gateway compares only a sample of the workers.
    fn must_stay_at_home(&self, request: &InFlight) -> bool {
        let service = self.serving();
        let client = service.clients.plan(&request.sent);
        let node = request.node;
        let Some(exchange) = &request.exchange else {
            return false;
        };

        // Without text, a gateway cannot tell a first turn from a follow-up.
        let is_new = !request.sent.request.is_followup
            && client.bytes_per_token.is_some()
            && client.form == RequestForm::Plain;
        if !is_new || !exchange.is_first_attempt() || !self.is_mesh_settled() {
            return false;
        }

        // Requests that waited may have reserved the local workers in this same instant.
        let has_competition = request.arrived_us < self.now_us
            || service.in_flight.values().any(InFlight::is_waiting);
        let mut local_workers = (0..self.plan.workers)
            .filter(|worker| !service.zones.is_remote(node, *worker))
            .filter(|worker| service.group(*worker).model == client.model)
            .peekable();

        !has_competition
            && local_workers.peek().is_some()
            && local_workers.all(|worker| {
                self.is_suitable(request, worker)
                    && self.has_cache_room(worker)
                    && self.has_been_idle(worker, CORRECTION_US)
            })
    }

    /// Checks that each worker is probed and subscribed to from its own zone, once nothing has gone wrong for a while.
    pub(super) fn check_owners(&mut self) {
        let zones = &self.serving().zones;
        if !zones.has_workers() || !self.is_mesh_settled() || self.connected_us() < AGREEMENT_US {
            return;
        }

        for worker in 0..self.plan.workers {
            let mut nodes = (0..self.slots.len()).filter(|node| self.is_zone_listed(*node, worker));
            let is_checked = self.serving().zones.worker_setting(worker).is_some()
                && nodes.all(|node| self.has_reached(node, worker, AGREEMENT_US));
            if is_checked {
                let violations = self.check_owners_of(worker);
                self.outcome.violations.extend(violations);
                self.increment_counter("zone-owners-checked");
            }
        }
    }

    fn check_owners_of(&self, worker: usize) -> Vec<Violation> {
        let id = self.worker_ids.get(worker);
        let mut violations = Vec::new();

        let mut probers = self.count_owners(worker, |node| {
            let entry = self.router(node).and_then(|router| router.worker(&id));
            entry.is_some_and(|entry| entry.is_probe_owner())
        });
        // A gateway whose clock is wrong publishes nothing.
        probers.may_need_help = self.plan.has_clock_faults();
        violations.extend(probers.check("probe", worker));

        // A gateway whose clock is wrong may own no feeds. A former owner stays subscribed for a while, and is not counted.
        if self.feeds.is_some() && !self.plan.has_clock_faults() {
            let subscribers = self.count_owners(worker, |node| {
                let mesh = self.slots[node].node.as_ref();
                let role = mesh.map(|mesh| mesh.feed_role(&id));
                matches!(role, Some(Role::Publisher | Role::Standby))
            });
            violations.extend(subscribers.check("subscribe to", worker));
        }
        violations
    }

    fn count_owners(&self, worker: usize, is_owner: impl Fn(usize) -> bool) -> Owners {
        let mut owners = Owners::default();
        for node in 0..self.slots.len() {
            if self.serving().zones.is_remote(node, worker) {
                owners.remote_owners += usize::from(is_owner(node));
            } else {
                owners.local_gateways += 1;
                owners.local_owners += usize::from(is_owner(node));
            }
        }
        owners
    }
}
