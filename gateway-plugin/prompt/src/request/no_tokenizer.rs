//! The types of the module `tokenizer` in a build without the feature `tokens`, where no tokenizer can exist.

use super::{Api, Unscorable};
use crate::EngineDialect;

/// Tokenizer of a model. It needs the feature `tokens`.
#[derive(Debug)]
pub enum Tokenizer {}

impl Tokenizer {
    /// Returns a hash of its files.
    #[must_use]
    pub const fn fingerprint(&self) -> u64 {
        match *self {}
    }

    pub(super) const fn token_ids(
        &self,
        _: EngineDialect,
        _: Api,
        _: &[u8],
    ) -> Result<Vec<u32>, Unscorable> {
        match *self {}
    }

    pub(super) const fn output_ids(&self, _: &str) -> Vec<u32> {
        match *self {}
    }

    /// Returns the size of its cache in bytes.
    pub const fn cached_bytes(&self) -> usize {
        match *self {}
    }
}
