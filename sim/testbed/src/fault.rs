//! The faults that [`crate::recovery`] can inject during a run.

use clap::ValueEnum;
use serde::Serialize;

/// A gateway, network or engine failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Fault {
    /// Kill a gateway and start it again
    Kill,
    /// Cut the network between a gateway and the others for 10 seconds
    Cut,
    /// Make a gateway's mesh thread panic (needs a debug build of covey)
    Panic,
    /// Make a gateway's mesh thread stall (needs a debug build of covey)
    Stall,
    /// Kill the gateway that subscribes to an engine's KV events on behalf of the mesh
    KillSubscriber,
    /// Kill both the subscribing gateway and its standby
    KillSubscribers,
    /// Restart an engine, with its clock set back by an hour
    RestartEngine,
}

impl Fault {
    /// Returns a short description.
    pub const fn title(self) -> &'static str {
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

    /// Returns whether gateways must run with `--test-hooks`, which adds endpoints that break the mesh thread.
    pub(crate) const fn needs_test_hooks(self) -> bool {
        matches!(self, Self::Panic | Self::Stall)
    }

    /// Returns whether engines must publish KV events.
    pub const fn needs_events(self) -> bool {
        matches!(
            self,
            Self::KillSubscriber | Self::KillSubscribers | Self::RestartEngine
        )
    }

    /// Returns the longest acceptable recovery time, in milliseconds.
    pub(crate) const fn limit_ms(self) -> f64 {
        match self {
            Self::Kill | Self::Panic | Self::Stall => 10_000.0,
            Self::Cut | Self::KillSubscriber => 2_000.0,
            Self::KillSubscribers => 3_000.0,
            Self::RestartEngine => 1_000.0,
        }
    }
}
