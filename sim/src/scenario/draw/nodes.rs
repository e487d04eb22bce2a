//! Adds random gateway faults to a plan, such as clock errors, crashes, pauses and false membership reports.
//!
//! Each fault class is enabled independently, and draws from a separate random stream. A *node* is a gateway.

use crate::kernel::Random;
use crate::scenario::{Broken, Cut, Defect, Fault, Plan, SavePlan, Slow};

/// Extreme clock jumps: one to the year 2106, and one by half of the timestamp range.
const EXTREME_JUMPS_MS: [i64; 2] = [4_294_967_296_000 - 1_764_000_000_000, 1 << 47];
pub(super) const YEAR_MS: u64 = 365 * 24 * 3_600_000;

/// Draws clock faults: offsets, drift, jumps and freezes.
pub(super) fn draw_clocks(plan: &mut Plan) {
    if let Some(mut random) = plan.enable_with_chance("offsets", 0.5) {
        plan.offsets_ms = (0..plan.nodes)
            .map(|_| random.log_uniform_signed(1, 2_000))
            .collect();
    }
    draw_large_offsets(plan);
    if let Some(mut random) = plan.enable_with_chance("drifts", 0.5) {
        plan.drifts_ppm = (0..plan.nodes)
            .map(|_| random.log_uniform_signed(1, 500))
            .collect();
    }

    plan.maybe_add_some("steps", 0.5, 1..=3, |plan, random| Fault::Step {
        node: random.index(plan.nodes),
        ms: random.log_uniform_signed(10, YEAR_MS),
    });

    // One clock jumps far into the future, and back again if the fault phase lasts long enough.
    if let Some(mut random) = plan.enable_with_chance("far", 0.1) {
        let at_ms = plan.draw_time_ms(&mut random);
        let node = random.index(plan.nodes);
        let ms = EXTREME_JUMPS_MS[random.index(EXTREME_JUMPS_MS.len())];
        let corrected_ms = at_ms + random.log_uniform_int(50, 8_000);
        plan.schedule(at_ms, Fault::Step { node, ms });
        if corrected_ms < plan.faults_ms {
            plan.schedule(corrected_ms, Fault::Step { node, ms: -ms });
        }
    }

    plan.maybe_add("freezes", 0.25, |plan, random| Fault::Freeze {
        node: random.index(plan.nodes),
        for_ms: random.log_uniform_int(50, 6_000),
        catches_up: random.chance(0.5),
    });
}

/// Gives some machines clocks that are off by up to a year. Often they also start out cut off from the others, so
/// that sides with different mesh times meet later.
fn draw_large_offsets(plan: &mut Plan) {
    let Some(mut random) = plan.enable_with_chance("large offsets", 0.3) else {
        return;
    };

    let mut nodes: Vec<usize> = (0..plan.nodes.min(64)).collect();
    random.shuffle(&mut nodes);
    nodes.truncate(random.between(1, plan.nodes.div_ceil(2) as u64) as usize);

    plan.offsets_ms.resize(plan.nodes, 0);
    for &node in &nodes {
        plan.offsets_ms[node] = random.log_uniform_signed(1_000, YEAR_MS);
    }

    if random.chance(0.5) {
        let cut = Cut::around(nodes);
        let for_ms = random.between(plan.faults_ms / 2, plan.faults_ms);
        plan.schedule(0, Fault::Cut { cut, for_ms });
    }
}

/// Draws crashes and graceful shutdowns. Most of the stopped gateways restart within a few seconds.
pub(super) fn draw_crashes(plan: &mut Plan) {
    let Some(mut random) = plan.enable_with_chance("crashes", 0.5) else {
        return;
    };

    for _ in 0..random.between(1, 4) {
        let at_ms = plan.draw_time_ms(&mut random);
        let node = random.index(plan.nodes);
        let is_graceful = random.chance(0.3);
        plan.schedule(at_ms, Fault::stop(node, is_graceful));

        let restart_ms = at_ms + random.log_uniform_int(1, 5_000);
        if random.chance(0.8) {
            plan.schedule(restart_ms, Fault::Restart { node });
        }
    }
}

/// Draws one-off process pauses, and a gateway that stalls periodically.
pub(super) fn draw_pauses(plan: &mut Plan) {
    plan.maybe_add_some("pauses", 0.5, 1..=3, |plan, random| Fault::Pause {
        node: random.index(plan.nodes),
        for_ms: random.log_uniform_int(10, 10_000),
    });

    if let Some(mut random) = plan.enable_with_chance("slow", 0.4) {
        let node = random.index(plan.nodes);
        let for_ms = random.log_uniform_int(10, 1_500);
        let every_ms = for_ms + random.log_uniform_int(50, 4_000);
        plan.slow.push(Slow {
            node,
            every_ms,
            for_ms,
        });
    }
}

/// Draws a mass join, a crash loop and a rolling restart.
pub(super) fn draw_restarts(plan: &mut Plan) {
    // One gateway starts early, and all others join it at almost the same time.
    if let Some(mut random) = plan.enable_with_chance("starts", 0.4) {
        let join_ms = random.log_uniform_int(500, plan.faults_ms / 2);
        let early_node = random.index(plan.nodes);
        for node in 0..plan.nodes {
            let start_ms = if node == early_node { 0 } else { join_ms };
            plan.starts_ms.push(start_ms + random.below(100));
        }
    }

    if let Some(mut random) = plan.enable_with_chance("repeated-restart", 0.15) {
        let node = random.index(plan.nodes);
        let every_ms = random.log_uniform_int(200, 1_500);
        for round in 0..random.between(3, 3 + 2 * plan.nodes as u64) {
            plan.schedule(round * every_ms, Fault::Crash { node });
            plan.schedule(round * every_ms + 100, Fault::Restart { node });
        }
    }

    plan.maybe_add("rolling-restart", 0.5, |_, random| Fault::RollingRestart {
        gap_ms: random.log_uniform_int(50, 3_000),
        down_ms: random.log_uniform_int(1, 2_000),
        leave: random.chance(0.5),
    });
}

/// Makes gateways save their replicas to disk. Half of these plans also restart all gateways simultaneously, so
/// that the saved files are the only remaining state.
pub(super) fn draw_saves(plan: &mut Plan) {
    let Some(mut random) = plan.enable_with_chance("saves", 0.3) else {
        return;
    };

    // Usually all gateways lose their replicas at once, as they do when the hash key changes.
    let mut lost_replicas = 0;
    if let Some(mut random) = plan.enable_with_chance("lost-replicas", 0.3) {
        lost_replicas = (1 << plan.nodes) - 1;
        if random.chance(0.3) {
            lost_replicas = random.below(1 << plan.nodes);
        }
    }

    plan.saves = Some(SavePlan {
        // Longer runs save less often.
        interval_ms: random.log_uniform_int(500, 5_000) * (1 + plan.faults_ms / 30_000),
        section_ms: random.log_uniform_int(2, 200),
        // Intersecting two random bitmasks selects each gateway with probability ¼.
        lost_disks: random.below(1 << plan.nodes) & random.below(1 << plan.nodes),
        lost_replicas,
    });

    if random.chance(0.5) {
        // Restart in the second half of the run, because gateways need a few seconds to join and save.
        let at_ms = random.between(plan.faults_ms / 2, plan.faults_ms);
        let restart = Fault::RollingRestart {
            gap_ms: 0,
            down_ms: random.log_uniform_int(1, 2_000),
            leave: random.chance(0.3),
        };
        plan.schedule(at_ms, restart);
    }
}

/// Draws a gateway whose machine is restored from a snapshot, and one that is replaced by a clone of a peer.
pub(super) fn draw_restores_and_clones(plan: &mut Plan) {
    plan.maybe_add("snapshots", 0.15, |plan, random| Fault::Restore {
        node: random.index(plan.nodes),
        after_ms: random.log_uniform_int(100, 5_000),
    });

    if let Some(mut random) = plan.enable_with_chance("clones", 0.2) {
        let at_ms = plan.draw_time_ms(&mut random);
        let node = random.index(plan.nodes);
        let original = random.index(plan.nodes);
        if node != original {
            plan.schedule(at_ms, Fault::Clone { node, of: original });
        }
    }
}

/// Draws a gateway that takes a peer's name, and one that temporarily uses a newer wire version.
pub(super) fn draw_names_and_versions(plan: &mut Plan) {
    if let Some(mut random) = plan.enable_with_chance("names", 0.25) {
        let at_ms = plan.draw_time_ms(&mut random);
        let node = random.index(plan.nodes);
        let peer = random.index(plan.nodes);
        if node != peer {
            plan.schedule(at_ms, Fault::SameName { node, of: peer });
        }
    }

    plan.maybe_add("versions", 0.25, |plan, random| Fault::NewerVersion {
        node: random.index(plan.nodes),
        for_ms: random.log_uniform_int(200, 8_000),
    });
}

/// Draws membership service faults: false suspicions, and delayed, flapping or stale reports.
pub(super) fn draw_membership(plan: &mut Plan) {
    if let Some(mut random) = plan.enable_with_chance("suspects", 0.5) {
        for _ in 0..random.between(1, 6) {
            let node = random.index(plan.nodes);
            let suspect = random.index(plan.nodes);
            let at_ms = plan.draw_time_ms(&mut random);
            let suspicion = Fault::Suspect {
                node,
                of: suspect,
                for_ms: random.log_uniform_int(100, 5_000),
            };
            plan.schedule(at_ms, suspicion);
        }
    }

    let mut random = plan.random_stream("members");
    if random.chance(0.5) {
        plan.member_delay_ms = random.log_uniform_int(100, 4_000);
    }

    if random.chance(0.5) {
        let at_ms = plan.draw_time_ms(&mut random);
        let flap = Fault::MemberFlap {
            node: random.index(plan.nodes),
            every_ms: random.log_uniform_int(20, 1_500),
            for_ms: random.log_uniform_int(200, 8_000),
        };
        plan.schedule(at_ms, flap);
    }

    if random.chance(0.5) {
        let at_ms = plan.draw_time_ms(&mut random);
        let node = random.index(plan.nodes);
        plan.schedule(at_ms, Fault::StaleMember { node });
    }
}

/// Gives a minority of the gateways a permanent defect. The healthy majority must converge without them.
pub(super) fn draw_broken(plan: &mut Plan) {
    let mut random = plan.random_stream("broken");
    if plan.nodes < 3 || !random.chance(0.5) {
        return;
    }

    let largest_minority = (plan.nodes as u64 - 1) / 2;
    let mut nodes: Vec<usize> = (0..plan.nodes).collect();
    random.shuffle(&mut nodes);
    nodes.truncate(random.between(1, largest_minority) as usize);

    for node in nodes {
        let defect = draw_defect(&mut random);
        plan.broken.push(Broken { node, defect });
    }
}

/// Draws a permanent defect. Wrong clocks and periodic stalls are twice as likely as the other kinds.
fn draw_defect(random: &mut Random) -> Defect {
    match random.below(8) {
        0 => Defect::Dead,
        1 => Defect::Isolated,
        2 => Defect::NoInbound,
        3 => Defect::NoOutbound,
        4 | 5 => Defect::Clock {
            ms: random.log_uniform_signed(700, 90_000),
        },
        _ => {
            let for_ms = random.log_uniform_int(20, 2_500);
            let every_ms = for_ms + random.log_uniform_int(100, 3_000);
            Defect::Slow { every_ms, for_ms }
        }
    }
}
