//! Draws faults of gateways: clocks, crashes, pauses, restarts, copies, names, versions, membership reports, and the
//! minority that stays defective.

use crate::kernel::Random;
use crate::scenario::{Broken, Defect, Fault, Plan, SavePlan, Slow};

/// Jumps of decades in milliseconds: to the year 2106, and by half of the range of a timestamp.
const FAR_MS: [i64; 2] = [4_294_967_296_000 - 1_764_000_000_000, 1 << 47];

impl Plan {
    fn some_node(&self, random: &mut Random) -> usize {
        random.index(self.nodes)
    }

    pub(super) fn draw_clocks(&mut self) {
        if let Some(mut random) = self.random_if("offsets", 0.5) {
            self.offsets_ms = signed(&mut random, self.nodes, 2_000);
        }
        if let Some(mut random) = self.random_if("drifts", 0.5) {
            self.drifts_ppm = signed(&mut random, self.nodes, 500);
        }
        if let Some(mut random) = self.random_if("steps", 0.5) {
            for _ in 0..random.between(1, 3) {
                let (at_ms, node) = (self.moment(&mut random), self.some_node(&mut random));
                let size = random.magnitude(10, 60_000);
                let ms = random.sign(size);
                self.event(at_ms, Fault::Step { node, ms });
            }
        }
        if let Some(mut random) = self.random_if("far", 0.1) {
            let (at_ms, node) = (self.moment(&mut random), self.some_node(&mut random));
            let (ms, back_ms) = (FAR_MS[random.index(2)], random.magnitude(50, 8_000));
            self.event(at_ms, Fault::Step { node, ms });
            if at_ms + back_ms < self.faults_ms {
                self.event(at_ms + back_ms, Fault::Step { node, ms: -ms });
            }
        }
        if let Some(mut random) = self.random_if("freezes", 0.25) {
            let (at_ms, node) = (self.moment(&mut random), self.some_node(&mut random));
            let (for_ms, catches_up) = (random.magnitude(50, 6_000), random.chance(0.5));
            self.event(
                at_ms,
                Fault::Freeze {
                    node,
                    for_ms,
                    catches_up,
                },
            );
        }
    }

    pub(super) fn draw_crashes(&mut self) {
        if let Some(mut random) = self.random_if("crashes", 0.5) {
            for _ in 0..random.between(1, 4) {
                let (at_ms, node) = (self.moment(&mut random), self.some_node(&mut random));
                let leaves = random.chance(0.3);
                self.event(
                    at_ms,
                    if leaves {
                        Fault::Leave { node }
                    } else {
                        Fault::Crash { node }
                    },
                );
                let back_ms = at_ms + random.magnitude(1, 5_000);
                if random.chance(0.8) {
                    self.event(back_ms, Fault::Restart { node });
                }
            }
        }
    }

    pub(super) fn draw_pauses(&mut self) {
        if let Some(mut random) = self.random_if("pauses", 0.5) {
            for _ in 0..random.between(1, 3) {
                let (at_ms, node) = (self.moment(&mut random), self.some_node(&mut random));
                let for_ms = random.magnitude(10, 10_000);
                self.event(at_ms, Fault::Pause { node, for_ms });
            }
        }
        if let Some(mut random) = self.random_if("slow", 0.4) {
            let (node, for_ms) = (self.some_node(&mut random), random.magnitude(10, 1_500));
            self.slow.push(Slow {
                node,
                every_ms: for_ms + random.magnitude(50, 4_000),
                for_ms,
            });
        }
    }

    /// Most gateways start at the same time, one restarts many times, or all restart one after the other.
    pub(super) fn draw_restarts(&mut self) {
        if let Some(mut random) = self.random_if("starts", 0.4) {
            let at_ms = random.magnitude(500, self.faults_ms / 2);
            let early = random.index(self.nodes);
            let late = |random: &mut Random| at_ms + random.below(100);
            self.starts_ms = (0..self.nodes)
                .map(|node| {
                    if node == early {
                        random.below(100)
                    } else {
                        late(&mut random)
                    }
                })
                .collect();
        }
        if let Some(mut random) = self.random_if("repeated-restart", 0.15) {
            let (node, every_ms) = (self.some_node(&mut random), random.magnitude(200, 1_500));
            for nth in 0..random.between(3, 3 + 2 * self.nodes as u64) {
                self.event(nth * every_ms, Fault::Crash { node });
                self.event(nth * every_ms + 100, Fault::Restart { node });
            }
        }
        if let Some(mut random) = self.random_if("rolling-restart", 0.5) {
            let at_ms = self.moment(&mut random);
            let (gap_ms, down_ms) = (random.magnitude(50, 3_000), random.magnitude(1, 2_000));
            let leave = random.chance(0.5);
            self.event(
                at_ms,
                Fault::RollingRestart {
                    gap_ms,
                    down_ms,
                    leave,
                },
            );
        }
    }

    /// Gateways save their replicas. In half of these plans, all of them also stop at once.
    pub(super) fn draw_saves(&mut self) {
        let Some(mut random) = self.random_if("saves", 0.3) else {
            return;
        };
        self.saves = Some(SavePlan {
            interval_ms: random.magnitude(500, 5_000) * (1 + self.faults_ms / 30_000),
            section_ms: random.magnitude(2, 200),
            lost_disks: random.below(1 << self.nodes) & random.below(1 << self.nodes),
        });
        if random.chance(0.5) {
            // Gateways need some seconds to join and to save.
            let at_ms = random.between(self.faults_ms / 2, self.faults_ms);
            let (down_ms, leave) = (random.magnitude(1, 2_000), random.chance(0.3));
            self.event(
                at_ms,
                Fault::RollingRestart {
                    gap_ms: 0,
                    down_ms,
                    leave,
                },
            );
        }
    }

    pub(super) fn draw_copies(&mut self) {
        if let Some(mut random) = self.random_if("snapshots", 0.15) {
            let (at_ms, node) = (self.moment(&mut random), self.some_node(&mut random));
            let after_ms = random.magnitude(100, 5_000);
            self.event(at_ms, Fault::Restore { node, after_ms });
        }
        if let Some(mut random) = self.random_if("clones", 0.2) {
            let at_ms = self.moment(&mut random);
            let (node, of) = (self.some_node(&mut random), self.some_node(&mut random));
            if node != of {
                self.event(at_ms, Fault::Clone { node, of });
            }
        }
    }

    pub(super) fn draw_names_and_versions(&mut self) {
        if let Some(mut random) = self.random_if("names", 0.25) {
            let at_ms = self.moment(&mut random);
            let (node, of) = (self.some_node(&mut random), self.some_node(&mut random));
            if node != of {
                self.event(at_ms, Fault::SameName { node, of });
            }
        }
        if let Some(mut random) = self.random_if("versions", 0.25) {
            let (at_ms, node) = (self.moment(&mut random), self.some_node(&mut random));
            let for_ms = random.magnitude(200, 8_000);
            self.event(at_ms, Fault::NewerVersion { node, for_ms });
        }
    }

    pub(super) fn draw_membership(&mut self) {
        if let Some(mut random) = self.random_if("suspects", 0.5) {
            for _ in 0..random.between(1, 6) {
                let (node, of) = (self.some_node(&mut random), self.some_node(&mut random));
                let (at_ms, for_ms) = (self.moment(&mut random), random.magnitude(100, 5_000));
                self.event(at_ms, Fault::Suspect { node, of, for_ms });
            }
        }
        let mut random = self.random("members");
        if random.chance(0.5) {
            self.member_delay_ms = random.magnitude(100, 4_000);
        }
        if random.chance(0.5) {
            let (at_ms, node) = (self.moment(&mut random), self.some_node(&mut random));
            let (every_ms, for_ms) = (random.magnitude(20, 1_500), random.magnitude(200, 8_000));
            self.event(
                at_ms,
                Fault::MemberFlap {
                    node,
                    every_ms,
                    for_ms,
                },
            );
        }
        if random.chance(0.5) {
            let (at_ms, node) = (self.moment(&mut random), self.some_node(&mut random));
            self.event(at_ms, Fault::StaleMember { node });
        }
    }

    /// A minority stays defective. The others must converge without it.
    pub(super) fn draw_broken(&mut self) {
        let mut random = self.random("broken");
        if self.nodes < 3 || !random.chance(0.5) {
            return;
        }
        let mut nodes: Vec<usize> = (0..self.nodes).collect();
        random.shuffle(&mut nodes);
        nodes.truncate(random.between(1, (self.nodes as u64 - 1) / 2) as usize);
        for node in nodes {
            let defect = match random.below(8) {
                0 => Defect::Dead,
                1 => Defect::Isolated,
                2 => Defect::NoInbound,
                3 => Defect::NoOutbound,
                4 | 5 => {
                    let size = random.magnitude(700, 90_000);
                    Defect::Clock {
                        ms: random.sign(size),
                    }
                }
                _ => {
                    let for_ms = random.magnitude(20, 2_500);
                    Defect::Slow {
                        every_ms: for_ms + random.magnitude(100, 3_000),
                        for_ms,
                    }
                }
            };
            self.broken.push(Broken { node, defect });
        }
    }
}

fn signed(random: &mut Random, count: usize, most: u64) -> Vec<i64> {
    let mut one = || {
        let size = random.magnitude(1, most);
        random.sign(size)
    };
    (0..count).map(|_| one()).collect()
}
