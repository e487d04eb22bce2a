//! [`Zones`]: where the gateways, workers and clients are, and the wide area network between them.
//!
//! The simulated network only connects gateways, so the paths to workers are derived from it. A gateway reaches
//! another zone's workers as well as it reaches the best-connected gateway there. If it reaches none, it is *cut off*
//! from those workers. Within a zone, messages take no time and are never cut off.

use covey_crdt::id::ZoneName;

use crate::network::Network;
use crate::scenario::{Plan, Zone};
use crate::workload::ClientPlan;

/// Stands for the unknown end of a cut that is still active. Adding a duration to it cannot overflow.
const FAR_FUTURE_US: u64 = u64::MAX / 2;

/// The zones of a run, which are identified by index. Without zones, every worker is listed and next to every gateway.
#[derive(Default)]
pub(crate) struct Zones {
    zones: Vec<Zone>,
    /// Each gateway's zone. Empty without zones.
    of_gateway: Vec<usize>,
    of_worker: Vec<Option<usize>>,
    has_workers: bool,
    /// Whether the routers and mesh nodes are told the zones.
    are_configured: bool,
    /// The paths by gateway and zone.
    paths: Vec<Vec<ZonePath>>,
}

/// The network between one gateway and the workers and clients in one zone.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ZonePath {
    /// The current one-way delay.
    pub(crate) delay_us: u64,
    /// When the most recent cut ended, or [`FAR_FUTURE_US`] during a cut.
    pub(crate) cut_until_us: u64,
}

impl ZonePath {
    pub(crate) const fn is_cut(self) -> bool {
        self.cut_until_us == FAR_FUTURE_US
    }

    /// Records the current delay, which is `None` if no packets pass.
    fn update(&mut self, delay_us: Option<u64>, now_us: u64) {
        let Some(delay_us) = delay_us else {
            self.cut_until_us = FAR_FUTURE_US;
            return;
        };

        self.delay_us = delay_us;
        if self.is_cut() {
            self.cut_until_us = now_us;
        }
    }
}

impl Zones {
    pub(crate) fn new(plan: &Plan) -> Self {
        let mut zones = Self {
            zones: plan.zones().to_vec(),
            ..Self::default()
        };
        for (index, zone) in plan.zones().iter().enumerate() {
            let gateways = zone.gateways.nodes();
            zones.of_gateway.extend(gateways.map(|_| index));
        }
        for group in plan.groups() {
            let zone = zones.find(group.zone.as_deref());
            zones.of_worker.extend(vec![zone; group.workers]);
        }

        let serving = plan.serving.as_ref();
        let are_ignored = serving.is_some_and(|serving| serving.ignores_zones);
        zones.of_worker.resize(plan.workers, None);
        zones.has_workers = zones.of_worker.iter().any(Option::is_some);
        zones.are_configured = !are_ignored;
        zones.paths = vec![vec![ZonePath::default(); zones.zones.len()]; zones.of_gateway.len()];
        zones
    }

    fn find(&self, name: Option<&str>) -> Option<usize> {
        let name = name?;
        self.zones.iter().position(|zone| zone.name == name)
    }

    /// Returns whether any worker is in a zone.
    pub(crate) const fn has_workers(&self) -> bool {
        self.has_workers
    }

    /// Returns the zone in a gateway's settings.
    pub(crate) fn gateway_setting(&self, gateway: usize) -> Option<ZoneName> {
        self.setting(*self.of_gateway.get(gateway)?)
    }

    /// Returns the zone that the gateways' settings give for a worker.
    pub(crate) fn worker_setting(&self, worker: usize) -> Option<ZoneName> {
        self.setting(self.of_worker[worker]?)
    }

    fn setting(&self, zone: usize) -> Option<ZoneName> {
        self.are_configured.then(|| {
            ZoneName::new(&self.zones[zone].name)
                .expect("zone names should have been validated with the plan")
        })
    }

    /// Returns whether a gateway's zone lets it list a worker.
    pub(crate) fn lists(&self, gateway: usize, worker: usize) -> bool {
        self.of_worker[worker].is_none_or(|zone| {
            self.zones[self.of_gateway[gateway]].lists_zone(&self.zones[zone].name)
        })
    }

    /// Returns whether a gateway's settings place a worker in another zone.
    pub(crate) fn is_remote(&self, gateway: usize, worker: usize) -> bool {
        self.are_configured
            && self.of_worker[worker].is_some_and(|zone| zone != self.of_gateway[gateway])
    }

    /// Returns whether the gateways' settings place two workers in different zones.
    pub(crate) fn are_apart(&self, one: usize, other: usize) -> bool {
        let zones = self.of_worker[one].zip(self.of_worker[other]);
        self.are_configured && zones.is_some_and(|(one, other)| one != other)
    }

    /// Returns whether a worker is outside a client's zone, or `None` if no worker is in a zone. A client without a
    /// zone counts as being in that of its gateway.
    pub(crate) fn is_abroad(
        &self,
        client: &ClientPlan,
        gateway: usize,
        worker: usize,
    ) -> Option<bool> {
        if !self.has_workers {
            return None;
        }

        let home = self
            .find(client.zone.as_deref())
            .unwrap_or(self.of_gateway[gateway]);
        Some(self.of_worker[worker].is_some_and(|zone| zone != home))
    }

    /// Removes the gateways outside a client's zone from `gateways`, unless that would leave none.
    pub(crate) fn prefer_local_gateways(&self, client: &ClientPlan, gateways: &mut Vec<usize>) {
        let Some(zone) = self.find(client.zone.as_deref()) else {
            return;
        };

        let is_local = |gateway: &usize| self.of_gateway[*gateway] == zone;
        if gateways.iter().any(is_local) {
            gateways.retain(is_local);
        }
    }

    /// Returns the path between a gateway and a worker.
    pub(crate) fn path(&self, gateway: usize, worker: usize) -> ZonePath {
        self.of_worker[worker].map_or_else(ZonePath::default, |zone| self.paths[gateway][zone])
    }

    /// Returns the round-trip time between a client and a gateway.
    pub(crate) fn client_round_trip_us(&self, client: &ClientPlan, gateway: usize) -> u64 {
        self.find(client.zone.as_deref())
            .map_or(0, |zone| 2 * self.paths[gateway][zone].delay_us)
    }

    /// Derives the paths from the network between the gateways. Returns each gateway and worker between which a cut has
    /// just started or ended.
    ///
    /// Cuts count only if `has_faults` is set. Any later cut is a gateway's permanent defect, which affects only the mesh.
    pub(crate) fn update_paths(
        &mut self,
        network: &Network,
        has_faults: bool,
        now_us: u64,
    ) -> Vec<(usize, usize)> {
        let mut changed = Vec::new();

        for (gateway, paths) in self.paths.iter_mut().enumerate() {
            for (zone, path) in paths.iter_mut().enumerate() {
                if zone == self.of_gateway[gateway] {
                    continue;
                }

                let peers = self.zones[zone].gateways.nodes();
                let delay_us = peers
                    .filter(|peer| !has_faults || network.are_mutually_reachable(gateway, *peer))
                    .map(|peer| network.quality(gateway, peer).rtt_us / 2)
                    .min();
                if delay_us.is_none() != path.is_cut() {
                    let workers = 0..self.of_worker.len();
                    let in_zone = workers.filter(|worker| self.of_worker[*worker] == Some(zone));
                    changed.extend(in_zone.map(|worker| (gateway, worker)));
                }
                path.update(delay_us, now_us);
            }
        }
        changed
    }
}
