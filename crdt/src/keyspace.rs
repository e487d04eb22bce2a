//! Keyspaces: sets of blocks with comparable hashes. Gateways with a difference in any field have disjoint hashes.
//!
//! Block size and hash scheme are part of the keyspace, so different settings of two gateways never mix coverage.

use crate::id::ModelName;
use crate::limits::{
    BLOCK_UNITS_MAX, BYTES_PER_TOKEN, CAPACITY_BLOCKS_UNKNOWN, STORED_RESPONSES_MAX,
};

/// Model name of the keyspace for the IDs of responses that workers have stored.
pub const RESPONSES_MODEL: &str = "responses-api";

/// Unit of a prompt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Unit {
    /// Token ids of the engine, 4 little-endian bytes each.
    Tokens,
    /// UTF-8 bytes of the canonically rendered prompt.
    Bytes,
}

impl Unit {
    /// Returns the encoded byte.
    #[must_use]
    pub const fn to_byte(self) -> u8 {
        match self {
            Self::Tokens => 0,
            Self::Bytes => 1,
        }
    }

    /// Returns the unit of an encoded byte; `None`: the byte is unknown.
    #[must_use]
    pub const fn from_byte(byte: u8) -> Option<Self> {
        match byte {
            0 => Some(Self::Tokens),
            1 => Some(Self::Bytes),
            _ => None,
        }
    }
}

/// The function that computes block hashes. The numbers are encoded and never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HashScheme(pub u8);

impl HashScheme {
    /// XXH3-64 of a block's little-endian bytes, hashed again with the previous hash as seed.
    pub(crate) const CHAINED_XXH3: Self = Self(1);
}

/// Identifies a hash key without revealing it. Gateways with different keys must not mix coverage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HashKeyId(pub u64);

/// Model, unit, block size, hash scheme and key: all that a block hash depends on besides the prompt.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Keyspace {
    /// Name under which the engine serves the model.
    pub model: ModelName,
    /// Unit of the prompt.
    pub unit: Unit,
    /// Units in one block, 1 to [`BLOCK_UNITS_MAX`].
    pub block_units: u32,
    /// Function that computes the hashes.
    pub scheme: HashScheme,
    /// Key of the hashes.
    pub key_id: HashKeyId,
}

impl Keyspace {
    /// Creates a keyspace with the present hash scheme. `None`: the block size is 0 or above [`BLOCK_UNITS_MAX`].
    #[must_use]
    pub fn new(model: ModelName, unit: Unit, block_units: u32, key_id: HashKeyId) -> Option<Self> {
        (1..=BLOCK_UNITS_MAX)
            .contains(&block_units)
            .then_some(Self {
                model,
                unit,
                block_units,
                scheme: HashScheme::CHAINED_XXH3,
                key_id,
            })
    }

    /// Returns whether the blocks describe a KV cache. An engine keeps its stored responses when it clears that cache,
    /// and no other worker can continue them.
    #[must_use]
    pub fn is_kv_cache(&self) -> bool {
        self.model.as_str() != RESPONSES_MODEL
    }

    /// Returns the capacity in blocks for a capacity in tokens, at least 1 (R6). Stored responses have their own bound.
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
