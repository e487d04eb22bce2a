//! Converts a finished request into [`Counts`]: its outcome, its latency breakdown, and its cache hits and misses.

use std::time::Duration;

use covey_router::{Candidate, Decision, MissesByCause, Slo, Wait, micros};

use super::clients::Familiarity;
use crate::results::counts::{Counts, fraction};
use crate::results::errors::FailureClass;

/// Caps a request's token counts, so that a worker that reports absurd numbers cannot saturate the totals.
const TOKENS_MAX: u64 = 1 << 30;
/// A client that disconnects after this long without a token has given up rather than cancelled. The value is a 2 s
/// client timeout, minus an allowance for the network.
const ABANDONED_AFTER: Duration = Duration::from_millis(1_900);
/// A client that disconnects within this time after the first token has seen enough, as when an editor drops a
/// suggestion.
const DISMISSED_WITHIN: Duration = Duration::from_millis(1_500);
/// A cache is thrashing if it evicts a conversation during a pause shorter than this.
const BRIEF_PAUSE: Duration = Duration::from_secs(60);
/// Smaller evictions do not count as thrashing, because rounding to blocks could explain them.
const THRASHED_TOKENS_MIN: u64 = 1_024;

/// How a request ended, from the client's point of view.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RequestOutcome<'a> {
    /// The client received a complete response.
    #[default]
    Completed,
    /// A worker or the gateway failed with this error code.
    Broken(&'a str),
    /// Load shedding rejected the request with this error code.
    Shed(&'a str),
    /// The client disconnected.
    Disconnected,
    /// The tenant exceeded a rate limit or quota.
    RateLimited,
    /// The request was answered with this 3xx or 4xx error.
    Invalid(&'a str),
    /// The gateway or a worker rejected the request because it exceeds the context length.
    ContextOverflow,
    /// The response was successful, but had no output.
    Empty,
}

impl<'a> RequestOutcome<'a> {
    /// Describes what went wrong, or returns `None` for a complete response.
    #[must_use]
    pub const fn error(self) -> Option<&'a str> {
        match self {
            Self::Completed => None,
            Self::Broken(error) | Self::Shed(error) | Self::Invalid(error) => Some(error),
            Self::Disconnected => Some("the client disconnected"),
            Self::RateLimited => Some("429 key_limit"),
            Self::ContextOverflow => Some("400 context_length_exceeded"),
            Self::Empty => Some("empty response"),
        }
    }
}

/// A finished request. All durations are measured from its arrival.
#[derive(Clone, Copy, Debug, Default)]
pub struct FinishedRequest<'a> {
    /// The routing decision that selected the worker that prefilled the prompt.
    pub decision: Option<&'a Decision>,
    /// The tenant's name, or `None` if no API keys are configured.
    pub tenant: Option<&'a str>,
    /// The SLO of the requested model.
    pub slo: Slo,
    /// How the request ended.
    pub outcome: RequestOutcome<'a>,
    /// Decides whether a 4xx status or an empty answer counts as a failure.
    pub familiarity: Familiarity,
    /// The time spent in the gateway's queue.
    pub queue_time: Duration,
    /// The time to first token (TTFT). Only streaming responses have one.
    pub first_token: Option<Duration>,
    /// The end-to-end duration.
    pub duration: Duration,
    /// The prompt length.
    pub prompt_tokens: Option<u64>,
    /// How many prompt tokens the worker reported as cached.
    pub cached_tokens: Option<u64>,
    /// The response length.
    pub output_tokens: Option<u64>,
    /// The fraction of the prompt that repeats earlier prompts, but only after a difference that defeats the prefix
    /// cache. `None` if this request was not sampled.
    pub repeated_fraction: Option<f64>,
}

impl FinishedRequest<'_> {
    /// Returns this request's contribution to the totals.
    pub(super) fn counts(&self) -> Counts {
        let mut counts = Counts {
            requests: 1,
            ..Counts::default()
        };
        if let Some(class) = self.count_outcome(&mut counts)
            && let Some(error) = self.outcome.error()
        {
            counts.errors.record(class, error, 1);
        }

        // An invalid request says nothing about latency or load, and its client decides how long the upload takes.
        if counts.client_errors > 0 {
            return counts;
        }
        counts.remote = u64::from(self.decision.is_some_and(|decision| decision.is_remote));
        self.count_latency(&mut counts);
        self.count_prompt(&mut counts);
        if counts.slow > 0 {
            counts.unavoidable_misses = u64::from(self.is_too_slow_without_load(&counts));
        }

        // In shadow mode, Covey only predicts the cache hits that its choice of worker would have achieved.
        if let Some(decision) = self.decision
            && let Some(shadow) = &decision.shadow
        {
            counts.shadow_prompt_tokens = decision.prompt_tokens;
            counts.shadow_selected_tokens = shadow.selected_tokens;
            counts.shadow_covey_tokens = shadow.predicted_tokens;
        }
        counts
    }

    /// Sets the counter for the request's outcome, and returns how the request has failed.
    fn count_outcome(&self, counts: &mut Counts) -> Option<FailureClass> {
        let doubtful = match self.familiarity {
            Familiarity::KnownClient => Some(FailureClass::Refused),
            Familiarity::KnownSource => Some(FailureClass::Unfamiliar),
            Familiarity::Stranger => None,
        };
        let (counter, class) = match self.outcome {
            RequestOutcome::Completed if self.is_within_slo() => (&mut counts.good, None),
            RequestOutcome::Completed => (&mut counts.slow, None),
            RequestOutcome::Broken(_) => (&mut counts.broken, Some(FailureClass::Broken)),
            RequestOutcome::Shed(_) => (&mut counts.shed, Some(FailureClass::Shed)),
            RequestOutcome::Disconnected if self.is_abandoned() => {
                (&mut counts.abandoned, Some(FailureClass::Abandoned))
            }
            RequestOutcome::Disconnected if self.is_dismissed() => (&mut counts.cancelled, None),
            RequestOutcome::Disconnected => {
                counts.cut_off.record(micros(self.duration));
                (&mut counts.cancelled, Some(FailureClass::Cancelled))
            }
            RequestOutcome::ContextOverflow => (
                &mut counts.client_errors,
                doubtful.and(Some(FailureClass::ContextOverflow)),
            ),
            RequestOutcome::RateLimited => {
                (&mut counts.rate_limited, Some(FailureClass::RateLimited))
            }
            RequestOutcome::Invalid(_) => (&mut counts.client_errors, doubtful),
            RequestOutcome::Empty => (&mut counts.empty, doubtful),
        };

        *counter = 1;
        counts.refused = u64::from(class == Some(FailureClass::Refused));
        counts.overflowed = u64::from(class == Some(FailureClass::ContextOverflow));
        counts.unfamiliar = u64::from(class == Some(FailureClass::Unfamiliar));
        class
    }

    /// Returns whether the client gave up waiting for the first token.
    fn is_abandoned(&self) -> bool {
        self.outcome == RequestOutcome::Disconnected
            && self.first_token.is_none()
            && self.duration >= ABANDONED_AFTER
    }

    /// Returns whether the request ended soon after its first token.
    fn is_dismissed(&self) -> bool {
        self.first_token
            .is_some_and(|ttft| self.duration.saturating_sub(ttft) < DISMISSED_WITHIN)
    }

    /// Records the TTFT, and splits the duration into queueing, prefill and decode.
    fn count_latency(&self, counts: &mut Counts) {
        if let Some(ttft) = self.first_token {
            counts.ttft.record(micros(ttft));
        } else if self.is_abandoned() {
            // Leaving out abandoned requests would make the percentiles look better under overload.
            counts.ttft.record(micros(self.duration));
        }

        let output_tokens = self.output_tokens.unwrap_or(0).min(TOKENS_MAX);
        let (decode_start, decoded_tokens) = match self.first_token {
            // The first token belongs to the prefill phase.
            Some(ttft) => (ttft, output_tokens.saturating_sub(1)),
            // Without streaming, the phases cannot be told apart. All engine time counts as decode if there was any.
            None if output_tokens > 1 => (self.queue_time, output_tokens),
            None => (self.duration, output_tokens),
        };

        counts.unstreamed = u64::from(self.first_token.is_none() && output_tokens > 1);
        counts.output_tokens = decoded_tokens;
        counts.queue_us = micros(self.queue_time);
        counts.prefill_us = micros(decode_start.saturating_sub(self.queue_time));
        counts.decode_us = micros(self.duration.saturating_sub(decode_start));
    }

    /// Returns whether the request met the SLO's limits on both TTFT and time per output token.
    fn is_within_slo(&self) -> bool {
        let mut ttft_limit_ms = self.slo.ttft_limit_ms(self.prompt_tokens.unwrap_or(0));
        // An operator who enables cold starts expects requests to wait for a worker, so that wait is excused.
        let is_cold_start = self
            .decision
            .is_some_and(|decision| decision.waited_for == Some(Wait::Worker));
        if is_cold_start {
            ttft_limit_ms += millis(self.queue_time);
        }

        // Images, audio and compressed responses have no token count, and therefore no decode limit.
        let decode_limit_ms = match self.output_tokens {
            // The TTFT limit covers the first token. A stream with only one token still needs time to end.
            Some(tokens) => tokens.saturating_sub(1).max(1) as f64 * self.slo.tpot_ms,
            None => f64::INFINITY,
        };

        match self.first_token {
            Some(ttft) => {
                millis(ttft) <= ttft_limit_ms
                    && millis(self.duration.saturating_sub(ttft)) <= decode_limit_ms
            }
            // Without streaming, the TTFT is unknown, but it cannot be shorter than the time in the queue.
            None => {
                millis(self.queue_time) <= ttft_limit_ms
                    && millis(self.duration) <= ttft_limit_ms + decode_limit_ms
            }
        }
    }

    /// Estimates whether the request would have been late even without other requests ahead of it, and with unlimited
    /// caches. `counts` must have the request's tokens.
    fn is_too_slow_without_load(&self, counts: &Counts) -> bool {
        let Some(decision) = self.decision else {
            return false;
        };

        // The worker has spent the time on the prompts ahead of this one, on recomputed tokens, and on new ones.
        let own_share = own_share(decision.prompt_tokens, &decision.chosen);
        let recomputed_tokens =
            counts.evicted_tokens + counts.elsewhere_tokens + counts.unexpected_tokens;
        let new_share = 1.0 - fraction(recomputed_tokens, counts.computed_tokens).unwrap_or(0.0);

        // Without streaming, the prefill has taken at least the time that the SLO does not allow for decoding.
        let decode_limit_ms = counts.output_tokens as f64 * self.slo.tpot_ms;
        let ttft_ms = self
            .first_token
            .map_or(millis(self.duration) - decode_limit_ms, millis);

        let idle_ttft_ms = (ttft_ms - millis(self.queue_time)) * own_share * new_share;
        idle_ttft_ms
            > self
                .slo
                .ttft_limit_ms(self.prompt_tokens.unwrap_or(decision.prompt_tokens))
    }

    /// Splits the prompt into cached and computed tokens, using the router's prediction if the worker reported nothing.
    fn count_prompt(&self, counts: &mut Counts) {
        let Some(prompt_tokens) = self.prompt_tokens else {
            return;
        };
        let prompt_tokens = prompt_tokens.min(TOKENS_MAX);

        // The router may only have estimated the prompt length, so scale its prediction to the actual length.
        let predicted_tokens = self.decision.map_or(0, |decision| {
            prompt_tokens * decision.chosen.predicted_tokens / decision.prompt_tokens.max(1)
        });
        let cached_tokens = self
            .cached_tokens
            .unwrap_or(predicted_tokens)
            .min(prompt_tokens);

        // The cache hit rate is based only on reported numbers.
        if self.cached_tokens.is_some() {
            counts.prompt_tokens = prompt_tokens;
            counts.cached_tokens = cached_tokens;
        }
        counts.computed_tokens = prompt_tokens - cached_tokens;

        // Assume that the request starts a conversation, unless the cache lookup shows otherwise.
        counts.conversations = 1;
        self.count_cache_misses(counts, prompt_tokens, cached_tokens);
    }

    /// Attributes the uncached tokens to their causes. Does nothing unless the router looked the prompt up, and so
    /// recorded its `miss_evidence`: how much of it had been seen before, and how long ago.
    fn count_cache_misses(&self, counts: &mut Counts, prompt_tokens: u64, cached_tokens: u64) {
        let Some(decision) = self.decision else {
            return;
        };
        let Some(miss_evidence) = decision.miss_evidence else {
            return;
        };

        let causes = MissesByCause::attribute(
            miss_evidence,
            decision.prompt_tokens,
            prompt_tokens,
            cached_tokens,
        );
        counts.looked_up_tokens = prompt_tokens;
        counts.predicted_tokens =
            prompt_tokens * decision.prediction.claimed_tokens / decision.prompt_tokens.max(1);
        counts.new_tokens = causes.new;
        counts.evicted_tokens = causes.evicted;
        counts.elsewhere_tokens = causes.elsewhere;
        counts.lost_tokens = causes.lost;
        counts.unexpected_tokens = causes.unexpected;
        if miss_evidence.is_cache_full {
            counts.crowded_tokens = counts.predicted_tokens;
        }

        // Recomputing over three quarters of a conversation, apart from a shared prefix, counts as starting a new one.
        let unshared_tokens = prompt_tokens.saturating_sub(decision.shared_tokens);
        let is_mostly_recomputed = 4 * (prompt_tokens - cached_tokens) > 3 * unshared_tokens;
        counts.conversations = u64::from(miss_evidence.is_first_turn || is_mostly_recomputed);

        // Only misses that a lack of cache memory explains count as thrashing. An unexpected miss has many possible
        // causes, which `covey doctor` tells apart.
        let is_expected_miss = miss_evidence.is_cache_full
            || miss_evidence.known_tokens
                >= decision.prediction.claimed_tokens + THRASHED_TOKENS_MIN;
        if is_expected_miss && miss_evidence.unused_for < BRIEF_PAUSE + self.queue_time {
            counts.thrashed_tokens = causes.evicted;
        }

        // A prompt has an unstable prefix if over a quarter of it looked new to the cache, but repeats earlier text.
        if let Some(repeated_fraction) = self.repeated_fraction {
            counts.sampled_tokens = prompt_tokens;
            counts.repeated_tokens = causes
                .new
                .min((repeated_fraction * prompt_tokens as f64) as u64);
            if 4 * counts.repeated_tokens > prompt_tokens {
                counts.unstable_prompts = 1;
                counts.unstable_position_sum = prompt_tokens - causes.new;
            }
        }
    }
}

/// Returns the fraction of a request's time at its `worker` that went into its own prompt, rather than into waiting.
fn own_share(prompt_tokens: u64, worker: &Candidate) -> f64 {
    let uncached_tokens = prompt_tokens.saturating_sub(worker.predicted_tokens).max(1) as f64;
    let tokens_ahead = worker.queued_tokens as f64 + worker.waiting_tokens as f64;
    uncached_tokens / (uncached_tokens + tokens_ahead)
}

fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}

#[cfg(test)]
mod tests {
    use covey_crdt::id::WorkerId;
    use covey_router::ScoreTerms;

    use super::*;

    #[test]
    fn a_wait_in_a_full_engine_is_due_to_load_even_if_the_score_ignores_it() {
        let worker = Candidate {
            worker: WorkerId::new("w", 0).expect("a name"),
            predicted_tokens: 9_000,
            queued_tokens: 1_000,
            waiting_tokens: 8_000,
            terms: ScoreTerms::default(),
            score: 0,
        };

        assert!((own_share(10_000, &worker) - 0.1).abs() < 1e-9);
    }
}
