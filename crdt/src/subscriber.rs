//! A gateway's role for a feed, and the health of its subscriber.
//!
//! A *subscriber* reads a worker's KV events and converts them into ops. The replicated sequence of these ops is the
//! worker's *feed*. The mesh assigns the role, and the subscriber reports its health.

use serde::{Deserialize, Serialize};

/// A gateway's role for a worker's feed.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Not subscribed to the worker's KV events.
    #[default]
    Off,
    /// No longer an owner, but still subscribed for a few seconds so that the new owner can fetch the subscriber's
    /// state.
    Leaving,
    /// Subscribed, and publishes any ops that the publisher fails to publish in time.
    Standby,
    /// Subscribed, and publishes each op immediately.
    Publisher,
}

impl Role {
    /// Returns whether a gateway in this role subscribes to the worker's KV events.
    #[must_use]
    pub const fn is_subscribed(self) -> bool {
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

/// How accurately a subscriber mirrors the worker's cache. Never `Exact` if the two might differ (I12).
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum FeedHealth {
    /// The worker is sending neither events nor replies.
    #[default]
    Stale,
    /// The subscriber does not know what was cached before it started.
    Bootstrapping,
    /// Events are missing and have been requested.
    Gap,
    /// The subscriber's state matches the cache as of the last event.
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
