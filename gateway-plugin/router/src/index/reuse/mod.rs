//! Predicts from KV events how many prompt tokens an engine will reuse from its caches.
//!
//! A worker with a single cache reuses its longest cached prefix. A hybrid model has several attention groups, and can
//! reuse a prefix only if all groups accept the same end position (see `rule`). This is not simply the minimum of the
//! groups' individual hits, because a sliding window or a recurrent checkpoint is useless unless it ends exactly at
//! that position. Host memory and storage can then extend the hit. One group in one memory tier is called a *lane*.
//!
//! The rule is evaluated per worker, on intervals of cached blocks (`spans`). Upper bounds select the workers that are
//! worth evaluating, 64 workers at a time (`marks`, `lookup`).
//!
//! The special cases for EAGLE speculative decoding are omitted, because vLLM 0.35 removed them.
//!
//! The prediction is also knowingly inexact in these rare cases, which `docs/engines.md` leaves out:
//!
//! | Case | Prediction |
//! |---|---|
//! | A hybrid model's decode worker, whose first events may describe only full attention | May be too high until the worker has generated a block. |
//! | `blocks_per_chunk` greater than 1 | Up to one chunk too high. With default events, host memory is not counted for the first 16 chunks. |
//! | `/reset_prefix_cache?reset_external=true` | Too high for host memory and storage, until the engine offloads one of their blocks again. |
//! | `prefix_match_unit`, or a prompt whose last block is in host memory | Up to one block too low. |
//! | A model without full attention, or with more than 64 lanes | Based on placements, because the event data stays incomplete. |
//! | More than 32 workers with a window or checkpoint equally far into the prompt | May overlook the best worker. |

mod lanes;
mod lookup;
mod marks;
mod rule;
mod spans;
#[cfg(test)]
mod tests;

use std::fmt;

use covey_crdt::lane::{LaneKind, Layout, Tier};

pub(super) use self::lanes::Lanes;
pub use self::lookup::ReuseLookup;
pub(super) use self::marks::Path;
use crate::config::ReuseSettings;

/// The reason why a worker's KV events cannot be used. Its cache is then predicted from routed prompts alone.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, strum::EnumCount, strum::IntoStaticStr, strum::VariantArray,
)]
#[strum(serialize_all = "snake_case")]
pub enum UnknownRule {
    /// An attention group has an unsupported kind, or the engine has several groups and does not report their kinds.
    Kind,
    /// The engine does not report the size of a sliding window.
    Window,
    /// The chunk size of chunked local attention is not configured.
    Chunk,
}

impl UnknownRule {
    /// Returns what is missing to predict cache hits for `layout`, or `None` if everything is known.
    #[must_use]
    pub fn of(layout: &Layout, settings: &ReuseSettings) -> Option<Self> {
        layout.lanes().iter().find_map(|meta| match meta.kind {
            LaneKind::Unknown(_) => Some(Self::Kind),
            LaneKind::SlidingWindow if meta.window_tokens == 0 => Some(Self::Window),
            LaneKind::ChunkedLocal if settings.chunk_tokens.is_none() => Some(Self::Chunk),
            LaneKind::Full
            | LaneKind::SlidingWindow
            | LaneKind::ChunkedLocal
            | LaneKind::Recurrent => None,
        })
    }

    /// Returns the name used in metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Returns the cause, and what an operator can do.
    #[must_use]
    pub const fn advice(self) -> &'static str {
        match self {
            Self::Kind => {
                "an attention group has an unknown kind: use vLLM 0.22 or later, and the latest Covey release"
            }
            Self::Window => {
                "the KV events do not include the sliding window size: use vLLM 0.22 or later"
            }
            Self::Chunk => {
                "the KV events do not include the chunk size of chunked local attention: set tokens.attention_chunks to the \
                 attention_chunk_size in the model's config.json"
            }
        }
    }
}

/// The predicted cache hit for one prompt at one worker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reuse {
    /// The reused tokens from all tiers. The engine reports this number as cached.
    pub tokens: u64,
    /// The part of `tokens` that is loaded from host memory.
    pub host_tokens: u64,
    /// The part of `tokens` that is loaded from storage.
    pub storage_tokens: u64,
    /// `tokens` minus the cost of loading.
    pub saved_tokens: u64,
    /// The hit that the full attention groups alone would allow.
    pub prefix_tokens: u64,
    /// Whether the full attention groups have every complete block before the last token.
    pub is_whole: bool,
    /// The kind of attention group that keeps `tokens` below `prefix_tokens`.
    pub limited_by: Option<LaneKind>,
    /// Why no prediction is possible. If set, all token counts are 0.
    pub unknown: Option<UnknownRule>,
}

impl Reuse {
    /// Explains what limits the hit, for operators. Yields the attention group that shortens the hit, if any, and then
    /// a breakdown by memory tier if some tokens have to be loaded.
    pub fn limits(&self) -> impl Iterator<Item = ReuseLimit> + use<> {
        let lane = self.limited_by.map(|kind| ReuseLimit {
            name: kind.name(),
            tokens: self.tokens,
            total_tokens: self.prefix_tokens,
        });

        let total_tokens = self.tokens;
        let device_tokens = total_tokens - self.host_tokens - self.storage_tokens;
        let needs_loading = device_tokens < total_tokens;

        // Always list device memory, even if it has nothing, because it is the limiting tier.
        let tiers = Tier::ALL
            .into_iter()
            .zip([device_tokens, self.host_tokens, self.storage_tokens])
            .filter(move |&(tier, tokens)| needs_loading && (tier == Tier::Device || tokens > 0))
            .map(move |(tier, tokens)| ReuseLimit {
                name: tier.name(),
                tokens,
                total_tokens,
            });

        lane.into_iter().chain(tiers)
    }
}

/// How much of a prefix one attention group or memory tier provides. Displayed as `sliding window: 1,024 of 8,192
/// tokens`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReuseLimit {
    name: &'static str,
    tokens: u64,
    total_tokens: u64,
}

impl fmt::Display for ReuseLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let tokens = with_commas(self.tokens);
        let total_tokens = with_commas(self.total_tokens);
        write!(f, "{}: {tokens} of {total_tokens} tokens", self.name)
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
