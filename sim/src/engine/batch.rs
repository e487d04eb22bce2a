//! Continuous batching in virtual time. In each step, every decoding request gets one token. Prefills share the rate of the engine in the order
//! of their arrival, in chunks.
//!
//! Not here: a clock. Upholds: equal calls give equal events. All steps have the same length, and an idle engine computes none.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use covey_crdt::lane::Tier;
use covey_mesh::input::MonoTime;

use super::config::{EngineConfig, MICRO};
use super::content::{BlockContent, Job};
use super::event::{Event, Reject};
use super::kv::{self, KvBatch, KvLog, KvTruth};
use super::offload::HostPool;
use super::pool::BlockPool;
use super::request::{Request, RequestId};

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
    /// Looked up tokens that were cached on the device.
    pub hit_tokens: u64,
    /// Prompt tokens that were looked up in host memory, because they were not on the device.
    pub host_queried_tokens: u64,
    /// Looked up tokens that were loaded from host memory.
    pub host_hit_tokens: u64,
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
    host: HostPool,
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
        let pool = if config.is_hybrid() {
            BlockPool::preferring_empty(config.blocks())
        } else {
            BlockPool::new(config.blocks())
        };
        Self {
            pool,
            host: HostPool::new((config.host_tokens / u64::from(config.block_tokens)) as usize),
            requests: BTreeMap::new(),
            running: Vec::new(),
            waiting: VecDeque::new(),
            step: None,
            credit: 0,
            events: VecDeque::new(),
            kv: KvLog::new(&config),
            batches: VecDeque::new(),
            truth_wanted: false,
            truth: None,
            stats: Stats::default(),
            config,
        }
    }

    /// Returns the cache.
    #[must_use]
    pub const fn pool(&self) -> &BlockPool {
        &self.pool
    }

    /// Returns the tier, the group and the content of all cached blocks, including copies and those of the current step.
    pub fn contents(&self) -> impl Iterator<Item = (Tier, u32, &Arc<BlockContent>)> {
        kv::contents(&self.pool, &self.host)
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
        self.truth = self.kv.truth(&self.pool, &self.host);
        self.truth_wanted = self.truth.is_none();
    }

    /// Returns the requested content of the cache once.
    pub fn poll_truth(&mut self) -> Option<KvTruth> {
        self.truth.take()
    }

    /// Clears the device, but not host memory, like vLLM's `reset_prefix_cache`. The next batch reports it. During a step or while a block is in use, nothing
    /// changes and the result is `false`.
    pub fn reset_cache(&mut self, now: MonoTime) -> bool {
        self.step(now);
        self.step.is_none() && self.kv.reset(&mut self.pool, &self.host)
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
        let tokens = u64::from(job.prompt_tokens()) + u64::from(job.output_tokens());
        let tokens_max = self.config.request_tokens_max();
        // The last generated token is never computed, so it needs no space.
        if tokens - 1 > tokens_max {
            return Err(Reject::TooLong { tokens, tokens_max });
        }
        if self.waiting.len() >= self.config.waiting_max {
            return Err(Reject::Busy {
                waiting: self.waiting.len(),
            });
        }
        let before = self.requests.insert(id, Request::new(job, &self.config));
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
        request.release(&mut self.pool, &mut self.host);
        self.running.retain(|&running| running != id);
        self.waiting.retain(|&waiting| waiting != id);
        if let Some(step) = &mut self.step {
            step.work.retain(|&(worker, _)| worker != id);
        }
        if !(self.has_work() || self.pool.has_changes() || self.host.has_changes()) {
            self.step = None;
        }
        self.stats.cancelled += 1;
        true
    }

    /// Completes all steps that end at or before `now`.
    pub fn step(&mut self, now: MonoTime) {
        self.step_observed(now, |_| {});
    }

    /// As [`step`](Self::step). `observe` receives the engine after each batch, before the next step changes the cache.
    pub fn step_observed(&mut self, now: MonoTime, mut observe: impl FnMut(&Self)) {
        while let Some(step) = self.step.take_if(|step| step.ends <= now) {
            step.work
                .iter()
                .for_each(|&(id, tokens)| self.complete(id, tokens));
            if let Some(batch) = self.kv.batch(step.ends, &mut self.pool, &mut self.host) {
                self.batches.push_back(batch);
                observe(self);
            }
            if self.truth_wanted {
                self.want_truth();
            }
            if self.has_work() {
                self.start_step(step.ends);
            }
        }
    }

    fn has_work(&self) -> bool {
        !self.requests.is_empty() || self.host.has_transfers()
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
            request.release(&mut self.pool, &mut self.host);
            self.requests.remove(&id);
            self.running.retain(|&running| running != id);
            self.stats.finished += 1;
            self.events.push_back(Event::Finished { id });
        }
    }

    fn start_step(&mut self, start: MonoTime) {
        let step_us = self.config.decode_step_us.max(1);
        let credit = self.credit + self.config.step_credit();
        self.credit = credit % MICRO;
        let mut budget = u32::try_from(credit / MICRO).unwrap_or(u32::MAX);
        self.host.complete_transfers();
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
            let tokens = if decodes { 1 } else { request.chunk(*budget) };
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
        loop {
            let request = self.requests.get_mut(&id).expect("a running request");
            if request.grow(&mut self.pool, tokens) {
                return true;
            }
            let latest = self.running.pop().expect("the request itself is running");
            self.requests
                .get_mut(&latest)
                .expect("a running request")
                .release(&mut self.pool, &mut self.host);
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
            let Some(tokens) = request.admit(&mut self.pool, &self.host, *budget) else {
                break;
            };
            if !request.admitted {
                request.admitted = true;
                let (hit, prompt_tokens) = (request.hit, request.job.prompt_tokens());
                // Blocks from another engine count like those on the device.
                let cached_tokens = hit.tokens().max(request.computed);
                self.stats.queried_tokens += u64::from(prompt_tokens);
                self.stats.hit_tokens += u64::from(cached_tokens - hit.host_tokens);
                if self.host.is_enabled() {
                    self.stats.host_queried_tokens += u64::from(prompt_tokens - hit.device_tokens);
                    self.stats.host_hit_tokens += u64::from(hit.host_tokens);
                }
                self.events.push_back(Event::Admitted { id, cached_tokens });
            }
            *budget -= tokens;
            self.waiting.pop_front();
            self.running.push(id);
            self.plan(id, tokens, work);
        }
    }

    fn plan(&mut self, id: RequestId, tokens: u32, work: &mut Vec<(RequestId, u32)>) {
        self.requests.get_mut(&id).expect("a running request").fill(
            &mut self.pool,
            &mut self.host,
            tokens,
        );
        work.push((id, tokens));
    }

    /// Returns the blocks of all requests.
    #[cfg(test)]
    pub(super) fn held_blocks(&self) -> Vec<Vec<super::BlockId>> {
        self.requests
            .values()
            .map(|request| request.blocks().collect())
            .collect()
    }
}
