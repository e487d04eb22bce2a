//! Draws faults of workers: restarts, tokens, removals, deployments, capacities, resets, labels, engine events, kinds
//! of caches, lists, pending prompts.

use covey_mesh::limits::PENDING_HASHES_PER_WORKER_MAX;

use crate::kernel::Random;
use crate::scenario::{CachePlan, Fault, FeedPlan, Plan};
use covey_engine::Group;

/// Runs with more workers or a longer fault phase have no engine events, because they would take too long.
const FEED_WORKERS_MAX: usize = 12;
const FEED_FAULTS_MS_MAX: u64 = 20_000;

impl Plan {
    pub(super) fn draw_engines(&mut self) {
        if let Some(mut random) = self.random_if("engines", 0.5) {
            for _ in 0..random.between(1, 4) {
                let (at_ms, worker) = (self.moment(&mut random), random.index(self.workers));
                self.event(at_ms, Fault::WorkerRestart { worker });
            }
        }
        if let Some(mut random) = self.random_if("tokens", 0.5) {
            let (at_ms, worker, process) = (
                self.moment(&mut random),
                random.index(self.workers),
                random.below(3),
            );
            self.event(at_ms, Fault::WorkerOldBootId { worker, process });
        }
        if let Some(mut random) = self.random_if("token-flaps", 0.5) {
            let (at_ms, worker) = (self.moment(&mut random), random.index(self.workers));
            let for_ms = random.magnitude(300, 8_000);
            self.event(at_ms, Fault::WorkerFlap { worker, for_ms });
        }
        if let Some(mut random) = self.random_if("probes", 0.5) {
            self.probe_delay_ms = random.magnitude(400, 8_000);
        }
    }

    pub(super) fn draw_feeds(&mut self) {
        let mut random = self.random("feeds");
        if !random.chance(0.4)
            || self.faults_ms > FEED_FAULTS_MS_MAX
            || self.workers > FEED_WORKERS_MAX
        {
            return;
        }
        let mut feeds = FeedPlan {
            batch_ms: random.magnitude(15, 200),
            copies: random.magnitude(8, 120),
            kept: random.magnitude(2, 2_000),
            delay_ms: random.magnitude(1, 30),
            jitter_ms: 0,
            loss: 0.0,
            duplicate: 0.0,
            replay_cut: 0.0,
            replay_lost: 0.0,
        };
        let mut random = self.random("feed-faults");
        if random.chance(0.5) {
            feeds.jitter_ms = random.magnitude(1, 300);
        }
        if random.chance(0.5) {
            feeds.loss = random.between(1, 100) as f64 / 1_000.0;
        }
        if random.chance(0.3) {
            feeds.duplicate = 0.05;
        }
        if random.chance(0.3) {
            (feeds.replay_cut, feeds.replay_lost) = (0.3, 0.2);
        }
        self.feeds = Some(feeds);
        if let Some(mut random) = self.random_if("caches", 0.6) {
            let kinds = random.between(1, 3);
            self.caches = (0..kinds).map(|_| draw_cache(&mut random)).collect();
        }
        if let Some(mut random) = self.random_if("subscriptions", 0.5) {
            for _ in 0..random.between(1, 6) {
                let (at_ms, node) = (self.moment(&mut random), random.index(self.nodes));
                let worker = random.index(self.workers);
                self.event(at_ms, Fault::Unsubscribe { node, worker });
            }
        }
        self.draw_raises();
    }

    /// Draws workers that only some gateways list.
    pub(super) fn draw_lists(&mut self) {
        let Some(mut random) = self.random_if("lists", 0.25) else {
            return;
        };
        for _ in 0..random.between(1, 2 * self.workers as u64) {
            let (at_ms, worker) = (self.moment(&mut random), random.index(self.workers));
            let count = random.magnitude(1, self.nodes as u64);
            let nodes = (0..count).fold(0, |nodes, _| nodes | 1 << random.index(self.nodes));
            self.event(at_ms, Fault::ListedBy { worker, nodes });
        }
    }

    pub(super) fn draw_pending(&mut self) {
        if let Some(mut random) = self.random_if("pending", 0.7) {
            let bound = PENDING_HASHES_PER_WORKER_MAX as u64;
            self.pending_hashes_max = if random.chance(0.3) {
                random.between(bound + 1, bound + 100)
            } else {
                random.magnitude(1, bound)
            };
        }
    }

    /// Half of them occur just before the engines stop, when no further batch hides an op that is missing.
    fn draw_raises(&mut self) {
        if let Some(mut random) = self.random_if("raises", 0.5) {
            for _ in 0..random.between(1, 3) {
                let (early, late) = (self.moment(&mut random), self.faults_ms - random.below(100));
                let at_ms = if random.chance(0.5) { early } else { late };
                let (node, worker) = (random.index(self.nodes), random.index(self.workers));
                self.event(at_ms, Fault::Raise { node, worker });
            }
        }
    }

    pub(super) fn draw_removals(&mut self) {
        if let Some(mut random) = self.random_if("removals", 0.5) {
            for _ in 0..random.magnitude(1, (self.workers as u64 / 3).max(2)) {
                let (at_ms, worker) = (self.moment(&mut random), random.index(self.workers));
                let for_ms = random.magnitude(50, 6_000);
                self.event(at_ms, Fault::Remove { worker, for_ms });
            }
        }
        if let Some(mut random) = self.random_if("deployments", 0.4) {
            for _ in 0..random.between(1, 5) {
                let (at_ms, worker) = (self.moment(&mut random), random.index(self.workers));
                let count = random.between(1, (self.workers - worker) as u64) as usize;
                let is_reported = random.chance(0.7);
                self.event(
                    at_ms,
                    Fault::Deploy {
                        worker,
                        count,
                        is_reported,
                    },
                );
            }
        }
    }

    pub(super) fn draw_labels(&mut self) {
        if let Some(mut random) = self.random_if("labels", 0.5) {
            for _ in 0..random.between(1, 6) {
                let (at_ms, node) = (self.moment(&mut random), random.index(self.nodes));
                let (worker, is_set) = (random.index(self.workers), random.chance(0.6));
                self.event(
                    at_ms,
                    Fault::Label {
                        node,
                        worker,
                        is_set,
                    },
                );
            }
        }
    }

    pub(super) fn draw_capacities(&mut self) {
        if let Some(mut random) = self.random_if("capacities", 0.5) {
            for _ in 0..random.between(1, 4) {
                let (at_ms, worker) = (self.moment(&mut random), random.index(self.workers));
                let tokens = random.magnitude(64, self.capacity_tokens.max(64) * 4);
                self.event(at_ms, Fault::Capacity { worker, tokens });
            }
        }
        if let Some(mut random) = self.random_if("resets", 0.5) {
            let (at_ms, node) = (self.moment(&mut random), random.index(self.nodes));
            let worker = random.index(self.workers);
            self.event(at_ms, Fault::Reset { node, worker });
        }
    }
}

/// Draws up to four groups in any order. At least one has full attention, as in the models that gateways score by
/// events.
pub(super) fn draw_cache(random: &mut Random) -> CachePlan {
    let mut groups = vec![Group::Full];
    for _ in 0..random.below(4) {
        groups.push(match random.below(8) {
            0 => Group::Full,
            1..=3 => Group::Recurrent,
            // With blocks of 4 tokens, these windows need 1 to 4 blocks.
            _ => Group::Sliding {
                window_tokens: random.between(2, 16) as u32,
            },
        });
    }
    random.shuffle(&mut groups);
    let has_host = random.chance(0.5);
    CachePlan {
        groups,
        host_blocks: if has_host {
            random.magnitude(8, 160)
        } else {
            0
        },
        has_self_describing_events: has_host && random.chance(0.5),
    }
}
