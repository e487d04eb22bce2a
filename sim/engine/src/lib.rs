//! A model of a vLLM-like inference engine in virtual time, with prefix caching and continuous batching.
//!
//! [`Engine`] takes requests and the current time, and produces events. Its KV cache is a [`BlockPool`] shared by all
//! attention groups ([`Group`]), optionally backed by host memory and an [`ExternalStore`]. Each step reports its cache
//! changes as a [`KvBatch`], which [`payload`] encodes in vLLM's wire format.
//!
//! This crate does no I/O. The `covey-worker` crate runs the same model in real time behind an HTTP server.
//!
//! Not modelled: vLLM's reserved null block, LoRA, speculative decoding, chunked local attention, groups with different
//! block sizes, storage on disk.

mod batch;
mod config;
mod content;
mod costs;
mod event;
mod event_reader;
mod external_store;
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
pub use costs::StepCosts;
pub use event::{Event, Reject};
pub use event_reader::EventReader;
pub use external_store::ExternalStore;
pub use group::{Group, ParseGroupError};
pub use hit::Hit;
pub use job::{BlockIds, Job};
pub use kv::{KvBatch, KvBlock, KvDescription, KvEvent, KvOffloaded, KvRemoved, KvStored, KvTruth};
pub use pool::{BlockId, BlockPool, Change};
pub use recency::LruSet;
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
