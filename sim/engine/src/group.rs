//! [`Group`]: attention groups, which are sets of model layers with the same kind of KV cache. The kind determines
//! which blocks a request needs.
//!
//! The rules follow vLLM's [cache managers] with default settings: sparse retention (`prefix_cache_retention_interval =
//! 0`), and `align` mode for recurrent states.
//!
//! [cache managers]: https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/v1/core/single_type_kv_cache_manager.py

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The kind of an attention group, written as `full`, `sliding:TOKENS` or `recurrent`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Group {
    /// Full attention needs every block of a prefix.
    Full,
    /// A sliding window needs the last blocks of a prefix.
    Sliding {
        /// Window size, including the token being computed. Must be at least 2.
        window_tokens: u32,
    },
    /// A recurrent layer needs its state at the end of a prefix. A block contains one state.
    Recurrent,
}

impl Group {
    /// Returns how many leading blocks the group no longer needs once `computed_tokens` tokens are computed.
    pub(crate) const fn skipped_blocks(self, computed_tokens: u32, block_tokens: u32) -> u32 {
        let skipped_tokens = match self {
            Self::Full => 0,
            Self::Sliding { window_tokens } => computed_tokens.saturating_sub(window_tokens - 1),
            Self::Recurrent => computed_tokens.saturating_sub(1),
        };
        skipped_tokens / block_tokens
    }

    /// Returns whether reusing a prefix of `prefix_blocks` blocks requires the block at `index`.
    pub(crate) const fn needs(self, index: u32, prefix_blocks: u32, block_tokens: u32) -> bool {
        index < prefix_blocks
            && index >= self.skipped_blocks(prefix_blocks * block_tokens, block_tokens)
    }

    /// Returns the peak number of blocks held by a request that is `blocks` blocks long and is prefilled in chunks of
    /// at most `chunk_tokens`.
    pub(crate) fn blocks_max(self, blocks: u64, chunk_tokens: u64, block_tokens: u32) -> u64 {
        match self {
            Self::Full => blocks,
            Self::Sliding { window_tokens } => {
                let tokens = u64::from(window_tokens - 1) + chunk_tokens;
                // The window can start in the middle of a block.
                blocks.min(tokens.div_ceil(u64::from(block_tokens)) + 1)
            }
            // The state before a step and the state after it.
            Self::Recurrent => blocks.min(2),
        }
    }
}

/// The text is not a valid attention group.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not a group: use full, recurrent, or sliding:TOKENS with a window of at least 2 tokens"
)]
pub struct ParseGroupError(String);

impl FromStr for Group {
    type Err = ParseGroupError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if let Some(window) = text.strip_prefix("sliding:")
            && let Ok(window_tokens @ 2..) = window.parse()
        {
            return Ok(Self::Sliding { window_tokens });
        }

        match text {
            "full" => Ok(Self::Full),
            "recurrent" => Ok(Self::Recurrent),
            _ => Err(ParseGroupError(text.to_owned())),
        }
    }
}

impl fmt::Display for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Full => f.write_str("full"),
            Self::Sliding { window_tokens } => write!(f, "sliding:{window_tokens}"),
            Self::Recurrent => f.write_str("recurrent"),
        }
    }
}

impl TryFrom<String> for Group {
    type Error = ParseGroupError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<Group> for String {
    fn from(group: Group) -> Self {
        group.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_are_parsed_as_they_are_printed() {
        for text in ["full", "sliding:64", "recurrent"] {
            assert_eq!(text.parse::<Group>().map(String::from).as_deref(), Ok(text));
        }
        for text in ["", "sliding", "sliding:1", "sliding:-4", "full:64"] {
            assert!(text.parse::<Group>().is_err(), "{text}");
        }
    }
}
