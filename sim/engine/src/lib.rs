//! A model of an inference engine in virtual time: a prefix cache of blocks and continuous batching, like vLLM.
//!
//! [`Engine`] receives requests and the time, and returns events. [`BlockPool`] is its cache, which all attention
//! groups ([`Group`]) share. Host memory can hold further copies. A [`KvBatch`] contains the changes of both tiers in
//! one step. The worker ([`http`]) runs the same model in real time. Tests that need exact bytes or faults use the
//! worker in `scripted`.
//!
//! Not modelled: vLLM's reserved null block, LoRA, speculative decoding, chunked local attention, groups with different
//! block sizes, storage on disk.

mod batch;
mod config;
mod content;
mod event;
mod event_reader;
mod group;
mod hasher;
mod hit;
mod job;
mod kv;
mod offload;
pub mod payload;
mod pool;
mod recency;
mod request;
mod stats;
mod timing;
mod upcoming;

pub use batch::Engine;
pub use config::EngineConfig;
pub use content::{
    BLOCK_TOKENS, BlockContent, BlockKey, BlockTokens, TOKEN_BYTES, chain, text_tokens, tokens_in,
};
pub use event::{Event, Reject};
pub use event_reader::EventReader;
pub use group::Group;
pub use hit::Hit;
pub use job::{BlockIds, Job};
pub use kv::{KvBatch, KvBlock, KvDescription, KvEvent, KvOffloaded, KvRemoved, KvStored, KvTruth};
pub use pool::{BlockId, BlockPool, Change};
pub use recency::Recency;
pub use request::RequestId;
pub use stats::{Backlog, Stats};

#[cfg(test)]
mod hybrid_tests;
#[cfg(test)]
mod kv_tests;
#[cfg(test)]
mod pool_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod timing_tests;
