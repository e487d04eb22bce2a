//! [`Ended`]: a request that has ended, and what it adds to the results.

use std::time::Duration;

use covey_mesh::input::short_text;
use covey_router::{Causes, Decision, Slo, Wait, micros};

use crate::results::counts::Counts;

/// Most tokens of a request. A worker that reports any number must not saturate the sums.
const TOKENS_MAX: u64 = 1 << 30;
/// Wait after which a client that leaves has given up: a timeout of 2 s, less the way to the gateway.
const PATIENCE: Duration = Duration::from_millis(1_900);
/// Pause within which a cache should keep a conversation, and the loss that no block size explains.
const BRIEF_PAUSE: Duration = Duration::from_secs(60);
const THRASHED_TOKENS_MIN: u64 = 1_024;

/// How a request has ended for its client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Fate<'a> {
    /// It has a complete response.
    #[default]
    Completed,
    /// A worker or the gateway has failed, with this error.
    Broken(&'a str),
    /// It was rejected because of an overload, with this error.
    Shed(&'a str),
    /// The client has disconnected.
    Left,
    /// A limit of its key has rejected it.
    Limited,
    /// It was invalid.
    Invalid,
}

/// A request that has ended. Times start with its arrival.
#[derive(Clone, Copy, Debug, Default)]
pub struct Ended<'a> {
    /// The decision for the worker that has computed its prompt.
    pub decision: Option<&'a Decision>,
    /// Name of its key; `None` without keys.
    pub key: Option<&'a str>,
    /// That of its pool.
    pub slo: Slo,
    /// How it has ended.
    pub fate: Fate<'a>,
    /// Time in the gateway's queue.
    pub waited: Duration,
    /// Time to the first token of a stream.
    pub first_token: Option<Duration>,
    /// Time to its end.
    pub duration: Duration,
    /// Length of its prompt.
    pub prompt_tokens: Option<u64>,
    /// The part of it that the worker has reported as cached.
    pub cached_tokens: Option<u64>,
    /// Length of its response.
    pub output_tokens: Option<u64>,
    /// Share of its prompt that repeats earlier ones after a difference; `None` if it was not compared.
    pub repeated_share: Option<f64>,
}

impl Ended<'_> {
    pub(super) fn counts(&self) -> Counts {
        let mut it = Counts {
            requests: 1,
            ..Counts::default()
        };
        match self.fate {
            Fate::Completed if self.is_within_slo() => it.good = 1,
            Fate::Completed => it.slow = 1,
            Fate::Broken(error) => (it.broken, it.last_error) = (1, short_text(error)),
            Fate::Shed(error) => (it.shed, it.last_error) = (1, short_text(error)),
            Fate::Left => {
                it.abandoned = (self.first_token.is_none() && self.duration >= PATIENCE).into()
            }
            Fate::Limited => it.limited = 1,
            Fate::Invalid => {}
        }
        // Without the abandoned requests, the percentiles would improve in an overload.
        if let Some(time) = self
            .first_token
            .or((it.abandoned > 0).then_some(self.duration))
        {
            it.first_token.record(micros(time));
        }
        let output_tokens = self.output_tokens.unwrap_or(0).min(TOKENS_MAX);
        it.output_tokens = output_tokens.saturating_sub(self.first_token.is_some().into());
        let decoding_from = self.first_token.unwrap_or(if output_tokens > 1 {
            self.waited
        } else {
            self.duration
        });
        it.queue_us = micros(self.waited);
        it.engine_us = micros(decoding_from.saturating_sub(self.waited));
        it.decoding_us = micros(self.duration.saturating_sub(decoding_from));
        self.count_prompt(&mut it);
        if let Some((decision, shadow)) =
            self.decision.and_then(|it| Some((it, it.shadow.as_ref()?)))
        {
            it.shadow_prompt_tokens = decision.prompt_tokens;
            (it.shadow_selected_tokens, it.shadow_mesh_tokens) =
                (shadow.selected_tokens, shadow.predicted_tokens);
        }
        it
    }

    fn is_within_slo(&self) -> bool {
        let ms = |time: Duration| time.as_secs_f64() * 1e3;
        // Operators who allow cold starts expect their wait.
        let is_cold = self
            .decision
            .is_some_and(|it| it.waited_for == Some(Wait::Worker));
        let first_ms = self.slo.first_token_ms(self.prompt_tokens.unwrap_or(0))
            + f64::from(is_cold) * ms(self.waited);
        // Images, audio and compressed responses have no known length.
        let rest_ms = self.output_tokens.map_or(f64::INFINITY, |it| {
            it as f64 * self.slo.time_per_output_token_ms
        });
        match self.first_token {
            Some(first) => {
                ms(first) <= first_ms && ms(self.duration.saturating_sub(first)) <= rest_ms
            }
            None => ms(self.waited) <= first_ms && ms(self.duration) <= first_ms + rest_ms,
        }
    }

    fn count_prompt(&self, it: &mut Counts) {
        let Some(prompt) = self.prompt_tokens.map(|it| it.min(TOKENS_MAX)) else {
            return;
        };
        let predicted = self.decision.map_or(0, |it| {
            prompt * it.chosen.predicted_tokens / it.prompt_tokens.max(1)
        });
        let cached = self.cached_tokens.unwrap_or(predicted).min(prompt);
        if self.cached_tokens.is_some() {
            (it.prompt_tokens, it.cached_tokens) = (prompt, cached);
        }
        (it.computed_tokens, it.started) = (prompt - cached, 1);
        let Some((decision, origin)) = self.decision.and_then(|it| Some((it, it.origin?))) else {
            return;
        };
        let causes = Causes::of(origin, decision.prompt_tokens, prompt, cached);
        it.explained_tokens = prompt;
        (it.new_tokens, it.evicted_tokens) = (causes.new, causes.evicted);
        (it.elsewhere_tokens, it.lost_tokens) = (causes.elsewhere, causes.lost);
        it.started = (origin.is_first_turn
            || 4 * (prompt - cached) > 3 * prompt.saturating_sub(decision.shared_tokens))
        .into();
        // A miss that the gateway has not expected can have many causes, which `covey doctor` tells apart.
        let is_expected =
            origin.known_tokens >= decision.prediction.claimed_tokens + THRASHED_TOKENS_MIN;
        if is_expected && origin.unused_for < BRIEF_PAUSE + self.waited {
            it.thrashed_tokens = causes.evicted;
        }
        if let Some(share) = self.repeated_share {
            (it.sampled_tokens, it.repeated_tokens) =
                (prompt, causes.new.min((share * prompt as f64) as u64));
            if 4 * it.repeated_tokens > prompt {
                (it.changed, it.changed_at_tokens) = (1, prompt - causes.new);
            }
        }
    }
}
