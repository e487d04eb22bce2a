//! [`Stability`] tracks since when nothing has gone wrong. Gateways need time to learn of a change, so many rules apply only
//! once the mesh has been connected, or a gateway and a worker have been undisturbed, for a while.

use super::scene::RequestScene;
use crate::check::invariants::PROPAGATION_US;
use crate::scenario::{AGREEMENT_US, Event, Fault, Plan};
use crate::world::timeline::Timeline;

/// The longest one-way delay between zones at which the gateways must still act as one.
const ZONE_DELAY_US_MAX: u64 = 150_000;

/// The times of the latest disturbances.
pub(crate) struct Stability {
    /// The longest one-way delay between the workers' zones.
    pub(crate) zone_delay_us: u64,
    /// When a gateway or a link between gateways was last out of order.
    mesh_fault_us: u64,
    /// When each gateway was last stopped or suspended.
    inactive_us: Vec<u64>,
    /// When each worker was last missing from some gateway's list.
    unlisted_us: Vec<u64>,
}

impl Stability {
    pub(crate) fn new(plan: &Plan) -> Self {
        let overrides = &plan.network.overrides;
        let delays_us = overrides.iter().filter_map(|link| link.delay_us);
        let longest_us = delays_us.max().filter(|_| plan.has_zoned_requests());
        Self {
            zone_delay_us: longest_us.unwrap_or(0).min(ZONE_DELAY_US_MAX),
            mesh_fault_us: 0,
            inactive_us: vec![0; plan.nodes],
            unlisted_us: vec![0; plan.workers],
        }
    }

    /// Records that a gateway has started. A restart can be too quick for any tick to see the gateway stopped.
    pub(crate) fn on_start(&mut self, now_us: u64, gateway: usize) {
        self.inactive_us[gateway] = now_us;
    }

    /// Records what is currently out of order.
    pub(crate) fn on_tick(&mut self, scene: RequestScene) {
        let now_us = scene.timeline.now_us;
        if !self.are_links_timely(scene) || is_membership_confused(scene.timeline) {
            self.mesh_fault_us = now_us;
        }

        for host in scene.hosts {
            if host.active_router().is_none() {
                self.mesh_fault_us = now_us;
                self.inactive_us[host.index] = now_us;
            }
        }
        for (worker, unlisted_us) in self.unlisted_us.iter_mut().enumerate() {
            if scene.fleet[worker].listed_by != u64::MAX {
                *unlisted_us = now_us;
            }
        }
    }

    /// Returns whether all gateways have been running and able to reach each other promptly for at least `for_us`.
    pub(crate) fn has_been_connected(&self, scene: RequestScene, for_us: u64) -> bool {
        let now_us = scene.timeline.now_us;
        let network = &scene.links.network;
        let is_established = |(one, other)| {
            network.is_up(one, other) && network.connected_us(one, other) + 1_000_000 <= now_us
        };
        self.mesh_fault_us + for_us <= now_us && gateway_pairs(scene).all(is_established)
    }

    /// Returns whether a gateway must know a worker's state, because nothing has happened to either of them, or to the
    /// path between them, for [`AGREEMENT_US`].
    pub(crate) fn must_know(&self, scene: RequestScene, gateway: usize, worker: usize) -> bool {
        let since_us = scene
            .undisturbed_since_us(gateway, worker)
            .max(self.inactive_us[gateway])
            .max(self.unlisted_us[worker]);

        since_us + AGREEMENT_US <= scene.timeline.now_us
            && scene.fleet.zones.lists(gateway, worker)
            && scene.is_in_service(worker)
    }

    /// Returns whether all gateways can reach each other, and no frame between them is late for whatever reason.
    fn are_links_timely(&self, scene: RequestScene) -> bool {
        let transit_us_max = PROPAGATION_US / 4 + self.zone_delay_us;
        let late_before_us = scene.timeline.now_us.saturating_sub(transit_us_max);
        let network = &scene.links.network;

        gateway_pairs(scene).all(|(one, other)| {
            network.are_mutually_reachable(one, other)
                && !network.has_older_frame(one, other, late_before_us)
                && !network.has_older_frame(other, one, late_before_us)
        })
    }
}

fn gateway_pairs(scene: RequestScene) -> impl Iterator<Item = (usize, usize)> {
    (0..scene.hosts.len()).flat_map(|one| (0..one).map(move |other| (one, other)))
}

/// Returns whether a fault keeps the gateways from knowing who their peers are. A duplicated identity never ends.
fn is_membership_confused(timeline: &Timeline) -> bool {
    let now_ms = timeline.now_us / 1_000;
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
    timeline.plan.events.iter().any(is_confusing)
}
