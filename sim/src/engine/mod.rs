//! A model of an inference engine in virtual time: a prefix cache of blocks and continuous batching, like vLLM.
//!
//! [`Engine`] receives requests and the time, and returns events. [`BlockPool`] is its cache. A [`KvBatch`] contains the changes of the cache
//! in one step. The worker (`worker`) runs the same model in real time.
//!
//! Not here: sockets, responses, chat templates (`worker`). Not modelled: vLLM's reserved null block, LoRA, speculative decoding, caches
//! other than full attention, offloading to host memory.

mod batch;
mod content;
mod event;
mod kv;
mod pool;
mod recency;
mod request;

pub use batch::{Engine, EngineConfig, Stats};
pub use content::{
    BLOCK_TOKENS, BlockContent, BlockKey, Job, TOKEN_BYTES, chain, text_tokens, tokens_in,
};
pub use event::{Event, Reject};
pub use kv::{KvBatch, KvBlock, KvEvent, KvStored, KvTruth};
pub use pool::{BlockId, BlockPool, Change};
pub(crate) use recency::Recency;
pub use request::RequestId;

#[cfg(test)]
mod kv_tests;
#[cfg(test)]
mod tests;
