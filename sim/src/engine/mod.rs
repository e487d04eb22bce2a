//! A model of an inference engine in virtual time: a prefix cache of blocks and continuous batching, like vLLM.
//!
//! [`Engine`] receives requests and the time, and returns events. [`BlockPool`] is its cache, which all attention groups ([`Group`]) share.
//! Host memory can hold further copies. A [`KvBatch`] contains the changes of both tiers in one step. The worker (`worker`) runs the same
//! model in real time.
//!
//! Not here: sockets, responses, chat templates (`worker`). Not modelled: vLLM's reserved null block, LoRA, speculative decoding, chunked
//! local attention, groups with different block sizes, storage on disk, the time that a load from host memory takes.

mod batch;
mod config;
mod content;
mod event;
mod group;
mod hit;
pub mod http;
mod kv;
mod offload;
mod pool;
mod recency;
mod request;

pub use batch::{Engine, Stats};
pub use config::EngineConfig;
pub use content::{
    BLOCK_TOKENS, BlockContent, BlockKey, Job, TOKEN_BYTES, chain, text_tokens, tokens_in,
};
pub use event::{Event, Reject};
pub use group::Group;
pub use hit::Hit;
pub use kv::{KvBatch, KvBlock, KvDescription, KvEvent, KvOffloaded, KvRemoved, KvStored, KvTruth};
pub use pool::{BlockId, BlockPool, Change};
pub(crate) use recency::Recency;
pub use request::RequestId;

#[cfg(test)]
mod hybrid_tests;
#[cfg(test)]
mod kv_tests;
#[cfg(test)]
mod tests;
