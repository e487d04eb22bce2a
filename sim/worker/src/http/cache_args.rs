//! Arguments of `covey-sim worker` for hybrid models and offloading.

use clap::Args;
use covey_crdt::limits::LANES_MAX;

use covey_engine::{EngineConfig, Group};

/// Attention groups and the host tier of an engine.
#[derive(Args, Clone, Debug)]
pub struct CacheArgs {
    /// Attention groups in the order of their numbers: full, recurrent, or sliding:TOKENS with the size of the window.
    /// For example, sliding:64,sliding:64,full. Each group takes its own blocks from --cache-tokens
    #[arg(
        long,
        value_name = "KINDS",
        value_delimiter = ',',
        default_value = "full"
    )]
    pub groups: Vec<Group>,
    /// Size of the host memory to which prompts are offloaded, in tokens. Each group takes its own blocks from it. 0
    /// turns offloading off
    #[arg(long, value_name = "TOKENS", default_value_t = 0, value_parser = clap::value_parser!(u64).range(0..=1 << 32))]
    pub host_tokens: u64,
    /// Tokens that are loaded from host memory per second [default: 4 × --prefill-tokens-per-s]
    #[arg(long, value_name = "TOKENS", requires = "host_tokens", value_parser = clap::value_parser!(u64).range(1_000..))]
    pub host_tokens_per_s: Option<u64>,
    /// Report offloaded blocks of full attention with their tokens, like vLLM's self_describing_kv_events. Default:
    /// only their hashes
    #[arg(long, requires = "host_tokens")]
    pub self_describing_events: bool,
}

impl Default for CacheArgs {
    fn default() -> Self {
        Self {
            groups: vec![Group::Full],
            host_tokens: 0,
            host_tokens_per_s: None,
            self_describing_events: false,
        }
    }
}

impl CacheArgs {
    /// Returns the default engine with these caches.
    ///
    /// # Errors
    /// If there are no groups or too many.
    pub(super) fn engine(&self) -> Result<EngineConfig, String> {
        if !(1..=LANES_MAX).contains(&self.groups.len()) {
            return Err(format!("--groups needs 1 to {LANES_MAX} groups"));
        }
        Ok(EngineConfig {
            groups: self.groups.clone(),
            host_tokens: self.host_tokens,
            host_tokens_per_s: self.host_tokens_per_s,
            has_self_describing_events: self.self_describing_events,
            ..EngineConfig::default()
        })
    }
}
