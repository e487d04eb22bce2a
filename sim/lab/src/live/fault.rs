//! Faults that a run can have. [`super::recovery`] injects them.

use clap::ValueEnum;
use serde::Serialize;

/// A fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Fault {
    /// Kill a gateway and start it again
    Kill,
    /// Cut the network between a gateway and the others for 10 seconds
    Cut,
    /// Let the mesh thread of a gateway panic (needs a debug build of covey)
    Panic,
    /// Let the mesh thread of a gateway stall (needs a debug build of covey)
    Stall,
    /// Kill the gateway that reads the KV events of an engine for the mesh
    KillSubscriber,
    /// Kill this gateway and its standby
    KillSubscribers,
    /// Restart an engine, with its clock set back by an hour
    RestartEngine,
}

impl Fault {
    /// Returns a short description.
    pub(super) const fn title(self) -> &'static str {
        match self {
            Self::Kill => "gateway killed",
            Self::Cut => "network cut",
            Self::Panic => "mesh thread panicked",
            Self::Stall => "mesh thread stalled",
            Self::KillSubscriber => "subscriber killed",
            Self::KillSubscribers => "subscribers killed",
            Self::RestartEngine => "engine restarted",
        }
    }

    /// Returns whether gateways must be able to break their mesh thread.
    pub(super) const fn needs_test_hooks(self) -> bool {
        matches!(self, Self::Panic | Self::Stall)
    }

    /// Returns whether engines must publish KV events.
    pub(super) const fn needs_events(self) -> bool {
        matches!(
            self,
            Self::KillSubscriber | Self::KillSubscribers | Self::RestartEngine
        )
    }

    /// Returns the longest acceptable time to recover.
    pub(super) const fn limit_ms(self) -> f64 {
        match self {
            Self::Kill | Self::Panic | Self::Stall => 10_000.0,
            Self::Cut | Self::KillSubscriber => 2_000.0,
            Self::KillSubscribers => 3_000.0,
            Self::RestartEngine => 1_000.0,
        }
    }
}
