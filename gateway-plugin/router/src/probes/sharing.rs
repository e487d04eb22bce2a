//! [`Sharing`] exchanges one worker's probe results with the other gateways.
//!
//! Only what was really read from the engine is published. When a read fails, its result is withdrawn, and the other
//! gateways keep what they have until an owner reads something new. Upholds I19.

use std::sync::atomic::Ordering;
use std::task::Context;

use covey_mesh::input::counted_restarts;
use strum::VariantArray as _;
use xxhash_rust::xxh3::xxh3_64;

use crate::clock::Instant;
use crate::random::mix;
use crate::registers::{Topic, encode};
use crate::workers::Worker;
use crate::workers::probing::{
    Duty, Owner, Probe, Probing, Situation, decode_description, encode_description,
};

use super::inputs::Probes;

/// If at least this share of the gateways is unreachable, the workers know more about the load than the mesh does.
const UNREACHABLE_SHARE_MIN: f64 = 0.5;

/// Returns when a probe is due, on the router's clock, and wakes `cx` if that changes. Also applies what other
/// gateways have published. A single task must drive all probes of a worker.
pub fn poll_due(
    probes: &Probes,
    worker: &Worker,
    probe: Probe,
    now: Instant,
    cx: &mut Context<'_>,
) -> Instant {
    let probing = &mut *worker.probing.lock();
    if worker.probing_changed.poll_take(cx).is_ready() || probing.takeover_at() <= now {
        Sharing {
            probes,
            worker,
            probing,
            now,
        }
        .update();
    }
    probing.due(probe)
}

/// Returns the rendezvous hash of a gateway and a worker. The gateways in the worker's zone outrank all others.
fn owner_priority(seed: u64, worker: &Worker) -> u64 {
    // The ranks of an engine have the same URL, and therefore the same owners.
    let hash = mix(mix(seed) ^ xxh3_64(worker.peek_spec().url.as_bytes()));
    if worker.zone_id().is_unset() {
        return hash;
    }

    let local_bit = u64::from(!worker.is_remote()) << 63;
    local_bit | hash >> 1
}

struct Sharing<'a> {
    probes: &'a Probes,
    worker: &'a Worker,
    probing: &'a mut Probing,
    now: Instant,
}

impl Sharing<'_> {
    /// Adopts the owners' results, updates this gateway's duty and schedule, and publishes its own results.
    fn update(mut self) {
        let Self {
            probes,
            worker,
            now,
            ..
        } = self;
        let link = &probes.link;
        let health = worker.health();
        let config = probes.config.load();

        self.probing.own.priority = owner_priority(probes.seed, worker);

        let mut owners = probes
            .owners
            .watch(self.probing.topic, &worker.probing_changed);
        owners.retain(|owner| !link.is_stalled() && link.registers.is_current(owner.id));
        self.probing.observe_peers(&owners, health, &config, now);

        let sources = self.best_sources(&owners);
        let has_shared_description = self.adopt_description(&sources);
        let is_boot_id_confirmed = health.is_failing() || self.adopt_measurement(&sources);
        self.adopt_initial_health(&sources);
        worker.record_load(link.mesh_load(worker), now);

        let peers = &self.probing.peers;
        let is_described = worker.is_described();
        let lacks_model_list = is_described && peers.reads.has_failed(Probe::Models);
        let situation = Situation {
            config: &config,
            health,
            gateways: link.view().gateways().into(),
            owned: probes.owners.owned() as u64,
            lacks_load: link.view().unreachable_share() >= UNREACHABLE_SHARE_MIN
                && config.policy.uses_others_load(),
            is_joining: link.is_joining(),
            is_boot_id_confirmed,
            is_described,
            gets_description: has_shared_description || lacks_model_list || !peers.is_up,
            has_report: worker.last_report().is_some(),
            is_report_wanted: worker.is_report_wanted.load(Ordering::Relaxed),
            now,
        };

        let was_owner = self.probing.is_owner();
        self.probing.elect(&owners, situation);
        self.probing.schedule(situation);
        self.record_duty(was_owner);

        if was_owner || self.probing.is_owner() {
            self.publish();
        }
    }

    /// Returns the owners with the most complete view of the worker.
    fn best_sources<'o>(&self, owners: &'o [Owner]) -> Vec<&'o Owner> {
        let is_failing = self.worker.health().is_failing();
        let handicap = |owner: &Owner| {
            let blocked = owner
                .results
                .reads
                .blocked(self.probing.peers.reads)
                .count();
            (owner.results.is_failing(), blocked)
        };

        let best = owners.iter().map(handicap).min();
        owners
            .iter()
            .filter(|owner| Some(handicap(owner)) == best)
            .filter(|owner| is_failing || !owner.results.is_failing())
            .collect()
    }

    /// Applies the newest shared description. Returns `false` if this gateway has to read the models itself.
    fn adopt_description(&mut self, sources: &[&Owner]) -> bool {
        let worker = self.worker;
        let probing = &mut *self.probing;
        let described = sources.iter().filter(|owner| !owner.description.is_empty());
        let Some(owner) = described.max_by_key(|owner| owner.description_version) else {
            return false;
        };

        let is_adopted = probing.description_version == owner.description_version;
        if (probing.is_owner() && worker.is_described())
            || (is_adopted && !probing.has_new_description)
        {
            return true;
        }

        let current = worker.reported_description();
        let Some(shared) = decode_description(&owner.description, current.as_ref()) else {
            return false;
        };

        // This follower has read something newer. The owners may miss that state, and would then never report its end,
        // so the follower keeps reading until they agree.
        if is_adopted && !probing.own.reads.has_failed(Probe::Models) {
            probing.has_new_description = Some(shared) != current;
            return !probing.has_new_description;
        }

        self.probes.fleet.record_description(worker, shared);
        probing.description_version = owner.description_version;
        probing.has_new_description = probing.is_owner();

        // The description's age is unknown, so a request for a missing model must still trigger a read.
        worker.record_probe_end(worker.probed_at().unwrap_or(Instant::ZERO));
        true
    }

    /// Applies the newest shared metrics. Returns `false` if their boot ID is disputed or missing from the replica.
    fn adopt_measurement(&mut self, sources: &[&Owner]) -> bool {
        let worker = self.worker;
        let link = &self.probes.link;
        let newest = sources
            .iter()
            .filter_map(|owner| Some((owner, owner.results.measurement.as_ref()?)))
            .max_by_key(|(owner, _)| owner.measurement_version);
        let Some((owner, measurement)) = newest else {
            return true;
        };

        let boot_id = &measurement.report.boot_id;
        if let Some(own) = &self.probing.own.measurement
            && own.report.boot_id != *boot_id
        {
            // A higher restart count is no dispute. The other owner has seen a restart that this one could not prove.
            let is_behind = counted_restarts(&own.report.boot_id)
                .is_some_and(|restarts| Some(restarts) < counted_restarts(boot_id));
            if !is_behind {
                return false;
            }
        }

        let is_new = self.probing.measurement_version != owner.measurement_version;
        if is_new {
            self.probing.measurement_version = owner.measurement_version;
            self.probes.apply_measurement(worker, measurement, None);
        }

        if let Some(requests) = measurement.report.requests
            && (is_new || !self.probing.is_owner())
        {
            let mut external = owner.results.external.min(requests.all());
            // The owner may be connected to gateways that this one cannot reach.
            if link.view().is_partitioned() {
                external = external.max(
                    requests
                        .all()
                        .saturating_sub(link.mesh_load(worker).requests),
                );
            }
            self.probes.apply_total(worker, requests.all(), external);
        }

        let index = link.index_snapshot();
        let record = index.worker(worker.no());
        link.is_stale()
            || record.is_some_and(|record| record.incarnation.boot_id.as_str() == boot_id)
    }

    /// Lets a new gateway use a worker without checking it first.
    fn adopt_initial_health(&self, sources: &[&Owner]) {
        let health = self.worker.health();
        let is_up = sources.iter().any(|owner| {
            owner.results.is_up == Some(true) && !owner.results.reads.has_failed(Probe::Health)
        });
        if is_up && !health.is_checked() && !health.is_down() {
            self.probes.apply(self.worker, health.assume_up());
        }
    }

    /// Tells the rest of the router if this gateway's duty has changed.
    fn record_duty(&mut self, was_owner: bool) {
        let probing = &mut *self.probing;
        let is_first_owner = probing.duty == Duty::FirstOwner;
        let was_first_owner = self
            .worker
            .is_first_owner
            .swap(is_first_owner, Ordering::Relaxed);
        if was_owner == probing.is_owner() && was_first_owner == is_first_owner {
            return;
        }

        self.probes
            .owners
            .set_owned(probing.topic, probing.is_owner());
        probing.measurement_version = 0;
        probing.description_version = 0;
        self.worker.probing_changed.raise();

        // A former owner does not retry a read that failed only briefly, so nothing else would clear the error.
        for &probe in Probe::VARIANTS {
            if probing.own.reads.get(probe).is_none() {
                self.worker.record_probe_result(probe, None, self.now);
            }
        }
    }

    /// Updates this gateway's registers, or removes them if it is no longer an owner.
    fn publish(&mut self) {
        let link = &self.probes.link;
        let probing = &mut *self.probing;
        if !probing.is_owner() || !self.probes.fleet.peek().is_listed(self.worker.no()) {
            probing.has_new_description = false;
            link.publish(Topic::Description(probing.topic), None);
            link.publish(Topic::Probe(probing.topic), None);
            return;
        }

        if std::mem::take(&mut probing.has_new_description) {
            let description = self.worker.reported_description();
            let register = description
                .and_then(|description| encode_description(&description, probing.own.reads));
            link.publish(Topic::Description(probing.topic), register);
        }

        // Requests can change the worker's health between two checks.
        let is_failing = self.worker.health().is_failing();
        if is_failing || probing.own.is_up.is_some() {
            probing.own.is_up = Some(!is_failing);
        }
        link.publish(Topic::Probe(probing.topic), Some(encode(&probing.own)));
    }
}
