//! [`Engine`]: a continuous batching scheduler in virtual time, modelled on vLLM's.
//!
//! The engine works in *steps*, which correspond to forward passes. In each step, every decoding request generates one
//! token, and prompts use the step's token budget in arrival order (chunked prefill). When the KV cache runs out of
//! blocks, the newest running request is preempted and later recomputed.
//!
//! The engine is deterministic: the same calls produce the same events. An idle engine runs no steps.

use std::collections::VecDeque;
use std::sync::Arc;

use covey_crdt::lane::Tier;
use covey_crdt::time::MonoTime;

use super::config::EngineConfig;
use super::content::{BlockContent, BlockKey};
use super::event::{Event, Reject};
use super::hit::Hit;
use super::job::{Chain, Job};
use super::kv::{self, KvBatch, KvLog, KvTruth};
use super::offload::HostPool;
use super::pool::BlockPool;
use super::request::{RequestId, Sequence};
use super::stats::{Backlog, Stats};
use super::timing::StepTimer;
use super::upcoming::UpcomingBlocks;

/// A simulated inference engine.
///
/// Call [`step`](Self::step) at [`next_deadline`](Self::next_deadline). After each call, drain the events with
/// [`poll_event`](Self::poll_event) and [`poll_kv`](Self::poll_kv).
#[derive(Clone, Debug)]
pub struct Engine {
    config: EngineConfig,
    /// The KV cache on the device (GPU).
    pool: BlockPool,
    /// Blocks that were offloaded to host (CPU) memory.
    host: HostPool,
    /// Length of the longest request that fits into the cache.
    request_tokens_max: u64,
    /// Running requests, in admission order.
    running: Vec<Sequence>,
    waiting: VecDeque<Sequence>,
    /// Blocks that accepted requests will store, for predicting the cache hits of later requests.
    upcoming: UpcomingBlocks,
    /// The [`BlockPool::availability`] below which the first waiting request cannot fit. Remembering this threshold
    /// saves looking up that request's prompt in every step.
    availability_needed: u64,
    /// When the current step ends, or `None` if the engine is idle.
    step_end: Option<MonoTime>,
    /// The engine computes nothing before this time.
    paused_until: MonoTime,
    timer: StepTimer,
    backlog: Backlog,
    events: VecDeque<Event>,
    kv_log: KvLog,
    kv_batches: VecDeque<KvBatch>,
    /// Whether a call to [`Self::request_truth`] is waiting for the current step to end.
    is_truth_pending: bool,
    truth: Option<KvTruth>,
    stats: Stats,
}

impl Engine {
    /// Creates an idle engine with an empty cache.
    #[must_use]
    pub fn new(mut config: EngineConfig) -> Self {
        config.block_tokens = config.block_tokens.max(1);
        config.running_max = config.running_max.max(1);
        if config.decodes_instantly() {
            // A whole response is generated in one step, so its request must have the cache to itself.
            config.running_max = 1;
        }

        let pool = if config.is_hybrid() {
            BlockPool::preferring_empty(config.blocks())
        } else {
            BlockPool::new(config.blocks())
        };
        let host_blocks = config.host_tokens / u64::from(config.block_tokens);

        Self {
            pool: pool.with_change_recording(config.has_events),
            host: HostPool::new(host_blocks as usize),
            request_tokens_max: config.request_tokens_max(),
            running: Vec::new(),
            waiting: VecDeque::new(),
            upcoming: UpcomingBlocks::default(),
            availability_needed: 0,
            step_end: None,
            paused_until: MonoTime { us: 0 },
            timer: StepTimer::default(),
            backlog: Backlog::default(),
            events: VecDeque::new(),
            kv_log: KvLog::new(&config),
            kv_batches: VecDeque::new(),
            is_truth_pending: false,
            truth: None,
            stats: Stats::default(),
            config,
        }
    }

    /// Returns the device's KV cache.
    #[must_use]
    pub const fn pool(&self) -> &BlockPool {
        &self.pool
    }

    /// Returns the memory tier, attention group and content of every cached block. Includes duplicates, and blocks that
    /// the current step is still computing.
    pub fn contents(&self) -> impl Iterator<Item = (Tier, u32, &Arc<BlockContent>)> {
        kv::contents(&self.pool, &self.host)
    }

    /// Returns the current counters and gauges.
    #[must_use]
    pub fn stats(&self) -> Stats {
        Stats {
            running: self.running.len(),
            waiting: self.waiting.len(),
            blocks: self.pool.size(),
            blocks_used: self.pool.size() - self.pool.free_blocks(),
            work_us: self.timer.work_us,
            ..self.stats
        }
    }

    /// Makes future steps take `percent` percent longer. Zero restores the configured speed.
    pub const fn slow_down(&mut self, percent: u64) {
        self.timer.slowdown_percent = percent;
    }

    /// Stops computing until the given time, as during a weight update. The engine still accepts requests.
    pub fn pause_until(&mut self, until: MonoTime) {
        self.paused_until = self.paused_until.max(until);
        self.step_end = self.step_end.map(|end| end.max(until));
    }

    /// Returns the outstanding work, in constant time.
    #[must_use]
    pub const fn backlog(&self) -> Backlog {
        self.backlog
    }

    /// Returns the prefix that `job` would reuse if it were submitted now and nothing were evicted. Blocks that earlier
    /// requests are about to compute count as cached on the device.
    #[must_use]
    pub fn hit(&self, job: &Job) -> Hit {
        self.expected_hit(&job.blocks(self.config.block_tokens), job)
    }

    /// Implements [`Self::hit`] for a prompt that is already split into blocks.
    fn expected_hit(&self, chain: &Chain, job: &Job) -> Hit {
        if job.bypasses_cache {
            return Hit::default();
        }

        let prompt_tokens = job.prompt_tokens();
        let block_tokens = self.config.block_tokens;
        let is_cached =
            |tier, group, index: u32| self.will_be_cached(tier, group, chain.key(index as usize));

        if self.config.is_hybrid() || self.host.is_enabled() {
            Hit::find(&self.config.groups, block_tokens, prompt_tokens, &is_cached)
        } else {
            Hit::find_by_bisection(block_tokens, prompt_tokens, |index| {
                is_cached(Tier::Device, 0, index)
            })
        }
    }

    /// Returns whether a block is cached in `tier`, or will be once the accepted prompts are prefilled.
    fn will_be_cached(&self, tier: Tier, group: u32, key: BlockKey) -> bool {
        match tier {
            Tier::Device => {
                self.pool.find(group, key).is_some() || self.upcoming.contains(group, key)
            }
            Tier::Host => self.host.contains(group, key),
            Tier::Storage => false,
        }
    }

    /// Returns when the current step ends, or `None` if the engine is idle.
    #[must_use]
    pub const fn next_deadline(&self) -> Option<MonoTime> {
        self.step_end
    }

    /// Takes the oldest request event.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// Takes the oldest batch of KV events.
    pub fn poll_kv(&mut self) -> Option<KvBatch> {
        self.kv_batches.pop_front()
    }

    /// Requests the ground truth: the cache contents as of the latest KV event batch. If the current step is changing
    /// the cache, the result becomes available when that step ends.
    pub fn request_truth(&mut self) {
        self.truth = self.kv_log.truth(&self.pool, &self.host);
        self.is_truth_pending = self.truth.is_none();
    }

    /// Takes the result of [`Self::request_truth`], if it is ready.
    pub fn poll_truth(&mut self) -> Option<KvTruth> {
        self.truth.take()
    }

    /// Clears the device cache but not host memory, like vLLM's `reset_prefix_cache`. The next KV event batch reports
    /// the reset.
    ///
    /// Returns `false` and clears nothing if a step is running or a block is in use.
    pub fn reset_cache(&mut self, now: MonoTime) -> bool {
        self.step(now);
        self.step_end.is_none() && self.kv_log.reset(&mut self.pool, &self.host)
    }

    /// Queues a request. After the request overhead, an idle engine starts a step immediately, while a busy engine
    /// finishes its current step first.
    ///
    /// # Errors
    /// Fails if the queue is full, or if the request exceeds the cache and [`EngineConfig::rejects_long_requests`] is
    /// set.
    pub fn submit(&mut self, now: MonoTime, id: RequestId, job: Job) -> Result<(), Reject> {
        self.step(now);
        self.check_limits(&job)?;

        let prompt_tokens = job.prompt_tokens();
        let mut upcoming_end = prompt_tokens;
        if self.config.decodes_instantly() {
            // The response will also be cached before the next request starts.
            upcoming_end += job.output_tokens() - 1;
        }

        let mut request = Sequence::new(id, job, &self.config, self.request_tokens_max);
        request.ready_at.us = now.us.saturating_add(self.config.costs.request_overhead_us);
        let hit = self.expected_hit(request.chain(), &request.job);
        request.announce(&mut self.upcoming, hit.device_tokens..upcoming_end);

        self.backlog
            .set_queued(&mut request.queued, prompt_tokens - hit.tokens());
        self.backlog.context_tokens += u64::from(prompt_tokens);
        self.backlog.requests += 1;
        self.waiting.push_back(request);

        if self.step_end.is_none() {
            self.start_step(now);
        }
        Ok(())
    }

    /// Checks a new job against the cache size and the queue limit.
    fn check_limits(&self, job: &Job) -> Result<(), Reject> {
        let tokens = u64::from(job.prompt_tokens()) + u64::from(job.output_tokens());
        let tokens_max = self.request_tokens_max;
        // The last generated token is never fed back into the model, so it needs no cache space.
        if tokens - 1 > tokens_max && self.config.rejects_long_requests {
            return Err(Reject::TooLong { tokens, tokens_max });
        }

        let waiting = self.waiting.len();
        if waiting >= self.config.waiting_max {
            return Err(Reject::Busy { waiting });
        }
        Ok(())
    }

    /// Cancels a request and releases its blocks. Returns whether the request existed.
    pub fn cancel(&mut self, now: MonoTime, id: RequestId) -> bool {
        self.step(now);

        let Some(request) = self.remove_request(id) else {
            return false;
        };
        self.retire(request);
        self.stats.cancelled += 1;

        // Abandon the current step, unless it has other work or cache changes to publish.
        let has_cache_changes = self.pool.has_changes() || self.host.has_changes();
        if !self.has_work() && !has_cache_changes {
            self.step_end = None;
        }
        true
    }

    fn remove_request(&mut self, id: RequestId) -> Option<Sequence> {
        if let Some(index) = self.running.iter().position(|request| request.id == id) {
            return Some(self.running.remove(index));
        }

        let index = self.waiting.iter().position(|request| request.id == id)?;
        self.waiting.remove(index)
    }

    /// Completes all steps that end at or before `now`.
    pub fn step(&mut self, now: MonoTime) {
        self.step_observed(now, |_| {});
    }

    /// Like [`step`](Self::step), but calls `observe` after each KV event batch, before the next step changes the
    /// cache.
    pub fn step_observed(&mut self, now: MonoTime, mut observe: impl FnMut(&Self)) {
        while let Some(end) = self.step_end.take_if(|end| *end <= now) {
            self.complete_step();

            if let Some(batch) = self.kv_log.take_batch(end, &mut self.pool, &mut self.host) {
                self.kv_batches.push_back(batch);
                observe(self);
            }
            if self.is_truth_pending {
                self.request_truth();
            }

            if self.has_work() {
                self.start_step(end);
            }
        }
    }

    const fn has_work(&self) -> bool {
        self.backlog.requests > 0 || self.host.has_transfers()
    }

    /// Marks the scheduled tokens as computed, generates output tokens, and retires the finished requests.
    fn complete_step(&mut self) {
        let mut index = 0;
        while let Some(request) = self.running.get_mut(index) {
            let was_prefill = !request.is_decoding();
            let step_tokens = std::mem::take(&mut request.scheduled);
            request.computed += step_tokens;

            let uncomputed = request.uncomputed_tokens();
            if was_prefill {
                self.stats.prefilled_tokens += u64::from(step_tokens);
                self.backlog.set_queued(&mut request.queued, uncomputed);
            }

            // A request produces output only once its whole context is computed.
            let is_finished = uncomputed == 0 && self.generate_output(index);
            if is_finished {
                let request = self.running.remove(index);
                self.events.push_back(Event::Finished { id: request.id });
                self.stats.finished += 1;
                self.retire(request);
            } else {
                index += 1;
            }
        }
    }

    /// Generates the next token of `self.running[index]`, or its whole response if decoding takes no time. Returns
    /// whether the response is complete.
    fn generate_output(&mut self, index: usize) -> bool {
        let request = &mut self.running[index];
        let id = request.id;
        let emitted_before = request.emitted;
        let is_first_token = emitted_before == 0;

        request.emitted += 1;
        if is_first_token {
            self.stats.prompt_tokens += u64::from(request.job.prompt_tokens());
            request.save_prompt();
            // The prefill is done, so its blocks are no longer upcoming.
            request.withdraw(&mut self.upcoming);
            if self.config.decodes_instantly() {
                request.decode_remaining(&mut self.pool, &mut self.host);
            }
        }

        if self.config.reports_each_token {
            for emitted in emitted_before + 1..=request.emitted {
                self.events.push_back(Event::Token { id, emitted });
            }
        } else if is_first_token {
            self.events.push_back(Event::Token { id, emitted: 1 });
        }

        let generated = u64::from(request.emitted - emitted_before);
        self.stats.generated_tokens += generated;
        self.backlog.context_tokens += generated;
        request.emitted == request.job.output_tokens()
    }

    /// Releases everything that a finished or cancelled request holds.
    fn retire(&mut self, mut request: Sequence) {
        request.release(&mut self.pool, &mut self.host);
        request.withdraw(&mut self.upcoming);
        self.availability_needed = 0;

        self.backlog.set_queued(&mut request.queued, 0);
        self.backlog.context_tokens -= u64::from(request.tokens());
        self.backlog.requests -= 1;
    }

    /// Schedules the next step's work, running requests first, and sets the step's end time.
    fn start_step(&mut self, start: MonoTime) {
        debug_assert!(self.step_end.is_none(), "steps should never overlap");

        if start < self.paused_until {
            self.step_end = Some(self.paused_until);
            return;
        }

        // An idle engine sleeps until its first request is ready.
        if let Some(first) = self.waiting.front()
            && first.ready_at > start
            && self.running.is_empty()
        {
            self.step_end = Some(first.ready_at);
            return;
        }

        self.timer.start(&self.config);
        self.host.complete_transfers();

        let preempted_before = self.stats.preempted;
        self.schedule_running();
        // A preemption means that the cache is full, so this step admits no new requests.
        if self.stats.preempted == preempted_before {
            self.admit_waiting(start);
        }

        let duration_us = self.timer.finish(&self.config);
        self.step_end = Some(MonoTime {
            us: start.us.saturating_add(duration_us),
        });
    }

    /// Schedules one token for each decoding request, and the next chunk for each prefilling request.
    fn schedule_running(&mut self) {
        // Preemption can shorten the list during this loop.
        let mut index = 0;
        while let Some(request) = self.running.get_mut(index) {
            if request.decodes_without_block_changes() {
                // Fast path: most decode steps stay within a block and need no allocation.
                request.scheduled = 1;
                self.timer.add_decode(request.tokens());
            } else if request.is_decoding() {
                let context_tokens = request.tokens();
                if self.schedule(index, 1) {
                    self.timer.add_decode(context_tokens);
                }
            } else {
                let position = request.computed;
                let chunk_tokens = request.next_chunk_tokens(self.timer.budget());
                if chunk_tokens > 0 && self.schedule(index, chunk_tokens) {
                    self.timer.add_prefill(&self.config, position, chunk_tokens);
                }
            }

            index += 1;
        }
    }

    /// Allocates and fills blocks for the next `tokens` tokens of `self.running[index]`, preempting the newest requests
    /// until enough blocks are free. Returns `false` if the request itself was preempted.
    fn schedule(&mut self, index: usize, tokens: u32) -> bool {
        while let Some(request) = self.running.get_mut(index) {
            if request.grow(&mut self.pool, tokens) {
                request.fill(&mut self.pool, &mut self.host, tokens);
                request.scheduled = tokens;
                return true;
            }
            self.preempt_newest();
        }
        false
    }

    /// Releases the newest running request's blocks, and returns that request to the front of the queue.
    fn preempt_newest(&mut self) {
        let mut newest = self.running.pop().expect("a request should be running");
        newest.release(&mut self.pool, &mut self.host);
        self.events.push_back(Event::Preempted { id: newest.id });
        self.stats.preempted += 1;

        self.waiting.push_front(newest);
        self.availability_needed = 0;
    }

    /// Admits waiting requests in FIFO order, until the token budget, the concurrency limit or the cache is exhausted.
    fn admit_waiting(&mut self, now: MonoTime) {
        while self.timer.budget() > 0 && self.running.len() < self.config.running_max {
            let Some(request) = self.waiting.front_mut() else {
                break;
            };
            if request.ready_at > now || self.pool.availability() < self.availability_needed {
                break;
            }

            match request.admit(&mut self.pool, &self.host, self.timer.budget()) {
                Ok(chunk_tokens) => self.run_first_waiting(chunk_tokens),
                Err(shortage) => {
                    self.availability_needed =
                        self.pool.availability() + u64::from(shortage.blocks);
                    break;
                }
            }
        }
    }

    /// Starts the first waiting request, whose blocks are already allocated, with a prefill chunk of `chunk_tokens`.
    fn run_first_waiting(&mut self, chunk_tokens: u32) {
        let mut request = self
            .waiting
            .pop_front()
            .expect("the admitted request should be in the queue");
        self.availability_needed = 0;

        // A request that resumes after preemption was already reported.
        if !request.was_admitted {
            request.was_admitted = true;
            self.report_admission(&request);
        }

        let prefill_tokens = if request.is_decoding() {
            0
        } else {
            request.uncomputed_tokens()
        };
        self.backlog.set_queued(&mut request.queued, prefill_tokens);
        self.timer.add_load(
            &self.config,
            request.hit.host_tokens,
            self.config.host_tokens_per_s,
        );
        self.timer.add_load(
            &self.config,
            request.hit.store_tokens,
            self.config.external_store_tokens_per_s,
        );
        self.timer
            .add_prefill(&self.config, request.computed, chunk_tokens);

        request.fill(&mut self.pool, &mut self.host, chunk_tokens);
        request.scheduled = chunk_tokens;
        self.running.push(request);
    }

    /// Updates the cache hit counters for a newly admitted request, and emits [`Event::Admitted`].
    fn report_admission(&mut self, request: &Sequence) {
        let hit = request.hit;
        let prompt_tokens = request.job.prompt_tokens();
        // Tokens received from a prefill worker start out as computed, and count as device hits.
        let cached_tokens = hit.tokens().max(request.computed);
        self.events.push_back(Event::Admitted {
            id: request.id,
            cached_tokens,
        });

        if request.job.bypasses_cache {
            return;
        }

        self.stats.queried_tokens += u64::from(prompt_tokens);
        self.stats.hit_tokens += u64::from(cached_tokens - hit.loaded_tokens());
        if self.host.is_enabled() || self.config.external_store.is_some() {
            self.stats.external_queried_tokens += u64::from(prompt_tokens - hit.device_tokens);
            self.stats.external_hit_tokens += u64::from(hit.loaded_tokens());
        }
    }

    /// Returns the blocks that each request holds.
    #[cfg(test)]
    pub(crate) fn held_blocks(&self) -> Vec<Vec<super::BlockId>> {
        let requests = self.running.iter().chain(&self.waiting);
        requests.map(|request| request.blocks().collect()).collect()
    }
}
