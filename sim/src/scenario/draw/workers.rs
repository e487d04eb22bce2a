//! Adds random worker faults to a plan, such as restarts, removals, capacity changes and unreliable KV events.
//!
//! Each fault class is enabled independently, and draws from a separate random stream. A *node* is a gateway, and a
//! *feed* is a worker's stream of KV events.

use covey_engine::Group;
use covey_mesh::limits::PENDING_HASHES_PER_WORKER_MAX;

use super::LONG_RUN_MS_MIN;
use super::seeds::has_long_cut;
use crate::kernel::Random;
use crate::scenario::{CachePlan, Cut, Fault, FeedPlan, Plan};

/// Larger or longer runs get no KV events, because they would take too long to simulate.
const FEED_WORKERS_MAX: usize = 12;
const FEED_FAULTS_MS_MAX: u64 = 20_000;

/// Draws engine restarts, and faults that make them hard to detect. Gateways detect a restart by probing the
/// worker's boot ID, which identifies its process.
pub(super) fn draw_engine_restarts(plan: &mut Plan) {
    plan.maybe_add_some("engines", 0.5, 1..=4, |plan, random| Fault::WorkerRestart {
        worker: random.index(plan.workers),
    });

    // An engine restarts with a boot ID that it has used before.
    plan.maybe_add("tokens", 0.5, |plan, random| Fault::WorkerOldBootId {
        worker: random.index(plan.workers),
        process: random.below(3),
    });

    // Two engines respond at the same address, so the boot ID flaps.
    plan.maybe_add("token-flaps", 0.5, |plan, random| Fault::WorkerFlap {
        worker: random.index(plan.workers),
        for_ms: random.log_uniform_int(300, 8_000),
    });

    if let Some(mut random) = plan.enable_with_chance("probes", 0.5) {
        plan.probe_delay_ms = random.log_uniform_int(400, 8_000);
    }
}

/// Enables KV events in some plans, along with varied cache layouts, delivery faults and broken subscriptions.
pub(super) fn draw_feeds(plan: &mut Plan) {
    if plan.faults_ms > FEED_FAULTS_MS_MAX || plan.workers > FEED_WORKERS_MAX {
        return;
    }
    let Some(mut random) = plan.enable_with_chance("feeds", 0.4) else {
        return;
    };

    let mut feeds = FeedPlan {
        batch_ms: random.log_uniform_int(15, 200),
        copies: random.log_uniform_int(8, 120),
        retained_batches: random.log_uniform_int(2, 2_000),
        delay_ms: random.log_uniform_int(1, 30),
        ..FeedPlan::RELIABLE
    };
    draw_delivery_faults(&mut feeds, &mut plan.random_stream("feed-faults"));
    plan.feeds = Some(feeds);

    if let Some(mut random) = plan.enable_with_chance("caches", 0.6) {
        let layouts = random.between(1, 3);
        plan.caches = (0..layouts).map(|_| draw_cache(&mut random)).collect();
    }

    plan.maybe_add_some("subscriptions", 0.5, 1..=6, |plan, random| {
        Fault::Unsubscribe {
            node: random.index(plan.nodes),
            worker: random.index(plan.workers),
        }
    });

    draw_invalidations(plan);
}

/// Draws workers that service discovery reports to only some of the gateways.
pub(super) fn draw_partial_discovery(plan: &mut Plan) {
    let count = 1..=2 * plan.workers as u64;
    plan.maybe_add_some("lists", 0.25, count, |plan, random| {
        let worker = random.index(plan.workers);

        let mut node_mask = 0;
        for _ in 0..random.log_uniform_int(1, plan.nodes as u64) {
            node_mask |= 1 << random.index(plan.nodes);
        }
        Fault::ListedBy {
            worker,
            nodes: node_mask,
        }
    });
}

/// Cuts the mesh in two for up to four minutes, and gives the two sides different worker lists.
pub(super) fn draw_long_cut(plan: &mut Plan) {
    if !has_long_cut(plan.seed) || plan.faults_ms < LONG_RUN_MS_MIN {
        return;
    }

    let mut random = plan.random_stream("long cut");
    let all = (1 << plan.nodes) - 1;
    let side = random.between(1, all - 1);
    let at_ms = random.between(5_000, plan.faults_ms / 6);

    for worker in 0..plan.workers {
        // A list either differs from the start, or changes shortly before or during the cut.
        let listed_ms = if random.chance(0.7) {
            0
        } else {
            random.below(2 * at_ms)
        };
        let nodes = [side, all ^ side, all][random.index(3)];
        plan.schedule(listed_ms, Fault::ListedBy { worker, nodes });
    }

    let cut = Cut::Split { side };
    let for_ms = plan.faults_ms - at_ms - random.below(5_000);
    plan.schedule(at_ms, Fault::Cut { cut, for_ms });
}

/// Draws how many in-flight prompt hashes a gateway announces per worker. Some plans exceed the mesh's limit.
pub(super) fn draw_pending(plan: &mut Plan) {
    if let Some(mut random) = plan.enable_with_chance("pending", 0.7) {
        let limit = PENDING_HASHES_PER_WORKER_MAX as u64;
        plan.pending_hashes_max = if random.chance(0.3) {
            random.between(limit + 1, limit + 100)
        } else {
            random.log_uniform_int(1, limit)
        };
    }
}

/// Draws operator commands that discard everything the mesh knows about a running worker's cache.
fn draw_invalidations(plan: &mut Plan) {
    let Some(mut random) = plan.enable_with_chance("raises", 0.5) else {
        return;
    };

    for _ in 0..random.between(1, 3) {
        // Half of the commands come just before the engines stop, when no later event can mask a lost operation.
        let any_time_ms = plan.draw_time_ms(&mut random);
        let near_end_ms = plan.faults_ms - random.below(100);
        let at_ms = if random.chance(0.5) {
            any_time_ms
        } else {
            near_end_ms
        };

        let node = random.index(plan.nodes);
        let worker = random.index(plan.workers);
        plan.schedule(at_ms, Fault::Raise { node, worker });
    }
}

/// Draws workers that temporarily disappear from service discovery, and deployments that replace workers.
pub(super) fn draw_removals(plan: &mut Plan) {
    if let Some(mut random) = plan.enable_with_chance("removals", 0.5) {
        let removals_max = (plan.workers as u64 / 3).max(2);
        for _ in 0..random.log_uniform_int(1, removals_max) {
            let at_ms = plan.draw_time_ms(&mut random);
            let worker = random.index(plan.workers);
            let for_ms = random.log_uniform_int(50, 6_000);
            plan.schedule(at_ms, Fault::Remove { worker, for_ms });
        }
    }

    plan.maybe_add_some("deployments", 0.4, 1..=5, |plan, random| {
        let worker = random.index(plan.workers);
        Fault::Deploy {
            worker,
            count: random.between(1, (plan.workers - worker) as u64) as usize,
            is_reported: random.chance(0.7),
        }
    });
}

/// Sometimes disables workers, and enables some of them again. Clients would be left without workers.
pub(super) fn draw_disabled_workers(plan: &mut Plan) {
    if plan.serving.is_some() {
        return;
    }

    plan.maybe_add_some("disabled workers", 0.3, 1..=6, |plan, random| {
        Fault::Disable {
            node: random.index(plan.nodes),
            worker: random.index(plan.workers),
            is_set: random.chance(0.75),
        }
    });
}

/// Draws operator commands that set or remove a worker label.
pub(super) fn draw_labels(plan: &mut Plan) {
    plan.maybe_add_some("labels", 0.5, 1..=6, |plan, random| Fault::Label {
        node: random.index(plan.nodes),
        worker: random.index(plan.workers),
        is_set: random.chance(0.6),
    });
}

/// Draws changes to a worker's reported cache size, and an operator command that makes the mesh forget which
/// prompts it routed to a worker.
pub(super) fn draw_capacities(plan: &mut Plan) {
    plan.maybe_add_some("capacities", 0.5, 1..=4, |plan, random| Fault::Capacity {
        worker: random.index(plan.workers),
        tokens: random.log_uniform_int(64, plan.capacity_tokens.max(64) * 4),
    });

    plan.maybe_add("resets", 0.5, |plan, random| Fault::Reset {
        node: random.index(plan.nodes),
        worker: random.index(plan.workers),
    });
}

/// Returns an operator's command to drain a worker, which sets a label.
pub(super) const fn drain_label(node: usize, worker: usize) -> Fault {
    Fault::Label {
        node,
        worker,
        is_set: true,
    }
}

/// Returns the outage of a single worker.
pub(super) const fn worker_down(worker: usize, for_ms: u64) -> Fault {
    Fault::WorkersDown {
        worker,
        count: 1,
        for_ms,
    }
}

/// Makes KV event delivery unreliable with a random mix of jitter, loss, duplication and failed replays.
fn draw_delivery_faults(feeds: &mut FeedPlan, random: &mut Random) {
    if random.chance(0.5) {
        feeds.jitter_ms = random.log_uniform_int(1, 300);
    }
    if random.chance(0.5) {
        feeds.loss = random.between(1, 100) as f64 / 1_000.0;
    }
    if random.chance(0.3) {
        feeds.duplicate = 0.05;
    }
    if random.chance(0.3) {
        feeds.replay_cut = 0.3;
        feeds.replay_lost = 0.2;
    }
}

/// Draws a cache layout with up to four attention groups and optional host memory. At least one group uses full
/// attention, which gateways need in order to route by KV events.
pub(super) fn draw_cache(random: &mut Random) -> CachePlan {
    let mut groups = vec![Group::Full];
    for _ in 0..random.below(4) {
        groups.push(match random.below(8) {
            0 => Group::Full,
            1..=3 => Group::Recurrent,
            // With 4-token blocks, these windows span 1 to 4 blocks.
            _ => Group::Sliding {
                window_tokens: random.between(2, 16) as u32,
            },
        });
    }
    random.shuffle(&mut groups);

    let mut cache = CachePlan {
        groups,
        ..CachePlan::default()
    };
    if random.chance(0.5) {
        cache.host_blocks = random.log_uniform_int(8, 160);
        cache.has_self_describing_events = random.chance(0.5);
    }
    cache
}
