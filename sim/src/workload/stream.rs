//! [`SessionStream`]: the sessions of one workload, in the order of their starts.
//!
//! Sessions are created when they start, so a run needs no length in advance. A stream has its own clock, which runs
//! faster while the load is higher. Every load therefore gets the same sessions.

use std::sync::Arc;

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::generate::RAMP;
use super::trace::Start;
use super::{Arrivals, ClientRequest, MODEL, Sessions, Traffic, short};
use crate::kernel::Random;

/// All clients of a closed loop have started after this time, in microseconds.
const RAMP_US_MAX: f64 = 10e6;

/// A session that is about to start.
#[derive(Clone, Debug)]
pub struct Started {
    /// Time until its first request in microseconds.
    pub after_us: u64,
    /// Whether its responses are streamed.
    pub is_stream: bool,
    /// Its requests, at least one.
    pub turns: Vec<ClientRequest>,
}

/// The sessions of a workload.
#[derive(Debug)]
pub struct SessionStream {
    traffic: Traffic,
    /// Number of the workload. Different workloads share no blocks.
    number: u64,
    seed: u64,
    block_tokens: u32,
    random: Random,
    streaming: Random,
    clock_us: f64,
    /// Time of the next start on that clock; `None` in a closed loop, and after the last session.
    next_us: Option<f64>,
    /// The rest of the present pass through a trace, the last session first.
    starts: Vec<Start>,
    passes: u64,
    started: usize,
    ended: usize,
}

impl SessionStream {
    /// Creates the stream of the workload with this number, for engines with blocks of `block_tokens`.
    #[must_use]
    pub fn new(traffic: Traffic, number: usize, seed: u64, block_tokens: u32) -> Self {
        // Each workload has its own random numbers, so that the removal of one does not change the others.
        let concern = match (&traffic.sessions, traffic.client.key) {
            (Sessions::Short, Some(key)) => format!("requests of key {key}"),
            _ if number == 0 => "sessions".to_owned(),
            _ => format!("sessions {number}"),
        };
        let mut stream = Self {
            traffic,
            number: number as u64,
            seed,
            block_tokens,
            random: Random::new(seed, &concern),
            streaming: Random::new(seed, &format!("streaming of {concern}")),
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

    /// Returns the sessions that start within the next `for_us` microseconds, at `factor` times the load.
    pub fn advance(&mut self, for_us: u64, factor: f64) -> Vec<Started> {
        let (from_us, mut started) = (self.clock_us, Vec::new());
        self.clock_us += for_us as f64 * factor;
        while let Some(at_us) = self.next_us.filter(|at_us| *at_us < self.clock_us) {
            started.push(self.start(((at_us - from_us) / factor) as u64));
            self.schedule_after(at_us);
        }
        while !self.traffic.shares_clients
            && self.live() < self.clients(factor)
            && !self.is_exhausted()
        {
            started.push(self.start_after_pause());
        }
        started
    }

    /// Returns the number of clients in its closed loop at `factor` times the load.
    pub(crate) fn clients(&self, factor: f64) -> usize {
        let Arrivals::Clients { clients, .. } = self.traffic.arrivals else {
            return 0;
        };
        let ramp_us = (RAMP.as_micros() as f64).min(RAMP_US_MAX / clients as f64);
        (clients as f64 * factor)
            .round()
            .min(1.0 + self.clock_us / ramp_us) as usize
    }

    /// Starts the next session of a client.
    pub(crate) fn start_after_pause(&mut self) -> Started {
        let pause_us = match &self.traffic.sessions {
            Sessions::Generated(shape) => shape.pause_us.draw(&mut self.random),
            Sessions::Recorded(_) | Sessions::Short => 0,
        };
        self.start(pause_us.min(self.traffic.pause_us_max))
    }

    /// Continues with sessions that do not depend on the earlier ones. Then all methods get the same sessions, although
    /// their warm-ups have different lengths.
    pub(crate) fn end_warmup(&mut self) {
        if !matches!(self.traffic.arrivals, Arrivals::Recorded { .. }) {
            self.random = Random::new(self.seed, &format!("measured sessions {}", self.number));
            self.streaming = Random::new(self.random.word(), "streaming");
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
                    self.refill(copies);
                }
                self.starts
                    .last()
                    .zip(self.traffic.trace())
                    .map(|(start, trace)| {
                        let earlier_us =
                            (self.passes - 1) as f64 * trace.duration_ms() as f64 * 1e3;
                        (earlier_us + start.at_us as f64) / speed
                    })
            }
        };
    }

    /// Starts another pass through the trace if the last one has ended.
    fn refill(&mut self, copies: u64) {
        if let Some(trace) = self.traffic.trace().filter(|_| self.starts.is_empty()) {
            self.starts = trace.starts(copies, &mut self.random);
            self.passes += 1;
        }
    }

    fn start(&mut self, after_us: u64) -> Started {
        self.started += 1;
        self.refill(1);
        let (mut turns, copy) = match &self.traffic.sessions {
            Sessions::Generated(shape) => (shape.session(self.started as u64, &mut self.random), 0),
            Sessions::Short => (vec![short::request(&mut self.random)], 0),
            Sessions::Recorded(trace) => {
                let start = self.starts.pop().expect("a trace has sessions");
                (
                    trace.session(start.session),
                    (self.passes - 1) << 16 | start.copy,
                )
            }
        };
        let (traffic, client) = (&self.traffic, &self.traffic.client);
        let fits = |turn: &&ClientRequest| {
            u64::from(turn.prompt_tokens + turn.output_tokens) <= traffic.context_tokens_max
        };
        turns.truncate(turns.iter().take_while(fits).count().max(1));
        self.rename(&mut turns, copy);
        for turn in &mut turns {
            turn.client = client.key.unwrap_or(turn.client);
            turn.session = turn.session.filter(|_| client.has_session_ids);
            if let Arrivals::Recorded { speed, .. } = traffic.arrivals {
                let faster = |us: u64| (us as f64 / speed) as u64;
                (turn.at_us, turn.pause_us) = (faster(turn.at_us), turn.pause_us.map(faster));
            }
        }
        Started {
            after_us,
            is_stream: self.streaming.chance(client.streaming),
            turns,
        }
    }

    /// Gives a session blocks of the engines' size, and IDs that no other workload or copy has.
    fn rename(&self, turns: &mut [ClientRequest], copy: u64) {
        let model = &self.traffic.client.model;
        let workload = match self.traffic.sessions {
            // The keys of the swarm share their conversations, and the checks know those of the first model.
            Sessions::Short if model == MODEL => 0,
            Sessions::Short => xxh3_64(model.as_bytes()),
            Sessions::Generated(_) | Sessions::Recorded(_) => self.number << 56,
        };
        let from = Traffic::block_tokens(std::slice::from_ref(&self.traffic)) as usize;
        let to = self.block_tokens as usize;
        if (workload, copy, from) == (0, 0, to) {
            return;
        }
        let mut recorded = self
            .traffic
            .trace()
            .into_iter()
            .flat_map(|it| &it.requests().list);
        let common = recorded.find_map(|request| request.blocks.first().copied());
        let (mut source, mut renamed) = (Arc::<[u64]>::default(), Arc::<[u64]>::default());
        for turn in turns {
            // Turns that share a list of blocks also share its copy.
            if !Arc::ptr_eq(&source, &turn.blocks) {
                source = Arc::clone(&turn.blocks);
                let id = |nth: usize| {
                    let id = source[((nth + 1) * to - 1) / from];
                    let salt = workload ^ if common == Some(id) { 0 } else { copy };
                    if (salt, from) == (0, to) {
                        return id;
                    }
                    xxh3_64_with_seed(&(u128::from(id) << 64 | nth as u128).to_le_bytes(), salt)
                };
                renamed = (0..source.len() * from / to).map(id).collect();
            }
            turn.blocks = Arc::clone(&renamed);
            turn.session = turn
                .session
                .map(|id| xxh3_64_with_seed(&id.to_le_bytes(), workload ^ copy));
        }
    }
}
