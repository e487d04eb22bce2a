//! Generates plans in which gateways with different histories meet (I24): they start from files of different ages, or
//! meet each other before they meet a warm gateway. Some of their clocks are wrong, but only at boot.
//!
//! A time counts as established after a minute, so these runs are long. They have little traffic, which keeps them cheap.

use super::nodes::YEAR_MS;
use super::workers;
use crate::kernel::Random;
use crate::scenario::{Cut, Fault, Plan, SavePlan};

/// The time from the last start or healed cut until the faults end.
const AFTERMATH_MS: u64 = 5_000;

/// Generates a plan with one meeting, and with restarts, drains and removals of workers before it.
pub(super) fn draw_meeting(seed: u64) -> Plan {
    let mut random = Random::new(seed, "meeting");
    let mut plan = Plan {
        seed,
        nodes: [2, 3, 3, 4, 5][random.index(5)],
        workers: random.between(1, 4) as usize,
        ops_per_min: random.log_uniform_int(300, 2_000),
        responses_ppm: 200_000,
        // The events that follow are moved to the end of the faults if they lie beyond it.
        faults_ms: u64::MAX,
        quiet_ms: 2_000,
        ..Plan::default()
    };
    plan.network.delay_ms = random.log_uniform_int(1, 40);
    plan.starts_ms = vec![0; plan.nodes];
    plan.offsets_ms = vec![0; plan.nodes];

    let met_ms = if random.chance(0.5) {
        draw_files_of_different_ages(&mut plan, &mut random)
    } else {
        draw_late_side(&mut plan, &mut random)
    };
    plan.faults_ms = met_ms + AFTERMATH_MS;

    draw_worker_history(&mut plan, &mut random);
    workers::draw_removals(&mut plan);
    workers::draw_disabled_workers(&mut plan);
    plan.events.sort_by_key(|event| event.at_ms);
    plan
}

/// Stops the gateways one by one, and starts them again in another order. Some have lost their disks. Returns when
/// the last one starts.
fn draw_files_of_different_ages(plan: &mut Plan, random: &mut Random) -> u64 {
    plan.saves = Some(SavePlan {
        interval_ms: random.log_uniform_int(1_000, 10_000),
        section_ms: 2,
        lost_disks: random.below(1 << plan.nodes) & random.below(1 << plan.nodes),
        lost_replicas: 0,
    });

    let mut nodes: Vec<usize> = (0..plan.nodes).collect();
    let mut at_ms = random.log_uniform_int(5_000, 70_000);
    for &node in &nodes {
        at_ms += random.log_uniform_int(1, 15_000);
        let stop = [Fault::Leave { node }, Fault::Crash { node }][random.index(2)];
        plan.schedule(at_ms, stop);
    }

    at_ms += 3_000;
    random.shuffle(&mut nodes);
    for node in nodes {
        at_ms += random.log_uniform_int(100, 70_000);
        if random.chance(0.3) {
            let ms = draw_clock_error_ms(random);
            plan.schedule(at_ms - 1, Fault::Step { node, ms });
            plan.schedule(at_ms + 1_000, Fault::Step { node, ms: -ms });
        }
        plan.schedule(at_ms, Fault::Restart { node });
    }
    at_ms
}

/// Starts some gateways late, and lets them meet each other first. One side boots with a wrong clock. Returns when
/// the sides meet.
fn draw_late_side(plan: &mut Plan, random: &mut Random) -> u64 {
    let early_nodes = random.between(1, plan.nodes as u64 / 2) as usize;
    let late_ms = random.log_uniform_int(8_000, 100_000);
    plan.starts_ms[early_nodes..].fill(late_ms);

    let ms = draw_clock_error_ms(random);
    let wrong_nodes = [0..early_nodes, early_nodes..plan.nodes][random.index(2)].clone();
    for node in wrong_nodes {
        plan.offsets_ms[node] = ms;
        plan.schedule(plan.starts_ms[node] + 1_000, Fault::Step { node, ms: -ms });
    }

    // The late side is either young, or established.
    let for_ms = [random.between(2_000, 50_000), 75_000][random.index(2)];
    let cut = Cut::around(0..early_nodes);
    plan.schedule(late_ms - 1, Fault::Cut { cut, for_ms });
    late_ms + for_ms
}

/// Restarts and drains workers, so that the sides count incarnations differently and have something to lose.
fn draw_worker_history(plan: &mut Plan, random: &mut Random) {
    for worker in 0..plan.workers {
        for _ in 0..random.below(3) {
            let at_ms = plan.draw_time_ms(random);
            plan.schedule(at_ms, Fault::WorkerRestart { worker });
        }

        for _ in 0..random.below(4) {
            let at_ms = plan.draw_time_ms(random);
            let node = random.index(plan.nodes);
            plan.schedule(at_ms, workers::drain_label(node, worker));
        }
    }
}

fn draw_clock_error_ms(random: &mut Random) -> i64 {
    random.log_uniform_signed(4_000, YEAR_MS)
}
