//! KV events of vLLM, SGLang and TensorRT-LLM. They are treated as untrusted input.
//!
//! [`decode`] decodes a message. [`EngineCache`] derives the contents of an engine's cache from events, and names the
//! blocks by the hashes of the mesh, because the hashes of two engines cannot be compared. [`subscriber`] follows the
//! numbered batches of an engine and creates ops. Only the module `zmtp` (feature `zmtp`) has sockets.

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

/// The bytes of an engine or a gateway do not have the expected format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Malformed;

impl From<TryGetError> for Malformed {
    fn from(_: TryGetError) -> Self {
        Self
    }
}
