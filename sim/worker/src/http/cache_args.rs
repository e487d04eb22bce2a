//! Arguments of `covey-sim worker` for hybrid models and offloading.

use clap::Args;
use covey_crdt::limits::LANES_MAX;
use covey_engine::{EngineConfig, ExternalStore, Group};

use super::WorkerError;

/// An engine's attention groups, host memory and external KV store.
#[derive(Args, Clone, Debug)]
pub struct CacheArgs {
    /// The model's attention groups, in order: full, recurrent, or sliding:TOKENS with the window size. Example:
    /// sliding:64,sliding:64,full. Each group allocates separate blocks from --cache-tokens
    #[arg(
        long,
        value_name = "KINDS",
        value_delimiter = ',',
        default_value = "full"
    )]
    pub groups: Vec<Group>,
    /// Host memory for KV cache offloading, in tokens, shared by all attention groups. 0 disables offloading
    #[arg(long, value_name = "TOKENS", default_value_t = 0, value_parser = clap::value_parser!(u64).range(0..=1 << 32))]
    pub host_tokens: u64,
    /// Include token IDs in the KV events for offloaded full-attention blocks, like vLLM's self_describing_kv_events.
    /// By default, these events only contain hashes
    #[arg(long, requires = "host_tokens")]
    pub self_describing_events: bool,
    /// Size of an external KV store like LMCache, in tokens. All data-parallel ranks share the store, but separate
    /// worker processes do not. 0 disables the store
    #[arg(long, value_name = "TOKENS", default_value_t = 0, value_parser = clap::value_parser!(u64).range(0..=1 << 32))]
    pub external_store_tokens: u64,
}

impl CacheArgs {
    /// Applies these arguments to the default engine configuration. Fails if there are no groups, or too many.
    pub(super) fn engine_config(&self, block_tokens: u32) -> Result<EngineConfig, WorkerError> {
        if !(1..=LANES_MAX).contains(&self.groups.len()) {
            return Err(WorkerError::GroupCount);
        }

        Ok(EngineConfig {
            groups: self.groups.clone(),
            host_tokens: self.host_tokens,
            has_self_describing_events: self.self_describing_events,
            external_store: ExternalStore::with_capacity(self.external_store_tokens, block_tokens),
            ..EngineConfig::default()
        })
    }
}
