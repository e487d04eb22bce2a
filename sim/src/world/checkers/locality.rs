//! Collects the ground truth for the zone invariant (I21).

use covey_mesh::subscriber::Role;

use super::scene::RequestScene;
use super::stability::Stability;
use crate::check::invariants::i21_zones::{Attempt, Owners};
use crate::scenario::AGREEMENT_US;
use crate::world::findings::Findings;
use crate::world::hosts::Host;
use crate::world::traffic::Stage;

/// Checks where a gateway is about to send one stage of a request.
pub(crate) fn check_destination(
    scene: RequestScene,
    id: usize,
    worker: usize,
    stage: Stage,
) -> Findings {
    let zones = &scene.fleet.zones;
    let request = &scene.service[id];
    let attempt = Attempt {
        is_unlisted: !zones.lists(request.gateway, worker),
        // The baselines know nothing about zones.
        is_split_across_zones: request.exchange.is_some()
            && matches!(stage, Stage::Prefill { decode } if zones.are_apart(worker, decode)),
    };

    let mut findings = Findings::from(attempt.check(scene.gateway_name(id), worker));
    findings.count_if(zones.is_remote(request.gateway, worker), "request-remote");
    findings
}

/// Checks that each worker is probed and subscribed to from its own zone, once nothing has gone wrong for a while.
pub(crate) fn check_owners(scene: RequestScene, stability: &Stability) -> Findings {
    let mut findings = Findings::default();
    let zones = &scene.fleet.zones;
    if !zones.has_workers() || !stability.has_been_connected(scene, AGREEMENT_US) {
        return findings;
    }

    for worker in 0..scene.fleet.len() {
        let mut listers = (0..scene.hosts.len()).filter(|gateway| zones.lists(*gateway, worker));
        let is_checked = zones.worker_setting(worker).is_some()
            && !scene.fleet[worker].is_down
            && listers.all(|gateway| stability.must_know(scene, gateway, worker));
        if !is_checked {
            continue;
        }

        let id = scene.fleet.ids.get(worker);
        let probers = count_owners(scene, worker, |host| host.probes(&id));
        findings.add(probers.check("probe", worker));
        findings.situations.push("zone-owners-checked");

        // A former owner stays subscribed for a while, and is not counted.
        if scene.timeline.plan.feeds.is_some() {
            let subscribers = count_owners(scene, worker, |host| {
                let role = host.node.as_ref().map(|node| node.feed_role(&id));
                matches!(role, Some(Role::Publisher | Role::Standby))
            });
            findings.add(subscribers.check("subscribe to", worker));
        }
    }
    findings
}

fn count_owners(scene: RequestScene, worker: usize, is_owner: impl Fn(&Host) -> bool) -> Owners {
    let mut owners = Owners::default();
    for host in scene.hosts {
        if scene.fleet.zones.is_remote(host.index, worker) {
            owners.remote_owners += usize::from(is_owner(host));
        } else {
            owners.local_gateways += 1;
            owners.local_owners += usize::from(is_owner(host));
        }
    }
    owners
}
