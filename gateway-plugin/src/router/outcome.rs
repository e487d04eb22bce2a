//! Results of lookups. They describe the selected worker: a hit is a worker that has a block *and* was selected (hazard 4).
//!
//! Not here: the reason for the choice (`policy::Reason`).

use std::fmt;

/// Result of a lookup. The names are metric labels and values of `x-covey-outcome`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Outcome {
    /// The selected worker has at least one block of the prompt.
    Hit,
    /// Another usable worker has at least one block, and the selected one has none.
    Miss,
    /// No worker has a block of the prompt.
    None,
    /// Only workers that cannot be used have blocks of the prompt.
    Unscorable,
    /// The prompt has no whole block.
    TooShort,
    /// The index is stale: the mesh thread is silent, or the replica has not been complete since its start.
    Stale,
    /// The clock of this gateway is wrong. Coverage was used as last received.
    Clock,
    /// The session selected the worker.
    Sticky,
    /// Coverage is ignored, because of the policy or because the mesh has no routing mode.
    Off,
}

impl Outcome {
    /// Number of outcomes.
    pub const COUNT: usize = 9;

    /// Every outcome, in the order of [`Self::index`].
    pub const ALL: [Self; Self::COUNT] = [
        Self::Hit,
        Self::Miss,
        Self::None,
        Self::Unscorable,
        Self::TooShort,
        Self::Stale,
        Self::Clock,
        Self::Sticky,
        Self::Off,
    ];

    /// Returns the label.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Hit => "hit",
            Self::Miss => "miss",
            Self::None => "none",
            Self::Unscorable => "unscorable",
            Self::TooShort => "too_short",
            Self::Stale => "stale",
            Self::Clock => "clock",
            Self::Sticky => "sticky",
            Self::Off => "off",
        }
    }

    /// Returns the position in [`Self::ALL`].
    #[must_use]
    pub const fn index(self) -> usize {
        self as usize
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Reason for a missing lookup. The request is routed by load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Skipped {
    /// The policy ignores coverage.
    Off,
    /// The prompt has no whole block.
    TooShort,
    /// The index is stale.
    Stale,
}

impl From<Skipped> for Outcome {
    fn from(skipped: Skipped) -> Self {
        match skipped {
            Skipped::Off => Self::Off,
            Skipped::TooShort => Self::TooShort,
            Skipped::Stale => Self::Stale,
        }
    }
}

/// End of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum End {
    /// The response is complete.
    Completed,
    /// The client disconnected. The worker has cached the output until then.
    Aborted,
    /// The worker rejected the request, or the connection broke. Nothing is added to the coverage.
    Failed,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outcomes_are_in_the_order_of_their_indexes() {
        for (at, outcome) in Outcome::ALL.into_iter().enumerate() {
            assert_eq!(outcome.index(), at);
        }
    }
}
