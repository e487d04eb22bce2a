//! [`Feedback`] compares a request's reported usage with the router's estimates, to correct later estimates.

use covey_prompt::{Request, Usage};

use crate::clock::Instant;
use crate::prediction::Observation;
use crate::scoring::Decision;
use crate::workers::{Pool, Worker};

/// The usage of a request that has ended, and the decision that it is compared with.
pub(crate) struct Feedback<'a> {
    pub(crate) request: &'a Request,
    pub(crate) decision: &'a Decision,
    pub(crate) worker: &'a Worker,
    pub(crate) pool: &'a Pool,
    /// Whether the prompt was looked up in events that showed the worker's whole cache.
    pub(crate) had_exact_events: bool,
    pub(crate) now: Instant,
    pub(crate) usage: Usage,
}

impl Feedback<'_> {
    /// Compares the reported length of the prompt with the estimated one.
    pub(crate) fn record_length(&self) {
        let prompt = &self.request.prompt;
        // The usage also counts the other prompts of a batch, a stored response, and media.
        let is_alone = self.request.sequences == 1 && self.request.stored_response.is_none();
        if prompt.is_text() && prompt.media_bytes == 0 && is_alone {
            let density = &self.pool.state.density;
            density.record(prompt.key.prompt_tokens(), self.usage.prompt_tokens);
        }
    }

    /// Compares the reported cached tokens with the predicted ones.
    pub(crate) fn record_cached(&self) {
        let prompt = &self.request.prompt;
        let cached = &self.decision.prediction;
        if !prompt.is_scorable {
            return;
        }

        let block_tokens = prompt
            .engine_key()
            .map_or(0, |key| key.keyspace().block_units);
        let reported_tokens = self
            .worker
            .detector()
            .reported(prompt.kind, self.usage.cached_tokens);
        let observation = Observation {
            prompt_tokens: prompt.token_count().unwrap_or_default(),
            reported_prompt_tokens: self.usage.prompt_tokens,
            predicted_tokens: self.predicted_tokens(),
            is_estimate: cached.is_estimate || !self.decision.outcome.is_of_lookup(),
            reported_tokens,
            block_tokens,
            kind: prompt.kind,
            known_tokens: cached.known_tokens,
            is_cache_full: self
                .decision
                .miss_evidence
                .is_some_and(|evidence| evidence.is_cache_full),
            tenant: self.request.tenant.id,
        };

        self.worker.observe(observation, self.now);

        if let Some(reported_tokens) = reported_tokens
            && self.had_exact_events
        {
            self.check_events(reported_tokens, block_tokens);
        }
    }

    /// Returns the tokens that were predicted to be cached.
    fn predicted_tokens(&self) -> u64 {
        let cached = &self.decision.prediction;
        // If the whole prompt was overestimated, as with large images, a full hit must not look like a miss.
        let estimated = self.decision.prompt_tokens;
        let real = self.usage.prompt_tokens;
        if cached.is_estimate && (1..estimated).contains(&real) {
            cached.claimed_tokens.saturating_mul(real) / estimated
        } else {
            cached.claimed_tokens
        }
    }

    /// Tells the pool's self-check whether the worker had more of the prompt than its events showed.
    fn check_events(&self, reported_tokens: u64, block_tokens: u32) {
        let cached = &self.decision.prediction;
        // The last blocks of the previous response can be in transit, and pending prompts have no events yet.
        let expected = cached.stored.tokens.max(cached.pending_tokens);
        let margin = self.decision.prompt_tokens / 4 + u64::from(block_tokens);
        let is_excess = reported_tokens > expected + margin;

        let checks = &self.pool.state.checks;
        checks.reported(self.pool.name(), self.request.prompt.kind, is_excess);
    }
}
