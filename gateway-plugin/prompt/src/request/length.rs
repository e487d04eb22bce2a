//! [`PromptLength`] converts a prompt's size, and the size of its cached prefix, into tokens.
//!
//! Text prompts are measured in bytes, so their token counts are estimates.

use covey_crdt::keyspace::{Keyspace, Unit};
use covey_crdt::limits::BYTES_PER_TOKEN;

/// A prompt's length in bytes or tokens, depending on its keyspace.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PromptLength {
    units: u64,
    block_units: u32,
    unit: Unit,
    tokens_per_unit: f64,
}

impl PromptLength {
    /// Creates a length of `units` bytes or tokens, depending on `keyspace`. Four bytes count as one token.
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

    /// Calibrates a text prompt to a known token count, assuming that the tokens are evenly distributed.
    pub fn with_tokens(mut self, tokens: u64) -> Self {
        if self.is_text() && self.units > 0 {
            // Add half a token, so that rounding errors cannot lose a token when converting back.
            self.tokens_per_unit = (tokens as f64 + 0.5) / self.units as f64;
        }
        self
    }

    /// Calibrates a text prompt to `density` tokens per four bytes. The `media_bytes` are exempt, because they were
    /// already sized from a token estimate.
    pub fn with_density(mut self, density: f64, media_bytes: u64) -> Self {
        if self.is_text() {
            let media_fraction = (media_bytes as f64 / self.units.max(1) as f64).min(1.0);
            self.tokens_per_unit =
                (density + (1.0 - density) * media_fraction) / BYTES_PER_TOKEN as f64;
        }
        self
    }

    /// Returns whether the prompt is measured in bytes, in which case all token counts are estimates.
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

    /// Returns how many tokens a worker can skip if it has the first `blocks` blocks cached.
    ///
    /// Engines always recompute the last token. In a token keyspace, the engine's block size is known, so the whole
    /// block that contains this token is excluded.
    #[must_use]
    #[inline]
    pub fn reusable_tokens(self, blocks: u32) -> u64 {
        let blocks = u64::from(blocks);
        let block_units = u64::from(self.block_units);

        match self.unit {
            Unit::Tokens => blocks.min(self.units.saturating_sub(1) / block_units) * block_units,
            Unit::Bytes => self.tokens_in(blocks * block_units).min(self.tokens() - 1),
        }
    }

    fn tokens_in(self, units: u64) -> u64 {
        (units as f64 * self.tokens_per_unit) as u64
    }
}
