//! Collects the ground truth for the zone invariant (I21), and passes it to [`crate::check::invariants::i21_zones`].

use covey_mesh::subscriber::Role;

use super::super::World;
use super::requests::Stage;
use crate::check::invariants::Violation;
use crate::check::invariants::i21_zones::{Attempt, Owners};
use crate::scenario::AGREEMENT_US;

impl World {
    /// Checks where a gateway is about to send one stage of a request. This check also runs in benchmarks.
    pub(super) fn check_destination(&mut self, request_id: usize, worker: usize, stage: Stage) {
        let service = self.serving();
        if !service.zones.has_workers() {
            return;
        }

        let request = &service.in_flight[&request_id];
        let node = request.node;
        let is_remote = service.zones.is_remote(node, worker);
        let attempt = Attempt {
            is_unlisted: !service.zones.lists(node, worker),
            // The baselines know nothing about zones.
            is_split_across_zones: request.exchange.is_some()
                && matches!(stage, Stage::Prefill { decode } if service.zones.are_apart(worker, decode)),
        };

        let violation = attempt.check(self.slots[node].name.as_str(), worker);
        self.outcome.violations.extend(violation);
        if is_remote {
            self.increment_counter("request-remote");
        }
    }

    /// Checks that each worker is probed and subscribed to from its own zone, once nothing has gone wrong for a while.
    pub(super) fn check_owners(&mut self) {
        let zones = &self.serving().zones;
        if !zones.has_workers() || !self.has_been_connected(AGREEMENT_US) {
            return;
        }

        for worker in 0..self.plan.workers {
            let mut nodes = (0..self.slots.len()).filter(|node| self.is_zone_listed(*node, worker));
            let is_checked = self.serving().zones.worker_setting(worker).is_some()
                && !self.engines[worker].is_down
                && nodes.all(|node| self.must_know(node, worker));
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

        let probers = self.count_owners(worker, |node| {
            let entry = self.router(node).and_then(|router| router.worker(&id));
            entry.is_some_and(|entry| entry.is_probe_owner())
        });
        violations.extend(probers.check("probe", worker));

        // A former owner stays subscribed for a while, and is not counted.
        if self.feeds.is_some() {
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
