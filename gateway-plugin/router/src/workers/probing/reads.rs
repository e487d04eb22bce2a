//! [`Reads`] records which of an engine's endpoints a gateway can read.
//!
//! A failed read is ambiguous. A 404 or 403 may come from an engine that lacks the endpoint, or from a proxy that turns
//! away one gateway. So gateways publish only *that* a read failed, and compare: a gateway is *blocked* from an endpoint
//! if its read fails while another gateway's read succeeds. Upholds I19.

use serde::{Deserialize, Serialize};
use strum::{EnumCount as _, VariantArray as _};

use super::probe::Probe;

/// How many consecutive transient errors it takes for an endpoint that used to work to count as failed.
pub(crate) const FAILURES_MAX: u32 = 3;

/// Whether an endpoint could be read. A success is the stronger evidence, so it sorts last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Outcome {
    Failed,
    Succeeded,
}

/// The latest outcome of each probe, or `None` if it has not been tried.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Reads([Option<Outcome>; Probe::COUNT]);

impl Reads {
    pub(crate) const fn get(self, probe: Probe) -> Option<Outcome> {
        self.0[probe as usize]
    }

    pub(crate) const fn set(&mut self, probe: Probe, outcome: Option<Outcome>) {
        self.0[probe as usize] = outcome;
    }

    pub(crate) fn has_failed(self, probe: Probe) -> bool {
        self.get(probe) == Some(Outcome::Failed)
    }

    pub(crate) fn has_succeeded(self, probe: Probe) -> bool {
        self.get(probe) == Some(Outcome::Succeeded)
    }

    /// Returns the better outcome for each probe.
    pub(crate) fn merge(self, other: Self) -> Self {
        Self(std::array::from_fn(|index| {
            self.0[index].max(other.0[index])
        }))
    }

    pub(crate) fn without_successes(self) -> Self {
        Self(
            self.0
                .map(|read| read.filter(|outcome| *outcome == Outcome::Failed)),
        )
    }

    /// Returns the probes that failed here, but succeeded for `others`.
    pub(crate) fn blocked(self, others: Self) -> impl Iterator<Item = Probe> {
        Probe::VARIANTS
            .iter()
            .copied()
            .filter(move |probe| self.has_failed(*probe) && others.has_succeeded(*probe))
    }
}

/// What a gateway knows about one endpoint.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Access {
    pub(crate) own: Option<Outcome>,
    /// The best outcome among the other gateways that own the engine.
    pub(crate) peers: Option<Outcome>,
    /// This gateway's consecutive failed reads.
    pub(crate) failures: u32,
}

impl Access {
    /// Returns whether this gateway cannot read the endpoint, although another one can.
    pub(crate) fn is_blocked(self) -> bool {
        self.own == Some(Outcome::Failed) && self.peers == Some(Outcome::Succeeded)
    }

    /// Returns whether this gateway cannot read the endpoint, and knows of no gateway that can. Only then may it use a
    /// substitute for the missing information.
    pub(crate) fn is_unavailable(self) -> bool {
        self.own == Some(Outcome::Failed) && !self.is_blocked()
    }
}
