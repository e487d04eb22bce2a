//! Shrinking passes that remove zones, gateways, workers and faults from a failing plan, and shorten it.
//!
//! A plan's *events* are its scheduled faults. The shrinker keeps a candidate plan only if it still fails.

use std::collections::BTreeSet;
use std::ops::Range;

use super::Shrinker;
use crate::scenario::{Event, Fault, Plan, Serving};

/// The smallest mesh that still replicates anything.
const NODES_MIN: u64 = 2;

/// Sets one of a plan's sizes, such as its worker count.
type SetSize = fn(&mut Plan, u64);

/// Tries to remove all zones.
pub(super) fn remove_zones(shrinker: &mut Shrinker<'_>) {
    let mut plan = shrinker.best.clone();
    if let Some(serving) = &mut plan.serving {
        truncate_zones(serving, 0);
    }
    shrinker.try_plan("zones", plan);
}

/// Limits the zones to the first `nodes` gateways. The workers and clients of a zone that loses all its gateways move to
/// the last remaining zone, if there is one.
fn truncate_zones(serving: &mut Serving, nodes: usize) {
    let zones = &mut serving.zones;
    zones.retain(|zone| usize::from(zone.gateways.first) < nodes);
    let names: Vec<String> = zones.iter().map(|zone| zone.name.clone()).collect();

    for zone in zones {
        zone.gateways.last = zone.gateways.last.min(nodes as u16 - 1);
        if let Some(listed) = &mut zone.lists {
            listed.retain(|name| names.contains(name));
        }
    }

    let of_groups = serving.groups.iter_mut().map(|group| &mut group.zone);
    let clients = serving.workload.clients_mut();
    for zone in of_groups.chain(clients.into_iter().map(|client| &mut client.zone)) {
        if zone.as_ref().is_some_and(|name| !names.contains(name)) {
            *zone = names.last().cloned();
        }
    }
}

/// Removes as many of the highest-numbered gateways as possible.
pub(super) fn reduce_nodes(shrinker: &mut Shrinker<'_>) {
    let nodes = shrinker.best.nodes as u64;
    bisect(shrinker, "nodes", NODES_MIN..nodes, truncate_nodes);
}

/// Removes as many of the highest-numbered workers as possible.
pub(super) fn reduce_workers(shrinker: &mut Shrinker<'_>) {
    let workers = shrinker.best.workers as u64;
    let set_workers = |plan: &mut Plan, workers| plan.workers = workers as usize;
    bisect(shrinker, "workers", 1..workers, set_workers);
}

/// Shortens the period of faults and load, first to the time of the violation and then by bisection.
pub(super) fn reduce_duration(shrinker: &mut Shrinker<'_>) {
    let set_duration = |plan: &mut Plan, faults_ms| plan.faults_ms = faults_ms;

    let violation_ms = shrinker.outcome.ended_us / 1_000 + 1;
    if violation_ms < shrinker.best.faults_ms {
        let plan = resized(&shrinker.best, violation_ms, set_duration);
        shrinker.try_plan("duration", plan);
    }

    let faults_ms = shrinker.best.faults_ms;
    bisect(shrinker, "duration", 1..faults_ms, set_duration);
}

/// Searches for the smallest size at which the plan still fails: tries the smallest of `sizes` first, then bisects.
///
/// `sizes` ends at the best plan's size.
fn bisect(shrinker: &mut Shrinker<'_>, pass: &str, sizes: Range<u64>, set_size: SetSize) {
    let mut too_small = sizes.start - 1;
    let mut current = sizes.end;
    while too_small + 1 < current && !shrinker.is_budget_spent() {
        let candidate = if too_small < sizes.start {
            sizes.start
        } else {
            too_small.midpoint(current)
        };

        let plan = resized(&shrinker.best, candidate, set_size);
        if shrinker.try_plan(pass, plan) {
            current = candidate;
        } else {
            too_small = candidate;
        }
    }
}

/// Keeps only the first `nodes` gateways, and removes the others' settings.
fn truncate_nodes(plan: &mut Plan, nodes: u64) {
    let nodes = nodes as usize;
    plan.nodes = nodes;

    plan.starts_ms.truncate(nodes);
    plan.offsets_ms.truncate(nodes);
    plan.drifts_ppm.truncate(nodes);
    plan.slow.retain(|slow| slow.node < nodes);
    if let Some(queues) = &mut plan.network.queues {
        queues.nodes.retain(|node| *node < nodes);
    }
    if let Some(serving) = &mut plan.serving {
        truncate_zones(serving, nodes);
    }

    for event in &mut plan.events {
        if let Fault::WorkerPath { nodes: mask, .. } = &mut event.fault
            && nodes < 64
        {
            *mask &= (1 << nodes) - 1;
        }
    }

    // Only a minority of the gateways may stay broken after the faults end.
    let largest_minority = nodes.saturating_sub(1) / 2;
    plan.broken.retain(|broken| broken.node < nodes);
    plan.broken.truncate(largest_minority);
}

/// Returns a smaller copy of a plan, and keeps it valid by clamping start times and dropping invalid events.
fn resized(plan: &Plan, size: u64, set_size: SetSize) -> Plan {
    let mut plan = plan.clone();
    set_size(&mut plan, size);

    for start_ms in &mut plan.starts_ms {
        *start_ms = plan.faults_ms.min(*start_ms);
    }
    if let Some(serving) = &mut plan.serving {
        serving.from_ms = serving.from_ms.min(plan.faults_ms);
    }

    // Restrict outages to the remaining workers, so that they stay valid.
    let mut events = std::mem::take(&mut plan.events);
    for event in &mut events {
        if let Fault::WorkersDown { worker, count, .. }
        | Fault::WorkersPaused { worker, count, .. }
        | Fault::MetricsFrozen { worker, count, .. }
        | Fault::WorkerPath { worker, count, .. } = &mut event.fault
        {
            *count = plan.workers.saturating_sub(*worker).min(*count);
        }
    }

    events.retain(|event| {
        let single_event_plan = Plan {
            events: vec![*event],
            ..plan.clone()
        };
        single_event_plan.check().is_ok()
    });
    Plan { events, ..plan }
}

/// Returns the name of the fault's variant, such as `rolling-restart`.
fn fault_kind(event: &Event) -> &'static str {
    event.fault.into()
}

/// Tries to remove all faults. If the failure needs some of them, tries to remove one kind of fault at a time.
pub(super) fn remove_fault_kinds(shrinker: &mut Shrinker<'_>) {
    let mut without_faults = shrinker.best.clone();
    without_faults.events.clear();
    if shrinker.try_plan("all faults", without_faults) {
        return;
    }

    let names: BTreeSet<&str> = shrinker.best.events.iter().map(fault_kind).collect();
    for name in names {
        let mut plan = shrinker.best.clone();
        plan.events.retain(|event| fault_kind(event) != name);
        shrinker.try_plan(name, plan);
    }
}

/// Removes events by delta debugging: tries to delete each chunk of the list, then halves the chunk size and repeats.
pub(super) fn remove_events(shrinker: &mut Shrinker<'_>) {
    let mut chunk_size = shrinker.best.events.len().div_ceil(2);
    while chunk_size > 0 && !shrinker.is_budget_spent() {
        let mut start = 0;
        while start < shrinker.best.events.len() {
            let mut plan = shrinker.best.clone();
            let end = (start + chunk_size).min(plan.events.len());
            plan.events.drain(start..end);

            // After a successful deletion, the next chunk is already at `start`.
            if !shrinker.try_plan("events", plan) {
                start = end;
            }
        }

        if chunk_size == 1 {
            return;
        }
        chunk_size = chunk_size.div_ceil(2);
    }
}
