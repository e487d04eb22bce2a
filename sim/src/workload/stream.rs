//! Produces one workload's sessions in the order in which they start.
//!
//! Sessions are created on demand, so the run length need not be known in advance. In an open loop, they start at
//! Poisson or recorded times. In a closed loop, a fixed number of clients each run one session at a time. A trace can
//! be replayed in several simultaneous *copies*, and in repeated *passes*.
//!
//! The stream has a separate clock that runs faster under higher load. Changing the load therefore changes when
//! sessions start, but not what they contain.

use std::sync::Arc;

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::generate::RAMP;
use super::task::TaskGenerator;
use super::trace::{Start, Trace};
use super::{Arrivals, ClientRequest, MODEL, RequestForm, Sessions, Traffic, short};
use crate::kernel::Random;

/// The maximum time for a closed loop to ramp up to its full client count.
const RAMP_US_MAX: f64 = 10e6;
/// A session's ID salt packs the workload number, the trace pass and the trace copy into separate bit ranges.
const WORKLOAD_SALT_SHIFT: u32 = 56;
const PASS_SALT_SHIFT: u32 = 16;

/// A session that is about to start.
#[derive(Clone, Debug)]
pub struct NewSession {
    /// Delay until the first request, in microseconds.
    pub after_us: u64,
    /// Whether responses are streamed.
    pub is_stream: bool,
    /// The session's requests. Never empty.
    pub turns: Vec<ClientRequest>,
    /// The requests of each further rollout, if the session is a rollout group.
    pub other_rollouts: Vec<Vec<ClientRequest>>,
}

/// A generator for one workload's sessions.
#[derive(Debug)]
pub struct SessionStream {
    traffic: Traffic,
    /// The workload's position in the scenario, which keeps its block IDs distinct from other workloads'.
    number: u64,
    seed: u64,
    block_tokens: u32,
    random: Random,
    tasks: TaskGenerator,
    /// Decides which sessions stream their responses.
    streaming: Random,
    clock_us: f64,
    /// When the next session starts on the stream's clock. `None` in a closed loop, and after the last session.
    next_us: Option<f64>,
    /// The remaining sessions in the current trace pass, in reverse order.
    starts: Vec<Start>,
    /// The number of trace passes begun so far.
    passes: u64,
    started: usize,
    ended: usize,
}

impl SessionStream {
    /// Creates the stream for workload `number`. `block_tokens` is the engines' block size.
    #[must_use]
    pub fn new(traffic: Traffic, number: usize, seed: u64, block_tokens: u32) -> Self {
        // Each workload has a separate random stream, so that removing one does not affect the others.
        let label = match (&traffic.sessions, traffic.client.key) {
            (Sessions::Short, Some(tenant)) => format!("requests of key {tenant}"),
            _ if number == 0 => "sessions".to_owned(),
            _ => format!("sessions {number}"),
        };

        let task_random = Random::new(seed, &format!("tasks of {label}"));
        let mut stream = Self {
            tasks: TaskGenerator::new(traffic.task.clone(), task_random),
            traffic,
            number: number as u64,
            seed,
            block_tokens,
            random: Random::new(seed, &label),
            streaming: Random::new(seed, &format!("streaming of {label}")),
            clock_us: 0.0,
            next_us: None,
            starts: Vec::new(),
            passes: 0,
            started: 0,
            ended: 0,
        };
        stream.schedule_after(0.0);
        stream
    }

    /// Advances time by `for_us` at `load_factor` times the configured load. Returns the sessions that start.
    pub fn advance(&mut self, for_us: u64, load_factor: f64) -> Vec<NewSession> {
        let from_us = self.clock_us;
        self.clock_us += for_us as f64 * load_factor;

        // Open loop: start every session that is due.
        let mut started = Vec::new();
        while let Some(at_us) = self.next_us
            && at_us < self.clock_us
        {
            let after_us = ((at_us - from_us) / load_factor) as u64;
            started.push(self.start(after_us));
            self.schedule_after(at_us);
        }

        // Closed loop: give each idle client a session. The caller does this for clients shared between workloads.
        if !self.traffic.shares_clients {
            while self.live() < self.clients(load_factor) && !self.is_exhausted() {
                started.push(self.start_after_pause());
            }
        }
        started
    }

    /// Returns how many closed-loop clients should be active, allowing for the ramp-up. An open loop has none.
    pub(crate) fn clients(&self, load_factor: f64) -> usize {
        let Arrivals::Clients { clients, .. } = self.traffic.arrivals else {
            return 0;
        };

        let ramp_interval_us = (RAMP.as_micros() as f64).min(RAMP_US_MAX / clients as f64);
        let ramped_up = 1.0 + self.clock_us / ramp_interval_us;
        (clients as f64 * load_factor).round().min(ramped_up) as usize
    }

    /// Starts a closed-loop client's next session. Generated sessions begin with a think time.
    pub(crate) fn start_after_pause(&mut self) -> NewSession {
        let pause_us = match &self.traffic.sessions {
            Sessions::Generated(shape) => shape.pause_us.draw(&mut self.random),
            Sessions::Recorded(_) | Sessions::Short => 0,
        };
        self.start(pause_us.min(self.traffic.pause_us_max))
    }

    /// Reseeds the stream, so that all routing methods are measured on the same sessions even though their warm-ups
    /// differ in length. A trace that replays at its recorded times simply continues.
    pub(crate) fn end_warmup(&mut self) {
        if !matches!(self.traffic.arrivals, Arrivals::Recorded { .. }) {
            self.random = Random::new(self.seed, &format!("measured sessions {}", self.number));
            self.streaming = Random::new(self.random.next_u64(), "streaming");
            self.tasks.random = Random::new(self.seed, &format!("measured tasks {}", self.number));
            self.starts.clear();
            self.schedule_after(self.clock_us);
        }
    }

    pub(crate) const fn traffic(&self) -> &Traffic {
        &self.traffic
    }

    /// Records the end of a session.
    pub(crate) const fn end_session(&mut self) {
        self.ended += 1;
    }

    /// Returns the number of sessions that have started and not ended.
    pub(crate) const fn live(&self) -> usize {
        self.started - self.ended
    }

    pub(crate) const fn ended(&self) -> usize {
        self.ended
    }

    /// Returns whether the last session has started.
    pub(crate) fn is_exhausted(&self) -> bool {
        match self.traffic.arrivals {
            Arrivals::Clients { total, .. } => total.is_some_and(|total| self.started >= total),
            Arrivals::Rate { .. } | Arrivals::Recorded { .. } => self.next_us.is_none(),
        }
    }

    /// Determines when the next open-loop session starts, given when the previous one did.
    fn schedule_after(&mut self, previous_us: f64) {
        self.next_us = match self.traffic.arrivals {
            Arrivals::Rate { per_s } => {
                Some(previous_us + self.random.exponential(1e6 / per_s).floor())
            }
            Arrivals::Clients { .. } => None,
            Arrivals::Recorded {
                copies,
                speed,
                repeats,
            } => {
                if repeats || self.passes == 0 {
                    self.begin_pass_if_needed(copies);
                }
                self.next_recorded_start_us().map(|at_us| at_us / speed)
            }
        };
    }

    /// Returns when the trace's next session starts at the recorded speed, counting from the first pass.
    fn next_recorded_start_us(&self) -> Option<f64> {
        let start = self.starts.last()?;
        let trace = self.traffic.trace()?;
        let earlier_passes_us = (self.passes - 1) as f64 * trace.duration_ms() as f64 * 1e3;
        Some(earlier_passes_us + start.at_us as f64)
    }

    /// Begins another pass if the workload is a trace and the current pass has no sessions left.
    fn begin_pass_if_needed(&mut self, copies: u64) {
        if let Some(trace) = self.traffic.trace()
            && self.starts.is_empty()
        {
            self.starts = trace.starts(copies, self.traffic.context_tokens_max, &mut self.random);
            self.passes += 1;
        }
    }

    /// Generates or replays the next session, and applies the workload's client settings to its requests.
    fn start(&mut self, after_us: u64) -> NewSession {
        self.started += 1;
        self.begin_pass_if_needed(1);

        let mut replay_salt = 0;
        let mut tasks = match &self.traffic.sessions {
            Sessions::Generated(shape) => {
                let spec = shape.draw_spec(0, &mut self.random);
                self.tasks.session(shape, &spec, self.started as u64)
            }
            Sessions::Short => vec![vec![short::request(
                &mut self.random,
                self.traffic.client.short_output_tokens(),
            )]],
            Sessions::Recorded(trace) => {
                let start = self
                    .starts
                    .pop()
                    .expect("a trace should have at least one session");
                replay_salt = (self.passes - 1) << PASS_SALT_SHIFT | start.copy;
                vec![trace.session(start.session)]
            }
        };

        for turns in &mut tasks {
            self.apply_settings(turns, replay_salt);
        }

        NewSession {
            after_us,
            is_stream: self.streaming.chance(self.traffic.client.streaming)
                && self.traffic.client.form != RequestForm::Computation,
            turns: tasks.remove(0),
            other_rollouts: tasks,
        }
    }

    /// Applies the workload's context limit and client settings to a conversation and its children.
    fn apply_settings(&self, turns: &mut Vec<ClientRequest>, replay_salt: u64) {
        // End the session before it exceeds the context limit, but always keep the first turn.
        let tokens_max = self.traffic.context_tokens_max;
        let fitting_turns = turns
            .iter()
            .take_while(|turn| turn.context_tokens() <= tokens_max)
            .count();
        turns.truncate(fitting_turns.max(1));
        self.remap_ids(turns, replay_salt);

        let client = &self.traffic.client;
        for turn in turns {
            for child in &mut turn.children {
                self.apply_settings(child, replay_salt);
            }

            if let Some(tenant) = client.key {
                turn.tenant = tenant;
            }
            if !client.has_session_ids {
                turn.session = None;
            }
            if let Arrivals::Recorded { speed, .. } = self.traffic.arrivals {
                turn.at_us = (turn.at_us as f64 / speed) as u64;
                turn.pause_us = turn
                    .pause_us
                    .map(|pause_us| (pause_us as f64 / speed) as u64);
            }
        }
    }

    /// Converts a session to the engines' block size, and salts its block and session IDs. The salt prevents false
    /// cache hits between workloads, trace copies and trace passes.
    fn remap_ids(&self, turns: &mut [ClientRequest], replay_salt: u64) {
        let workload_salt = self.workload_salt();
        let source_block_tokens = self.traffic.block_tokens();
        if workload_salt == 0 && replay_salt == 0 && source_block_tokens == self.block_tokens {
            return;
        }

        let mapping = BlockMapping {
            source_block_tokens: source_block_tokens as usize,
            engine_block_tokens: self.block_tokens as usize,
            workload_salt,
            replay_salt,
            common_block: self.traffic.trace().and_then(Trace::first_block),
        };

        let mut original = Arc::<[u64]>::default();
        let mut remapped = Arc::<[u64]>::default();
        for turn in turns {
            // Consecutive turns usually share one block list, which only needs to be converted once.
            if !Arc::ptr_eq(&original, &turn.blocks) {
                original = Arc::clone(&turn.blocks);
                remapped = mapping.convert(&original);
            }
            turn.blocks = Arc::clone(&remapped);
            turn.session = turn
                .session
                .map(|id| xxh3_64_with_seed(&id.to_le_bytes(), workload_salt ^ replay_salt));
        }
    }

    /// Returns the salt that separates this workload's IDs from other workloads'.
    fn workload_salt(&self) -> u64 {
        let model = self.traffic.client.requested_name();
        match self.traffic.sessions {
            // In swarm tests, all tenants of a model share their conversations. The invariant checks rely on the
            // default model's IDs being unsalted.
            Sessions::Short if model == MODEL => 0,
            Sessions::Short => xxh3_64(model.as_bytes()),
            Sessions::Generated(_) | Sessions::Recorded(_) => self.number << WORKLOAD_SALT_SHIFT,
        }
    }
}

/// Converts a workload's block IDs to the IDs that the engines see.
struct BlockMapping {
    source_block_tokens: usize,
    engine_block_tokens: usize,
    workload_salt: u64,
    /// Distinguishes a trace's copies and passes.
    replay_salt: u64,
    /// The trace's first block, which all copies and passes share.
    common_block: Option<u64>,
}

impl BlockMapping {
    fn convert(&self, source_ids: &[u64]) -> Arc<[u64]> {
        let engine_blocks = source_ids.len() * self.source_block_tokens / self.engine_block_tokens;
        (0..engine_blocks)
            .map(|position| self.engine_block_id(source_ids, position))
            .collect()
    }

    /// Derives an engine block's ID from its position and the source block that contains its last token.
    fn engine_block_id(&self, source_ids: &[u64], position: usize) -> u64 {
        let last_token = (position + 1) * self.engine_block_tokens - 1;
        let source_id = source_ids[last_token / self.source_block_tokens];

        let mut salt = self.workload_salt;
        if self.common_block != Some(source_id) {
            salt ^= self.replay_salt;
        }
        if salt == 0 && self.source_block_tokens == self.engine_block_tokens {
            return source_id;
        }

        let id_and_position = u128::from(source_id) << 64 | position as u128;
        xxh3_64_with_seed(&id_and_position.to_le_bytes(), salt)
    }
}
