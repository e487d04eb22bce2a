//! [`RandomTraffic`] stands in for the routers in plans without clients. It writes random placements, and announces random
//! loads and pending prompts.
//!
//! A *placement* records that a worker accepted a chain of prompt blocks. A *pending prompt* belongs to a request that is still
//! in flight. Each gateway announces one set of pending block hashes per worker, so that its peers can route matching requests
//! there before the blocks are cached.

use std::ops::Range;

use covey_crdt::id::WorkerId;
use covey_mesh::input::Local;
use covey_mesh::limits::{PENDING_HASHES_MAX, PENDING_HASHES_PER_WORKER_MAX};

use super::mesh::Mesh;
use crate::caches;
use crate::check::invariants::{LocalPending, PendingSet};
use crate::kernel::Random;
use crate::scenario::{PENDING_NUMBERS, Plan};
use crate::world::event::Event;
use crate::world::timeline::Timeline;
use crate::world::traffic::RandomOps;
use crate::world::workers::{Feeds, Fleet};

/// Probability that a worker rejects a request.
const REFUSAL_CHANCE: f64 = 0.03;
/// The probability that a change is a burst, before dividing by the number of gateways.
const BURST_CHANCE: f64 = 0.2;
/// The number of workers in a burst. With full sets, this exceeds a gateway's limit on pending hashes.
const BURST_WORKERS: usize = PENDING_HASHES_MAX / PENDING_HASHES_PER_WORKER_MAX + 16;

/// The sources of the generated traffic.
pub(crate) struct RandomTraffic {
    ops: RandomOps,
    load_random: Random,
    pending_random: Random,
    refusal_random: Random,
}

impl RandomTraffic {
    pub(crate) fn new(plan: &Plan) -> Self {
        Self {
            ops: RandomOps::new(plan),
            load_random: Random::new(plan.seed, "loading"),
            pending_random: Random::new(plan.seed, "announcing"),
            refusal_random: Random::new(plan.seed, "refusals"),
        }
    }

    /// Schedules a gateway's first probes and its first load.
    pub(crate) fn start(&mut self, timeline: &mut Timeline, fleet: &mut Fleet, node: usize) {
        let probe_us = fleet.probe_random.between(1_000, 400_000);
        timeline.at(probe_us, Event::Probe { node });

        let load_us = self.load_random.between(1_000, 900_000);
        timeline.at(load_us, Event::Load { node });
    }

    /// Makes a random gateway write a placement, and schedules the next one.
    pub(crate) fn place(
        &mut self,
        timeline: &mut Timeline,
        fleet: &Fleet,
        mesh: &mut Mesh,
        feeds: Option<&mut Feeds>,
    ) {
        if timeline.is_recovering() {
            return;
        }
        timeline.after(self.ops.gap_us(), Event::Request);
        let mut placement = self.ops.placement();

        // With KV events, about a third of the placements use chains that the engines also report.
        if let Some(feeds) = feeds
            && placement.chain.len().is_multiple_of(3)
        {
            placement.keyspace = caches::keyspace();
            placement.chain = caches::random_chain(&mut feeds.activity_random).into();
        }

        let worker = fleet.ids.get(placement.worker);
        let node = mesh.hosts[placement.node].active_node();
        let Some(record) = node.and_then(|node| node.replica().record(&worker)) else {
            return;
        };

        // A worker does not cache a request that it rejects, so nothing may be placed (invariant I6).
        let incarnation = record.incarnation.clone();
        if incarnation.is_removed() || self.refusal_random.chance(REFUSAL_CHANCE) {
            return;
        }

        mesh.checkers
            .oracle
            .accept(&worker, &incarnation, &placement.chain);
        let place = Local::Placement {
            worker,
            keyspace: placement.keyspace,
            incarnation,
            chain: placement.chain,
            prompt_blocks: 0,
        };
        mesh.submit(timeline, placement.node, place);
    }

    /// Makes a gateway announce a random load and random pending prompts for one worker, and schedules the next change.
    pub(crate) fn change_load(
        &mut self,
        timeline: &mut Timeline,
        fleet: &Fleet,
        mesh: &mut Mesh,
        gateway: usize,
    ) {
        if timeline.is_recovering() {
            return;
        }
        let interval_us = self.load_random.between(20_000, 1_500_000);
        timeline.after(interval_us, Event::Load { node: gateway });
        let host = &mut mesh.hosts[gateway];
        if host.active_node().is_none() {
            return;
        }

        let (worker, load) = self.ops.load();
        let worker = fleet.ids.get(worker);
        host.announced.loads.insert(worker.clone(), load);

        if timeline.plan.pending_hashes_max > 0 {
            self.change_pending(timeline, &mut host.announced.pending, worker.clone());
            mesh.checkers.record_pending(host);

            let sets = host.announced.pending.iter();
            let sets = sets
                .map(|(worker, set)| (worker.clone(), set.hashes()))
                .collect();
            mesh.submit(timeline, gateway, Local::Pending(sets));
        }
        mesh.submit(timeline, gateway, Local::Load { worker, load });
    }

    /// Draws a new set of pending prompts for a worker. If the plan allows oversized sets, occasionally adds a burst across many
    /// workers to exercise the size limits.
    fn change_pending(
        &mut self,
        timeline: &mut Timeline,
        sets: &mut LocalPending,
        worker: WorkerId,
    ) {
        let hashes_max = timeline.plan.pending_hashes_max;
        let random = &mut self.pending_random;

        // Occasionally withdraw about half of the existing sets.
        if random.chance(0.2) {
            sets.retain(|_, _| random.chance(0.5));
        }

        let set = draw_pending_set(random, sets.get(&worker), hashes_max / 8..hashes_max + 1);
        sets.insert(worker, set);

        let is_oversized = hashes_max > PENDING_HASHES_PER_WORKER_MAX as u64;
        if is_oversized && random.chance(BURST_CHANCE / timeline.plan.nodes as f64) {
            // These workers are deliberately unconfigured: a gateway may announce workers unknown to its peers.
            for index in 0..BURST_WORKERS {
                let worker = WorkerId::new(&format!("burst-{index}"), 0)
                    .expect("the worker name should be valid");
                let set =
                    draw_pending_set(random, sets.get(&worker), hashes_max / 2..hashes_max + 1);
                sets.insert(worker, set);
            }
            timeline.count("pending-burst");
        }
    }
}

/// Draws a set that is either empty or has a size in `sizes`. The set usually overlaps the previous one, which
/// exercises delta encoding.
fn draw_pending_set(
    random: &mut Random,
    previous: Option<&PendingSet>,
    sizes: Range<u64>,
) -> PendingSet {
    let size = sizes.start + random.below(sizes.end - sizes.start);
    if random.chance(0.1) {
        return PendingSet::Generated(0..0);
    }

    let first = match previous {
        Some(PendingSet::Generated(previous)) if random.chance(0.7) => {
            previous.start + random.below(size / 4 + 2)
        }
        _ => random.below(sizes.end),
    };
    let first = first.min(PENDING_NUMBERS - size);
    PendingSet::Generated(first..first + size)
}
