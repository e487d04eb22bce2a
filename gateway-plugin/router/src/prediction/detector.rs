//! [`Detector`]: the one window of a worker's predicted and reported cached tokens. The [corrections](super::correction)
//! are computed from it after each response, and the cause of differences on request.
//!
//! The first cause that fits is named: different lengths of prompts (tokenization), reports that are not multiples of
//! the block size, differences of requests with salts or adapters only, and blocks that the worker does not reuse.
//! Estimates from text can only show the last cause.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;

use covey_prompt::RequestKind;
use serde::{Deserialize, Serialize};
use strum::EnumCount as _;

/// Number of kept requests, enough to correct each group of clients, and of those that a diagnosis compares.
const WINDOW: usize = 256;
const DIAGNOSED: usize = 64;
/// Minimum number of requests that show a cause.
const EVIDENCE_MIN: usize = 4;
/// Minimum number of different reports for deriving the block size from their greatest common divisor.
const DISTINCT_MIN: usize = 6;
/// Error of an estimate that results from the sizes of blocks and from the template, in tokens.
const ESTIMATE_ERROR_TOKENS: u64 = 128;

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
    /// The events of the worker do not show its cache.
    Events,
    /// The worker reuses blocks that its events do not contain.
    Unreported,
    /// The worker does not reuse the prompts that were sent to it.
    NotCached,
    /// The cause is unknown.
    Unknown,
}

impl Mismatch {
    /// All causes.
    pub const ALL: [Self; 7] = [
        Self::Tokenization,
        Self::BlockSize,
        Self::SaltOrAdapter,
        Self::Events,
        Self::Unreported,
        Self::NotCached,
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
            Self::Unreported => "unreported",
            Self::NotCached => "not_cached",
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
                "the events of the worker do not show its cache: check whether prefix caching is enabled, whether its \
                 model has hybrid attention, and whether the endpoint of the events belongs to this engine"
            }
            Self::Unreported => {
                "the worker reuses blocks that its events do not contain: check whether it offloads blocks to host \
                 memory, and whether its events arrive late (/feeds on the admin port)"
            }
            Self::NotCached => {
                "the worker has lost the prompts that were sent to it: check whether prefix caching and the report of \
                 cached tokens are enabled, whether its weights were replaced, and whether other clients fill its cache"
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
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Observation {
    /// Length of the prompt in the engine's tokens, as computed by this gateway; 0 if they are unknown.
    pub prompt_tokens: u64,
    /// Length of the prompt that the worker reports; 0 if it reports none.
    pub reported_prompt_tokens: u64,
    /// Predicted cached tokens, before the correction by earlier reports.
    pub predicted_tokens: u64,
    /// Whether the prediction is an estimate from text.
    pub is_estimate: bool,
    /// Reported cached tokens; `None` if the worker reports none.
    pub reported_tokens: Option<u64>,
    /// Number of tokens in a block; 0 if the engine's tokens are unknown.
    pub block_tokens: u32,
    /// The part of the prediction that events have shown.
    pub known_tokens: u64,
    /// ID of the client.
    pub tenant: u64,
    /// Class of the request.
    pub kind: RequestKind,
}

impl Observation {
    /// Returns the difference between predicted and reported tokens; `None` without a report.
    #[must_use]
    pub fn error(&self) -> Option<i64> {
        let signed = |tokens: u64| i64::try_from(tokens).unwrap_or(i64::MAX);
        Some(signed(self.predicted_tokens) - signed(self.reported_tokens?))
    }

    fn counts_differ(&self) -> bool {
        self.has_counts() && self.reported_prompt_tokens != self.prompt_tokens
    }

    const fn has_counts(&self) -> bool {
        self.prompt_tokens > 0 && self.reported_prompt_tokens > 0
    }

    /// Returns whether the report is within the precision of an estimate.
    fn is_close(&self) -> bool {
        let error_max = ESTIMATE_ERROR_TOKENS + self.predicted_tokens / 4;
        self.error()
            .is_some_and(|error| error.unsigned_abs() <= error_max)
    }

    /// Returns whether the difference exceeds a block. Placements can miss the last block of a response.
    fn is_off(&self) -> bool {
        self.error()
            .is_some_and(|error| error.unsigned_abs() > u64::from(self.block_tokens))
    }
}

/// Result for a worker.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Diagnosis {
    /// Number of compared requests.
    #[serde(rename = "compared_requests")]
    pub requests: u64,
    /// Number of requests with a report of cached tokens.
    pub reported: u64,
    /// Number of correct predictions.
    pub exact: u64,
    /// Number of predictions that differ by at most a quarter and two blocks of text.
    pub close: u64,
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
    /// Whether the worker has ever reported cached tokens, by kind of request.
    reports: [bool; RequestKind::COUNT],
    /// The last cause that was named, and whether anything has changed since.
    named: Option<Mismatch>,
    is_changed: bool,
}

impl Detector {
    /// Returns the cached tokens that a response means. Engines omit the field if the number is 0, and some APIs
    /// contain it only if the operator has enabled it.
    pub fn reported(&mut self, kind: RequestKind, cached_tokens: Option<u64>) -> Option<u64> {
        let reports = &mut self.reports[kind as usize];
        *reports |= cached_tokens.is_some();
        cached_tokens.or(reports.then_some(0))
    }

    /// Adds a request.
    pub(crate) fn observe(&mut self, mut seen: Observation) {
        seen.reported_tokens = self.reported(seen.kind, seen.reported_tokens);
        self.window.push_front(seen);
        self.is_changed = true;
    }

    /// Makes room in a full window. It keeps the recent requests, and those that `is_needed`, newest first, selects.
    pub(crate) fn prune(&mut self, mut is_needed: impl FnMut(&Observation) -> bool) {
        if self.window.len() >= WINDOW {
            let mut ages = 0..;
            self.window
                .retain(|seen| is_needed(seen) | (ages.next() < Some(DIAGNOSED)));
        }
    }

    /// Returns all kept requests, the newest first.
    pub(crate) fn newest(&self) -> impl Iterator<Item = &Observation> {
        self.window.iter()
    }

    fn recent(&self) -> impl Iterator<Item = &Observation> {
        self.newest().take(DIAGNOSED)
    }

    /// Sets the knowledge from the worker's events, and their block size.
    pub(crate) fn feed(&mut self, state: FeedState, block_tokens: Option<u32>) {
        (self.feed, self.is_changed) = (state, true);
        self.learned_block_tokens = block_tokens.or(self.learned_block_tokens);
    }

    /// Returns the knowledge from the worker's events.
    #[must_use]
    pub const fn feed_state(&self) -> FeedState {
        self.feed
    }

    /// Removes all requests, because the worker has restarted.
    pub fn forget(&mut self) {
        self.window.clear();
        self.named = None;
    }

    /// Returns the cause of differences, and whether the previous call returned another one.
    pub(crate) fn mismatch(&mut self) -> (Option<Mismatch>, bool) {
        let before = self.named;
        if std::mem::take(&mut self.is_changed) {
            self.named = self.cause().map(|(mismatch, _)| mismatch);
        }
        (self.named, self.named != before)
    }

    /// Returns the result for the last requests.
    #[must_use]
    pub fn diagnose(&self) -> Diagnosis {
        let reporting = || self.recent().filter(|seen| seen.reported_tokens.is_some());
        let reported = |seen: &Observation| seen.reported_tokens.unwrap_or_default();
        let mut diagnosis = Diagnosis {
            requests: self.recent().count() as u64,
            reported: reporting().count() as u64,
            exact: reporting().filter(|seen| seen.error() == Some(0)).count() as u64,
            close: reporting().filter(|seen| seen.is_close()).count() as u64,
            predicted_tokens: reporting().map(|seen| seen.predicted_tokens).sum(),
            reported_tokens: reporting().map(reported).sum(),
            prompt_counts_differ: self.recent().filter(|seen| seen.counts_differ()).count() as u64,
            ..Diagnosis::default()
        };
        if let Some((mismatch, evidence)) = self.cause() {
            diagnosis.mismatch = Some(mismatch);
            diagnosis.evidence = evidence;
        }
        diagnosis
    }

    fn cause(&self) -> Option<(Mismatch, String)> {
        self.tokenization()
            .or_else(|| self.block_size())
            .or_else(|| self.salt_or_adapter())
            .or_else(|| self.events())
            .or_else(|| self.not_cached())
            .or_else(|| self.unknown())
    }

    /// Returns the requests whose predictions should be exact.
    fn exact(&self) -> impl Iterator<Item = &Observation> {
        self.recent().filter(|seen| !seen.is_estimate)
    }

    fn tokenization(&self) -> Option<(Mismatch, String)> {
        let counted = self.recent().filter(|seen| seen.has_counts()).count();
        let mut differ = self.recent().filter(|seen| seen.counts_differ());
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
        let used = Some(self.window.front()?.block_tokens).filter(|used| *used > 0)?;
        if let Some(learned) = self.learned_block_tokens.filter(|learned| *learned != used) {
            let of =
                format!("blocks have {learned} tokens in its events and {used} in predictions");
            return Some((Mismatch::BlockSize, of));
        }
        let same = || self.recent().filter(|seen| seen.block_tokens == used);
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
            .filter(|seen| !seen.is_estimate && seen.error().is_some_and(|error| error != 0))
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
        let (scoped, scoped_off) = self.count(|seen| seen.kind == RequestKind::Salted);
        let (plain, plain_off) = self.count(|seen| seen.kind != RequestKind::Salted);
        let is_scope = scoped_off >= EVIDENCE_MIN && scoped_off * 2 >= scoped;
        (is_scope && plain >= EVIDENCE_MIN && plain_off * 10 <= plain).then(|| {
            let of = format!(
                "{scoped_off} of {scoped} predictions differ with a salt or an adapter, and {plain_off} of {plain} without"
            );
            (Mismatch::SaltOrAdapter, of)
        })
    }

    fn events(&self) -> Option<(Mismatch, String)> {
        let errors = self.exact().filter_map(Observation::error);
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

    fn not_cached(&self) -> Option<(Mismatch, String)> {
        let reports = self.recent().filter_map(|seen| {
            let is_large = seen.predicted_tokens > ESTIMATE_ERROR_TOKENS;
            Some((seen.predicted_tokens, seen.reported_tokens?)).filter(|_| is_large)
        });
        let is_miss = |(predicted, reported): &(u64, u64)| *reported < predicted / 2;
        let count = reports.take_while(is_miss).count();
        (count >= EVIDENCE_MIN).then(|| {
            let of =
                format!("the last {count} predicted hits had less than half of the cached tokens");
            (Mismatch::NotCached, of)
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
            .exact()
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
