//! Length of a prompt, and the number of tokens that cached blocks save.
//!
//! Not here: its hashes (`plugin::RequestKey`). All results are in tokens, also for prompts that are measured in bytes.

use covey_crdt::keyspace::{Keyspace, Unit};
use covey_crdt::limits::BYTES_PER_TOKEN;

/// Length of a prompt in the unit of its keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PromptLength {
    units: u64,
    block_units: u32,
    units_per_token: u64,
}

impl PromptLength {
    /// Creates the length from the number of bytes or tokens, depending on the unit of `keyspace`.
    #[must_use]
    pub const fn new(keyspace: &Keyspace, units: u64) -> Self {
        let units_per_token = match keyspace.unit {
            Unit::Tokens => 1,
            Unit::Bytes => BYTES_PER_TOKEN,
        };
        Self {
            units,
            block_units: keyspace.block_units,
            units_per_token,
        }
    }

    /// Returns the length in the unit of the keyspace, including the incomplete last block.
    #[must_use]
    pub const fn units(self) -> u64 {
        self.units
    }

    /// Returns the length in tokens, at least 1.
    #[must_use]
    pub fn tokens(self) -> u64 {
        (self.units / self.units_per_token).max(1)
    }

    /// Returns the number of tokens that a worker with the first `blocks` blocks does not compute again. Engines always compute the last
    /// token. If the block size of the engine is known, they compute the whole block of this token.
    #[must_use]
    pub fn reusable_tokens(self, blocks: u32) -> u64 {
        if self.units_per_token == 1 {
            let block = u64::from(self.block_units);
            return (u64::from(blocks)).min(self.units.saturating_sub(1) / block) * block;
        }
        let cached = u64::from(blocks) * u64::from(self.block_units);
        (cached.min(self.units) / self.units_per_token).min(self.tokens() - 1)
    }
}
