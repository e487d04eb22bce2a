//! Hashes of blocks in token keyspaces. Requests (`RequestKey`) and events (`EngineCache`) share this code, because
//! different hashes would make every lookup fail silently.
//!
//! The inputs of a hash follow `hash_block_tokens` and its extra keys in
//! [vLLM](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/v1/core/kv_cache_utils.py).
//! Keys of images in later blocks are left out here, because only events contain them.

use std::num::NonZeroU64;

use xxhash_rust::xxh3::Xxh3;

use crate::hash::{BlockHasher, HashKey};
use crate::keyspace::Keyspace;

/// Properties that separate prompts with equal tokens in an engine's cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Scope<'a> {
    /// Name of the LoRA adapter. It starts another chain, because all blocks depend on it.
    pub adapter: Option<&'a str>,
    /// Cache salt of the request. It is part of the first block, as in engines. An empty one counts as none.
    pub salt: Option<&'a str>,
}

impl Scope<'_> {
    /// Returns a hasher before the first token of a prompt.
    ///
    /// # Panics
    /// If `keyspace` belongs to another key than `key`.
    #[must_use]
    pub fn begin(&self, keyspace: &Keyspace, key: &HashKey) -> BlockHasher {
        let mut hasher = chain_of(keyspace, key, self.adapter);
        if let Some(salt) = self.salt.filter(|salt| !salt.is_empty()) {
            hasher.fold(salt_key(salt).get());
        }
        hasher
    }

    /// Returns whether the prompt has neither adapter nor salt.
    #[must_use]
    pub fn is_plain(&self) -> bool {
        self.adapter.is_none() && self.salt.is_none_or(str::is_empty)
    }
}

/// Returns a hasher at the start of the chains of an adapter.
#[must_use]
pub fn chain_of(keyspace: &Keyspace, key: &HashKey, adapter: Option<&str>) -> BlockHasher {
    BlockHasher::new(keyspace, key, adapter.unwrap_or_default().as_bytes())
}

/// Returns the extra key of a block that depends only on a cache salt.
#[must_use]
pub fn salt_key(salt: &str) -> NonZeroU64 {
    // Type, length and content: the decoder of events hashes each extra key in this form.
    let mut state = Xxh3::new();
    state.update(b"t");
    state.update(&(salt.len() as u64).to_be_bytes());
    state.update(salt.as_bytes());
    NonZeroU64::new(state.digest()).unwrap_or(NonZeroU64::MIN)
}
