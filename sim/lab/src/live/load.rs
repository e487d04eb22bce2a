//! The load driver: plays conversations against gateways, in a closed or an open loop.
//!
//! Upholds: a random gateway depends on the seed alone, except while a fault has stopped it.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use futures_util::stream::{self, StreamExt as _};
use tokio::time::{Instant, sleep_until};

use super::MODEL;
use super::client::{Chat, Client, Form, Reply};
use super::progress::Progress;
use covey_sim::kernel::Random;
use covey_sim::workload::{Session, Workload};

/// How often a client repeats a request that a fault has broken.
const RETRIES: usize = 5;

/// The times of requests.
#[derive(Clone, Debug)]
pub(super) enum Pace {
    /// Closed loop. A request follows its pause after the previous response.
    Closed {
        /// Number of conversations at the same time.
        live: usize,
        /// Time between the starts of the first conversations.
        ramp: Duration,
    },
    /// Closed loop in which no request starts after a duration.
    Timed { live: usize, duration: Duration },
    /// Open loop. The times do not depend on responses, except that a request waits for the response that it quotes.
    Open {
        /// Start of each conversation.
        starts: Vec<Duration>,
        /// Time between two requests of a conversation, in addition to the pause.
        turn_min: Duration,
    },
}

impl Pace {
    /// Returns the duration of the run, if it is fixed.
    pub(super) const fn duration(&self) -> Option<Duration> {
        match self {
            Self::Timed { duration, .. } => Some(*duration),
            Self::Closed { .. } | Self::Open { .. } => None,
        }
    }
}

/// How clients select the target of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Balance {
    Random,
    RandomForSession,
    /// A conversation stays at the target that had the fewest requests in flight at its start.
    StickTable,
}

/// What clients send. It is the same for all gateways that are compared.
#[derive(Clone, Debug)]
pub(super) struct Load {
    pub(super) workload: Workload,
    pub(super) pace: Pace,
    pub(super) form: Form,
    pub(super) seed: u64,
}

/// A request with a response.
#[derive(Clone, Debug)]
pub(super) struct Sample {
    pub(super) session: usize,
    /// Number of earlier requests of the conversation.
    pub(super) turn: usize,
    pub(super) gateway: usize,
    pub(super) sent: Instant,
    pub(super) reply: Reply,
}

/// The gateways, as clients see them.
#[derive(Debug)]
pub(super) struct Targets {
    /// `http://host:port` of each gateway.
    pub(super) urls: Vec<String>,
    /// Model name in requests.
    pub(super) model: String,
    /// Gateways that a fault has stopped. Clients do not use them, like clients behind a load balancer that checks
    /// readiness.
    pub(super) stopped: Vec<AtomicBool>,
    /// Counts the kills of each gateway. A slow client can notice one only after the restart.
    pub(super) kills: Vec<AtomicU32>,
    pub(super) in_flight: Vec<AtomicU32>,
    /// Counts the starts and ends of restarts of an engine. Clients repeat the requests that a restart breaks off.
    pub(super) restart_steps: AtomicU32,
}

impl Targets {
    pub(super) fn new(urls: Vec<String>) -> Self {
        let stopped = urls.iter().map(|_| AtomicBool::new(false)).collect();
        Self {
            kills: urls.iter().map(|_| AtomicU32::new(0)).collect(),
            in_flight: urls.iter().map(|_| AtomicU32::new(0)).collect(),
            urls,
            model: MODEL.to_owned(),
            stopped,
            restart_steps: AtomicU32::new(0),
        }
    }

    pub(super) fn is_stopped(&self, gateway: usize) -> bool {
        self.stopped[gateway].load(Ordering::SeqCst)
    }

    /// Returns the target with the fewest requests in flight. Equal ones take turns, as with HAProxy's `leastconn`.
    fn least_connections(&self, session: usize) -> usize {
        let all = self.urls.len();
        (session..session + all)
            .map(|next| next % all)
            .min_by_key(|next| self.in_flight[*next].load(Ordering::SeqCst))
            .unwrap_or_default()
    }

    /// Returns the gateway, or the next one that runs.
    fn running(&self, gateway: usize) -> usize {
        let all = self.urls.len();
        (gateway..gateway + all)
            .map(|next| next % all)
            .find(|next| !self.is_stopped(*next))
            .unwrap_or(gateway)
    }
}

/// Clients that send a load.
pub(super) struct Player<'a> {
    pub(super) load: &'a Load,
    pub(super) client: &'a Client,
    pub(super) targets: &'a Targets,
    pub(super) balance: Balance,
    /// Header in which each request names its conversation.
    pub(super) session_header: Option<&'a str>,
    pub(super) progress: &'a Progress,
}

impl Player<'_> {
    /// Plays all conversations. Returns the responses in the order of their requests, and the errors.
    pub(super) async fn play(&self) -> (Vec<Sample>, Vec<String>) {
        let (sessions, started) = (&self.load.workload.sessions, Instant::now());
        let live = match &self.load.pace {
            Pace::Closed { live, .. } | Pace::Timed { live, .. } => *live,
            Pace::Open { starts, .. } => starts.len(),
        };
        let playing = stream::iter(sessions).map(|session| self.session(session, started));
        let results: Vec<Vec<_>> = playing.buffer_unordered(live.max(1)).collect().await;
        let (mut samples, mut errors) = (Vec::new(), Vec::new());
        for result in results.into_iter().flatten() {
            match result {
                Ok(sample) => samples.push(sample),
                Err(why) => errors.push(why),
            }
        }
        samples.sort_by_key(|sample: &Sample| sample.sent);
        (samples, errors)
    }

    async fn session(&self, session: &Session, started: Instant) -> Vec<Result<Sample, String>> {
        let (mut due, mut gateway, mut results) = (started, 0, Vec::new());
        for (number, turn) in session.turns.iter().enumerate() {
            due = match &self.load.pace {
                Pace::Closed { live, ramp } if number == 0 && session.index < *live => {
                    started + *ramp * session.index as u32 + turn.think
                }
                Pace::Closed { .. } | Pace::Timed { .. } => Instant::now() + turn.think,
                Pace::Open { starts, .. } if number == 0 => started + starts[session.index],
                Pace::Open { turn_min, .. } => due + *turn_min + turn.think,
            };
            let end = self.load.pace.duration().map(|it| started + it);
            if let Some(end) = end.filter(|end| due >= *end) {
                // Otherwise, the client would start another conversation instead of its pause.
                sleep_until(end).await;
                break;
            }
            sleep_until(due).await;
            if number == 0 || self.balance == Balance::Random {
                gateway = self.select(session.index, number);
            }
            self.targets.in_flight[gateway].fetch_add(1, Ordering::SeqCst);
            results.push(self.request(session, number, gateway).await);
            self.targets.in_flight[gateway].fetch_sub(1, Ordering::SeqCst);
            self.progress.count();
        }
        results
    }

    fn select(&self, session: usize, turn: usize) -> usize {
        match self.balance {
            Balance::StickTable => self.targets.least_connections(session),
            Balance::Random | Balance::RandomForSession => {
                Random::new(self.load.seed, &format!("gateway {session} {turn}"))
                    .index(self.targets.urls.len())
            }
        }
    }

    async fn request(
        &self,
        session: &Session,
        turn: usize,
        mut gateway: usize,
    ) -> Result<Sample, String> {
        let messages = session.messages(turn);
        let chat = Chat {
            model: &self.targets.model,
            messages: &messages,
            answer: &session.turns[turn].answer,
        };
        let client = self.client.in_session(self.session_header, session.index);
        let mut retries = 0;
        loop {
            gateway = self.targets.running(gateway);
            let kills = self.targets.kills[gateway].load(Ordering::SeqCst);
            let (sent, steps) = (
                Instant::now(),
                self.targets.restart_steps.load(Ordering::SeqCst),
            );
            let reply = client
                .send(&self.targets.urls[gateway], chat, self.load.form)
                .await;
            let overlaps_restart =
                steps % 2 == 1 || steps != self.targets.restart_steps.load(Ordering::SeqCst);
            let was_killed = kills != self.targets.kills[gateway].load(Ordering::SeqCst);
            let is_broken = self.targets.is_stopped(gateway) || was_killed || overlaps_restart;
            match reply {
                Ok(reply) => {
                    return Ok(Sample {
                        session: session.index,
                        turn,
                        gateway,
                        sent,
                        reply,
                    });
                }
                Err(_) if is_broken && retries < RETRIES => retries += 1,
                Err(why) => {
                    return Err(format!(
                        "conversation {}, request {turn}, gateway g{gateway}: {why}",
                        session.index
                    ));
                }
            }
        }
    }
}

/// Draws the starts of conversations from a Poisson process.
pub(super) fn arrivals(seed: u64, per_s: f64, within: Duration) -> Vec<Duration> {
    let (mut random, mut at_s) = (Random::new(seed, "arrivals"), 0.0);
    let starts = std::iter::from_fn(|| {
        at_s += random.exponential(1.0 / per_s);
        (at_s < within.as_secs_f64()).then(|| Duration::from_secs_f64(at_s))
    });
    starts.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conversations_arrive_at_the_rate_and_at_random() {
        let starts = arrivals(1, 4.0, Duration::from_secs(200));
        assert!(
            (700..900).contains(&starts.len()),
            "{} conversations",
            starts.len()
        );
        let gaps: Vec<_> = starts
            .windows(2)
            .map(|two| (two[1] - two[0]).as_secs_f64())
            .collect();
        let mean = gaps.iter().sum::<f64>() / gaps.len() as f64;
        let deviation =
            (gaps.iter().map(|gap| (gap - mean).powi(2)).sum::<f64>() / gaps.len() as f64).sqrt();
        assert!(
            (0.85..1.15).contains(&(deviation / mean)),
            "the gaps of a Poisson process"
        );
    }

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
        assert_eq!([0, 1, 2].map(|gateway| targets.running(gateway)), [0, 1, 0]);
    }
}
