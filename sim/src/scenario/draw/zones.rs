//! Spreads a random plan's gateways, workers and clients over zones, and adds faults that affect a whole zone.
//!
//! Only *zoned seeds* get here. They are otherwise drawn like the other plans with clients, so zones meet all other faults.

use crate::kernel::Random;
use crate::scenario::Method;
use crate::scenario::{Cut, Fault, FeedPlan, PathOverride, Plan, Span, WorkerGroup, Zone};

impl Plan {
    /// Returns whether a seed puts workers and clients in zones. These are the last hundred seeds of every thousand, so
    /// that a range of seeds can select them.
    #[must_use]
    pub const fn is_zoned_seed(seed: u64) -> bool {
        seed % 1_000 >= 900
    }

    /// Gives a zoned seed enough gateways and workers for its zones. This must run before anything depends on them.
    pub(super) fn draw_zoned_fleet_size(&mut self) {
        if !Self::is_zoned_seed(self.seed) {
            return;
        }

        let mut random = self.random_stream("zoned fleet size");
        self.nodes = random.between(2, 6) as usize;
        self.workers = random.between(3, 6) as usize;
    }

    /// Divides a zoned seed's fleet into two or three zones. Their faults end by `until_ms`.
    pub(super) fn draw_worker_zones(&mut self, until_ms: u64) {
        if !Self::is_zoned_seed(self.seed) {
            return;
        }

        let mut random = self.random_stream("worker zones");
        let zones = self.draw_zone_layout(&mut random);
        self.draw_zone_delays(&zones, &mut random);
        let groups = self.draw_zoned_groups(&zones, &mut random);
        self.draw_zone_faults(&zones, &groups, until_ms);

        // The healthy gateways must converge on every worker, so a zone must not depend on a broken gateway's list.
        if zones.iter().any(|zone| zone.lists.is_some()) {
            self.broken.clear();
        }

        let serving = self
            .serving
            .as_mut()
            .expect("a zoned plan should serve requests");
        for client in serving.workload.clients_mut() {
            if random.chance(0.85) {
                client.zone = Some(zones[random.index(zones.len())].name.clone());
                client.gateways = None;
            }
        }
        serving.groups = groups;
        serving.zones = zones;

        // Only scheduling plans last long enough for the subscribers' roles to settle.
        if Self::is_scheduling_seed(self.seed) && random.chance(0.3) {
            serving.method = Method::CoveyEvents;
            self.feeds = Some(FeedPlan::RELIABLE);
        }
    }

    /// Draws the zones' gateways, and sometimes lists that leave out other zones.
    fn draw_zone_layout(&self, random: &mut Random) -> Vec<Zone> {
        let count = self.nodes.min(2 + random.index(2));
        let name = |zone: usize| format!("z{zone}");
        let start = |zone: usize| zone * self.nodes / count;
        let do_lists_differ = random.chance(0.4);

        let mut zones = Vec::new();
        for zone in 0..count {
            let listed = (0..count).filter(|other| *other == zone || random.chance(0.5));
            zones.push(Zone {
                name: name(zone),
                gateways: Span::new(start(zone), start(zone + 1) - 1),
                lists: do_lists_differ.then(|| listed.map(name).collect()),
            });
        }
        zones
    }

    /// Replaces any zones that were drawn for the gateways alone.
    fn draw_zone_delays(&mut self, zones: &[Zone], random: &mut Random) {
        self.network.overrides.clear();

        for (index, other) in zones.iter().enumerate() {
            for one in &zones[..index] {
                let links = Cut::Between {
                    one: one.gateways,
                    other: other.gateways,
                };
                self.network.overrides.push(PathOverride {
                    delay_us: Some(random.log_uniform_int(10_000, 150_000)),
                    ..PathOverride::new(links)
                });
            }
        }
    }

    /// Returns one group per worker. The zones take turns, apart from some workers that go to a random zone. A zone may
    /// therefore lack workers, a model, or one of the prefill and decode roles.
    fn draw_zoned_groups(&self, zones: &[Zone], random: &mut Random) -> Vec<WorkerGroup> {
        let mut groups = Vec::new();
        for group in self.groups() {
            for _ in 0..group.workers {
                let zone = if random.chance(0.2) {
                    random.index(zones.len())
                } else {
                    groups.len() % zones.len()
                };
                groups.push(WorkerGroup {
                    workers: 1,
                    zone: Some(zones[zone].name.clone()),
                    ..group.clone()
                });
            }
        }
        groups
    }

    /// Sometimes cuts a zone off, and sometimes kills all workers in a zone. `groups` has one group per worker.
    fn draw_zone_faults(&mut self, zones: &[Zone], groups: &[WorkerGroup], until_ms: u64) {
        if let Some(mut random) = self.enable_with_chance("zone cut off", 0.4) {
            let gateways = zones[random.index(zones.len())].gateways;
            let side = gateways.nodes().map(|node| 1 << node).sum();
            let (at_ms, for_ms) = draw_period(&mut random, until_ms);
            let cut = Cut::Split { side };
            self.schedule(at_ms, Fault::Cut { cut, for_ms });
        }

        if let Some(mut random) = self.enable_with_chance("zone loses workers", 0.3) {
            let zone = &zones[random.index(zones.len())];
            let (at_ms, for_ms) = draw_period(&mut random, until_ms);
            for (worker, group) in groups.iter().enumerate() {
                if group.zone.as_ref() == Some(&zone.name) {
                    let outage = Fault::WorkersDown {
                        worker,
                        count: 1,
                        for_ms,
                    };
                    self.schedule(at_ms, outage);
                }
            }
        }
    }
}

/// Draws the start and the duration of a fault that ends by `until_ms`, in milliseconds.
fn draw_period(random: &mut Random, until_ms: u64) -> (u64, u64) {
    let at_ms = random.below(until_ms * 2 / 3);
    (at_ms, random.between(200, until_ms - at_ms))
}
