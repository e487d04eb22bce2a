//! [`Rival`]: a router with the rule of another project, and the state that it decides by.
//!
//! A rival sees the exact caches and queues of all engines without delay, also in a partition, which no real router
//! does. Only `llm-d-syncer` has an index, like llm-d's approximate prefix cache. Even that one has the exact load.

use std::collections::HashMap;
use std::sync::Arc;

use super::active_blocks::ActiveBlocks;
use super::rules::{Query, Rule, WorkerState};
use super::{Method, PrefixLru};
use crate::kernel::Random;
use crate::scenario::{Plan, Serving, WorkerGroup, WorkerRole};
use crate::workload::ClientRequest;
use covey_engine::{Engine, Hit, Job};

/// Number of requests that DualMap assumes at least, so that the first prefixes do not count as hot.
const REQUESTS_MIN: u64 = 200;

/// The routers of all gateways.
#[derive(Debug)]
pub(crate) struct Rival {
    rule: Rule,
    /// The last worker of each session. It is never iterated.
    sessions: HashMap<u64, usize>,
    block_tokens: u32,
    syncer: Option<Syncer>,
    /// By worker. It is empty unless the rule is Dynamo's.
    active: Vec<ActiveBlocks>,
    uses: Uses,
    ties: Random,
}

/// A worker that can take a request.
pub(crate) struct Candidate<'a> {
    pub(crate) worker: usize,
    pub(crate) group: &'a WorkerGroup,
    pub(crate) engine: &'a Engine,
    /// Whether it is drained, and takes only its own sessions.
    pub(crate) is_in_grace: bool,
}

/// The number of requests, in all and with each block.
#[derive(Debug, Default)]
struct Uses {
    requests: u64,
    by_block: HashMap<u64, u64>,
}

/// llm-d's peer syncer. Each picker records the prompts that it routes, and sends them to the others at each tick of 20
/// ms.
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
        let indexes = |group: &WorkerGroup| {
            let blocks = group.largest_tier_tokens(block_tokens) / u64::from(block_tokens);
            vec![PrefixLru::new(blocks as usize); group.workers]
        };
        let syncer = (serving.method == Method::LlmDSyncer).then(|| Syncer {
            indexes: vec![plan.groups().iter().flat_map(indexes).collect(); plan.nodes],
            unsent: Vec::new(),
        });
        let rule = Rule::of(serving.method)?;
        let counted = if rule == Rule::Dynamo {
            plan.workers
        } else {
            0
        };
        Some(Self {
            rule,
            sessions: HashMap::new(),
            block_tokens,
            syncer,
            active: vec![ActiveBlocks::default(); counted],
            uses: Uses::default(),
            ties: Random::new(plan.seed, "rival"),
        })
    }

    /// Selects a worker for a request at a gateway.
    pub(crate) fn select(
        &mut self,
        gateway: usize,
        request: &ClientRequest,
        job: &Job,
        mut candidates: Vec<Candidate<'_>>,
    ) -> Option<usize> {
        let pinned = request
            .session
            .and_then(|session| self.sessions.get(&session).copied());
        candidates.retain(|it| !it.is_in_grace || Some(it.worker) == pinned);
        // The rules select the first of equal workers.
        self.ties.shuffle(&mut candidates);
        if candidates
            .iter()
            .all(|it| it.group.role == WorkerRole::Decode)
        {
            // The caches that matter are those of the prefill workers.
            return candidates
                .iter()
                .min_by_key(|it| it.engine.backlog().requests)
                .map(|it| it.worker);
        }
        let blocks = prompt_blocks(request, self.block_tokens);
        let workers: Vec<_> = candidates
            .iter()
            .map(|it| self.state(it, gateway, job, blocks))
            .collect();
        let prefix_key = match self.rule {
            Rule::DualMap => {
                let cold = self.uses.first_cold(blocks, workers.len());
                cold.unwrap_or_else(|| self.ties.word())
            }
            Rule::StickTable
            | Rule::LMetric
            | Rule::SMetric
            | Rule::LlmD
            | Rule::Dynamo
            | Rule::Smg => 0,
        };
        let query = Query {
            prompt_tokens: request.prompt_tokens.into(),
            is_followup: (request.session.is_some() || request.pause_us.is_some())
                .then_some(request.is_followup),
            prefix_key,
            pinned,
        };
        let worker = self.rule.select(&query, &workers)?;
        self.sessions
            .extend(request.session.map(|session| (session, worker)));
        if let Some(syncer) = &mut self.syncer {
            syncer.indexes[gateway][worker].touch(blocks);
            syncer.unsent.push((gateway, worker, blocks.into()));
        }
        Some(worker)
    }

    fn state(
        &self,
        candidate: &Candidate<'_>,
        gateway: usize,
        job: &Job,
        blocks: &[u64],
    ) -> WorkerState {
        let Candidate {
            worker,
            group,
            engine,
            ..
        } = *candidate;
        let hit = match &self.syncer {
            Some(syncer) => Hit {
                device_tokens: syncer.indexes[gateway][worker].depth(blocks) as u32
                    * self.block_tokens,
                ..Hit::default()
            },
            None if self.rule == Rule::StickTable => Hit::default(),
            None => engine.hit(job),
        };
        let attention = match group.engine.attention_tokens {
            0 => 0.0,
            doubling => f64::from(job.prompt_tokens()) / 2.0 / f64::from(doubling),
        };
        let (active, stats) = (
            self.active.get(worker).map_or(0, |it| it.len_with(blocks)),
            engine.stats(),
        );
        WorkerState {
            worker,
            device_tokens: hit.device_tokens.into(),
            host_tokens: hit.host_tokens.into(),
            active_tokens: active as u64 * u64::from(self.block_tokens),
            backlog: engine.backlog(),
            waiting: stats.waiting,
            kv_use: f64::from(stats.blocks_used) / f64::from(stats.blocks),
            token_s: (1.0 + attention) / f64::from(group.engine.prefill_tokens_per_s),
        }
    }

    /// Records that a worker has accepted a request.
    pub(crate) fn record_start(&mut self, worker: usize, request: &ClientRequest) {
        if let Some(active) = self.active.get_mut(worker) {
            active.add(prompt_blocks(request, self.block_tokens));
        }
    }

    /// Records the end of a request that a worker has accepted.
    pub(crate) fn record_end(&mut self, worker: usize, request: &ClientRequest) {
        if let Some(active) = self.active.get_mut(worker) {
            active.remove(prompt_blocks(request, self.block_tokens));
        }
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

impl Uses {
    /// Counts a prompt, and returns the ID of its shortest prefix that is not hot. For DualMap, a prefix is hot if it
    /// has more requests than two workers should get.
    fn first_cold(&mut self, blocks: &[u64], workers: usize) -> Option<u64> {
        self.requests += 1;
        let uses_max = 2 * self.requests.max(REQUESTS_MIN) / workers.max(1) as u64;
        // All blocks count, so that those of a shared prefix become hot together, and not one after the other.
        for block in blocks {
            *self.by_block.entry(*block).or_default() += 1;
        }
        let is_cold = |block: &u64| self.by_block[block] <= uses_max;
        blocks.iter().copied().find(is_cold)
    }
}

/// Returns the IDs of the whole blocks of a prompt.
fn prompt_blocks(request: &ClientRequest, block_tokens: u32) -> &[u64] {
    let whole = (request.prompt_tokens / block_tokens) as usize;
    &request.blocks[..whole.min(request.blocks.len())]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_shared_prefix_does_not_give_all_requests_the_same_two_workers() {
        let mut uses = Uses::default();
        for own in 1_000..1_100 {
            let blocks: Vec<u64> = (0..256).chain([own]).collect();
            // With 16 workers, a prefix is hot after 25 requests.
            let expected = if own < 1_025 { 0 } else { own };
            assert_eq!(uses.first_cold(&blocks, 16), Some(expected));
        }
    }
}
