//! The simulated clients, and the record of every request that they send.
//!
//! Each workload produces sessions, which are conversations with one or more turns. A session has at most one request
//! in flight, and moves on to its next turn even if a request ultimately fails.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::super::{Served, WorkloadGauges};
use crate::kernel::Random;
use crate::workload::{Arrivals, ClientPlan, ClientRequest, SessionStream, Traffic};

/// The delay before the first retry. As in OpenAI's SDK, the backoff is exponential, with up to 25% subtracted as
/// jitter.
const BACKOFF_US: u64 = 500_000;
/// How many times the backoff doubles before it levels off.
const BACKOFF_DOUBLINGS_MAX: u32 = 4;

/// The clients of a run.
pub(super) struct Clients {
    /// Whether the requests come from more than one tenant.
    pub(super) is_multi_tenant: bool,
    pub(super) block_tokens: u32,
    /// Extra load applied to all workloads.
    pub(super) surge_percent: i64,
    /// All requests so far, in arrival order.
    pub(super) served: Vec<Served>,
    streams: Vec<SessionStream>,
    sessions: BTreeMap<usize, Session>,
    started: usize,
    jitter: Random,
}

struct Session {
    workload: usize,
    is_stream: bool,
    /// The remaining requests, starting with the current one.
    turns: VecDeque<ClientRequest>,
    /// The current request's index in [`Clients::served`], once it has been sent.
    served: Option<usize>,
}

/// One attempt by a client to send a request.
pub(super) struct Sent {
    pub(super) session: usize,
    pub(super) workload: usize,
    /// The request's index in [`Clients::served`].
    pub(super) served: usize,
    pub(super) is_stream: bool,
    pub(super) request: ClientRequest,
}

impl Clients {
    /// Creates the clients, with one session stream per workload.
    pub(super) fn new(traffic: Vec<Traffic>, seed: u64) -> Self {
        let block_tokens = Traffic::block_tokens(&traffic);
        let tenants: BTreeSet<u64> = traffic.iter().flat_map(Traffic::tenant_ids).collect();
        let stream =
            |(workload, traffic)| SessionStream::new(traffic, workload, seed, block_tokens);

        Self {
            is_multi_tenant: tenants.len() > 1,
            block_tokens,
            surge_percent: 0,
            served: Vec::new(),
            streams: traffic.into_iter().enumerate().map(stream).collect(),
            sessions: BTreeMap::new(),
            started: 0,
            jitter: Random::new(seed, "backoff"),
        }
    }

    /// Returns the client settings for a request's workload.
    pub(super) fn plan(&self, sent: &Sent) -> &ClientPlan {
        &self.streams[sent.workload].traffic().client
    }

    /// Starts the sessions that are due in the next `for_us` microseconds. The load is the scenario's load at `at_ms`,
    /// multiplied by `ramp` and any surge. Returns each session's delay until its first request, and its ID.
    pub(super) fn start(&mut self, at_ms: u64, ramp: f64, for_us: u64) -> Vec<(u64, usize)> {
        let surge = (100 + self.surge_percent).max(0) as f64 / 100.0;
        let load_factor = |stream: &SessionStream| ramp * surge * stream.traffic().factor_at(at_ms);

        let mut due = Vec::new();
        for (workload, stream) in self.streams.iter_mut().enumerate() {
            for started in stream.advance(for_us, load_factor(stream)) {
                due.push((workload, started));
            }
        }
        while let Some(workload) = self.next_shared_workload(load_factor) {
            due.push((workload, self.streams[workload].start_after_pause()));
        }

        let mut first_requests = Vec::with_capacity(due.len());
        for (workload, started) in due {
            let session = Session {
                workload,
                is_stream: started.is_stream,
                turns: started.turns.into(),
                served: None,
            };
            self.started += 1;
            self.sessions.insert(self.started, session);
            first_requests.push((started.after_us, self.started));
        }
        first_requests
    }

    /// Picks the next workload for an idle client, among the workloads that share one set of closed-loop clients.
    ///
    /// The workload with the fewest sessions per client wins, which preserves the configured mix. Returns `None` if no
    /// client is idle or no workload has sessions left.
    fn next_shared_workload(&self, load_factor: impl Fn(&SessionStream) -> f64) -> Option<usize> {
        let shared = self
            .streams
            .iter()
            .enumerate()
            .filter(|(_, stream)| stream.traffic().shares_clients);
        let idle_clients: i64 = shared
            .clone()
            .map(|(_, stream)| stream.clients(load_factor(stream)) as i64 - stream.live() as i64)
            .sum();
        if idle_clients <= 0 {
            return None;
        }

        let (_, workload) = shared
            .filter(|(_, stream)| !stream.is_exhausted())
            .filter_map(|(workload, stream)| {
                // Divide in fixed point, and skip workloads that currently have no clients.
                let sessions = (stream.live() + stream.ended()) << 20;
                let per_client = sessions.checked_div(stream.clients(load_factor(stream)))?;
                Some((per_client, workload))
            })
            .min()?;
        Some(workload)
    }

    /// Returns whether the next request of a session is a retry.
    pub(super) fn is_retrying(&self, session_id: usize) -> bool {
        self.sessions[&session_id].served.is_some()
    }

    /// Returns a session's next request. If there is none, ends the session and returns `None`.
    pub(super) fn send(&mut self, session_id: usize, now_us: u64) -> Option<Sent> {
        let session = self.sessions.get_mut(&session_id)?;
        let Some(request) = session.turns.front().cloned() else {
            self.end_session(session_id);
            return None;
        };

        // A retry reuses the record of the first attempt.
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
            session: session_id,
            workload: session.workload,
            served,
            is_stream: session.is_stream,
            request,
        })
    }

    /// Handles the result of an attempt by retrying or moving on to the next turn. Returns the microseconds until the
    /// client acts again, or `None` if the session is over.
    pub(super) fn receive(&mut self, sent: &Sent, now_us: u64) -> Option<u64> {
        let served = &mut self.served[sent.served];
        let traffic = self.streams[sent.workload].traffic();

        // SDKs do not retry a stream that has already delivered output.
        let has_output = sent.is_stream && served.first_token_us.is_some();
        if served.has_failed() && !has_output && served.retries < traffic.client.retries {
            let backoff_us = BACKOFF_US << served.retries.min(BACKOFF_DOUBLINGS_MAX);
            served.retries += 1;
            served.failed_at_us = None;
            served.first_token_us = None;
            return Some(backoff_us - self.jitter.below(backoff_us / 4));
        }

        let session = self.sessions.get_mut(&sent.session)?;
        session.turns.pop_front();
        session.served = None;

        let pause_us = match session.turns.front() {
            // Without an explicit think time, preserve the recorded interval between the two arrivals.
            Some(next) => next.pause_us.unwrap_or_else(|| {
                (next.at_us - sent.request.at_us).saturating_sub(now_us - served.arrived_us)
            }),

            // A closed-loop client acts again immediately, to replace its finished session.
            None if matches!(traffic.arrivals, Arrivals::Clients { .. }) => 0,
            None => {
                self.end_session(sent.session);
                return None;
            }
        };

        // Errors take no time, so a closed loop without a pause would stop the clock.
        let pause_us_min = if served.has_failed() { BACKOFF_US } else { 1 };
        Some(pause_us.min(traffic.pause_us_max).max(pause_us_min))
    }

    fn end_session(&mut self, session_id: usize) {
        if let Some(session) = self.sessions.remove(&session_id) {
            self.streams[session.workload].end_session();
        }
    }

    pub(super) fn end_warmup(&mut self) {
        self.streams.iter_mut().for_each(SessionStream::end_warmup);
    }

    /// Returns whether every workload has finished all its sessions.
    pub(super) fn is_done(&self) -> bool {
        self.sessions.is_empty() && self.streams.iter().all(SessionStream::is_exhausted)
    }

    /// Returns whether any client is waiting for a response or backing off before a retry.
    pub(super) fn is_waiting(&self) -> bool {
        self.sessions
            .values()
            .any(|session| session.served.is_some())
    }

    /// Returns each workload's current session and request counts.
    pub(super) fn gauges(&self) -> Vec<WorkloadGauges> {
        let mut gauges: Vec<_> = self
            .streams
            .iter()
            .map(|stream| WorkloadGauges {
                sessions_live: stream.live(),
                sessions_ended: stream.ended(),
                ..WorkloadGauges::default()
            })
            .collect();

        for index in self.sessions.values().filter_map(|session| session.served) {
            let served = &self.served[index];
            gauges[served.workload].in_flight += 1;
            gauges[served.workload].waiting += usize::from(served.first_token_us.is_none());
        }
        gauges
    }
}
