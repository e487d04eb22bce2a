//! Detects why the predicted cached tokens of a worker differ from those that it reports.
//!
//! Only prompts of token ids are compared. The first cause that fits is named: different lengths of prompts
//! (tokenization), reports that are not multiples of the block size, differences of requests with salts or adapters only,
//! and events of blocks that the worker does not reuse.
//!
//! Not here: reading the reports (`response`), log lines (`predictions`).

use std::collections::{BTreeSet, VecDeque};
use std::fmt;

use serde::{Deserialize, Serialize};

/// Number of compared requests.
const WINDOW: usize = 64;
/// Minimum number of requests that show a cause.
const EVIDENCE_MIN: usize = 4;
/// Minimum number of different reports for deriving the block size from their greatest common divisor.
const DISTINCT_MIN: usize = 6;

/// Cause of a difference between prediction and report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mismatch {
    /// The worker has other token ids: another tokenizer, template or template option.
    Tokenization,
    /// The worker has another block size.
    BlockSize,
    /// Only requests with a cache salt or an adapter differ.
    SaltOrAdapter,
    /// The worker does not reuse blocks that its events contain.
    Events,
    /// The cause is unknown.
    Unknown,
}

impl Mismatch {
    /// All causes.
    pub const ALL: [Self; 5] = [
        Self::Tokenization,
        Self::BlockSize,
        Self::SaltOrAdapter,
        Self::Events,
        Self::Unknown,
    ];

    /// Returns the name used in logs and metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Tokenization => "tokenization",
            Self::BlockSize => "block_size",
            Self::SaltOrAdapter => "salt_or_adapter",
            Self::Events => "events",
            Self::Unknown => "unknown",
        }
    }

    /// Returns advice for the operator.
    #[must_use]
    pub const fn remedy(self) -> &'static str {
        match self {
            Self::Tokenization => {
                "give --tokenizer the directory that this worker serves the model from (tokenizer.json, \
                 tokenizer_config.json, chat_template.jinja); compare the --chat-template and the default \
                 template options of the worker, and its time zone if the template contains the date"
            }
            Self::BlockSize => {
                "set tokens.block_tokens to the block size of the worker (vLLM: block_size in cache_config_info of its \
                 /metrics), or remove the setting to use the block size in its events"
            }
            Self::SaltOrAdapter => {
                "list LoRA adapters in the setting adapters, not in models, with the names that the worker uses, and \
                 forward cache_salt unchanged"
            }
            Self::Events => {
                "the worker reuses fewer blocks than its events contain: check whether prefix caching is enabled, whether \
                 its model has hybrid attention, and whether another engine uses its endpoint"
            }
            Self::Unknown => {
                "compare a single request: `covey explain` shows the prediction and the report"
            }
        }
    }
}

impl fmt::Display for Mismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Knowledge from a worker's events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FeedState {
    /// The events are not read. Predictions are based on placements and do not include evictions.
    #[default]
    None,
    /// Some events are missing. Predictions can be too low or too high.
    Partial,
    /// The events of all cached blocks were read.
    Complete,
}

/// A request with reported token counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Observation {
    /// Length of the prompt in tokens, as computed by this gateway.
    pub prompt_tokens: u64,
    /// Length of the prompt that the worker reports; 0 if it reports none.
    pub reported_prompt_tokens: u64,
    /// Predicted cached tokens.
    pub predicted_tokens: u64,
    /// Reported cached tokens; `None` if the worker reports none.
    pub reported_tokens: Option<u64>,
    /// Number of tokens in a block.
    pub block_tokens: u32,
    /// Whether the request has a cache salt or an adapter.
    pub is_scoped: bool,
}

impl Observation {
    /// Returns the difference between predicted and reported tokens; `None` without a report.
    #[must_use]
    pub fn error(&self) -> Option<i64> {
        let signed = |tokens: u64| i64::try_from(tokens).unwrap_or(i64::MAX);
        Some(signed(self.predicted_tokens) - signed(self.reported_tokens?))
    }

    fn counts_differ(&self) -> bool {
        self.reported_prompt_tokens > 0 && self.reported_prompt_tokens != self.prompt_tokens
    }

    /// Returns whether the difference exceeds a block. Placements can miss the last block of a response.
    fn is_off(&self) -> bool {
        self.error()
            .is_some_and(|error| error.unsigned_abs() > u64::from(self.block_tokens))
    }
}

/// Result for a worker.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Diagnosis {
    /// Number of compared requests.
    pub requests: u64,
    /// Number of requests with a report of cached tokens.
    pub reported: u64,
    /// Number of correct predictions.
    pub exact: u64,
    /// Predicted cached tokens of all requests with a report.
    pub predicted_tokens: u64,
    /// Reported cached tokens of the same requests.
    pub reported_tokens: u64,
    /// Number of prompts with different lengths.
    pub prompt_counts_differ: u64,
    /// Cause of differences, if there are any.
    pub mismatch: Option<Mismatch>,
    /// Observations that show the cause.
    pub evidence: String,
}

/// The last requests of a worker.
#[derive(Clone, Debug, Default)]
pub struct Detector {
    window: VecDeque<Observation>,
    feed: FeedState,
    /// Block size in the worker's events.
    learned_block_tokens: Option<u32>,
    /// Whether the worker has ever reported cached tokens. Engines omit the field if the number is 0.
    reports: bool,
    named: Option<Mismatch>,
}

impl Detector {
    /// Adds a request. Returns the new cause if it has changed; `Some(None)` if there are no differences any longer.
    pub fn observe(&mut self, mut seen: Observation) -> Option<Option<Mismatch>> {
        self.reports |= seen.reported_tokens.is_some();
        if self.reports {
            seen.reported_tokens = seen.reported_tokens.or(Some(0));
        }
        if self.window.len() == WINDOW {
            self.window.pop_front();
        }
        self.window.push_back(seen);
        self.changed()
    }

    /// Sets the knowledge from the worker's events, and their block size. Returns a changed cause.
    pub fn feed(
        &mut self,
        state: FeedState,
        block_tokens: Option<u32>,
    ) -> Option<Option<Mismatch>> {
        self.feed = state;
        self.learned_block_tokens = block_tokens.or(self.learned_block_tokens);
        self.changed()
    }

    /// Returns the knowledge from the worker's events.
    #[must_use]
    pub const fn feed_state(&self) -> FeedState {
        self.feed
    }

    /// Returns the current cause.
    #[must_use]
    pub const fn named(&self) -> Option<Mismatch> {
        self.named
    }

    /// Removes all requests, because the worker has restarted.
    pub fn forget(&mut self) {
        self.window.clear();
        self.named = None;
    }

    fn changed(&mut self) -> Option<Option<Mismatch>> {
        let now = self.diagnose().mismatch;
        (self.named != now).then(|| {
            self.named = now;
            now
        })
    }

    /// Returns the result for the last requests.
    #[must_use]
    pub fn diagnose(&self) -> Diagnosis {
        let reporting = || {
            self.window
                .iter()
                .filter(|seen| seen.reported_tokens.is_some())
        };
        let reported = |seen: &Observation| seen.reported_tokens.unwrap_or_default();
        let mut diagnosis = Diagnosis {
            requests: self.window.len() as u64,
            reported: reporting().count() as u64,
            exact: reporting().filter(|seen| seen.error() == Some(0)).count() as u64,
            predicted_tokens: reporting().map(|seen| seen.predicted_tokens).sum(),
            reported_tokens: reporting().map(reported).sum(),
            prompt_counts_differ: self
                .window
                .iter()
                .filter(|seen| seen.counts_differ())
                .count() as u64,
            ..Diagnosis::default()
        };
        let found = self
            .tokenization()
            .or_else(|| self.block_size())
            .or_else(|| self.salt_or_adapter())
            .or_else(|| self.events())
            .or_else(|| self.unknown());
        if let Some((mismatch, evidence)) = found {
            diagnosis.mismatch = Some(mismatch);
            diagnosis.evidence = evidence;
        }
        diagnosis
    }

    fn tokenization(&self) -> Option<(Mismatch, String)> {
        let counted = self
            .window
            .iter()
            .filter(|seen| seen.reported_prompt_tokens > 0)
            .count();
        let mut differ = self.window.iter().rev().filter(|seen| seen.counts_differ());
        let latest = differ.next()?;
        let count = 1 + differ.count();
        // One in twenty is sufficient, because a template can fail for requests with tools only.
        (count + 1 >= EVIDENCE_MIN && count * 20 >= counted).then(|| {
            let (ours, theirs) = (latest.prompt_tokens, latest.reported_prompt_tokens);
            let of = format!(
                "{count} of {counted} prompts have another length, the latest {theirs} instead of {ours} tokens"
            );
            (Mismatch::Tokenization, of)
        })
    }

    fn block_size(&self) -> Option<(Mismatch, String)> {
        let used = self.window.back()?.block_tokens;
        if let Some(learned) = self.learned_block_tokens.filter(|learned| *learned != used) {
            let of =
                format!("blocks have {learned} tokens in its events and {used} in predictions");
            return Some((Mismatch::BlockSize, of));
        }
        let same = || self.window.iter().filter(|seen| seen.block_tokens == used);
        let reports: Vec<u64> = same()
            .filter_map(|seen| seen.reported_tokens)
            .filter(|tokens| *tokens > 0)
            .collect();
        let odd = reports
            .iter()
            .filter(|tokens| !tokens.is_multiple_of(u64::from(used)))
            .count();
        let divisor = reports.iter().copied().fold(0, gcd);
        if odd >= EVIDENCE_MIN && odd * 4 >= reports.len() {
            let of = format!(
                "{odd} of {} reports are not multiples of {used} tokens, but all are multiples of {divisor}",
                reports.len()
            );
            return Some((Mismatch::BlockSize, of));
        }
        let distinct = reports.iter().collect::<BTreeSet<_>>().len();
        let wrong = same()
            .filter(|seen| seen.error().is_some_and(|error| error != 0))
            .count();
        let larger = divisor > u64::from(used) && distinct >= DISTINCT_MIN && wrong >= EVIDENCE_MIN;
        larger.then(|| {
            (
                Mismatch::BlockSize,
                format!("all reports are multiples of {divisor} tokens, and predictions of {used}"),
            )
        })
    }

    fn salt_or_adapter(&self) -> Option<(Mismatch, String)> {
        let (scoped, scoped_off) = self.count(|seen| seen.is_scoped);
        let (plain, plain_off) = self.count(|seen| !seen.is_scoped);
        let is_scope = scoped_off >= EVIDENCE_MIN && scoped_off * 2 >= scoped;
        (is_scope && plain >= EVIDENCE_MIN && plain_off * 10 <= plain).then(|| {
            let of = format!(
                "{scoped_off} of {scoped} predictions differ with a salt or an adapter, and {plain_off} of {plain} without"
            );
            (Mismatch::SaltOrAdapter, of)
        })
    }

    fn events(&self) -> Option<(Mismatch, String)> {
        let errors = self.window.iter().filter_map(Observation::error);
        let (count, over) = errors.fold((0, 0), |(count, over), error| {
            (count + 1, over + usize::from(error > 0))
        });
        (self.feed == FeedState::Complete && over >= EVIDENCE_MIN && over * 4 >= count).then(|| {
            (
                Mismatch::Events,
                format!(
                    "{over} of {count} requests had fewer cached tokens than its events contain"
                ),
            )
        })
    }

    fn unknown(&self) -> Option<(Mismatch, String)> {
        let (count, off) = self.count(|_| true);
        (count >= 2 * EVIDENCE_MIN && off * 2 >= count).then(|| {
            (
                Mismatch::Unknown,
                format!("{off} of {count} predictions differ by more than a block"),
            )
        })
    }

    /// Returns the number of requests of a kind with a report, and of those that differ by more than a block.
    fn count(&self, is_of: impl Fn(&Observation) -> bool) -> (usize, usize) {
        let of = self
            .window
            .iter()
            .filter(|seen| seen.reported_tokens.is_some() && is_of(seen));
        of.fold((0, 0), |(count, off), seen| {
            (count + 1, off + usize::from(seen.is_off()))
        })
    }
}

const fn gcd(mut a: u64, mut b: u64) -> u64 {
    while b > 0 {
        (a, b) = (b, a % b);
    }
    a
}

#[cfg(test)]
mod tests;
