//! [`Rival`]: a router with the rule of another project, and the state that it decides by.
//!
//! A rival sees the exact caches and queues of all engines without delay, also in a partition, which no real router does. Only
//! `llm-d-syncer` has an index, like llm-d's approximate prefix cache. Even that one has the exact load.

use std::collections::HashMap;
use std::sync::Arc;

use super::rules::{Query, Rule, WorkerState};
use super::{Method, PrefixLru};
use crate::engine::{Engine, Job};
use crate::kernel::Random;
use crate::scenario::{EnginePlan, Plan, Serving};
use crate::workload::Request;

/// Number of requests that DualMap assumes at least, so that the first prefixes do not count as hot.
const REQUESTS_MIN: u64 = 200;

/// The routers of all gateways.
#[derive(Debug)]
pub(crate) struct Rival {
    rule: Rule,
    engine: EnginePlan,
    block_tokens: u32,
    syncer: Option<Syncer>,
    /// Number of requests, in all and with each hot block or the block after it.
    requests: u64,
    uses: HashMap<u64, u64>,
    ties: Random,
}

/// llm-d's peer syncer. Each picker records the prompts that it routes, and sends them to the others at each tick of 20 ms.
#[derive(Debug)]
struct Syncer {
    /// By gateway and worker. Each is as large as the worker's cache, and not as llm-d's default.
    indexes: Vec<Vec<PrefixLru>>,
    /// Gateway, worker and blocks of the prompts since the last tick.
    unsent: Vec<(usize, usize, Arc<[u64]>)>,
}

impl Rival {
    /// Returns the rival of a scenario; `None` if its method is one of Covey's.
    pub(crate) fn of(plan: &Plan, serving: &Serving, block_tokens: u32) -> Option<Self> {
        let blocks =
            (plan.capacity_tokens / u64::from(block_tokens)).max(serving.engine.cache.host_blocks);
        let syncer = (serving.method == Method::LlmDSyncer).then(|| Syncer {
            indexes: vec![vec![PrefixLru::new(blocks as usize); plan.workers]; plan.nodes],
            unsent: Vec::new(),
        });
        Some(Self {
            rule: serving.method.rule()?,
            engine: serving.engine.clone(),
            block_tokens,
            syncer,
            requests: 0,
            uses: HashMap::new(),
            ties: Random::new(plan.seed, "rival"),
        })
    }

    /// Selects one of the running engines for a request at a gateway.
    pub(crate) fn select<'a>(
        &mut self,
        gateway: usize,
        request: &Request,
        job: &Job,
        engines: impl Iterator<Item = (usize, &'a Engine)>,
    ) -> Option<usize> {
        let blocks = request
            .blocks
            .len()
            .min((request.prompt_tokens / self.block_tokens) as usize);
        let blocks = &request.blocks[..blocks];
        let state = |(worker, engine): (usize, &Engine)| {
            let (device_tokens, host_tokens) = match &self.syncer {
                Some(syncer) => (
                    syncer.indexes[gateway][worker].depth(blocks) as u32 * self.block_tokens,
                    0,
                ),
                None => {
                    let hit = engine.hit(job);
                    (hit.device_tokens, hit.host_tokens)
                }
            };
            WorkerState {
                worker,
                device_tokens: device_tokens.into(),
                host_tokens: host_tokens.into(),
                backlog: engine.backlog(),
            }
        };
        let mut workers: Vec<_> = engines.map(state).collect();
        // The rules select the first of equal workers.
        let start = self.ties.index(workers.len());
        workers.rotate_left(start);
        let prefix_key = match self.rule {
            Rule::DualMap => self.prefix_key(blocks, workers.len()),
            Rule::LMetric | Rule::SMetric | Rule::LlmD | Rule::Dynamo | Rule::Smg => 0,
        };
        let query = Query {
            prompt_tokens: request.prompt_tokens.into(),
            is_followup: request.session.map(|_| request.is_followup),
            prefix_key,
            engine: &self.engine,
        };
        let worker = self.rule.select(&query, &workers)?;
        if let Some(syncer) = &mut self.syncer {
            syncer.indexes[gateway][worker].touch(blocks);
            syncer.unsent.push((gateway, worker, blocks.into()));
        }
        Some(worker)
    }

    /// Returns the ID of the shortest prefix that is not hot. For DualMap, a prefix is hot if it has more requests than two workers
    /// should get.
    fn prefix_key(&mut self, blocks: &[u64], workers: usize) -> u64 {
        self.requests += 1;
        let uses_max = 2 * self.requests.max(REQUESTS_MIN) / workers.max(1) as u64;
        let is_cold = |block: &&u64| {
            let uses = self.uses.entry(**block).or_default();
            *uses += 1;
            *uses <= uses_max
        };
        let key = blocks.iter().find(is_cold).copied();
        key.unwrap_or_else(|| self.ties.word())
    }

    /// Sends the new prompts of each gateway to the gateways that it reaches.
    pub(crate) fn synchronize(&mut self, reaches: impl Fn(usize, usize) -> bool) {
        let Some(syncer) = &mut self.syncer else {
            return;
        };
        for (from, worker, blocks) in std::mem::take(&mut syncer.unsent) {
            for to in (0..syncer.indexes.len()).filter(|to| *to != from && reaches(from, *to)) {
                syncer.indexes[to][worker].touch(&blocks);
            }
        }
    }

    /// Empties the index of a gateway that has stopped.
    pub(crate) fn forget(&mut self, gateway: usize) {
        if let Some(syncer) = &mut self.syncer {
            syncer.indexes[gateway]
                .iter_mut()
                .for_each(PrefixLru::clear);
        }
    }
}
