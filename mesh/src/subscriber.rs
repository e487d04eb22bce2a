//! What the mesh and a subscriber tell each other: the gateway's role, and the subscriber's progress.
//!
//! A *subscriber* reads a worker's KV events and converts them into ops. The replicated sequence of these ops is the
//! worker's *feed*.

pub use covey_crdt::subscriber::{FeedHealth, Role};
use serde::{Deserialize, Serialize};

/// A subscriber's progress report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedReport {
    /// How accurately the subscriber mirrors the cache.
    #[serde(rename = "state")]
    pub health: FeedHealth,
    /// Milliseconds since `health` last changed.
    pub since_ms: u64,
    /// Milliseconds since the last message on the event stream; `None` before the first.
    #[serde(rename = "proven_ms")]
    pub silence_ms: Option<u64>,
    /// Milliseconds from an event's creation to its arrival, including any clock skew between the engine and the
    /// gateway.
    pub lag_ms: Option<u64>,
    /// The sequence number of the engine's next event batch.
    pub position: u64,
}
