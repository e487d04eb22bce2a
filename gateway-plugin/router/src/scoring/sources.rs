//! [`Sources`]: what placements, pending prompts and KV events say about one prompt, and how they are combined.
//!
//! Upholds I13: events overrule placements only after the self-check, and only at workers whose feed is exact and
//! current. Everywhere else, the best of the three counts, so wrong tokens cost nothing.

use covey_crdt::change::Coverage;
use covey_prompt::{Prompt, PromptLength};

use super::decision::Prediction;
use super::pending::PendingPrompts;
use crate::index::{IndexSnapshot, Overlap, Reuse, ReuseLookup, ReuseSettings, Step};
use crate::prediction::Correction;
use crate::workers::{Pool, WorkerNo};

/// Number of compared workers that have the most of the prompt. It results from simulations (`docs/policy.md`).
pub(crate) const HOLDERS: usize = 2;
/// Error of an estimate from text, as a part of it and in tokens. Within it, the exact number of events is used.
const ESTIMATE_ERROR_SHARE: f64 = 0.125;
const ESTIMATE_ERROR_TOKENS: u64 = 128;

/// Most workers that have the blocks of a single conversation.
const CONVERSATION_HOLDERS_MAX: u32 = 3;

/// The results of the lookups of one prompt.
#[derive(Debug)]
pub(crate) struct Lookups<'a> {
    placed: Overlap,
    pending: Overlap,
    /// `None` if the engine's tokens are unknown.
    stored: Option<ReuseLookup<'a>>,
}

impl<'a> Lookups<'a> {
    /// Looks a prompt up in the index, and in the pending prompts of this gateway. Those of other gateways have no
    /// incarnation, so they do not count at workers that have just restarted.
    pub(crate) fn new(
        prompt: &Prompt,
        reading: &'a IndexSnapshot,
        settings: &ReuseSettings,
        own: &PendingPrompts,
        has_restarted: impl Fn(WorkerNo) -> bool,
    ) -> Self {
        let key = &prompt.key;
        let stored = prompt
            .engine_key()
            .map(|key| reading.reuse(key.keyspace(), key.chain(), key.length().units(), settings));
        let pending = own.lock().lookup(key.chain(), reading, has_restarted);
        Self {
            placed: reading.lookup_in(Coverage::Placed, key.keyspace(), key.chain()),
            pending,
            stored,
        }
    }

    /// Finds the best holders among the eligible workers that have several groups or tiers.
    pub(crate) fn find_holders(&mut self, is_eligible: impl Fn(WorkerNo) -> bool, random: u64) {
        if let Some(stored) = &mut self.stored {
            stored.find_holders(HOLDERS, is_eligible, random);
        }
    }

    /// Returns the workers with the longest placed prefix.
    pub(crate) fn deepest_placed(&self) -> Option<&Step> {
        self.placed.steps().first()
    }

    /// Returns whether workers that are removed or have no record also have blocks.
    pub(crate) fn is_partly_hidden(&self) -> bool {
        let stored = self.stored.as_ref().map(ReuseLookup::holders);
        self.placed.is_partly_hidden() || stored.is_some_and(Overlap::is_partly_hidden)
    }
}

/// The holders of a prompt by one source, deepest first.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Source<'a> {
    pub(crate) steps: &'a [Step],
    /// Converts the blocks of the steps to tokens.
    pub(crate) length: PromptLength,
}

impl Source<'_> {
    fn tokens_at(&self, worker: WorkerNo) -> u64 {
        let step = self.steps.iter().find(|step| step.contains(worker));
        step.map_or(0, |step| self.length.reusable_tokens(step.depth))
    }

    /// Returns the blocks of the prompt that so many workers have that they are a shared prefix, and not one
    /// conversation.
    pub(crate) fn shared_blocks(&self) -> usize {
        let mut holders = 0;
        let shared = self.steps.iter().find(|step| {
            holders += step.len();
            holders > CONVERSATION_HOLDERS_MAX
        });
        shared.map_or(0, |step| step.depth as usize)
    }

    /// Returns the number of workers that have at least these tokens.
    pub(crate) fn holders_of(&self, tokens: u64) -> u32 {
        let steps = self
            .steps
            .iter()
            .take_while(|step| self.length.reusable_tokens(step.depth) >= tokens);
        steps.map(Step::len).sum()
    }

    /// Returns the tokens of the deepest holders.
    pub(crate) fn deepest_tokens(&self) -> u64 {
        self.steps
            .first()
            .map_or(0, |step| self.length.reusable_tokens(step.depth))
    }
}

/// How far the sources are believed at one worker.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Trust {
    /// Whether the kind of request has passed the self-check, and the worker's feed is exact and current.
    pub(crate) events_overrule: bool,
    pub(crate) correction: Correction,
}

/// The holders of a prompt by all sources.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sources<'a> {
    pub(crate) placed: Source<'a>,
    pub(crate) pending: Source<'a>,
    pub(crate) stored: Source<'a>,
    reuse: Option<&'a ReuseLookup<'a>>,
    /// Those of the length, which each compared worker needs.
    tokens: u64,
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

    /// Returns the sources of a prompt. `is_checked` states that its kind has passed the self-check.
    pub(crate) fn new(
        prompt: &Prompt,
        lookups: Option<&'a Lookups<'a>>,
        pool: &Pool,
        is_checked: bool,
    ) -> Self {
        let length = prompt.key.length();
        // A wrong template can also give a wrong number of tokens.
        let length = match prompt.token_count().filter(|_| is_checked) {
            Some(tokens) => length.with_tokens(tokens),
            None if prompt.is_text() => {
                length.with_density(pool.state.density.mean(), prompt.media_bytes)
            }
            None => length,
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

    /// Returns the tokens of the prompt.
    pub(crate) const fn tokens(&self) -> u64 {
        self.tokens
    }

    pub(crate) const fn all(&self) -> [Source<'a>; 3] {
        [self.placed, self.stored, self.pending]
    }

    /// Combines the sources for one worker.
    pub(crate) fn at(&self, worker: WorkerNo, trust: Trust) -> Prediction {
        let [placed, pending] = [self.placed, self.pending].map(|source| source.tokens_at(worker));
        let reuse = self
            .reuse
            .map_or_else(Reuse::default, |it| it.for_worker(worker));
        let stored = reuse.tokens;
        let events_overrule = trust.events_overrule && reuse.unknown.is_none();
        let is_text = self.length().is_text();
        let (settled, error) = match (events_overrule, is_text) {
            (true, true) => (stored, estimate_error(pending)),
            (true, false) => (stored, 0),
            (false, _) => (placed.max(stored), 0),
        };
        let is_pending = pending > settled + error;
        let claimed = if is_pending { pending } else { settled };
        // Events of another length can exceed the estimate of the whole prompt.
        let claimed = claimed.min(self.tokens - 1);
        // If another worker has more by its events, the tokens are right that far, and this one has evicted them.
        let is_evicted = stored < self.stored.deepest_tokens();
        let doubted = claimed.max(if is_evicted { 0 } else { placed });
        // A window or a recurrent state is kept where prompts branch. So the worker that has the rest of the prefix
        // misses once more, while any other worker would miss twice.
        let branched = if reuse.limited_by.is_some() && !is_evicted {
            reuse.prefix_tokens.min(placed)
        } else {
            0
        };
        // Reports correct only what events do not show.
        let known = if events_overrule {
            claimed
        } else {
            stored.min(claimed)
        };
        let estimated = claimed - known;
        // Loading from other tiers is work, too. Unproven events must not lower what placements promise (I13).
        let saved = match (is_pending, events_overrule) {
            (true, _) => claimed,
            (false, true) => reuse.saved_tokens,
            (false, false) => reuse.saved_tokens.max(placed),
        };
        let believed = known + trust.correction.scored(estimated);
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
            scored_tokens: believed
                .min(saved)
                .max(branched)
                .max(share(doubted, self.doubted_share)),
        }
    }
}

/// Returns the error of a number of tokens that is estimated from text.
fn estimate_error(tokens: u64) -> u64 {
    share(tokens, ESTIMATE_ERROR_SHARE) + ESTIMATE_ERROR_TOKENS
}

fn share(tokens: u64, share: f64) -> u64 {
    (tokens as f64 * share) as u64
}
