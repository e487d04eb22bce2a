//! Role and progress of a gateway that reads the KV events of a worker.

use serde::{Deserialize, Serialize};

/// Role of a gateway for a worker's feed.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Does not read the feed.
    #[default]
    Off,
    /// Reads the feed for a few more seconds and hands its state to the successor.
    Leaving,
    /// Reads the feed and publishes ops that the publisher does not publish in time.
    Standby,
    /// Reads the feed and publishes it.
    Publisher,
}

impl Role {
    /// Returns whether the gateway reads the worker's events.
    #[must_use]
    pub const fn ingests(self) -> bool {
        !matches!(self, Self::Off)
    }

    /// Returns the name used in metrics and logs.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::Leaving => "leaving",
            Self::Standby => "standby",
            Self::Publisher => "publisher",
        }
    }
}

/// Accuracy of a subscriber. It is never `Exact` if the cache may differ (I12).
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum FeedHealth {
    /// No events and no replies arrive from the worker.
    #[default]
    Stale,
    /// The content of the cache before the subscriber started is unknown.
    Bootstrapping,
    /// Events are missing and have been requested.
    Gap,
    /// The state equals the cache at the last event.
    Exact,
}

impl FeedHealth {
    /// Returns the name used in metrics and logs.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Stale => "stale",
            Self::Bootstrapping => "bootstrapping",
            Self::Gap => "gap",
            Self::Exact => "exact",
        }
    }
}

/// Progress of a subscriber.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedReport {
    /// Accuracy of the subscriber.
    #[serde(rename = "state")]
    pub health: FeedHealth,
    /// Milliseconds since `health` last changed.
    pub since_ms: u64,
    /// Milliseconds since the last message on the event stream; `None` before the first.
    pub proven_ms: Option<u64>,
    /// Milliseconds between the creation of an event and its ingestion, by the two clocks.
    pub lag_ms: Option<u64>,
    /// The engine's number of the next batch.
    pub position: u64,
}
