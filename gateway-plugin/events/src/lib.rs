//! Tracks the KV cache contents of vLLM, SGLang and TensorRT-LLM through their KV events.
//!
//! An engine publishes an event whenever it stores or evicts cache blocks. Events are treated as untrusted input, and
//! pass through these stages:
//!
//! 1. The `zmtp` module (behind the `zmtp` feature) receives ZeroMQ messages. No other module performs I/O.
//! 2. [`decode`] turns each message into a batch of engine-independent [`Event`]s.
//! 3. The [`subscriber`] puts the batches in order, and recovers from lost batches and engine restarts.
//! 4. [`EngineCache`] applies the events to a model of the engine's cache. It rehashes every block with the mesh's hash
//!    function, because hashes from different engines are not comparable.
//!
//! The subscriber then publishes each batch's net effect as ops, which the mesh replicates to all gateways.

mod cache;
mod decode;
mod event;
mod fields;
mod msgpack;
pub mod subscriber;
#[cfg(feature = "zmtp")]
pub mod zmtp;

use bytes::TryGetError;

pub use self::cache::{EngineCache, LaneChange};
pub use self::decode::{Decoded, decode};
pub use self::event::{Event, ExtraKey, Removed, Stored};
pub use covey_crdt::lane::Tier as Medium;

/// Input from an engine or another gateway is not in the expected format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Malformed;

impl From<TryGetError> for Malformed {
    fn from(_: TryGetError) -> Self {
        Self
    }
}
