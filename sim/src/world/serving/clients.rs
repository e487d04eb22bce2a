//! [`Clients`]: the sessions that run, and what has happened to each request.
//!
//! Upholds: a session has one request at a time. It continues also after an error.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::super::{Served, WorkloadGauges};
use crate::kernel::Random;
use crate::workload::{Arrivals, ClientPlan, ClientRequest, SessionStream, Started, Traffic};

/// Pause before the first retry in microseconds. As in OpenAI's SDK, it doubles four times, and up to a quarter of it is
/// left out.
const BACKOFF_US: u64 = 500_000;

/// The clients of a run.
pub(super) struct Clients {
    /// Whether the requests have different API keys.
    pub(super) has_several_keys: bool,
    pub(super) block_tokens: u32,
    /// Additional load of all workloads.
    pub(super) surge_percent: i64,
    /// The requests that have arrived, in this order.
    pub(super) served: Vec<Served>,
    streams: Vec<SessionStream>,
    sessions: BTreeMap<usize, Session>,
    started: usize,
    jitter: Random,
}

struct Session {
    workload: usize,
    is_stream: bool,
    /// The present request and the later ones.
    turns: VecDeque<ClientRequest>,
    /// Index of the present request in [`Clients::served`], once it was sent.
    served: Option<usize>,
}

/// One attempt of a client.
pub(super) struct Sent {
    pub(super) session: usize,
    pub(super) workload: usize,
    /// Its index in [`Clients::served`].
    pub(super) served: usize,
    pub(super) is_stream: bool,
    pub(super) request: ClientRequest,
}

impl Clients {
    pub(super) fn new(traffic: Vec<Traffic>, seed: u64) -> Self {
        let block_tokens = Traffic::block_tokens(&traffic);
        let keys: BTreeSet<u64> = traffic.iter().flat_map(Traffic::keys).collect();
        let stream = |(number, traffic)| SessionStream::new(traffic, number, seed, block_tokens);
        Self {
            has_several_keys: keys.len() > 1,
            block_tokens,
            surge_percent: 0,
            served: Vec::new(),
            streams: traffic.into_iter().enumerate().map(stream).collect(),
            sessions: BTreeMap::new(),
            started: 0,
            jitter: Random::new(seed, "backoff"),
        }
    }

    pub(super) fn plan(&self, sent: &Sent) -> &ClientPlan {
        &self.streams[sent.workload].traffic().client
    }

    /// Starts the sessions of the next `for_us` microseconds, at `ramp` times the load of the file's time `at_ms`.
    /// Returns the time until the first request of each, and its number.
    pub(super) fn start(&mut self, at_ms: u64, ramp: f64, for_us: u64) -> Vec<(u64, usize)> {
        let (surge, mut due) = ((100 + self.surge_percent).max(0) as f64 / 100.0, Vec::new());
        let factor = |stream: &SessionStream| ramp * surge * stream.traffic().factor_at(at_ms);
        for (workload, stream) in self.streams.iter_mut().enumerate() {
            due.extend(
                stream
                    .advance(for_us, factor(stream))
                    .into_iter()
                    .map(|it| (workload, it)),
            );
        }
        while let Some(workload) = self.next_shared(factor) {
            due.push((workload, self.streams[workload].start_after_pause()));
        }
        let start = |(workload, started): (usize, Started)| {
            let session = Session {
                workload,
                is_stream: started.is_stream,
                turns: started.turns.into(),
                served: None,
            };
            self.started += 1;
            self.sessions.insert(self.started, session);
            (started.after_us, self.started)
        };
        due.into_iter().map(start).collect()
    }

    /// Returns the workload whose session an idle shared client starts: that with the fewest for each of its clients.
    fn next_shared(&self, factor: impl Fn(&SessionStream) -> f64) -> Option<usize> {
        let shared = || {
            self.streams
                .iter()
                .enumerate()
                .filter(|(_, it)| it.traffic().shares_clients)
        };
        let idle: i64 = shared()
            .map(|(_, it)| it.clients(factor(it)) as i64 - it.live() as i64)
            .sum();
        let rank = |it: &SessionStream| {
            ((it.live() + it.ended()) << 20).checked_div(it.clients(factor(it)))
        };
        let open = shared().filter(|(_, it)| idle > 0 && !it.is_exhausted());
        Some(open.filter_map(|(nth, it)| Some((rank(it)?, nth))).min()?.1)
    }

    /// Returns whether the next request of a session is a retry.
    pub(super) fn is_retrying(&self, number: usize) -> bool {
        self.sessions[&number].served.is_some()
    }

    /// Returns the next request of a session, or ends the session if it has none.
    pub(super) fn send(&mut self, number: usize, now_us: u64) -> Option<Sent> {
        let session = self.sessions.get_mut(&number)?;
        let Some(request) = session.turns.front().cloned() else {
            self.end_session(number);
            return None;
        };
        let served = *session.served.get_or_insert_with(|| {
            self.served.push(Served {
                arrived_us: now_us,
                workload: session.workload,
                prompt_tokens: request.prompt_tokens,
                shared_tokens: request.shared_tokens.unwrap_or(request.prompt_tokens),
                output_tokens: request.output_tokens,
                is_followup: request.is_followup,
                ..Served::default()
            });
            self.served.len() - 1
        });
        Some(Sent {
            session: number,
            workload: session.workload,
            served,
            is_stream: session.is_stream,
            request,
        })
    }

    /// Reacts to the end of an attempt. Returns the time until the client continues, unless it is done.
    pub(super) fn receive(&mut self, sent: &Sent, now_us: u64) -> Option<u64> {
        let (served, traffic) = (
            &mut self.served[sent.served],
            self.streams[sent.workload].traffic(),
        );
        // SDKs do not repeat a stream that has delivered output.
        let has_output = sent.is_stream && served.first_token_us.is_some();
        if served.has_failed() && !has_output && served.retries < traffic.client.retries {
            let backoff_us = BACKOFF_US << served.retries.min(4);
            served.retries += 1;
            (served.failed_at_us, served.first_token_us) = (None, None);
            return Some(backoff_us - self.jitter.below(backoff_us / 4));
        }
        let session = self.sessions.get_mut(&sent.session)?;
        session.turns.pop_front();
        session.served = None;
        let pause_us = match session.turns.front() {
            Some(next) => next.pause_us.unwrap_or_else(|| {
                (next.at_us - sent.request.at_us).saturating_sub(now_us - served.arrived_us)
            }),
            None if matches!(traffic.arrivals, Arrivals::Clients { .. }) => 0,
            None => {
                self.end_session(sent.session);
                return None;
            }
        };
        // Errors take no time, so a closed loop without a pause would stop the clock.
        let least_us = if served.has_failed() { BACKOFF_US } else { 1 };
        Some(pause_us.min(traffic.pause_us_max).max(least_us))
    }

    fn end_session(&mut self, number: usize) {
        if let Some(session) = self.sessions.remove(&number) {
            self.streams[session.workload].end_session();
        }
    }

    pub(super) fn end_warmup(&mut self) {
        self.streams.iter_mut().for_each(SessionStream::end_warmup);
    }

    /// Returns whether the last session of all workloads has ended.
    pub(super) fn is_done(&self) -> bool {
        self.sessions.is_empty() && self.streams.iter().all(SessionStream::is_exhausted)
    }

    /// Returns whether some client waits for a response, or for its retry.
    pub(super) fn is_waiting(&self) -> bool {
        self.sessions
            .values()
            .any(|session| session.served.is_some())
    }

    pub(super) fn gauges(&self) -> Vec<WorkloadGauges> {
        let of_stream = |stream: &SessionStream| WorkloadGauges {
            sessions_live: stream.live(),
            sessions_ended: stream.ended(),
            ..WorkloadGauges::default()
        };
        let mut all: Vec<_> = self.streams.iter().map(of_stream).collect();
        for nth in self.sessions.values().filter_map(|session| session.served) {
            let served = &self.served[nth];
            all[served.workload].in_flight += 1;
            all[served.workload].waiting += usize::from(served.first_token_us.is_none());
        }
        all
    }
}
