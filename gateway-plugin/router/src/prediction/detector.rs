//! [`Detector`] keeps a sliding window of one worker's predicted and reported cache hits, and diagnoses why they
//! differ. The [corrections](super::correction) are computed from the same window.
//!
//! A diagnosis names the first cause whose symptom is present:
//!
//! 1. Tokenization: the worker reports different prompt lengths.
//! 2. Block size: the reported hits do not match the block size that predictions use.
//! 3. Salt or adapter: only requests with a cache salt or an adapter are mispredicted.
//! 4. Events: the worker has fewer hits than its KV events promise.
//! 5. Not cached: the worker does not reuse the prompts that it was sent. Estimates from text can show only this cause.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;

use covey_prompt::RequestKind;
use serde::{Deserialize, Serialize};
use strum::EnumCount as _;

/// The number of observations at which the window is pruned. This is enough to correct every tenant group.
const WINDOW: usize = 256;
/// The number of recent observations that a diagnosis looks at.
const DIAGNOSED: usize = 64;
/// The number of requests that must show a symptom before its cause is named.
const EVIDENCE_MIN: usize = 4;
/// The number of distinct reported values needed to infer the block size from their greatest common divisor.
const DISTINCT_MIN: usize = 6;
/// The error that block rounding and the chat template can cause in an estimate.
const ESTIMATE_ERROR_TOKENS: u64 = 128;

/// The reason why predicted and reported cache hits differ.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    strum::VariantNames,
    strum::VariantArray,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum Mismatch {
    /// The worker computes different token IDs, because its tokenizer, chat template or template options differ.
    Tokenization,
    /// The worker uses a different block size.
    BlockSize,
    /// Only requests with a cache salt or an adapter differ.
    SaltOrAdapter,
    /// The worker's KV events do not reflect its cache.
    Events,
    /// The worker reuses blocks that its events do not contain.
    Unreported,
    /// The worker does not reuse the prompts that were sent to it, although its cache has room.
    NotCached,
    /// The cause is unknown.
    Unknown,
}

impl Mismatch {
    /// Returns the name used in logs and metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        <Self as strum::VariantNames>::VARIANTS[self as usize]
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
                "predicted hits keep missing although the cache has room: look for a chat template that inserts \
                 changing text such as the time, data-parallel ranks without `data_parallel`, disabled prefix caching, \
                 new weights, or clients that bypass Covey"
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

/// How much of a worker's cache is known from its KV events.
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

/// The predicted and the reported token counts of one finished request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Observation {
    /// The prompt length according to this gateway's tokenizer, or 0 if the prompt was not tokenized.
    pub prompt_tokens: u64,
    /// The prompt length according to the worker, or 0 if it reported none.
    pub reported_prompt_tokens: u64,
    /// The predicted cached tokens, before any [`Correction`](super::Correction).
    pub predicted_tokens: u64,
    /// Whether the prediction is an estimate from text.
    pub is_estimate: bool,
    /// The cached tokens that the worker reported, if any.
    pub reported_tokens: Option<u64>,
    /// The block size that the prediction used, or 0 if the prompt was not tokenized.
    pub block_tokens: u32,
    /// The part of the prediction that KV events have proven.
    pub known_tokens: u64,
    /// See [`MissEvidence::is_cache_full`](crate::MissEvidence::is_cache_full).
    pub is_cache_full: bool,
    /// The tenant's ID.
    pub tenant: u64,
    /// The kind of request.
    pub kind: RequestKind,
}

impl Observation {
    /// Returns the predicted minus the reported cached tokens, or `None` without a report.
    #[must_use]
    pub fn error(&self) -> Option<i64> {
        let predicted = i64::try_from(self.predicted_tokens).unwrap_or(i64::MAX);
        let reported = i64::try_from(self.reported_tokens?).unwrap_or(i64::MAX);
        Some(predicted - reported)
    }

    fn prompt_lengths_differ(&self) -> bool {
        self.has_both_prompt_lengths() && self.reported_prompt_tokens != self.prompt_tokens
    }

    const fn has_both_prompt_lengths(&self) -> bool {
        self.prompt_tokens > 0 && self.reported_prompt_tokens > 0
    }

    /// Returns whether the report is within the precision of an estimate.
    fn is_close(&self) -> bool {
        let error_max = ESTIMATE_ERROR_TOKENS + self.predicted_tokens / 4;
        self.error()
            .is_some_and(|error| error.unsigned_abs() <= error_max)
    }

    /// Returns whether the error exceeds one block. Smaller errors are normal, because a placement can lack the last
    /// block of a response.
    fn is_mispredicted(&self) -> bool {
        self.error()
            .is_some_and(|error| error.unsigned_abs() > u64::from(self.block_tokens))
    }
}

/// How accurate the recent predictions for one worker were, and the likely cause of their errors.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Diagnosis {
    /// The number of requests that were compared.
    #[serde(rename = "compared_requests")]
    pub requests: u64,
    /// The number of requests for which the worker reported cached tokens.
    pub reported: u64,
    /// The number of exact predictions.
    pub exact: u64,
    /// The number of predictions that were off by at most 25 % plus 128 tokens.
    pub close: u64,
    /// The total predicted cached tokens of the requests with a report.
    pub predicted_tokens: u64,
    /// The total reported cached tokens.
    pub reported_tokens: u64,
    /// The number of prompts for which the gateway and the worker counted different lengths.
    pub prompt_counts_differ: u64,
    /// The likely cause, if predictions are systematically wrong.
    pub mismatch: Option<Mismatch>,
    /// A description of the observations that point to the cause.
    pub evidence: String,
}

/// The recent [`Observation`]s of one worker.
#[derive(Clone, Debug, Default)]
pub struct Detector {
    /// Ordered from newest to oldest.
    window: VecDeque<Observation>,
    feed: FeedState,
    /// The block size in the worker's KV events.
    learned_block_tokens: Option<u32>,
    /// Whether the worker has ever reported cached tokens, by kind of request.
    has_reported: [bool; RequestKind::COUNT],
    /// The cached result of [`Self::mismatch`].
    last_mismatch: Option<Mismatch>,
    /// Whether `last_mismatch` has to be recomputed.
    is_changed: bool,
}

impl Detector {
    /// Interprets the cached token count of a response.
    ///
    /// A missing count is ambiguous: engines omit a 0, and some report the count only if the operator enables that. It
    /// is taken as 0 once the worker has reported a count for this kind of request, and as unknown until then.
    pub fn reported(&mut self, kind: RequestKind, cached_tokens: Option<u64>) -> Option<u64> {
        let has_reported = &mut self.has_reported[kind as usize];
        *has_reported |= cached_tokens.is_some();
        has_reported.then_some(cached_tokens.unwrap_or(0))
    }

    /// Adds an observation to the window.
    pub(crate) fn observe(&mut self, mut observation: Observation) {
        observation.reported_tokens = self.reported(observation.kind, observation.reported_tokens);
        self.window.push_front(observation);
        self.is_changed = true;
    }

    /// Shrinks a full window to the latest [`DIAGNOSED`] observations and those that `is_needed` accepts. `is_needed`
    /// is called for every observation, newest first, so it can count them.
    pub(crate) fn prune(&mut self, mut is_needed: impl FnMut(&Observation) -> bool) {
        if self.window.len() < WINDOW {
            return;
        }

        let mut visited = 0;
        self.window.retain(|observation| {
            visited += 1;
            is_needed(observation) || visited <= DIAGNOSED
        });
    }

    /// Returns all observations, newest first.
    pub(crate) fn newest(&self) -> impl Iterator<Item = &Observation> {
        self.window.iter()
    }

    /// Returns the observations that a diagnosis looks at, newest first.
    fn recent(&self) -> impl Iterator<Item = &Observation> {
        self.newest().take(DIAGNOSED)
    }

    /// Records the state of the worker's feed, and its block size if known.
    pub(crate) fn feed(&mut self, state: FeedState, block_tokens: Option<u32>) {
        self.feed = state;
        self.is_changed = true;
        self.learned_block_tokens = block_tokens.or(self.learned_block_tokens);
    }

    /// Returns how much of the worker's cache is known from its KV events.
    #[must_use]
    pub const fn feed_state(&self) -> FeedState {
        self.feed
    }

    /// Discards all observations after the worker has restarted.
    pub fn forget(&mut self) {
        self.window.clear();
        self.last_mismatch = None;
    }

    /// Returns the likely cause of mispredictions, and whether it has changed since the previous call.
    pub(crate) fn mismatch(&mut self) -> (Option<Mismatch>, bool) {
        let previous = self.last_mismatch;
        if std::mem::take(&mut self.is_changed) {
            self.last_mismatch = self.cause().map(|(mismatch, _)| mismatch);
        }
        (self.last_mismatch, self.last_mismatch != previous)
    }

    /// Summarizes the recent observations.
    #[must_use]
    pub fn diagnose(&self) -> Diagnosis {
        let mut diagnosis = Diagnosis::default();
        for observation in self.recent() {
            diagnosis.requests += 1;
            diagnosis.prompt_counts_differ += u64::from(observation.prompt_lengths_differ());

            if let Some(reported_tokens) = observation.reported_tokens {
                diagnosis.reported += 1;
                diagnosis.exact += u64::from(observation.error() == Some(0));
                diagnosis.close += u64::from(observation.is_close());
                diagnosis.predicted_tokens += observation.predicted_tokens;
                diagnosis.reported_tokens += reported_tokens;
            }
        }

        if let Some((mismatch, evidence)) = self.cause() {
            diagnosis.mismatch = Some(mismatch);
            diagnosis.evidence = evidence;
        }
        diagnosis
    }

    /// Returns the first cause whose symptom is present, with a description of the evidence.
    fn cause(&self) -> Option<(Mismatch, String)> {
        self.tokenization()
            .or_else(|| self.block_size())
            .or_else(|| self.salt_or_adapter())
            .or_else(|| self.events())
            .or_else(|| self.not_cached())
            .or_else(|| self.unknown())
    }

    /// Returns the recent observations whose predictions should be exact, because they were not estimated from text.
    fn exact(&self) -> impl Iterator<Item = &Observation> {
        self.recent().filter(|observation| !observation.is_estimate)
    }

    /// Detects that the gateway and the worker count different prompt lengths.
    fn tokenization(&self) -> Option<(Mismatch, String)> {
        let compared = self
            .recent()
            .filter(|observation| observation.has_both_prompt_lengths())
            .count();
        let mut differing = self
            .recent()
            .filter(|observation| observation.prompt_lengths_differ());
        let latest = differing.next()?;
        let count = 1 + differing.count();

        // One prompt in twenty is enough, because a template may be wrong only for requests with tools.
        if count + 1 < EVIDENCE_MIN || count * 20 < compared {
            return None;
        }

        let ours = latest.prompt_tokens;
        let theirs = latest.reported_prompt_tokens;
        let evidence = format!(
            "{count} of {compared} prompts have another length, the latest {theirs} instead of {ours} tokens"
        );
        Some((Mismatch::Tokenization, evidence))
    }

    /// Detects that the worker's block size differs from the one that the latest prediction used.
    fn block_size(&self) -> Option<(Mismatch, String)> {
        let used = self.window.front()?.block_tokens;
        if used == 0 {
            return None;
        }

        let evidence = match self.learned_block_tokens {
            Some(learned) if learned != used => {
                format!("blocks have {learned} tokens in its events and {used} in predictions")
            }
            Some(_) | None => self.reports_contradict_block_size(used)?,
        };
        Some((Mismatch::BlockSize, evidence))
    }

    /// Returns the evidence if the reported hits, which are whole blocks, do not fit a block size of `used` tokens.
    fn reports_contradict_block_size(&self, used: u32) -> Option<String> {
        let hits: Vec<u64> = self
            .recent()
            .filter(|observation| observation.block_tokens == used)
            .filter_map(|observation| observation.reported_tokens)
            .filter(|tokens| *tokens > 0)
            .collect();
        let divisor = hits.iter().copied().fold(0, gcd);

        let unaligned = hits
            .iter()
            .filter(|tokens| !tokens.is_multiple_of(u64::from(used)))
            .count();
        if unaligned >= EVIDENCE_MIN && unaligned * 4 >= hits.len() {
            return Some(format!(
                "{unaligned} of {} reports are not multiples of {used} tokens, but all are multiples of {divisor}",
                hits.len()
            ));
        }

        // If the real block size is a multiple of ours, all hits are aligned, but they share a larger divisor.
        let distinct = hits.iter().collect::<BTreeSet<_>>().len();
        let inexact = self
            .exact()
            .filter(|observation| observation.block_tokens == used)
            .filter_map(Observation::error)
            .filter(|error| *error != 0)
            .count();
        if divisor <= u64::from(used) || distinct < DISTINCT_MIN || inexact < EVIDENCE_MIN {
            return None;
        }

        Some(format!(
            "all reports are multiples of {divisor} tokens, and predictions of {used}"
        ))
    }

    /// Detects that at least half the requests with a salt or an adapter are mispredicted, but hardly any others.
    fn salt_or_adapter(&self) -> Option<(Mismatch, String)> {
        let salted = self.tally(|observation| observation.kind == RequestKind::Salted);
        let plain = self.tally(|observation| observation.kind != RequestKind::Salted);

        let are_salted_wrong = salted.wrong >= EVIDENCE_MIN && salted.wrong * 2 >= salted.total;
        let are_plain_right = plain.total >= EVIDENCE_MIN && plain.wrong * 10 <= plain.total;
        if !are_salted_wrong || !are_plain_right {
            return None;
        }

        let evidence = format!(
            "{} of {} predictions differ with a salt or an adapter, and {} of {} without",
            salted.wrong, salted.total, plain.wrong, plain.total
        );
        Some((Mismatch::SaltOrAdapter, evidence))
    }

    /// Detects that at least a quarter of the predictions are too high although the feed is complete.
    fn events(&self) -> Option<(Mismatch, String)> {
        let mut total = 0;
        let mut too_high = 0;
        for error in self.exact().filter_map(Observation::error) {
            total += 1;
            too_high += usize::from(error > 0);
        }

        if self.feed != FeedState::Complete || too_high < EVIDENCE_MIN || too_high * 4 < total {
            return None;
        }

        let evidence = format!(
            "{too_high} of {total} requests had fewer cached tokens than its events contain"
        );
        Some((Mismatch::Events, evidence))
    }

    /// Detects that most of the predicted tokens were not cached, although the cache had room. Tokens count rather than
    /// requests, because new conversations can keep hitting a system prompt while every history is lost.
    fn not_cached(&self) -> Option<(Mismatch, String)> {
        let predicted_hits = self
            .recent()
            .filter(|observation| observation.predicted_tokens > ESTIMATE_ERROR_TOKENS)
            .filter(|observation| !observation.is_cache_full)
            .filter_map(|observation| {
                Some((observation.predicted_tokens, observation.reported_tokens?))
            });

        let mut misses = 0;
        let mut predicted_tokens = 0;
        let mut confirmed_tokens = 0;
        for (predicted, reported) in predicted_hits {
            misses += usize::from(reported < predicted / 2);
            predicted_tokens += predicted;
            confirmed_tokens += reported.min(predicted);
        }
        if misses < EVIDENCE_MIN || confirmed_tokens >= predicted_tokens / 2 {
            return None;
        }

        let evidence = format!(
            "{misses} predicted hits missed, and only {confirmed_tokens} of {predicted_tokens} predicted tokens were cached"
        );
        Some((Mismatch::NotCached, evidence))
    }

    /// Detects that at least half of all requests are mispredicted, for whatever reason.
    fn unknown(&self) -> Option<(Mismatch, String)> {
        let Tally { total, wrong } = self.tally(|_| true);
        if total < 2 * EVIDENCE_MIN || wrong * 2 < total {
            return None;
        }

        let evidence = format!("{wrong} of {total} predictions differ by more than a block");
        Some((Mismatch::Unknown, evidence))
    }

    /// Counts the recent predictions that should be exact, have a report, and satisfy `is_included`.
    fn tally(&self, is_included: impl Fn(&Observation) -> bool) -> Tally {
        let mut tally = Tally::default();
        for observation in self.exact() {
            if observation.reported_tokens.is_some() && is_included(observation) {
                tally.total += 1;
                tally.wrong += usize::from(observation.is_mispredicted());
            }
        }
        tally
    }
}

/// A number of predictions, and how many of them were off by more than a block.
#[derive(Default)]
struct Tally {
    total: usize,
    wrong: usize,
}

/// Returns the greatest common divisor, by Euclid's algorithm.
const fn gcd(mut a: u64, mut b: u64) -> u64 {
    while b > 0 {
        (a, b) = (b, a % b);
    }
    a
}

#[cfg(test)]
mod tests;
