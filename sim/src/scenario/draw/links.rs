//! Draws delays, broken links, small send queues and partitions.

use crate::kernel::Random;
use crate::scenario::{Cut, Fault, Plan, SendQueuePlan};

impl Plan {
    pub(super) fn draw_network(&mut self) {
        let mut random = self.random("network");
        if random.chance(0.5) {
            self.network.delay_ms = random.magnitude(1, 150);
        }
        if random.chance(0.5) {
            self.network.jitter_ms = random.magnitude(1, 200);
        }
        if random.chance(0.5) {
            self.network.break_chance = random.share(0.000_02, 0.005);
        }
    }

    pub(super) fn draw_send_queues(&mut self) {
        if let Some(mut random) = self.random_if("queues", 0.4) {
            let mut nodes: Vec<usize> = (0..self.nodes).filter(|_| random.chance(0.5)).collect();
            if nodes.is_empty() {
                nodes.push(random.index(self.nodes));
            }
            let (bytes, bytes_per_s) = (
                random.magnitude(1_500, 400_000),
                random.magnitude(20_000, 2_000_000),
            );
            self.network.queues = Some(SendQueuePlan {
                nodes,
                bytes,
                bytes_per_s,
            });
        }
    }

    fn draw_cut(&self, random: &mut Random) -> Cut {
        let (one, other) = (random.index(self.nodes), random.index(self.nodes));
        let all = (1 << self.nodes) - 1;
        match random.below(7) {
            0 | 1 => Cut::Split {
                side: random.word() & all,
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

    /// Partitions below the idle timeout delay frames, longer ones break links.
    pub(super) fn draw_partitions(&mut self) {
        if let Some(mut random) = self.random_if("partitions", 0.6) {
            for _ in 0..random.between(1, 4) {
                let cut = self.draw_cut(&mut random);
                let (at_ms, for_ms) = (
                    self.moment(&mut random),
                    random.magnitude(50, self.faults_ms),
                );
                self.event(at_ms, Fault::Cut { cut, for_ms });
            }
        }
        if let Some(mut random) = self.random_if("flaps", 0.4) {
            let cut = self.draw_cut(&mut random);
            let (on_ms, off_ms) = (random.magnitude(20, 6_000), random.magnitude(20, 4_000));
            let (at_ms, for_ms) = (self.moment(&mut random), random.magnitude(500, 20_000));
            self.event(
                at_ms,
                Fault::Flap {
                    cut,
                    on_ms,
                    off_ms,
                    for_ms,
                },
            );
        }
        if let Some(mut random) = self.random_if("stagger", 0.3) {
            let nodes = (random.word() & ((1 << self.nodes) - 1)).max(1);
            let (at_ms, step_ms) = (self.moment(&mut random), random.magnitude(10, 3_000));
            self.event(at_ms, Fault::Stagger { nodes, step_ms });
        }
    }
}
