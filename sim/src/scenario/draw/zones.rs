//! Spreads a random plan's gateways, workers and clients over zones, and adds faults that affect a whole zone.
//!
//! Only *zoned seeds* get here. They are otherwise drawn like the other plans with clients, so zones meet all other faults.

use super::seeds::{is_scheduling_seed, is_zoned_seed};
use super::workers::worker_down;
use crate::kernel::Random;
use crate::scenario::{Cut, Fault, FeedPlan, Method, PathOverride, Plan, Span, WorkerGroup, Zone};

/// Gives a zoned seed enough gateways and workers for its zones. This must run before anything depends on them.
pub(super) fn draw_zoned_fleet_size(plan: &mut Plan) {
    if !is_zoned_seed(plan.seed) {
        return;
    }

    let mut random = plan.random_stream("zoned fleet size");
    plan.nodes = random.between(2, 6) as usize;
    plan.workers = random.between(3, 6) as usize;
}

/// Divides a zoned seed's fleet into two or three zones. Their faults end by `until_ms`.
pub(super) fn draw_worker_zones(plan: &mut Plan, until_ms: u64) {
    if !is_zoned_seed(plan.seed) {
        return;
    }

    let mut random = plan.random_stream("worker zones");
    let spans = draw_zone_spans(plan.nodes, &mut random);
    let zones = draw_zone_lists(&spans, &mut random);
    draw_zone_delays(plan, &spans, &mut random);
    let groups = draw_zoned_groups(plan, &zones, &mut random);
    draw_zone_faults(plan, &zones, &groups, until_ms);

    // The healthy gateways must converge on every worker, so a zone must not depend on a broken gateway's list.
    if zones.iter().any(|zone| zone.lists.is_some()) {
        plan.broken.clear();
    }

    let serving = plan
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
    if is_scheduling_seed(plan.seed) && random.chance(0.3) {
        serving.method = Method::CoveyEvents;
        plan.feeds = Some(FeedPlan::RELIABLE);
    }
}

/// Divides the gateways evenly into two or three zones.
pub(super) fn draw_zone_spans(nodes: usize, random: &mut Random) -> Vec<Span> {
    let count = nodes.min(2 + random.index(2));
    let start = |zone: usize| zone * nodes / count;
    let span = |zone: usize| Span::new(start(zone), start(zone + 1) - 1);
    (0..count).map(span).collect()
}

/// Names the zones, and sometimes gives them worker lists that leave out other zones.
fn draw_zone_lists(spans: &[Span], random: &mut Random) -> Vec<Zone> {
    let name = |zone: usize| format!("z{zone}");
    let do_lists_differ = random.chance(0.4);

    let mut zones = Vec::new();
    for (zone, &gateways) in spans.iter().enumerate() {
        let listed = (0..spans.len()).filter(|other| *other == zone || random.chance(0.5));
        zones.push(Zone {
            name: name(zone),
            gateways,
            lists: do_lists_differ.then(|| listed.map(name).collect()),
        });
    }
    zones
}

/// Replaces any zones that were drawn for the gateways alone.
fn draw_zone_delays(plan: &mut Plan, spans: &[Span], random: &mut Random) {
    plan.network.overrides.clear();

    for links in Cut::between_pairs(spans) {
        plan.network.overrides.push(PathOverride {
            delay_us: Some(random.log_uniform_int(10_000, 150_000)),
            ..PathOverride::new(links)
        });
    }
}

/// Returns one group per worker. The zones take turns, apart from some workers that go to a random zone. A zone may
/// therefore lack workers, a model, or one of the prefill and decode roles.
fn draw_zoned_groups(plan: &Plan, zones: &[Zone], random: &mut Random) -> Vec<WorkerGroup> {
    let mut groups = Vec::new();
    for group in plan.groups() {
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
fn draw_zone_faults(plan: &mut Plan, zones: &[Zone], groups: &[WorkerGroup], until_ms: u64) {
    if let Some(mut random) = plan.enable_with_chance("zone cut off", 0.4) {
        let cut = Cut::around(zones[random.index(zones.len())].gateways.nodes());
        let (at_ms, for_ms) = draw_period(&mut random, until_ms);
        plan.schedule(at_ms, Fault::Cut { cut, for_ms });
    }

    if let Some(mut random) = plan.enable_with_chance("zone loses workers", 0.3) {
        let zone = &zones[random.index(zones.len())];
        let (at_ms, for_ms) = draw_period(&mut random, until_ms);
        for (worker, group) in groups.iter().enumerate() {
            if group.zone.as_ref() == Some(&zone.name) {
                plan.schedule(at_ms, worker_down(worker, for_ms));
            }
        }
    }
}

/// Draws the start and the duration of a fault that ends by `until_ms`, in milliseconds.
fn draw_period(random: &mut Random, until_ms: u64) -> (u64, u64) {
    let at_ms = random.below(until_ms * 2 / 3);
    (at_ms, random.between(200, until_ms - at_ms))
}
