//! Lowers the mesh protocol's limits in a random plan, so that a small and short run reaches them.

use crate::scenario::Plan;

/// Sometimes lowers the number of unused blocks that a replica keeps, so that garbage collection runs.
pub(super) fn draw_unused_block_limit(plan: &mut Plan) {
    let Some(mut random) = plan.enable_with_chance("unused", 0.4) else {
        return;
    };
    plan.sizes.unused_blocks = random.log_uniform_int(1, 100) - 1;

    // With few conversations, some worker always has each one cached, and no block becomes unused.
    if random.chance(0.4) {
        plan.sessions *= 20;
    }
}

/// Lowers a random subset of the limits on logs, frames and anti-entropy repair. Low limits let a small mesh reach
/// states that otherwise need a large one.
pub(super) fn draw_transfer_limits(plan: &mut Plan) {
    const REPLY_BYTES_PER_ENTRY_MIN: u64 = 2;

    let mut random = plan.random_stream("sizes");
    let sizes = &mut plan.sizes;

    if random.chance(0.5) {
        // Scale the minimum reply size with the state. A repair with hundreds of round trips only slows the run.
        let ops = plan.ops_per_min * plan.faults_ms / 60_000;
        let blocks = (plan.capacity_tokens / 64 + 1) * plan.workers as u64;
        let bytes_min = (ops.min(blocks) * REPLY_BYTES_PER_ENTRY_MIN).max(1);
        sizes.reply_bytes = random.log_uniform_int(1, 8_000).max(bytes_min) as usize;
    }

    if random.chance(0.5) {
        sizes.log_bytes = random.log_uniform_int(300, 60_000) as usize;
    }
    if random.chance(0.3) {
        sizes.log_age_ms = random.log_uniform_int(200, 8_000);
    }
    if random.chance(0.3) {
        let bytes_min = if plan.nodes > 5 { 256 } else { 1 };
        sizes.frame_bytes = random.log_uniform_int(bytes_min, 2_000) as usize;
    }

    // Make repairs compare state in smaller pieces, and throttle them.
    if random.chance(0.5) {
        sizes.bucket_segments = random.log_uniform_int(1, 16) as usize;
        sizes.buckets = random.log_uniform_int(1, 16) as usize;
        sizes.window_workers = random.log_uniform_int(1, 32) as usize;
    }
    if random.chance(0.3) {
        sizes.permits = 1;
        sizes.repair_bytes_per_s = random.log_uniform_int(200_000, 4_000_000);
    }
}

/// Lowers a random subset of the limits on retained state, and sometimes shortens the periodic repair interval.
pub(super) fn draw_state_limits(plan: &mut Plan) {
    let mut random = plan.random_stream("bounds");
    let sizes = &mut plan.sizes;

    if random.chance(0.3) {
        sizes.held_bytes = random.log_uniform_int(2_000, 200_000) as usize;
    }
    if random.chance(0.4) {
        // The version vector must fit all live gateways, or they would keep taking new replica IDs forever.
        let ids_min = plan.nodes as u64 + 2;
        sizes.replica_ids = random.between(ids_min, 2 * ids_min) as usize;
    }
    if random.chance(0.4) {
        sizes.tombstones = random.log_uniform_int(1, 4) as usize;
    }
    if random.chance(0.5) {
        sizes.periodic_repair_ms = random.log_uniform_int(1_500, 20_000);
    }
}
