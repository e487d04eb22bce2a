//! How LoRA adapters and cache salts affect the block hashes in token keyspaces.
//!
//! Request hashing and KV event processing share this code. If they ever hashed differently, every lookup would
//! silently miss.
//!
//! The hash inputs mirror `hash_block_tokens` and its *extra keys* in
//! [vLLM](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/v1/core/kv_cache_utils.py). The extra keys for images
//! are not handled here, because only KV events contain them.

use std::num::NonZeroU64;

use xxhash_rust::xxh3::Xxh3;

use crate::hash::{BlockHasher, HashKey};
use crate::keyspace::Keyspace;

/// The request properties that make an engine cache identical tokens separately.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Scope<'a> {
    /// The LoRA adapter's name. Every block depends on it, so each adapter has separate chains.
    pub adapter: Option<&'a str>,
    /// The request's cache salt. As in the engines, it is mixed into the first block. An empty salt is ignored.
    pub salt: Option<&'a str>,
}

impl Scope<'_> {
    /// Returns a hasher for the start of a prompt in this scope.
    ///
    /// # Panics
    /// If `keyspace` does not belong to `key`.
    #[must_use]
    pub fn hasher(&self, keyspace: &Keyspace, key: &HashKey) -> BlockHasher {
        let mut hasher = adapter_hasher(keyspace, key, self.adapter);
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

/// Returns a hasher for the start of a prompt that uses `adapter`, without a cache salt.
#[must_use]
pub fn adapter_hasher(keyspace: &Keyspace, key: &HashKey, adapter: Option<&str>) -> BlockHasher {
    BlockHasher::new(keyspace, key, adapter.unwrap_or_default().as_bytes())
}

/// Returns the hash of a block's extra keys when they consist of only a cache salt.
#[must_use]
pub fn salt_key(salt: &str) -> NonZeroU64 {
    // Hash a type tag, the length and the content, exactly as the KV event decoder does for each extra key.
    let mut state = Xxh3::new();
    state.update(b"t");
    state.update(&(salt.len() as u64).to_be_bytes());
    state.update(salt.as_bytes());
    NonZeroU64::new(state.digest()).unwrap_or(NonZeroU64::MIN)
}
