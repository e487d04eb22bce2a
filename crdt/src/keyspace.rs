//! Keyspaces: namespaces within which block hashes can be compared.
//!
//! A keyspace contains every setting that affects a block hash. If two gateways disagree on one of them, such as the
//! block size, they record coverage in separate keyspaces, and their hashes never mix.

use crate::id::ModelName;
use crate::limits::{
    BLOCK_UNITS_MAX, BYTES_PER_TOKEN, CAPACITY_BLOCKS_UNKNOWN, STORED_RESPONSES_MAX,
};

/// The model name of a special keyspace, which tracks the IDs of the Responses API responses that each worker stores.
pub const RESPONSES_MODEL: &str = "responses-api";

/// The unit in which a prompt is measured and divided into blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Unit {
    /// The engine's token IDs, as 4 little-endian bytes each.
    Tokens,
    /// UTF-8 bytes of the canonically rendered prompt.
    Bytes,
}

impl Unit {
    /// Returns the wire encoding.
    #[must_use]
    pub const fn to_byte(self) -> u8 {
        match self {
            Self::Tokens => 0,
            Self::Bytes => 1,
        }
    }

    /// Decodes a unit. Returns `None` for an unknown byte.
    #[must_use]
    pub const fn from_byte(byte: u8) -> Option<Self> {
        match byte {
            0 => Some(Self::Tokens),
            1 => Some(Self::Bytes),
            _ => None,
        }
    }
}

/// Identifies the block hash function. These numbers are part of the wire format, and must never be reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HashScheme(pub u8);

impl HashScheme {
    /// XXH3-64 of a block's little-endian bytes, hashed again with the previous hash as seed.
    pub(crate) const CHAINED_XXH3: Self = Self(1);
}

/// Identifies a hash key without revealing it. Gateways with different keys must not mix coverage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HashKeyId(pub u64);

/// Everything besides the prompt that a block hash depends on: model, unit, block size, hash scheme and hash key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Keyspace {
    /// Name under which the engine serves the model.
    pub model: ModelName,
    /// Whether blocks consist of tokens or bytes.
    pub unit: Unit,
    /// The block size in units, from 1 to [`BLOCK_UNITS_MAX`].
    pub block_units: u32,
    /// The block hash function.
    pub scheme: HashScheme,
    /// Identifies the hash key.
    pub key_id: HashKeyId,
}

impl Keyspace {
    /// Creates a keyspace with the current hash scheme. Returns `None` if the block size is 0 or above
    /// [`BLOCK_UNITS_MAX`].
    #[must_use]
    pub fn new(model: ModelName, unit: Unit, block_units: u32, key_id: HashKeyId) -> Option<Self> {
        if !(1..=BLOCK_UNITS_MAX).contains(&block_units) {
            return None;
        }
        Some(Self {
            model,
            unit,
            block_units,
            scheme: HashScheme::CHAINED_XXH3,
            key_id,
        })
    }

    /// Returns whether the keyspace tracks a KV cache, rather than stored responses. Stored responses survive when the
    /// engine clears its KV cache, and only the worker that stores a response can continue it.
    #[must_use]
    pub fn is_kv_cache(&self) -> bool {
        self.model.as_str() != RESPONSES_MODEL
    }

    /// Converts a worker's cache capacity from tokens to this keyspace's blocks, with a minimum of one block (R6).
    ///
    /// An unknown capacity is treated as very large. The keyspace for stored responses has a fixed capacity.
    #[must_use]
    pub fn capacity_blocks(&self, capacity_tokens: Option<u64>) -> u32 {
        if !self.is_kv_cache() {
            return STORED_RESPONSES_MAX;
        }
        let Some(tokens) = capacity_tokens else {
            return CAPACITY_BLOCKS_UNKNOWN;
        };

        let units = match self.unit {
            Unit::Tokens => tokens,
            Unit::Bytes => tokens.saturating_mul(BYTES_PER_TOKEN),
        };
        let blocks = units / u64::from(self.block_units);
        u32::try_from(blocks)
            .unwrap_or(u32::MAX)
            .clamp(1, CAPACITY_BLOCKS_UNKNOWN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(block_units: u32) -> Option<Keyspace> {
        Keyspace::new(
            ModelName::new("m").expect("a name"),
            Unit::Bytes,
            block_units,
            HashKeyId(0),
        )
    }

    #[test]
    fn capacity_is_counted_at_four_bytes_a_token_and_never_zero() {
        let keyspace = bytes(256).expect("a block size");
        assert_eq!(keyspace.capacity_blocks(Some(120_000)), 1_875);
        assert_eq!(keyspace.capacity_blocks(Some(1)), 1);
        assert_eq!(keyspace.capacity_blocks(None), CAPACITY_BLOCKS_UNKNOWN);
        assert_eq!(
            keyspace.capacity_blocks(Some(u64::MAX)),
            CAPACITY_BLOCKS_UNKNOWN
        );
    }

    #[test]
    fn invalid_block_sizes_are_rejected() {
        assert!(bytes(0).is_none());
        assert!(bytes(BLOCK_UNITS_MAX + 1).is_none());
    }
}
