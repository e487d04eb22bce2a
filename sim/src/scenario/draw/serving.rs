//! Draws clients and engines. They are small, so that engines reject requests and gateways queue them within seconds.

use super::workers::draw_cache;
use crate::compare::Method;
use crate::kernel::Random;
use crate::scenario::{CachePlan, EnginePlan, Fault, Plan, Serving, WorkerGroup, WorkerRole};
use crate::workload::{ClientPlan, MODEL, Source};
use covey_router::Tuning;

impl Plan {
    /// Gives every third seed clients and engines instead of generated ops. This changes the size of the plan, so it
    /// precedes all faults.
    pub(super) fn draw_serving(&mut self) {
        if self.seed % 3 != 2 {
            return;
        }
        let mut random = self.random("serving");
        self.nodes = self.nodes.min(5);
        self.workers = random.magnitude(1, 6) as usize;
        self.capacity_tokens = random.magnitude(64, 800);
        // A gateway needs three reports of a full engine before it queues requests.
        self.faults_ms = random.between(6_000, 12_000);
        let keys = random.between(1, 4);
        let mut per_s: Vec<_> = (0..keys).map(|_| random.magnitude(2, 60)).collect();
        let mut engine = draw_engine(&mut random);
        if random.chance(0.5) {
            per_s.push(random.magnitude(100, 400));
            // The flood must exceed the slots of the engines, and not their caches.
            self.workers = self.workers.min(3);
            self.capacity_tokens = self.capacity_tokens.max(200) * engine.cache.groups.len() as u64;
            engine.running_max = random.between(2, 4) as usize;
            engine.decode_step_us = random.between(20_000, 50_000);
        }
        let groups = self.draw_groups(&engine);
        let clients = self.draw_clients(per_s.len(), &groups);
        self.serving = Some(Serving {
            workload: Source::Short { per_s, clients },
            groups,
            runs_to_end: false,
            from_ms: random.below(1_000),
            engine,
            method: Method::Mesh,
            assumed_cache_tokens: None,
            // These short requests gain nothing from waiting for room, but faults must meet requests that do.
            slo: None,
            tuning: self.random("admission").chance(0.3).then_some(Tuning {
                gain_min: -1e6,
                ..Tuning::DEFAULT
            }),
            gateway_waiting_max: Some(random.magnitude(1, 24) as usize),
        });
    }

    /// Draws a second pool, and prefill workers for the first one.
    fn draw_groups(&self, engine: &EnginePlan) -> Vec<WorkerGroup> {
        let (mut random, mut groups, mut left) = (self.random("groups"), Vec::new(), self.workers);
        let group = |workers, role| WorkerGroup {
            role,
            ..WorkerGroup::new(workers, self.capacity_tokens, engine.clone())
        };
        if left > 1 && random.chance(0.4) {
            let workers = 1 + random.index(left - 1);
            groups.push(WorkerGroup {
                model: "small".to_owned(),
                engine: draw_engine(&mut random),
                ..group(workers, WorkerRole::Both)
            });
            left -= workers;
        }
        if left > 1 && random.chance(0.4) {
            let workers = 1 + random.index(left - 1);
            groups.push(group(workers, WorkerRole::Prefill));
            groups.push(group(left - workers, WorkerRole::Decode));
        }
        groups
    }

    fn draw_clients(&self, keys: usize, groups: &[WorkerGroup]) -> Vec<ClientPlan> {
        let mut random = self.random("clients");
        let bytes_per_token = random.between(20, 60) as f64 / 10.0;
        let client = |_| ClientPlan {
            model: groups
                .first()
                .filter(|_| random.chance(0.5))
                .map_or(MODEL, |it| &it.model)
                .to_owned(),
            bytes_per_token: random.chance(0.75).then_some(bytes_per_token),
            streaming: [0.0, 0.5, 1.0, 1.0][random.index(4)],
            has_session_ids: random.chance(0.5),
            timeout_ms: random.chance(0.2).then(|| random.magnitude(20, 2_000)),
            retries: random.chance(0.2).into(),
            ..ClientPlan::default()
        };
        (0..keys).map(client).collect()
    }

    /// Draws outages of engines, and adapts the plan to the faults that were drawn for all plans.
    pub(super) fn draw_serving_faults(&mut self) {
        let Some(serving) = &mut self.serving else {
            return;
        };
        if self.feeds.is_some() {
            serving.method = Method::MeshEvents;
        }
        // The engines and the routers replace these generators.
        self.caches.clear();
        self.pending_hashes_max = 0;
        if let Some(mut random) = self.random_if("outages", 0.5) {
            for _ in 0..random.between(1, 3) {
                let (at_ms, worker) = (self.moment(&mut random), random.index(self.workers));
                let fault = Fault::WorkersDown {
                    worker,
                    count: random.between(1, (self.workers - worker) as u64) as usize,
                    for_ms: random.magnitude(50, 6_000),
                };
                self.event(at_ms, fault);
            }
        }
        if let Some(mut random) = self.random_if("owners", 0.3) {
            // They start early and last, so that the bounds of I16 can expire.
            let (at_ms, worker) = (random.between(1_500, 3_000), random.index(self.workers));
            let for_ms = self.faults_ms - at_ms;
            match random.index(3) {
                0 => return self.event(at_ms, Fault::BlockOwner { worker, for_ms }),
                1 => self.event(at_ms, Fault::WorkerRestart { worker }),
                _ => self.event(
                    at_ms,
                    Fault::WorkersDown {
                        worker,
                        count: 1,
                        for_ms,
                    },
                ),
            }
            self.event(at_ms, Fault::FreezeOwners { worker, for_ms });
        }
    }
}

fn draw_engine(random: &mut Random) -> EnginePlan {
    // Each of these costs is absent in some plans.
    let mut optional = |least, most| u64::from(random.chance(0.7)) * random.magnitude(least, most);
    let attention_tokens = optional(30, 1_000) as u32;
    let decode_step_us = optional(5_000, 50_000);
    let decode_read_tokens_per_s = optional(20_000, 1_000_000);
    EnginePlan {
        prefill_tokens_per_s: random.magnitude(1_000, 20_000) as u32,
        attention_tokens,
        chunk_tokens: random.magnitude(16, 128) as u32,
        decode_step_us,
        decode_read_tokens_per_s,
        running_max: random.magnitude(1, 16) as usize,
        waiting_max: random.magnitude(1, 64) as usize,
        cache: if random.chance(0.5) {
            draw_cache(random)
        } else {
            CachePlan::default()
        },
        // A transfer takes as long as a step, so that faults meet it.
        transfer_tokens_per_s: 2_000,
        ..EnginePlan::default()
    }
}
