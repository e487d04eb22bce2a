//! The load generator, which plays conversations against gateways in a closed or an open loop.
//!
//! A *session* is one conversation, and a *turn* is one request in it. Each turn is preceded by a *think time*. The
//! random gateway for a turn is determined by the seed, unless an injected fault has stopped that gateway.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use covey_simulator::kernel::Random;
use covey_simulator::workload::{Session, Workload};
use futures_util::stream::{self, StreamExt as _};
use tokio::time::{Instant, sleep_until};

use crate::MODEL;
use crate::client::{Chat, Client, Reply, RequestFormat};
use crate::progress::Progress;

/// How many times a client retries a request that failed because of an injected fault.
const RETRIES: usize = 5;

/// Determines when requests are sent.
#[derive(Clone, Debug)]
pub enum Pacing {
    /// Closed loop: each request waits for the previous response, and then for its think time.
    Closed {
        /// The number of concurrent conversations.
        concurrency: usize,
        /// The delay between the starts of the initial conversations.
        ramp: Duration,
    },
    /// A closed loop that stops sending requests after `duration`.
    Timed {
        /// The number of concurrent conversations.
        concurrency: usize,
        /// How long new requests are sent.
        duration: Duration,
    },
    /// Open loop: requests follow a fixed schedule. A request still waits for the previous response in its
    /// conversation, because its prompt includes that response.
    Open {
        /// When each conversation starts, relative to the start of the run.
        starts: Vec<Duration>,
        /// The time between two requests in a conversation, on top of the think time.
        turn_interval_min: Duration,
    },
}

impl Pacing {
    /// Returns the duration of the run, if it is fixed.
    pub const fn duration(&self) -> Option<Duration> {
        match self {
            Self::Timed { duration, .. } => Some(*duration),
            Self::Closed { .. } | Self::Open { .. } => None,
        }
    }
}

/// How clients select the target of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BalancingPolicy {
    /// Each request goes to a random target.
    Random,
    /// Each conversation is pinned to a random target.
    RandomPerSession,
    /// Each conversation is pinned to the target that had the fewest in-flight requests when it started.
    StickTable,
    /// Each request goes to the target with the fewest in-flight requests.
    LeastConnections,
}

/// What clients send, and when. All routing methods in a comparison get the same load.
#[derive(Clone, Debug)]
pub struct Load {
    /// The conversations.
    pub workload: Workload,
    /// When their requests are sent.
    pub pacing: Pacing,
    /// How their requests are encoded.
    pub request_format: RequestFormat,
    /// Determines each request's random gateway.
    pub seed: u64,
}

/// The record of one successful request.
#[derive(Clone, Debug)]
pub struct Sample {
    /// The conversation's index in the workload.
    pub session: usize,
    /// The request's zero-based position in its conversation.
    pub turn: usize,
    /// The index of the target that responded.
    pub gateway: usize,
    /// When the successful attempt was sent.
    pub sent: Instant,
    /// The response's timing and token counts.
    pub reply: Reply,
    /// Whether an injected fault interrupted the request, so that the client had to send it again.
    pub was_resent: bool,
}

/// The record of one request that got no correct response.
#[derive(Clone, Debug)]
pub struct FailedRequest {
    /// When the last attempt was sent.
    pub sent: Instant,
    /// Identifies the request, and says what went wrong.
    pub message: String,
}

/// The gateways, as clients see them.
#[derive(Debug)]
pub struct Targets {
    /// `http://host:port` of each gateway.
    pub urls: Vec<String>,
    /// Model name in requests.
    pub model: String,
    /// Whether each gateway is stopped. Clients skip stopped gateways, as a health-checking load balancer would.
    pub stopped: Vec<AtomicBool>,
    /// How often each gateway was killed. A slow client may only notice a kill after `stopped` has been cleared again.
    pub kills: Vec<AtomicU32>,
    /// The number of open requests at each gateway.
    pub in_flight: Vec<AtomicU32>,
    /// Incremented at the start and at the end of each engine restart, so it is odd while a restart is in progress.
    pub restart_sequence: AtomicU32,
}

impl Targets {
    /// Creates targets that are all running, and serve the simulated engines' model.
    pub fn new(urls: Vec<String>) -> Self {
        let stopped = urls.iter().map(|_| AtomicBool::new(false)).collect();
        Self {
            kills: urls.iter().map(|_| AtomicU32::new(0)).collect(),
            in_flight: urls.iter().map(|_| AtomicU32::new(0)).collect(),
            urls,
            model: MODEL.to_owned(),
            stopped,
            restart_sequence: AtomicU32::new(0),
        }
    }

    pub(crate) fn is_stopped(&self, gateway: usize) -> bool {
        self.stopped[gateway].load(Ordering::SeqCst)
    }

    /// Returns the target with the fewest in-flight requests. Of equal ones, it takes the next from `first`, so that
    /// callers can break ties round-robin, as HAProxy's `leastconn` does.
    fn least_connections(&self, first: usize) -> usize {
        self.rotated_from(first)
            .min_by_key(|target| self.in_flight[*target].load(Ordering::SeqCst))
            .unwrap_or_default()
    }

    /// Returns all target indices, starting at `first` and wrapping around.
    fn rotated_from(&self, first: usize) -> impl Iterator<Item = usize> {
        let count = self.urls.len();
        (first..first + count).map(move |index| index % count)
    }

    /// Returns `gateway` if it is running, and otherwise the next running gateway.
    fn next_running(&self, gateway: usize) -> usize {
        self.rotated_from(gateway)
            .find(|candidate| !self.is_stopped(*candidate))
            .unwrap_or(gateway)
    }
}

/// Plays a [`Load`] against a set of [`Targets`].
pub struct LoadGenerator<'a> {
    /// What to send, and when.
    pub load: &'a Load,
    /// Sends the requests and verifies the responses.
    pub client: &'a Client,
    /// Where to send the requests.
    pub targets: &'a Targets,
    /// How to choose among the targets.
    pub balance: BalancingPolicy,
    /// The header in which to send a session ID, if any.
    pub session_header: Option<&'a str>,
    /// Counts the completed requests.
    pub progress: &'a Progress,
}

impl LoadGenerator<'_> {
    /// Plays all conversations. Returns the successful requests in send order, and the failed ones.
    pub async fn run(&self) -> (Vec<Sample>, Vec<FailedRequest>) {
        let started = Instant::now();
        let concurrency = match &self.load.pacing {
            Pacing::Closed { concurrency, .. } | Pacing::Timed { concurrency, .. } => *concurrency,
            Pacing::Open { starts, .. } => starts.len(),
        };
        let results: Vec<Vec<_>> = stream::iter(&self.load.workload.sessions)
            .map(|session| self.run_session(session, started))
            .buffer_unordered(concurrency.max(1))
            .collect()
            .await;

        let mut samples = Vec::new();
        let mut errors = Vec::new();
        for result in results.into_iter().flatten() {
            match result {
                Ok(sample) => samples.push(sample),
                Err(error) => errors.push(error),
            }
        }
        samples.sort_by_key(|sample| sample.sent);
        (samples, errors)
    }

    /// Sends a conversation's requests in order, each when it is due. `started` is the start time of the whole run.
    async fn run_session(
        &self,
        session: &Session,
        started: Instant,
    ) -> Vec<Result<Sample, FailedRequest>> {
        let deadline = self
            .load
            .pacing
            .duration()
            .map(|duration| started + duration);
        let mut due = started;
        let mut gateway = 0;
        let mut results = Vec::new();

        for (turn_index, turn) in session.turns.iter().enumerate() {
            due = match &self.load.pacing {
                // Stagger the initial conversations.
                Pacing::Closed { concurrency, ramp }
                    if turn_index == 0 && session.index < *concurrency =>
                {
                    started + *ramp * session.index as u32 + turn.think_time
                }
                Pacing::Closed { .. } | Pacing::Timed { .. } => Instant::now() + turn.think_time,
                Pacing::Open { starts, .. } if turn_index == 0 => started + starts[session.index],
                Pacing::Open {
                    turn_interval_min, ..
                } => due + *turn_interval_min + turn.think_time,
            };
            if let Some(deadline) = deadline
                && due >= deadline
            {
                // Returning early would let another conversation start while this client should still be thinking.
                sleep_until(deadline).await;
                break;
            }
            sleep_until(due).await;

            let is_pinned = matches!(
                self.balance,
                BalancingPolicy::RandomPerSession | BalancingPolicy::StickTable
            );
            if turn_index == 0 || !is_pinned {
                gateway = self.select(session.index, turn_index);
            }
            self.targets.in_flight[gateway].fetch_add(1, Ordering::SeqCst);
            results.push(self.request(session, turn_index, gateway).await);
            self.targets.in_flight[gateway].fetch_sub(1, Ordering::SeqCst);
            self.progress.increment();
        }
        results
    }

    /// Chooses the target for a request.
    fn select(&self, session: usize, turn: usize) -> usize {
        let random = || {
            Random::new(self.load.seed, &format!("gateway {session} {turn}"))
                .index(self.targets.urls.len())
        };
        match self.balance {
            BalancingPolicy::StickTable => self.targets.least_connections(session),
            BalancingPolicy::LeastConnections => self.targets.least_connections(random()),
            BalancingPolicy::Random | BalancingPolicy::RandomPerSession => random(),
        }
    }

    /// Sends one turn of a conversation, failing over to another gateway if `gateway` is stopped. Only failures that an
    /// injected fault can explain are retried.
    async fn request(
        &self,
        session: &Session,
        turn: usize,
        mut gateway: usize,
    ) -> Result<Sample, FailedRequest> {
        let messages = session.messages(turn);
        let chat = Chat {
            model: &self.targets.model,
            messages: &messages,
            expected_response: &session.turns[turn].response,
        };
        let client = self.client.with_session(self.session_header, session.index);

        let mut retries = 0;
        loop {
            gateway = self.targets.next_running(gateway);
            let kills_before = self.targets.kills[gateway].load(Ordering::SeqCst);
            let restart_sequence_before = self.targets.restart_sequence.load(Ordering::SeqCst);

            let sent = Instant::now();
            let reply = client
                .send(&self.targets.urls[gateway], chat, self.load.request_format)
                .await;

            let overlaps_engine_restart = restart_sequence_before % 2 == 1
                || restart_sequence_before != self.targets.restart_sequence.load(Ordering::SeqCst);
            let was_killed = kills_before != self.targets.kills[gateway].load(Ordering::SeqCst);
            let hit_fault =
                self.targets.is_stopped(gateway) || was_killed || overlaps_engine_restart;

            match reply {
                Ok(reply) => {
                    return Ok(Sample {
                        session: session.index,
                        turn,
                        gateway,
                        sent,
                        reply,
                        was_resent: retries > 0,
                    });
                }
                Err(_) if hit_fault && retries < RETRIES => retries += 1,
                Err(failure) => {
                    let message = format!(
                        "conversation {}, request {turn}, gateway g{gateway}: {failure}",
                        session.index
                    );
                    return Err(FailedRequest { sent, message });
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_conversations_take_turns_at_the_least_busy_targets() {
        let targets = Targets::new(vec![String::new(); 3]);
        targets.in_flight[0].store(1, Ordering::SeqCst);
        assert_eq!([0, 1, 2].map(|it| targets.least_connections(it)), [1, 1, 2]);
    }

    #[test]
    fn clients_do_not_use_stopped_gateways() {
        let targets = Targets::new(vec![String::new(); 3]);
        targets.stopped[2].store(true, Ordering::SeqCst);
        assert_eq!(
            [0, 1, 2].map(|gateway| targets.next_running(gateway)),
            [0, 1, 0]
        );
    }
}
