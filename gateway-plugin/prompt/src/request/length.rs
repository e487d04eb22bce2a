//! [`PromptLength`]: the length of a prompt, and the number of tokens that cached blocks save.
//!
//! All results are in tokens, also for prompts that are measured in bytes.

use covey_crdt::keyspace::{Keyspace, Unit};
use covey_crdt::limits::BYTES_PER_TOKEN;

/// Length of a prompt in the unit of its keyspace.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PromptLength {
    units: u64,
    block_units: u32,
    unit: Unit,
    tokens_per_unit: f64,
}

impl PromptLength {
    /// Creates the length from the number of bytes or tokens, depending on the unit of `keyspace`. Four bytes count as
    /// one token.
    #[must_use]
    pub const fn new(keyspace: &Keyspace, units: u64) -> Self {
        Self {
            units,
            block_units: keyspace.block_units,
            unit: keyspace.unit,
            tokens_per_unit: match keyspace.unit {
                Unit::Tokens => 1.0,
                Unit::Bytes => 1.0 / BYTES_PER_TOKEN as f64,
            },
        }
    }

    /// Returns the length of a text that has this many tokens. They are assumed to be evenly distributed.
    pub fn with_tokens(mut self, tokens: u64) -> Self {
        if self.is_text() && self.units > 0 {
            // The half keeps rounding errors from losing a token.
            self.tokens_per_unit = (tokens as f64 + 0.5) / self.units as f64;
        }
        self
    }

    /// Returns the length of a text with `density` tokens for each four bytes. That does not apply to `media_bytes`.
    pub fn with_density(mut self, density: f64, media_bytes: u64) -> Self {
        if self.is_text() {
            let media = (media_bytes as f64 / self.units.max(1) as f64).min(1.0);
            self.tokens_per_unit = (density + (1.0 - density) * media) / BYTES_PER_TOKEN as f64;
        }
        self
    }

    /// Returns whether it is measured in bytes, so that all numbers of tokens are estimates.
    pub fn is_text(self) -> bool {
        self.unit == Unit::Bytes
    }

    /// Returns the length in the unit of the keyspace, including the incomplete last block.
    #[must_use]
    pub const fn units(self) -> u64 {
        self.units
    }

    /// Returns the length in tokens, at least 1.
    #[must_use]
    pub fn tokens(self) -> u64 {
        self.tokens_in(self.units).max(1)
    }

    /// Returns the number of tokens that a worker with the first `blocks` blocks does not compute again. Engines always
    /// compute the last token. If the block size of the engine is known, they compute the whole block of this token.
    #[must_use]
    pub fn reusable_tokens(self, blocks: u32) -> u64 {
        let (blocks, block) = (u64::from(blocks), u64::from(self.block_units));
        match self.unit {
            Unit::Tokens => blocks.min(self.units.saturating_sub(1) / block) * block,
            Unit::Bytes => self.tokens_in(blocks * block).min(self.tokens() - 1),
        }
    }

    fn tokens_in(self, units: u64) -> u64 {
        (units as f64 * self.tokens_per_unit) as u64
    }
}
