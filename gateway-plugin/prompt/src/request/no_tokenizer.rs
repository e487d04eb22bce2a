//! A stand-in for the `tokenizer` module in builds without the `tokens` feature. The type is uninhabited, so callers
//! need no conditional compilation.

use super::{Api, TokenizeError};
use crate::EngineDialect;

/// A model's tokenizer. Creating one requires the `tokens` feature.
#[derive(Debug)]
pub enum Tokenizer {}

impl Tokenizer {
    /// Returns a hash of the tokenizer files.
    #[must_use]
    pub const fn fingerprint(&self) -> u64 {
        match *self {}
    }

    pub(super) const fn token_ids(
        &self,
        _: EngineDialect,
        _: Api,
        _: &[u8],
    ) -> Result<Vec<u32>, TokenizeError> {
        match *self {}
    }

    pub(super) const fn output_ids(&self, _: &str) -> Vec<u32> {
        match *self {}
    }
}
