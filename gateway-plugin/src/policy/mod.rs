//! Selection of the worker for a request: a pure function of coverage, load and one random number.
//!
//! Not here: the lookup of coverage (`index`), counting of requests (`load`), the labels of results (`plugin::Outcome`).

mod choose;
mod prompt;
mod routing_mode;
#[cfg(test)]
mod tests;

use std::fmt;
use std::str::FromStr;

pub(crate) use self::choose::mix;
pub use self::choose::{Choice, Fallback, Fleet, Query, Scored, choose};
pub use self::prompt::Prompt;
pub use self::routing_mode::{RoutingMode, UnknownRoutingMode};

/// Methods of selecting a worker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Policy {
    /// Compares the workers that have most of the prompt with sampled others. The score consists of uncached tokens, the load of the
    /// whole mesh and the speed of the worker. The session breaks ties.
    #[default]
    CacheAware,
    /// The least loaded worker. Counts the load of the whole mesh and ignores coverage.
    LeastLoad,
    /// Each worker in turn.
    RoundRobin,
    /// One worker for each session, by rendezvous hashing. Load decides for requests without a session.
    Sticky,
}

impl Policy {
    /// All policies.
    pub const ALL: [Self; 4] = [
        Self::CacheAware,
        Self::LeastLoad,
        Self::RoundRobin,
        Self::Sticky,
    ];

    /// Returns the name on the command line.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::CacheAware => "cache-aware",
            Self::LeastLoad => "least-load",
            Self::RoundRobin => "round-robin",
            Self::Sticky => "sticky",
        }
    }

    /// Returns whether the policy uses the load of other gateways.
    #[must_use]
    pub const fn uses_others_load(self) -> bool {
        matches!(self, Self::CacheAware | Self::LeastLoad)
    }

    /// Returns whether the policy uses coverage.
    #[must_use]
    pub const fn uses_coverage(self) -> bool {
        matches!(self, Self::CacheAware)
    }
}

impl fmt::Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The text is not the name of a policy. Fault: the configuration of the gateway.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnknownPolicy {
    given: String,
}

impl fmt::Display for UnknownPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = Policy::ALL.map(Policy::name).join(", ");
        write!(
            f,
            "the policy {:?} does not exist; use one of: {names}",
            self.given
        )
    }
}

impl std::error::Error for UnknownPolicy {}

impl FromStr for Policy {
    type Err = UnknownPolicy;

    fn from_str(text: &str) -> Result<Self, UnknownPolicy> {
        let found = Self::ALL.into_iter().find(|policy| policy.name() == text);
        found.ok_or_else(|| UnknownPolicy {
            given: text.to_owned(),
        })
    }
}

/// Reason for a choice, for logs and debug headers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Reason {
    /// A worker with a useful part of the prompt had the best score.
    Holder,
    /// A sampled worker had a better score than the holders.
    Lighter,
    /// No worker has a useful part of the prompt, so load decided.
    Load,
    /// It was the worker's turn.
    Turn,
    /// The session decided. With `cache-aware`, only between equally good workers.
    Session,
    /// A gateway is unreachable, and it would select this worker for the prompt, too.
    Fallback,
}

impl Reason {
    /// Returns the name in logs and headers.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Holder => "holder",
            Self::Lighter => "lighter",
            Self::Load => "load",
            Self::Turn => "turn",
            Self::Session => "session",
            Self::Fallback => "fallback",
        }
    }
}
