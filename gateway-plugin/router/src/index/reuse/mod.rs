//! Reuse: the tokens of a prompt that an engine takes from its caches, by its KV events.
//!
//! A worker with one cache reuses the longest prefix that it has. A hybrid worker reuses a prefix only where all its
//! attention groups accept the same position (`rule`), and continues it from host memory and storage. That is not the
//! minimum of the groups' own hits: a window or a checkpoint is useless unless it ends exactly at the position.
//!
//! The rule is evaluated for single workers, on their intervals of blocks (`spans`). The workers that are worth it are
//! found by upper bounds, 64 workers at a time (`marks`, `lookup`).
//!
//! The rules for EAGLE are left out, because vLLM 0.35 has removed them.

mod lanes;
mod lookup;
mod marks;
mod rule;
mod spans;
#[cfg(test)]
mod tests;

use std::fmt;
use std::num::NonZeroU32;

use covey_crdt::lane::{LaneKind, Layout, Tier};

pub(super) use self::lanes::Lanes;
pub use self::lookup::ReuseLookup;
pub(super) use self::marks::Path;

/// What events do not contain about the workers of a model.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ReuseSettings {
    /// Size of a chunk of chunked local attention, in tokens.
    pub chunk_tokens: Option<NonZeroU32>,
    /// Cost of loading a token from host memory, as a part of computing it: 0 to 1.
    pub host_cost: f64,
    /// The same for storage. It counts as at least `host_cost`.
    pub storage_cost: f64,
}

impl Default for ReuseSettings {
    fn default() -> Self {
        Self {
            chunk_tokens: None,
            host_cost: 0.25,
            storage_cost: 0.75,
        }
    }
}

impl ReuseSettings {
    /// Returns why the rule cannot be applied to a worker with these lanes; `None` if it can.
    #[must_use]
    pub fn lacks(&self, layout: &Layout) -> Option<UnknownRule> {
        let lacks_chunk = |kind| kind == LaneKind::ChunkedLocal && self.chunk_tokens.is_none();
        layout.lanes().iter().find_map(|meta| match meta.kind {
            LaneKind::Unknown(_) => Some(UnknownRule::Kind),
            LaneKind::SlidingWindow if meta.window_tokens == 0 => Some(UnknownRule::Window),
            kind if lacks_chunk(kind) => Some(UnknownRule::Chunk),
            LaneKind::Full
            | LaneKind::SlidingWindow
            | LaneKind::ChunkedLocal
            | LaneKind::Recurrent => None,
        })
    }
}

/// Why the KV events of a worker cannot be used. Its requests are routed by placements.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, strum::EnumCount, strum::IntoStaticStr, strum::VariantArray,
)]
#[strum(serialize_all = "snake_case")]
pub enum UnknownRule {
    /// A group has a kind that this version does not support, or the engine has several groups and does not name them.
    Kind,
    /// The engine does not report the size of a sliding window.
    Window,
    /// No setting has the size of a chunk.
    Chunk,
}

impl UnknownRule {
    /// Returns the name in metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Returns the cause, and what an operator can do.
    #[must_use]
    pub const fn advice(self) -> &'static str {
        match self {
            Self::Kind => {
                "an attention group has an unknown kind: use vLLM 0.22 or later, and the newest Covey"
            }
            Self::Window => "the events lack the size of a sliding window: use vLLM 0.22 or later",
            Self::Chunk => {
                "events lack the chunk size of chunked local attention: set tokens.attention_chunks to the \
                 attention_chunk_size in the model's config.json"
            }
        }
    }
}

/// The tokens of a prompt that one worker reuses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reuse {
    /// In all tiers. The engine reports this number as cached.
    pub tokens: u64,
    /// Those of them that are loaded from host memory.
    pub host_tokens: u64,
    /// Those of them that are loaded from storage.
    pub storage_tokens: u64,
    /// `tokens` minus the cost of loading.
    pub saved_tokens: u64,
    /// The tokens that the groups with full attention would accept alone.
    pub prefix_tokens: u64,
    /// Whether these groups have all whole blocks before the last token.
    pub is_whole: bool,
    /// Kind of the lane because of which `tokens` is less than `prefix_tokens`.
    pub limited_by: Option<LaneKind>,
    /// Why the rule of the worker is unknown. All numbers are then 0.
    pub unknown: Option<UnknownRule>,
}

impl Reuse {
    /// Returns the lanes and tiers that have less of the prompt than the worker as a whole.
    pub fn limits(&self) -> impl Iterator<Item = ReuseLimit> + use<> {
        let lane = self.limited_by.map(|kind| ReuseLimit {
            name: kind.name(),
            tokens: self.tokens,
            of_tokens: self.prefix_tokens,
        });
        let on_device = self.tokens - self.host_tokens - self.storage_tokens;
        let tiers = Tier::ALL
            .into_iter()
            .zip([on_device, self.host_tokens, self.storage_tokens]);
        let of_tokens = self.tokens;
        // Device memory is the limit, also if it has nothing.
        let is_shown = move |(tier, tokens): &(Tier, u64)| {
            on_device < of_tokens && (*tier == Tier::Device || *tokens > 0)
        };
        lane.into_iter().chain(
            tiers
                .filter(is_shown)
                .map(move |(tier, tokens)| ReuseLimit {
                    name: tier.name(),
                    tokens,
                    of_tokens,
                }),
        )
    }
}

/// The part of a prefix that a lane accepts or a tier has. It is shown as `sliding window: 1,024 of 8,192 tokens`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReuseLimit {
    name: &'static str,
    tokens: u64,
    of_tokens: u64,
}

impl fmt::Display for ReuseLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [tokens, of_tokens] = [self.tokens, self.of_tokens].map(with_commas);
        write!(f, "{}: {tokens} of {of_tokens} tokens", self.name)
    }
}

/// Formats a number with commas between thousands.
#[must_use]
pub fn with_commas(number: u64) -> String {
    match number / 1_000 {
        0 => number.to_string(),
        thousands => format!("{},{:03}", with_commas(thousands), number % 1_000),
    }
}
