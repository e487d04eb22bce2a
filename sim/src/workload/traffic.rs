//! [`Traffic`]: one workload of a scenario: its sessions, when they start, and how their clients behave.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::generate::{BLOCK_TOKENS, PAUSE_US_MAX, TOKENS_MAX};
use super::trace::Trace;
use super::{Shape, short};

/// The model of workers and workloads that name none.
pub const MODEL: &str = "large";

/// Where the requests of a run come from.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum Source {
    /// The workloads of a scenario file.
    Traffic(Vec<Traffic>),
    /// Short requests with blocks of a few tokens, for the swarm.
    Short {
        /// Requests per second of each API key.
        per_s: Vec<u64>,
        /// The clients of each key. Keys beyond this list stream token IDs.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        clients: Vec<ClientPlan>,
    },
}

impl Source {
    /// Returns the workloads.
    #[must_use]
    pub fn traffic(&self) -> Vec<Traffic> {
        let (per_s, clients) = match self {
            Self::Traffic(all) => return all.clone(),
            Self::Short { per_s, clients } => (per_s, clients),
        };
        let of_key = |(key, per_s): (usize, &u64)| Traffic {
            client: ClientPlan {
                key: Some(key as u64),
                ..clients.get(key).cloned().unwrap_or_default()
            },
            ..Traffic::new(
                Sessions::Short,
                Arrivals::Rate {
                    per_s: *per_s as f64,
                },
            )
        };
        per_s
            .iter()
            .enumerate()
            .filter(|(_, per_s)| **per_s > 0)
            .map(of_key)
            .collect()
    }
}

/// One workload.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Traffic {
    /// Its name in reports.
    pub name: String,
    /// The content of its sessions.
    pub sessions: Sessions,
    /// When they start.
    pub arrivals: Arrivals,
    /// Whether its clients also run the sessions of other such workloads. Sessions then start in the ratio of the
    /// workloads' clients, however long they take.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shares_clients: bool,
    /// Factors of the load in the order of their times. The load changes linearly between them.
    pub load: Vec<LoadPoint>,
    /// A session ends before a follow-up that has more tokens, including its response.
    pub context_tokens_max: u64,
    /// Longer pauses are shortened to this one.
    pub pause_us_max: u64,
    /// What its clients do.
    pub client: ClientPlan,
}

/// The content of sessions.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Sessions {
    /// They are drawn from distributions.
    Generated(Box<Shape>),
    /// They are taken from a trace in their order. After the last one, the first ones return with other content.
    Recorded(Trace),
    /// Single requests of the swarm.
    Short,
}

/// When sessions start. Within a session, a turn always waits for the previous response.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Arrivals {
    /// At random times: a Poisson process.
    Rate {
        /// Sessions per second, above 0.
        per_s: f64,
    },
    /// In a closed loop: a client starts its next session when the previous one has ended.
    Clients {
        /// Number of sessions at the same time.
        clients: usize,
        /// Number of all sessions; `None` for no end.
        total: Option<usize>,
    },
    /// At the times of the trace.
    Recorded {
        /// Number of simultaneous copies, which share only the first block.
        copies: u64,
        /// Factor by which the recorded time passes faster.
        speed: f64,
        /// Whether the trace starts again at its end, with other content.
        repeats: bool,
    },
}

/// A point of the load over time.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct LoadPoint {
    /// Time as in the scenario file.
    pub at_ms: u64,
    /// Factor of the rate of sessions, or of the number of clients.
    pub factor: f64,
}

/// What the clients of a workload send, and how patient they are.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ClientPlan {
    /// The model that they name.
    pub model: String,
    /// Number of their API key; `None` for the recorded keys.
    pub key: Option<u64>,
    /// Lower numbers leave a gateway's queue first.
    pub priority: i32,
    /// Share of their key in an overload; `None` for 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weight: Option<f64>,
    /// Number of the first gateways, at which their requests arrive; `None` for all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gateways: Option<usize>,
    /// Whether requests name their session.
    pub has_session_ids: bool,
    /// Share of the sessions whose responses are streamed.
    pub streaming: f64,
    /// Size of a token in their texts; `None` if they send token IDs.
    pub bytes_per_token: Option<f64>,
    /// Time after which they give up an attempt that has no output.
    pub timeout_ms: Option<u64>,
    /// Further attempts after a timeout or an error.
    pub retries: u32,
}

impl Default for ClientPlan {
    fn default() -> Self {
        Self {
            model: MODEL.to_owned(),
            key: None,
            priority: 0,
            weight: None,
            gateways: None,
            has_session_ids: true,
            streaming: 1.0,
            bytes_per_token: None,
            timeout_ms: None,
            retries: 0,
        }
    }
}

impl Traffic {
    /// Creates a constant load.
    #[must_use]
    pub fn new(sessions: Sessions, arrivals: Arrivals) -> Self {
        Self {
            name: String::new(),
            sessions,
            arrivals,
            shares_clients: false,
            load: Vec::new(),
            context_tokens_max: TOKENS_MAX,
            pause_us_max: PAUSE_US_MAX,
            client: ClientPlan::default(),
        }
    }

    /// Returns the size of the engines' blocks if these workloads run together.
    #[must_use]
    pub fn block_tokens(all: &[Self]) -> u32 {
        let sizes = all.iter().map(|traffic| match &traffic.sessions {
            Sessions::Generated(_) => BLOCK_TOKENS,
            Sessions::Recorded(trace) => trace.requests().block_tokens,
            Sessions::Short => short::BLOCK_TOKENS,
        });
        sizes.min().unwrap_or(short::BLOCK_TOKENS)
    }

    /// Returns its trace, if it has one.
    #[must_use]
    pub const fn trace(&self) -> Option<&Trace> {
        match &self.sessions {
            Sessions::Recorded(trace) => Some(trace),
            Sessions::Generated(_) | Sessions::Short => None,
        }
    }

    /// Returns whether it has a last session.
    #[must_use]
    pub const fn is_finite(&self) -> bool {
        matches!(
            self.arrivals,
            Arrivals::Clients { total: Some(_), .. } | Arrivals::Recorded { repeats: false, .. }
        )
    }

    /// Returns the numbers of its API keys, possibly several times.
    pub(crate) fn keys(&self) -> Vec<u64> {
        match (self.client.key, self.trace()) {
            (None, Some(trace)) => trace.requests().list.iter().map(|it| it.client).collect(),
            (key, _) => vec![key.unwrap_or(0)],
        }
    }

    /// Returns the factor of the load at a time. It is constant before the first point and after the last one.
    pub(crate) fn factor_at(&self, at_ms: u64) -> f64 {
        let (past, future) = self
            .load
            .split_at(self.load.partition_point(|it| it.at_ms < at_ms));
        match (past.last(), future.first()) {
            (Some(from), Some(to)) => {
                let part = (at_ms - from.at_ms) as f64 / (to.at_ms - from.at_ms) as f64;
                from.factor + part * (to.factor - from.factor)
            }
            (from, to) => from.or(to).map_or(1.0, |point| point.factor),
        }
    }
}

impl Arrivals {
    /// Multiplies the load.
    pub(crate) fn scale(&mut self, factor: f64) {
        let scaled = |count: usize| ((count as f64 * factor).round() as usize).max(1);
        match self {
            Self::Rate { per_s } => *per_s *= factor,
            Self::Clients { clients, total } => {
                (*clients, *total) = (scaled(*clients), total.map(scaled))
            }
            Self::Recorded { speed, .. } => *speed *= factor,
        }
    }
}

impl fmt::Display for Arrivals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rounded = |number: f64| {
            let scale = 10_f64.powf((2.0 - number.log10().floor()).max(0.0));
            (number * scale).round() / scale
        };
        match *self {
            Self::Rate { per_s } => write!(f, "{} sessions/s", rounded(per_s)),
            Self::Clients {
                clients,
                total: None,
            } => write!(f, "{clients} clients"),
            Self::Clients {
                clients,
                total: Some(total),
            } => write!(f, "{clients} clients with up to {total} sessions"),
            Self::Recorded {
                copies: 1, speed, ..
            } => write!(f, "{} × the speed", rounded(speed)),
            Self::Recorded { copies, speed, .. } => {
                write!(f, "{copies} copies at {} × the speed", rounded(speed))
            }
        }
    }
}
