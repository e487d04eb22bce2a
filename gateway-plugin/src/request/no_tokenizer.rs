//! The types of the module `tokenizer` in a build without the feature `tokens`, where no tokenizer can exist.

use super::Unscorable;
use super::answer::Answer;
use super::envelope::{Api, Envelope};

/// Tokenizer of a model. It needs the feature `tokens`.
#[derive(Debug)]
pub enum Tokenizer {}

/// A prompt that the client sent as token IDs.
#[derive(Debug)]
pub struct TokenPrompt {
    pub(super) ids: Vec<u32>,
    pub(super) continuation: Continuation,
}

/// The way in which a response continues a prompt.
#[derive(Debug)]
pub enum Continuation {
    /// As token IDs.
    Ids,
}

impl Tokenizer {
    pub(super) const fn prompt(&self, _: &Envelope<'_>, _: Api) -> Result<TokenPrompt, Unscorable> {
        match *self {}
    }

    pub(super) const fn continued(&self, _: &TokenPrompt, _: &Answer) -> Vec<u32> {
        match *self {}
    }

    pub(crate) const fn cached_bytes(&self) -> usize {
        match *self {}
    }
}
