//! [`Source`]: the description of a workload in a scenario.

use serde::{Deserialize, Serialize};

use super::generate::{Kind, closed_loop, sessions};
use super::trace::Trace;
use super::{Requests, short};

/// Where the requests of a run come from.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum Source {
    /// Generated sessions that start at random times.
    Sessions {
        /// Their lengths and pauses.
        kind: Kind,
        /// Sessions that start per second.
        per_s: f64,
    },
    /// Generated sessions in a closed loop: a client starts its next session when the previous one has ended.
    ClosedLoop {
        /// Their lengths and pauses.
        kind: Kind,
        /// Number of all sessions.
        sessions: usize,
        /// Number of sessions at the same time, at least 1.
        clients: usize,
    },
    /// Recorded requests.
    Trace {
        /// The recording.
        trace: Trace,
        /// Number of simultaneous copies, which share only the first block.
        copies: u64,
        /// Factor by which the requests arrive faster than recorded.
        speed: f64,
    },
    /// Short requests with blocks of a few tokens, for the swarm.
    Short {
        /// Requests per second of each API key.
        per_s: Vec<u64>,
    },
}

impl Source {
    /// Returns the requests of the sessions that start within `for_ms` milliseconds.
    #[must_use]
    pub fn requests(&self, seed: u64, for_ms: u64) -> Requests {
        match self {
            Self::Sessions { kind, per_s } => sessions(*kind, *per_s, for_ms, seed),
            Self::ClosedLoop {
                kind,
                sessions,
                clients,
            } => closed_loop(*kind, *sessions, *clients, for_ms, seed),
            Self::Trace {
                trace,
                copies,
                speed,
            } => {
                let mut requests = trace.replay(*copies, *speed, seed);
                requests
                    .list
                    .retain(|request| request.at_us < for_ms * 1_000);
                requests
            }
            Self::Short { per_s } => short::requests(per_s, for_ms, seed),
        }
    }
}
