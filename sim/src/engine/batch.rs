//! Continuous batching in virtual time. In each step, every decoding request gets one token. Prefills share the rate of the engine in the order
//! of their arrival, in chunks.
//!
//! Not here: a clock. Upholds: equal calls give equal events. All steps have the same length, and an idle engine computes none.

use std::collections::{BTreeMap, VecDeque};

use covey_mesh::input::MonoTime;

use super::content::{BLOCK_TOKENS, Job};
use super::event::{Event, Reject};
use super::kv::{KvBatch, KvLog, KvTruth};
use super::pool::BlockPool;
use super::request::{Request, RequestId};

/// Micro-tokens per token. The unit of the prefill budget, so that fractions of tokens are not lost between steps.
const MICRO: u64 = 1_000_000;

/// Configuration of an engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EngineConfig {
    /// Size of the KV cache in tokens. It has at least one block.
    pub cache_tokens: u64,
    /// Tokens per block, at least 1.
    pub block_tokens: u32,
    /// Prompt tokens that the engine computes per second, at least 1.
    pub prefill_tokens_per_s: u32,
    /// Length of a step in microseconds, at least 1.
    pub decode_step_us: u64,
    /// Maximum number of running requests, at least 1.
    pub running_max: usize,
    /// Maximum number of waiting requests. Further ones are rejected.
    pub waiting_max: usize,
    /// Seed of the hashes of blocks.
    pub hash_seed: u64,
}

impl Default for EngineConfig {
    fn default() -> Self {
        Self {
            cache_tokens: 120_000,
            block_tokens: BLOCK_TOKENS,
            prefill_tokens_per_s: 8_000,
            decode_step_us: 12_000,
            running_max: 256,
            waiting_max: 1_024,
            hash_seed: 0,
        }
    }
}

impl EngineConfig {
    /// Returns the number of blocks.
    #[must_use]
    pub fn blocks(&self) -> u32 {
        u32::try_from(self.cache_tokens / u64::from(self.block_tokens.max(1)))
            .unwrap_or(u32::MAX - 1)
            .max(1)
    }
}

/// Counters and gauges, with the meaning of vLLM's metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Number of running requests.
    pub running: usize,
    /// Number of waiting requests.
    pub waiting: usize,
    /// Number of blocks.
    pub blocks: u32,
    /// Number of referenced blocks.
    pub blocks_used: u32,
    /// Prompt tokens of requests with a complete prefill.
    pub prompt_tokens: u64,
    /// Number of generated tokens.
    pub generated_tokens: u64,
    /// Prompt tokens that were looked up in the cache. Counts only the first admission of a request.
    pub queried_tokens: u64,
    /// Looked up tokens that were cached.
    pub hit_tokens: u64,
    /// Computed prompt tokens, including those of preempted requests.
    pub prefilled_tokens: u64,
    /// Number of preemptions.
    pub preempted: u64,
    /// Number of completed requests.
    pub finished: u64,
    /// Number of cancelled requests.
    pub cancelled: u64,
}

/// The current step.
#[derive(Clone, Debug)]
struct Step {
    ends: MonoTime,
    /// Requests in the order of their admission, each with its number of tokens.
    work: Vec<(RequestId, u32)>,
}

/// An engine. Call [`step`](Self::step) at [`next_deadline`](Self::next_deadline). After each call, read all events with
/// [`poll_event`](Self::poll_event) and [`poll_kv`](Self::poll_kv).
#[derive(Clone, Debug)]
pub struct Engine {
    config: EngineConfig,
    pool: BlockPool,
    requests: BTreeMap<RequestId, Request>,
    running: Vec<RequestId>,
    waiting: VecDeque<RequestId>,
    step: Option<Step>,
    /// Remaining prefill budget below one token, in micro-tokens.
    credit: u64,
    events: VecDeque<Event>,
    kv: KvLog,
    batches: VecDeque<KvBatch>,
    /// Whether the content of the cache was requested during a step.
    truth_wanted: bool,
    truth: Option<KvTruth>,
    stats: Stats,
}

impl Engine {
    /// Creates an idle engine with an empty cache.
    #[must_use]
    pub fn new(config: EngineConfig) -> Self {
        let config = EngineConfig {
            block_tokens: config.block_tokens.max(1),
            ..config
        };
        Self {
            config,
            pool: BlockPool::new(config.blocks()),
            requests: BTreeMap::new(),
            running: Vec::new(),
            waiting: VecDeque::new(),
            step: None,
            credit: 0,
            events: VecDeque::new(),
            kv: KvLog::new(config.hash_seed),
            batches: VecDeque::new(),
            truth_wanted: false,
            truth: None,
            stats: Stats::default(),
        }
    }

    /// Returns the cache.
    #[must_use]
    pub const fn pool(&self) -> &BlockPool {
        &self.pool
    }

    /// Returns the counters and gauges after the last call.
    #[must_use]
    pub fn stats(&self) -> Stats {
        let (blocks, free) = (self.pool.size(), self.pool.free_blocks());
        let (running, waiting) = (self.running.len(), self.waiting.len());
        Stats {
            running,
            waiting,
            blocks,
            blocks_used: blocks - free,
            ..self.stats
        }
    }

    /// Returns the end of the current step; `None` if the engine is idle.
    #[must_use]
    pub fn next_deadline(&self) -> Option<MonoTime> {
        self.step.as_ref().map(|step| step.ends)
    }

    /// Returns the next event of a request, oldest first.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// Returns the next batch of KV events, oldest first.
    pub fn poll_kv(&mut self) -> Option<KvBatch> {
        self.batches.pop_front()
    }

    /// Requests the content of the cache after the last batch. During a step, it is available when the step ends.
    pub fn want_truth(&mut self) {
        self.truth = self.kv.truth(&self.pool);
        self.truth_wanted = self.truth.is_none();
    }

    /// Returns the requested content of the cache once.
    pub fn poll_truth(&mut self) -> Option<KvTruth> {
        self.truth.take()
    }

    /// Clears the cache, like vLLM's `reset_prefix_cache`. The next batch reports it. During a step or while a block is in use, nothing
    /// changes and the result is `false`.
    pub fn reset_cache(&mut self, now: MonoTime) -> bool {
        self.step(now);
        self.step.is_none() && self.kv.reset(&mut self.pool)
    }

    /// Adds a request to the queue. An idle engine starts a step immediately. A busy one continues its current step first.
    ///
    /// # Errors
    /// If the request does not fit into the cache or too many requests are waiting.
    ///
    /// # Panics
    /// If the engine has a request with this ID.
    pub fn submit(&mut self, now: MonoTime, id: RequestId, job: Job) -> Result<(), Reject> {
        self.step(now);
        let block_tokens = self.config.block_tokens;
        if job.blocks(block_tokens) > self.pool.size() {
            let tokens = u64::from(job.prompt_tokens()) + u64::from(job.output_tokens());
            return Err(Reject::TooLong {
                tokens,
                tokens_max: u64::from(self.pool.size()) * u64::from(block_tokens),
            });
        }
        if self.waiting.len() >= self.config.waiting_max {
            return Err(Reject::Busy {
                waiting: self.waiting.len(),
            });
        }
        let before = self.requests.insert(id, Request::new(job, block_tokens));
        assert!(before.is_none(), "request {} exists", id.0);
        self.waiting.push_back(id);
        if self.step.is_none() {
            self.start_step(now);
        }
        Ok(())
    }

    /// Cancels a request and releases its blocks. Returns whether the request existed.
    pub fn cancel(&mut self, now: MonoTime, id: RequestId) -> bool {
        self.step(now);
        let Some(mut request) = self.requests.remove(&id) else {
            return false;
        };
        request.release(&mut self.pool);
        self.running.retain(|&running| running != id);
        self.waiting.retain(|&waiting| waiting != id);
        if let Some(step) = &mut self.step {
            step.work.retain(|&(worker, _)| worker != id);
        }
        if self.requests.is_empty() && !self.pool.has_changes() {
            self.step = None;
        }
        self.stats.cancelled += 1;
        true
    }

    /// Completes all steps that end at or before `now`.
    pub fn step(&mut self, now: MonoTime) {
        while let Some(step) = self.step.take_if(|step| step.ends <= now) {
            step.work
                .iter()
                .for_each(|&(id, tokens)| self.complete(id, tokens));
            self.batches
                .extend(self.kv.batch(step.ends, &mut self.pool));
            if self.truth_wanted {
                self.want_truth();
            }
            if !self.requests.is_empty() {
                self.start_step(step.ends);
            }
        }
    }

    fn complete(&mut self, id: RequestId, tokens: u32) {
        let request = self
            .requests
            .get_mut(&id)
            .expect("cancelled requests are removed from the step");
        self.stats.prefilled_tokens += u64::from(if request.decodes() { 0 } else { tokens });
        request.computed += tokens;
        if request.missing() > 0 {
            return;
        }
        if request.emitted == 0 {
            self.stats.prompt_tokens += u64::from(request.job.prompt_tokens());
        }
        request.emitted += 1;
        self.stats.generated_tokens += 1;
        self.events.push_back(Event::Token {
            id,
            emitted: request.emitted,
        });
        if request.emitted == request.job.output_tokens() {
            request.release(&mut self.pool);
            self.requests.remove(&id);
            self.running.retain(|&running| running != id);
            self.stats.finished += 1;
            self.events.push_back(Event::Finished { id });
        }
    }

    fn start_step(&mut self, start: MonoTime) {
        let step_us = self.config.decode_step_us.max(1);
        let credit = self.credit + u64::from(self.config.prefill_tokens_per_s.max(1)) * step_us;
        self.credit = credit % MICRO;
        let mut budget = u32::try_from(credit / MICRO).unwrap_or(u32::MAX);
        let mut work = Vec::with_capacity(self.running.len());
        let preempted = self.continue_running(&mut budget, &mut work);
        if !preempted {
            self.admit_waiting(&mut budget, &mut work);
        }
        self.step = Some(Step {
            ends: MonoTime {
                us: start.us.saturating_add(step_us),
            },
            work,
        });
    }

    /// Schedules the running requests. Returns whether one of them was preempted. Then no waiting request is admitted.
    fn continue_running(&mut self, budget: &mut u32, work: &mut Vec<(RequestId, u32)>) -> bool {
        let preempted_before = self.stats.preempted;
        let mut index = 0;
        while let Some(&id) = self.running.get(index) {
            let request = &self.requests[&id];
            let decodes = request.decodes();
            let tokens = if decodes {
                1
            } else {
                request.missing().min(*budget)
            };
            if tokens > 0 && self.grow(id, tokens) {
                *budget -= if decodes { 0 } else { tokens };
                self.plan(id, tokens, work);
            }
            index += 1;
        }
        self.stats.preempted > preempted_before
    }

    /// Allocates the blocks for the next `tokens` tokens. If none are free, the latest requests are preempted. Returns `false` if this
    /// affects the request itself.
    fn grow(&mut self, id: RequestId, tokens: u32) -> bool {
        let short = self.requests[&id].blocks_short(tokens);
        loop {
            if let Some(fresh) = self.pool.acquire(&[], short) {
                self.requests
                    .get_mut(&id)
                    .expect("a running request")
                    .blocks
                    .extend(fresh);
                return true;
            }
            let latest = self.running.pop().expect("the request itself is running");
            self.requests
                .get_mut(&latest)
                .expect("a running request")
                .release(&mut self.pool);
            self.waiting.push_front(latest);
            self.stats.preempted += 1;
            self.events.push_back(Event::Preempted { id: latest });
            if latest == id {
                return false;
            }
        }
    }

    fn admit_waiting(&mut self, budget: &mut u32, work: &mut Vec<(RequestId, u32)>) {
        while *budget > 0 && self.running.len() < self.config.running_max.max(1) {
            let Some(&id) = self.waiting.front() else {
                break;
            };
            let request = self.requests.get_mut(&id).expect("a waiting request");
            if !request.admit(&mut self.pool) {
                break;
            }
            if !request.admitted {
                request.admitted = true;
                self.stats.queried_tokens += u64::from(request.job.prompt_tokens());
                self.stats.hit_tokens += u64::from(request.computed);
                self.events.push_back(Event::Admitted {
                    id,
                    cached_tokens: request.computed,
                });
            }
            let tokens = request.missing().min(*budget);
            *budget -= tokens;
            self.waiting.pop_front();
            self.running.push(id);
            self.plan(id, tokens, work);
        }
    }

    fn plan(&mut self, id: RequestId, tokens: u32, work: &mut Vec<(RequestId, u32)>) {
        self.requests
            .get_mut(&id)
            .expect("a running request")
            .fill(&mut self.pool, tokens);
        work.push((id, tokens));
    }

    /// Returns the blocks of all requests.
    #[cfg(test)]
    pub(super) fn held_blocks(&self) -> Vec<Vec<super::BlockId>> {
        self.requests
            .values()
            .map(|request| request.blocks.clone())
            .collect()
    }
}
