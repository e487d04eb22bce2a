//! [`Sources`] predicts a prompt's cache hit at each worker by combining three sources of coverage:
//!
//! - *Placed*: prompts that the worker has accepted. It may have evicted them since.
//! - *Pending*: prompts that are in flight to the worker, and will be cached soon.
//! - *Stored*: blocks that the worker's KV events report. Looking them up requires the engine's exact tokens.
//!
//! Upholds I13: events overrule placements only after the self-check has passed, and only at workers whose feed is
//! exact and current. Everywhere else, the longest of the three prefixes counts, so wrong tokenization costs nothing.

use covey_crdt::change::Coverage;
use covey_prompt::{Prompt, PromptLength};

use super::decision::Prediction;
use super::pending::PendingPrompts;
use crate::config::ReuseSettings;
use crate::index::{IndexSnapshot, Overlap, Reuse, ReuseLookup, Step};
use crate::prediction::Correction;
use crate::workers::{Pool, WorkerNo};

/// How many of the workers with the longest cached prefix are compared. Chosen by simulation.
pub(crate) const HOLDERS: usize = 2;
/// The relative error of a token count that is estimated from text.
const ESTIMATE_ERROR_SHARE: f64 = 0.125;
/// The absolute error that is added to [`ESTIMATE_ERROR_SHARE`].
const ESTIMATE_ERROR_TOKENS: u64 = 128;

/// A prefix that more workers have cached is assumed to be shared by several conversations.
const CONVERSATION_HOLDERS_MAX: u32 = 3;

/// The results of looking up one prompt in each source. [`Sources`] borrows from them.
#[derive(Debug)]
pub(crate) struct Lookups<'a> {
    placed: Overlap,
    pending: Overlap,
    /// `None` if the engine's tokens are unknown.
    stored: Option<ReuseLookup<'a>>,
}

impl<'a> Lookups<'a> {
    /// Looks up a prompt in the index and in this gateway's pending prompts.
    ///
    /// Peers announce pending prompts without an incarnation, so theirs are ignored at workers that have just
    /// restarted or cleared their cache.
    pub(crate) fn new(
        prompt: &Prompt,
        index: &'a IndexSnapshot,
        settings: &ReuseSettings,
        own: &PendingPrompts,
        has_lost_cache: impl Fn(WorkerNo) -> bool,
    ) -> Self {
        let key = &prompt.key;
        let stored = prompt
            .engine_key()
            .map(|key| index.reuse(key.keyspace(), key.chain(), key.length().units(), settings));
        let pending = own.lock().lookup(key.chain(), index, has_lost_cache);

        Self {
            placed: index.lookup_in(Coverage::Placed, key.keyspace(), key.chain()),
            pending,
            stored,
        }
    }

    /// Finds the best holders among the eligible workers whose caches have several attention groups or memory tiers.
    pub(crate) fn find_holders(&mut self, is_eligible: impl Fn(WorkerNo) -> bool, random: u64) {
        if let Some(stored) = &mut self.stored {
            stored.find_holders(HOLDERS, is_eligible, random);
        }
    }

    /// Returns the workers with the longest placed prefix.
    pub(crate) fn deepest_placed(&self) -> Option<&Step> {
        self.placed.steps().first()
    }

    /// Returns whether the lookups left out holders that have been removed or have no record.
    pub(crate) fn is_partly_hidden(&self) -> bool {
        let stored = self.stored.as_ref().map(ReuseLookup::holders);
        self.placed.is_partly_hidden() || stored.is_some_and(Overlap::is_partly_hidden)
    }
}

/// The workers that have a prefix of the prompt according to one source.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Source<'a> {
    /// The workers grouped by prefix length, longest first.
    pub(crate) steps: &'a [Step],
    /// Converts the steps' depths from blocks to tokens.
    pub(crate) length: PromptLength,
}

impl Source<'_> {
    /// Returns the length of the prefix that `worker` has.
    fn tokens_at(&self, worker: WorkerNo) -> u64 {
        let step = self.steps.iter().find(|step| step.contains(worker));
        step.map_or(0, |step| self.length.reusable_tokens(step.depth))
    }

    /// Returns the length of the longest prefix that is on too many workers to belong to a single conversation.
    pub(crate) fn shared_blocks(&self) -> usize {
        let mut holders = 0;
        for step in self.steps {
            holders += step.len();
            if holders > CONVERSATION_HOLDERS_MAX {
                return step.depth as usize;
            }
        }
        0
    }

    /// Returns the number of workers whose prefix is at least `tokens` long.
    pub(crate) fn holders_of(&self, tokens: u64) -> u32 {
        self.steps
            .iter()
            .take_while(|step| self.length.reusable_tokens(step.depth) >= tokens)
            .map(Step::len)
            .sum()
    }

    /// Returns the length of the longest prefix that any worker has.
    pub(crate) fn deepest_tokens(&self) -> u64 {
        self.steps
            .first()
            .map_or(0, |step| self.length.reusable_tokens(step.depth))
    }
}

/// How far the sources can be trusted for one worker.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Trust {
    /// Whether the kind of request has passed the self-check, and the worker's feed is exact and current.
    pub(crate) events_overrule: bool,
    /// Lowers the part of a prediction that KV events do not prove.
    pub(crate) correction: Correction,
}

/// The workers that have a prefix of the prompt, according to each of the three sources.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sources<'a> {
    pub(crate) placed: Source<'a>,
    pub(crate) pending: Source<'a>,
    pub(crate) stored: Source<'a>,
    /// The lookup behind `stored`, which applies the engine's reuse rules to each worker.
    reuse: Option<&'a ReuseLookup<'a>>,
    /// The prompt length. It is computed once, because every compared worker needs it.
    tokens: u64,
    /// The fraction of a contradicted cache hit that still counts in the score.
    doubted_share: f64,
}

impl<'a> Sources<'a> {
    /// Returns the sources of a prompt without holders.
    pub(crate) fn empty(length: PromptLength) -> Self {
        let none = Source { steps: &[], length };
        Self {
            placed: none,
            pending: none,
            stored: none,
            reuse: None,
            tokens: length.tokens(),
            doubted_share: 0.0,
        }
    }

    /// Returns the sources of a prompt. `is_checked` says whether its kind of request has passed the self-check.
    pub(crate) fn new(
        prompt: &Prompt,
        lookups: Option<&'a Lookups<'a>>,
        pool: &Pool,
        is_checked: bool,
    ) -> Self {
        let length = prompt.key.length();
        // The tokenizer's count is used only after the self-check, because a wrong template gives a wrong count.
        let length = if is_checked && let Some(tokens) = prompt.token_count() {
            length.with_tokens(tokens)
        } else if prompt.is_text() {
            length.with_density(pool.state.density.mean(), prompt.media_bytes)
        } else {
            length
        };

        let mut sources = Self {
            doubted_share: pool.tuning.doubted_share,
            ..Self::empty(length)
        };
        if let Some(lookups) = lookups {
            sources.placed.steps = lookups.placed.steps();
            sources.pending.steps = lookups.pending.steps();
            sources.reuse = lookups.stored.as_ref();
            sources.stored = Source {
                steps: sources.reuse.map_or(&[], |reuse| reuse.holders().steps()),
                length: prompt.engine_key().map_or(length, |key| key.length()),
            };
        }
        sources
    }

    /// Returns the length of the prompt.
    pub(crate) const fn length(&self) -> PromptLength {
        self.placed.length
    }

    /// Returns the prompt length in tokens.
    pub(crate) const fn tokens(&self) -> u64 {
        self.tokens
    }

    /// Returns the sources in the order in which their holders are compared.
    pub(crate) const fn all(&self) -> [Source<'a>; 3] {
        [self.placed, self.stored, self.pending]
    }

    /// Predicts the cache hit at one worker. [`Prediction`] defines the intermediate values.
    pub(crate) fn at(&self, worker: WorkerNo, trust: Trust) -> Prediction {
        let placed = self.placed.tokens_at(worker);
        let pending = self.pending.tokens_at(worker);
        let reuse = self
            .reuse
            .map_or_else(Reuse::default, |lookup| lookup.for_worker(worker));
        let stored = reuse.tokens;

        let events_overrule = trust.events_overrule && reuse.unknown.is_none();
        let settled = if events_overrule {
            stored
        } else {
            placed.max(stored)
        };

        // An estimate from text replaces the exact count from events only if it is clearly larger.
        let is_text = self.length().is_text();
        let margin = if events_overrule && is_text {
            estimate_error(pending)
        } else {
            0
        };
        let is_pending = pending > settled + margin;
        let claimed = if is_pending { pending } else { settled };
        // Events count real tokens, so they can exceed the estimated length of the whole prompt.
        let claimed = claimed.min(self.tokens - 1);

        // Usage reports correct only the part that events do not prove.
        let known = if events_overrule {
            claimed
        } else {
            stored.min(claimed)
        };
        let estimated = claimed - known;
        let believed = known + trust.correction.scored(estimated);

        // Loading from a slower tier saves less work. Unproven events must not lower what placements promise (I13).
        let saved = if is_pending {
            claimed
        } else if events_overrule {
            reuse.saved_tokens
        } else {
            reuse.saved_tokens.max(placed)
        };
        let scored_tokens_min = self.scored_tokens_min(placed, claimed, &reuse);

        Prediction {
            placed_tokens: placed,
            pending_tokens: pending,
            stored: reuse,
            events_overrule,
            is_estimate: is_text && (is_pending || !events_overrule),
            settled_tokens: settled.min(claimed),
            claimed_tokens: claimed,
            known_tokens: known,
            tokens: known + trust.correction.expected(estimated),
            scored_tokens: believed.min(saved).max(scored_tokens_min),
        }
    }

    /// Returns the credit that a worker keeps in the score even if events or usage reports contradict its placements.
    fn scored_tokens_min(&self, placed: u64, claimed: u64, reuse: &Reuse) -> u64 {
        // If another worker's events match more of the prompt, the tokenization is right, and this worker has really
        // evicted the blocks. Otherwise, the contradiction may be the gateway's error.
        let is_evicted = reuse.tokens < self.stored.deepest_tokens();
        if is_evicted {
            return share(claimed, self.doubted_share);
        }

        let doubted = share(claimed.max(placed), self.doubted_share);
        if reuse.limited_by.is_none() {
            return doubted;
        }

        // Engines keep a sliding window or recurrent state where prompts branch. A worker that lacks only that state
        // misses once more, whereas any other worker would miss twice.
        doubted.max(reuse.prefix_tokens.min(placed))
    }
}

/// Returns the error margin of a token count that is estimated from text.
fn estimate_error(tokens: u64) -> u64 {
    share(tokens, ESTIMATE_ERROR_SHARE) + ESTIMATE_ERROR_TOKENS
}

fn share(tokens: u64, share: f64) -> u64 {
    (tokens as f64 * share) as u64
}
