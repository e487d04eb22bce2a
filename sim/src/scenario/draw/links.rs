//! Adds random network faults to a plan: delays, packet loss, zones, broken links, small send queues and partitions.
//!
//! Each fault class is enabled independently, and draws from a separate random stream. A *node* is a gateway.

use super::maybe_log_uniform;
use super::zones::draw_zone_spans;
use crate::kernel::Random;
use crate::scenario::{Cut, Fault, PathOverride, Plan, SendQueuePlan};

/// Draws the network's delay, jitter and link failure rate.
pub(super) fn draw_network(plan: &mut Plan) {
    let mut random = plan.random_stream("network");
    if random.chance(0.5) {
        plan.network.delay_ms = random.log_uniform_int(1, 150);
    }
    if random.chance(0.5) {
        plan.network.jitter_ms = random.log_uniform_int(1, 200);
    }
    if random.chance(0.5) {
        plan.network.break_chance = random.log_uniform_probability(0.000_02, 0.005);
    }
}

/// Draws a permanent packet loss of up to 5 %, and a period in which some paths are far worse.
pub(super) fn draw_loss(plan: &mut Plan) {
    if let Some(mut random) = plan.enable_with_chance("loss", 0.2) {
        plan.network.loss_ppm = random.log_uniform_int(2_000, 50_000);
    }

    if let Some(mut random) = plan.enable_with_chance("degradation", 0.2) {
        let change = PathOverride {
            links: draw_cut(plan.nodes, &mut random),
            delay_us: maybe_log_uniform(&mut random, 0.5, 10_000, 500_000),
            jitter_us: None,
            loss_ppm: Some(random.log_uniform_int(20_000, 600_000)),
            bytes_per_s: maybe_log_uniform(&mut random, 0.3, 5_000, 500_000),
        };
        let at_ms = plan.draw_time_ms(&mut random);
        let for_ms = random.log_uniform_int(500, plan.faults_ms);
        plan.schedule(at_ms, Fault::Degrade { change, for_ms });
    }
}

/// Divides the gateways into two or three zones with longer paths between them, and may isolate one zone.
pub(super) fn draw_zones(plan: &mut Plan) {
    let Some(mut random) = plan.enable_with_chance("zones", 0.2) else {
        return;
    };
    let zones = draw_zone_spans(plan.nodes, &mut random);

    for links in Cut::between_pairs(&zones) {
        plan.network.overrides.push(PathOverride {
            delay_us: Some(random.log_uniform_int(5_000, 150_000)),
            loss_ppm: maybe_log_uniform(&mut random, 0.5, 1_000, 50_000),
            ..PathOverride::new(links)
        });
    }

    if random.chance(0.5) {
        let cut = Cut::around(zones[random.index(zones.len())].nodes());
        let at_ms = plan.draw_time_ms(&mut random);
        let for_ms = random.log_uniform_int(500, plan.faults_ms);
        plan.schedule(at_ms, Fault::Cut { cut, for_ms });
    }
}

/// Gives about half of the gateways small, rate-limited send queues.
pub(super) fn draw_send_queues(plan: &mut Plan) {
    let Some(mut random) = plan.enable_with_chance("queues", 0.4) else {
        return;
    };

    let mut nodes: Vec<_> = (0..plan.nodes).filter(|_| random.chance(0.5)).collect();
    if nodes.is_empty() {
        nodes.push(random.index(plan.nodes));
    }

    plan.network.queues = Some(SendQueuePlan {
        nodes,
        bytes: random.log_uniform_int(1_500, 400_000),
        bytes_per_s: random.log_uniform_int(20_000, 2_000_000),
    });
}

/// Draws which links a partition blocks. A split into two sides is twice as likely as any other shape.
pub(super) fn draw_cut(nodes: usize, random: &mut Random) -> Cut {
    let one = random.index(nodes);
    let other = random.index(nodes);

    match random.below(7) {
        0 | 1 => Cut::Split {
            side: draw_node_mask(nodes, random),
        },
        2 => Cut::Isolate { node: one },
        3 => Cut::OneWay {
            from: one,
            to: other,
        },
        4 => Cut::Pair { one, other },
        5 => Cut::Inbound { node: one },
        _ => Cut::Outbound { node: one },
    }
}

/// Draws a subset of the gateways, as a bitmask.
fn draw_node_mask(nodes: usize, random: &mut Random) -> u64 {
    random.next_u64() & ((1 << nodes) - 1)
}

/// Draws one-off, flapping and staggered partitions. A partition shorter than the idle timeout only delays frames,
/// while a longer one breaks links.
pub(super) fn draw_partitions(plan: &mut Plan) {
    if let Some(mut random) = plan.enable_with_chance("partitions", 0.6) {
        for _ in 0..random.between(1, 4) {
            let cut = draw_cut(plan.nodes, &mut random);
            let at_ms = plan.draw_time_ms(&mut random);
            let for_ms = random.log_uniform_int(50, plan.faults_ms);
            plan.schedule(at_ms, Fault::Cut { cut, for_ms });
        }
    }

    if let Some(mut random) = plan.enable_with_chance("flaps", 0.4) {
        let cut = draw_cut(plan.nodes, &mut random);
        let on_ms = random.log_uniform_int(20, 6_000);
        let off_ms = random.log_uniform_int(20, 4_000);
        let at_ms = plan.draw_time_ms(&mut random);
        let for_ms = random.log_uniform_int(500, 20_000);
        let flap = Fault::Flap {
            cut,
            on_ms,
            off_ms,
            for_ms,
        };
        plan.schedule(at_ms, flap);
    }

    // Isolate some gateways one by one, and reconnect them in a different order.
    if let Some(mut random) = plan.enable_with_chance("stagger", 0.3) {
        let nodes = draw_node_mask(plan.nodes, &mut random).max(1);
        let at_ms = plan.draw_time_ms(&mut random);
        let step_ms = random.log_uniform_int(10, 3_000);
        plan.schedule(at_ms, Fault::Stagger { nodes, step_ms });
    }
}
