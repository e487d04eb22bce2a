//! Continuous batching in virtual time. In each step, every decoding request gets one token. Prefills share the rate of
//! the engine in the order of their arrival, in chunks.
//!
//! Upholds: equal calls give equal events, and an idle engine computes no step.

use std::collections::VecDeque;
use std::sync::Arc;

use covey_crdt::lane::Tier;
use covey_mesh::input::MonoTime;

use super::config::EngineConfig;
use super::content::BlockContent;
use super::event::{Event, Reject};
use super::hit::Hit;
use super::job::{Chain, Job};
use super::kv::{self, KvBatch, KvLog, KvTruth};
use super::offload::HostPool;
use super::pool::BlockPool;
use super::request::{RequestId, Sequence};
use super::stats::{Backlog, Stats};
use super::timing::StepTimer;
use super::upcoming::Upcoming;

/// An engine. Call [`step`](Self::step) at [`next_deadline`](Self::next_deadline). After each call, read all events
/// with [`poll_event`](Self::poll_event) and [`poll_kv`](Self::poll_kv).
#[derive(Clone, Debug)]
pub struct Engine {
    config: EngineConfig,
    pool: BlockPool,
    host: HostPool,
    /// Most computed tokens of a request that fit into the cache.
    tokens_max: u64,
    /// Requests in the order of their admission.
    running: Vec<Sequence>,
    waiting: VecDeque<Sequence>,
    upcoming: Upcoming,
    /// The [`BlockPool::relief`] below which the first waiting request does not fit. This saves a lookup of its prompt
    /// in each step.
    relief_wanted: u64,
    /// End of the current step.
    step_ends: Option<MonoTime>,
    timer: StepTimer,
    backlog: Backlog,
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
        let is_serial = config.decodes_instantly();
        let config = EngineConfig {
            running_max: if is_serial {
                1
            } else {
                config.running_max.max(1)
            },
            block_tokens: config.block_tokens.max(1),
            ..config
        };
        let pool = if config.is_hybrid() {
            BlockPool::preferring_empty(config.blocks())
        } else {
            BlockPool::new(config.blocks())
        };
        Self {
            pool: pool.recording(config.has_events),
            host: HostPool::new((config.host_tokens / u64::from(config.block_tokens)) as usize),
            tokens_max: config.request_tokens_max(),
            running: Vec::new(),
            waiting: VecDeque::new(),
            upcoming: Upcoming::default(),
            relief_wanted: 0,
            step_ends: None,
            timer: StepTimer::default(),
            backlog: Backlog::default(),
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

    /// Returns the tier, the group and the content of all cached blocks, including copies and those of the current
    /// step.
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
            work_us: self.timer.work_us,
            ..self.stats
        }
    }

    /// Makes all further steps longer by `percent`; 0 restores the configured speed.
    pub const fn slow_down(&mut self, percent: u64) {
        self.timer.slowdown_percent = percent;
    }

    /// Returns the work that remains, in constant time.
    #[must_use]
    pub const fn backlog(&self) -> Backlog {
        self.backlog
    }

    /// Returns the prefix that a job would reuse if it were submitted now and nothing were evicted. Blocks that earlier
    /// requests are going to compute count as blocks on the device.
    #[must_use]
    pub fn hit(&self, job: &Job) -> Hit {
        self.expected_hit(&job.blocks(self.config.block_tokens), job.prompt_tokens())
    }

    fn expected_hit(&self, chain: &Chain, prompt_tokens: u32) -> Hit {
        let holds = |tier, group, index: u32| {
            let key = chain.key(index as usize);
            match tier {
                Tier::Device => {
                    self.pool.find(group, key).is_some() || self.upcoming.contains(group, key)
                }
                Tier::Host => self.host.contains(group, key),
                Tier::Storage => false,
            }
        };
        let block_tokens = self.config.block_tokens;
        if self.config.is_hybrid() || self.host.is_enabled() {
            Hit::find(&self.config.groups, block_tokens, prompt_tokens, &holds)
        } else {
            Hit::find_plain(block_tokens, prompt_tokens, |index| {
                holds(Tier::Device, 0, index)
            })
        }
    }

    /// Returns the end of the current step; `None` if the engine is idle.
    #[must_use]
    pub const fn next_deadline(&self) -> Option<MonoTime> {
        self.step_ends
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

    /// Clears the device, but not host memory, like vLLM's `reset_prefix_cache`. The next batch reports it. During a
    /// step or while a block is in use, nothing changes and the result is `false`.
    pub fn reset_cache(&mut self, now: MonoTime) -> bool {
        self.step(now);
        self.step_ends.is_none() && self.kv.reset(&mut self.pool, &self.host)
    }

    /// Adds a request to the queue. An idle engine starts a step immediately. A busy one continues its current step
    /// first.
    ///
    /// # Errors
    /// If too many requests are waiting, or if the request does not fit into the cache and the engine rejects such
    /// requests.
    pub fn submit(&mut self, now: MonoTime, id: RequestId, job: Job) -> Result<(), Reject> {
        self.step(now);
        let (prompt_tokens, output_tokens) = (job.prompt_tokens(), job.output_tokens());
        let tokens = u64::from(prompt_tokens) + u64::from(output_tokens);
        let tokens_max = self.tokens_max;
        // The last generated token is never computed, so it needs no space.
        if tokens - 1 > tokens_max && self.config.rejects_long_requests {
            return Err(Reject::TooLong { tokens, tokens_max });
        }
        if self.waiting.len() >= self.config.waiting_max {
            return Err(Reject::Busy {
                waiting: self.waiting.len(),
            });
        }
        let mut request = Sequence::new(id, job, &self.config, tokens_max);
        let hit = self.expected_hit(request.chain(), prompt_tokens);
        // Without time for decoding, later requests also find the response.
        let is_instant = self.config.decodes_instantly();
        let stored_tokens = prompt_tokens + if is_instant { output_tokens - 1 } else { 0 };
        request.announce(&mut self.upcoming, hit.device_tokens..stored_tokens);
        self.backlog
            .requeue(&mut request.queued, prompt_tokens - hit.tokens());
        self.backlog.context_tokens += u64::from(prompt_tokens);
        self.backlog.requests += 1;
        self.waiting.push_back(request);
        if self.step_ends.is_none() {
            self.start_step(now);
        }
        Ok(())
    }

    /// Cancels a request and releases its blocks. Returns whether the request existed.
    pub fn cancel(&mut self, now: MonoTime, id: RequestId) -> bool {
        self.step(now);
        let is_it = |request: &Sequence| request.id == id;
        let request = if let Some(index) = self.running.iter().position(is_it) {
            Some(self.running.remove(index))
        } else {
            let index = self.waiting.iter().position(is_it);
            index.and_then(|index| self.waiting.remove(index))
        };
        let Some(request) = request else {
            return false;
        };
        self.retire(request);
        if !(self.has_work() || self.pool.has_changes() || self.host.has_changes()) {
            self.step_ends = None;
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
        while let Some(ends) = self.step_ends.take_if(|ends| *ends <= now) {
            self.complete_step();
            if let Some(batch) = self.kv.batch(ends, &mut self.pool, &mut self.host) {
                self.batches.push_back(batch);
                observe(self);
            }
            if self.truth_wanted {
                self.want_truth();
            }
            if self.has_work() {
                self.start_step(ends);
            }
        }
    }

    const fn has_work(&self) -> bool {
        self.backlog.requests > 0 || self.host.has_transfers()
    }

    fn complete_step(&mut self) {
        let mut index = 0;
        while let Some(request) = self.running.get_mut(index) {
            let tokens = std::mem::take(&mut request.scheduled);
            let is_prefill = !request.decodes();
            request.computed += tokens;
            let missing = request.missing();
            if is_prefill {
                self.stats.prefilled_tokens += u64::from(tokens);
                self.backlog.requeue(&mut request.queued, missing);
            }
            if missing == 0 && self.emit(index) {
                let request = self.running.remove(index);
                self.events.push_back(Event::Finished { id: request.id });
                self.stats.finished += 1;
                self.retire(request);
            } else {
                index += 1;
            }
        }
    }

    /// Generates the next token of a running request. Returns whether its response is complete.
    fn emit(&mut self, index: usize) -> bool {
        let request = &mut self.running[index];
        let (id, before) = (request.id, request.emitted);
        request.emitted += 1;
        if before == 0 {
            self.stats.prompt_tokens += u64::from(request.job.prompt_tokens());
            request.withdraw(&mut self.upcoming);
            if self.config.decodes_instantly() {
                request.decode_rest(&mut self.pool, &mut self.host);
            }
        }
        if self.config.reports_each_token {
            let tokens = (before + 1..=request.emitted).map(|emitted| Event::Token { id, emitted });
            self.events.extend(tokens);
        } else if before == 0 {
            self.events.push_back(Event::Token { id, emitted: 1 });
        }
        let generated = u64::from(request.emitted - before);
        self.stats.generated_tokens += generated;
        self.backlog.context_tokens += generated;
        request.emitted == request.job.output_tokens()
    }

    /// Releases everything that a finished or cancelled request holds.
    fn retire(&mut self, mut request: Sequence) {
        request.release(&mut self.pool, &mut self.host);
        request.withdraw(&mut self.upcoming);
        self.backlog.requeue(&mut request.queued, 0);
        self.backlog.context_tokens -= u64::from(request.tokens());
        self.backlog.requests -= 1;
        self.relief_wanted = 0;
    }

    fn start_step(&mut self, start: MonoTime) {
        self.timer.start(&self.config);
        self.host.complete_transfers();
        let preempted_before = self.stats.preempted;
        self.continue_running();
        if self.stats.preempted == preempted_before {
            self.admit_waiting();
        }
        let us = start.us.saturating_add(self.timer.finish(&self.config));
        self.step_ends = Some(MonoTime { us });
    }

    fn continue_running(&mut self) {
        let mut index = 0;
        while let Some(request) = self.running.get_mut(index) {
            if request.is_quiet() {
                request.scheduled = 1;
                self.timer.decode(request.tokens());
            } else if request.decodes() {
                let context_tokens = request.tokens();
                if self.schedule(index, 1) {
                    self.timer.decode(context_tokens);
                }
            } else {
                let (position, tokens) = (request.computed, request.chunk(self.timer.budget()));
                if tokens > 0 && self.schedule(index, tokens) {
                    self.timer.prefill(&self.config, position, tokens);
                }
            }
            index += 1;
        }
    }

    /// Allocates and fills the blocks for the next `tokens` tokens of a running request. If none are free, the latest
    /// requests are preempted. Returns `false` if this affects the request itself.
    fn schedule(&mut self, index: usize, tokens: u32) -> bool {
        while let Some(request) = self.running.get_mut(index) {
            if request.grow(&mut self.pool, tokens) {
                request.fill(&mut self.pool, &mut self.host, tokens);
                request.scheduled = tokens;
                return true;
            }
            let mut latest = self.running.pop().expect("the request itself is running");
            latest.release(&mut self.pool, &mut self.host);
            self.events.push_back(Event::Preempted { id: latest.id });
            self.waiting.push_front(latest);
            self.stats.preempted += 1;
            self.relief_wanted = 0;
        }
        false
    }

    fn admit_waiting(&mut self) {
        while self.timer.budget() > 0 && self.running.len() < self.config.running_max {
            let Some(request) = self.waiting.front_mut() else {
                break;
            };
            if self.pool.relief() < self.relief_wanted {
                break;
            }
            match request.admit(&mut self.pool, &self.host, self.timer.budget()) {
                Ok(tokens) => self.run_first_waiting(tokens),
                Err(shortage) => {
                    self.relief_wanted = self.pool.relief() + u64::from(shortage);
                    break;
                }
            }
        }
    }

    /// Moves the first waiting request, which has its blocks, to the running ones. The step computes `tokens` of it.
    fn run_first_waiting(&mut self, tokens: u32) {
        let mut request = self.waiting.pop_front().expect("an admitted request");
        let (id, hit, prompt_tokens) = (request.id, request.hit, request.job.prompt_tokens());
        if !request.admitted {
            request.admitted = true;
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
        let queued = if request.decodes() {
            0
        } else {
            request.missing()
        };
        self.backlog.requeue(&mut request.queued, queued);
        self.timer.load(&self.config, hit.host_tokens);
        self.timer.prefill(&self.config, request.computed, tokens);
        request.fill(&mut self.pool, &mut self.host, tokens);
        request.scheduled = tokens;
        self.running.push(request);
        self.relief_wanted = 0;
    }

    /// Returns the blocks of all requests.
    #[cfg(test)]
    pub(crate) fn held_blocks(&self) -> Vec<Vec<super::BlockId>> {
        let requests = self.running.iter().chain(&self.waiting);
        requests.map(|request| request.blocks().collect()).collect()
    }
}
