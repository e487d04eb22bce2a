//! A simulated router that runs another project's routing algorithm, as a baseline for Covey.
//!
//! This file gathers the state that the algorithms in [`super::rules`] decide on. The comparison favours the baselines:
//! they see every engine's exact cache and queue without delay, even during a partition, which no real router can. Only
//! `llm-d-syncer` estimates cache contents from an index, like llm-d's approximate prefix cache, and it still sees the
//! exact load.

use std::collections::HashMap;
use std::sync::Arc;

use covey_engine::{Engine, Hit, Job};

use super::active_blocks::ActiveBlocks;
use super::prefix_lru::PrefixLru;
use super::rules::{self, Query, Rule, WorkerState};
use crate::kernel::Random;
use crate::scenario::{Method, Plan, Serving, WorkerGroup, WorkerRole};
use crate::workload::ClientRequest;

/// A floor for the request count in DualMap's hot-prefix threshold, so that the first prefixes do not look hot.
const REQUESTS_MIN: u64 = 200;

/// The routing state of a baseline method. One instance serves all gateways.
#[derive(Debug)]
pub(crate) struct BaselineRouter {
    method: Method,
    rule: Rule,
    /// The worker that last served each session. The map is never iterated, so its order cannot affect a run.
    sessions: HashMap<u64, usize>,
    block_tokens: u32,
    syncer: Option<Syncer>,
    /// In-flight blocks per worker. Empty unless the algorithm is Dynamo's.
    active: Vec<ActiveBlocks>,
    popularity: PrefixPopularity,
    tie_breaker: Random,
}

/// A worker that can take a request.
pub(crate) struct Candidate<'a> {
    pub(crate) worker: usize,
    pub(crate) group: &'a WorkerGroup,
    pub(crate) engine: &'a Engine,
    /// Whether the worker is draining, and only accepts sessions that it already serves.
    pub(crate) is_in_grace: bool,
}

/// Request counts from which DualMap detects hot prefixes.
#[derive(Debug, Default)]
struct PrefixPopularity {
    requests: u64,
    by_block: HashMap<u64, u64>,
}

/// llm-d's peer syncer. Each gateway records the prompts that it routes, and broadcasts them every 20 ms.
#[derive(Debug)]
struct Syncer {
    /// Prefix indexes by gateway and worker. Each is sized to match the worker's cache, rather than llm-d's default.
    indexes: Vec<Vec<PrefixLru>>,
    /// The prompts routed since the last broadcast.
    unsent: Vec<RoutedPrompt>,
}

#[derive(Debug)]
struct RoutedPrompt {
    gateway: usize,
    worker: usize,
    blocks: Arc<[u64]>,
}

impl BaselineRouter {
    /// Creates the baseline router for a plan. Returns `None` if the plan's method uses Covey's router.
    pub(crate) fn for_plan(plan: &Plan, serving: &Serving, block_tokens: u32) -> Option<Self> {
        let method = serving.method;
        let rule = rules::for_method(method)?;
        let syncer = (method == Method::LlmDSyncer).then(|| Syncer::new(plan, block_tokens));
        let active = if method == Method::Dynamo {
            vec![ActiveBlocks::default(); plan.workers]
        } else {
            Vec::new()
        };

        Some(Self {
            method,
            rule,
            sessions: HashMap::new(),
            block_tokens,
            syncer,
            active,
            popularity: PrefixPopularity::default(),
            tie_breaker: Random::new(plan.seed, "rival"),
        })
    }

    /// Selects a worker for a request that arrived at `gateway`. Returns `None` if no candidate is eligible.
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
        candidates.retain(|candidate| !candidate.is_in_grace || Some(candidate.worker) == pinned);

        // The algorithms pick the first of several equal workers, so shuffling breaks ties at random.
        self.tie_breaker.shuffle(&mut candidates);

        // With prefill/decode disaggregation, only the prefill workers' caches matter. Pick decode workers by load.
        if self.method != Method::Random
            && candidates
                .iter()
                .all(|candidate| candidate.group.role == WorkerRole::Decode)
        {
            let least_loaded = candidates
                .iter()
                .min_by_key(|candidate| candidate.engine.backlog().requests)?;
            return Some(least_loaded.worker);
        }

        let blocks = prompt_blocks(request, self.block_tokens);
        let workers: Vec<_> = candidates
            .iter()
            .map(|candidate| self.worker_state(candidate, gateway, job, blocks))
            .collect();
        let prefix_key = if self.method == Method::Dualmap {
            let cold_prefix = self.popularity.first_cold(blocks, workers.len());
            cold_prefix.unwrap_or_else(|| self.tie_breaker.next_u64())
        } else {
            0
        };
        let is_part_of_session = request.session.is_some() || request.pause_us.is_some();
        let query = Query {
            prompt_tokens: request.prompt_tokens.into(),
            is_followup: is_part_of_session.then_some(request.is_followup),
            prefix_key,
            pinned,
        };
        let worker = (self.rule)(&query, &workers)?.worker;

        if let Some(session) = request.session {
            self.sessions.insert(session, worker);
        }
        if let Some(syncer) = &mut self.syncer {
            syncer.indexes[gateway][worker].touch(blocks);
            syncer.unsent.push(RoutedPrompt {
                gateway,
                worker,
                blocks: blocks.into(),
            });
        }
        Some(worker)
    }

    /// Returns a candidate's load and how much of the prompt it has cached, as seen from `gateway`.
    fn worker_state(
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
            Some(syncer) => {
                let indexed_blocks = syncer.indexes[gateway][worker].depth(blocks) as u32;
                Hit {
                    device_tokens: indexed_blocks * self.block_tokens,
                    ..Hit::default()
                }
            }
            // These rules ignore caches, so the lookup can be skipped.
            None if matches!(
                self.method,
                Method::StickTable | Method::LeastConnections | Method::Random
            ) =>
            {
                Hit::default()
            }
            None => engine.hit(job),
        };

        // A token's cost grows linearly with its context, and the average token attends to half of the prompt.
        let attention_overhead = match group.engine.attention_tokens {
            0 => 0.0,
            doubling_length => f64::from(job.prompt_tokens()) / 2.0 / f64::from(doubling_length),
        };

        let active_blocks = self
            .active
            .get(worker)
            .map_or(0, |active| active.len_with(blocks));
        let stats = engine.stats();
        WorkerState {
            worker,
            device_tokens: hit.device_tokens.into(),
            host_tokens: hit.host_tokens.into(),
            active_tokens: active_blocks as u64 * u64::from(self.block_tokens),
            backlog: engine.backlog(),
            waiting: stats.waiting,
            kv_usage: stats.kv_usage(),
            prefill_s_per_token: (1.0 + attention_overhead)
                / f64::from(group.engine.prefill_tokens_per_s),
        }
    }

    /// Records that a worker accepted a request.
    pub(crate) fn record_start(&mut self, worker: usize, request: &ClientRequest) {
        if let Some(active) = self.active.get_mut(worker) {
            active.add(prompt_blocks(request, self.block_tokens));
        }
    }

    /// Records the end of a request that a worker accepted.
    pub(crate) fn record_end(&mut self, worker: usize, request: &ClientRequest) {
        if let Some(active) = self.active.get_mut(worker) {
            active.remove(prompt_blocks(request, self.block_tokens));
        }
    }

    /// Broadcasts each gateway's newly routed prompts to the peers for which `can_reach(gateway, peer)` is true.
    pub(crate) fn synchronize(&mut self, can_reach: impl Fn(usize, usize) -> bool) {
        let Some(syncer) = &mut self.syncer else {
            return;
        };

        for prompt in std::mem::take(&mut syncer.unsent) {
            for (peer, indexes) in syncer.indexes.iter_mut().enumerate() {
                if peer != prompt.gateway && can_reach(prompt.gateway, peer) {
                    indexes[prompt.worker].touch(&prompt.blocks);
                }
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

impl Syncer {
    fn new(plan: &Plan, block_tokens: u32) -> Self {
        let mut per_worker = Vec::new();
        for group in plan.groups() {
            let blocks = group.largest_tier_tokens(block_tokens) / u64::from(block_tokens);
            per_worker.extend(vec![PrefixLru::new(blocks as usize); group.workers]);
        }

        Self {
            indexes: vec![per_worker; plan.nodes],
            unsent: Vec::new(),
        }
    }
}

impl PrefixPopularity {
    /// Counts a prompt, and returns the ID of its shortest prefix that is not hot. DualMap considers a prefix hot if it
    /// receives more than two workers' fair share of the requests.
    fn first_cold(&mut self, blocks: &[u64], workers: usize) -> Option<u64> {
        // Count every block, so that the blocks of a shared prefix become hot together rather than one by one.
        self.requests += 1;
        for block in blocks {
            *self.by_block.entry(*block).or_default() += 1;
        }

        let hot_threshold = 2 * self.requests.max(REQUESTS_MIN) / workers.max(1) as u64;
        blocks
            .iter()
            .copied()
            .find(|block| self.by_block[block] <= hot_threshold)
    }
}

/// Returns the IDs of a prompt's complete blocks.
fn prompt_blocks(request: &ClientRequest, block_tokens: u32) -> &[u64] {
    let full_blocks = (request.prompt_tokens / block_tokens) as usize;
    &request.blocks[..full_blocks.min(request.blocks.len())]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_shared_prefix_does_not_give_all_requests_the_same_two_workers() {
        let mut uses = PrefixPopularity::default();
        for own in 1_000..1_100 {
            let blocks: Vec<u64> = (0..256).chain([own]).collect();
            // With 16 workers, a prefix is hot after 25 requests.
            let expected = if own < 1_025 { 0 } else { own };
            assert_eq!(uses.first_cold(&blocks, 16), Some(expected));
        }
    }
}
