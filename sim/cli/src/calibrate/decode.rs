//! Fits the duration of a decode step as a function of batch size and context length.
//!
//! A dense model's step time grows linearly with the batch size. A mixture-of-experts (MoE) model's rises steeply at
//! first, and flattens once each step reads nearly all experts. The fit detects an MoE model from that shape.

use std::collections::BTreeSet;

use super::fit::Quality;
use super::least_squares::{Observation, Solution};

// The indices of the model's terms.
const FIXED: usize = 0;
const CONTEXT: usize = 1;
const REQUESTS: usize = 2;
const EXPERTS: usize = 3;

/// The combinations of terms to try, each with and without [`EXPERTS`].
const DENSE_MODELS: [&[usize]; 4] = [
    &[FIXED],
    &[FIXED, CONTEXT],
    &[FIXED, REQUESTS],
    &[FIXED, CONTEXT, REQUESTS],
];
/// Four parameters describe how an MoE model depends on the batch size, so fewer sizes would fit any engine.
const MOE_BATCH_SIZES_MIN: usize = 5;

/// The measured duration of a decode step.
#[derive(Clone, Copy, Debug)]
pub(super) struct StepSample {
    pub(super) requests: u32,
    /// The total context length of all requests.
    pub(super) context_tokens: f64,
    pub(super) seconds: f64,
}

/// The step time: `fixed_s + per_token_s × context tokens + per_request_s × requests + expert_s(requests)`.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Decode {
    /// The sum of the engine model's `step_overhead` and `decode_step`, which decoding alone cannot tell apart.
    pub(super) fixed_s: f64,
    pub(super) per_token_s: f64,
    pub(super) per_request_s: f64,
    /// The time to read all experts. Zero for a dense model.
    pub(super) expert_read_s: f64,
    /// The fraction of the experts that one token selects.
    pub(super) active_experts: f64,
    /// The largest batch that was measured.
    pub(super) requests_max: u32,
    pub(super) quality: Quality,
}

impl Decode {
    /// Returns the simplest model that explains `samples`, which must not be empty.
    pub(super) fn fit(samples: &[StepSample]) -> Self {
        let batch_sizes: BTreeSet<u32> = samples.iter().map(|sample| sample.requests).collect();
        let requests_max = batch_sizes.last().copied().unwrap_or(1);

        // The model is linear in everything but the fraction of active experts, which needs a grid search. With a
        // smaller fraction than the grid's, the curve would not flatten within the measured range.
        let mut fractions = vec![0.0];
        if batch_sizes.len() >= MOE_BATCH_SIZES_MIN {
            let grid = std::iter::successors(Some(0.5), |fraction| Some(fraction * 0.98));
            fractions.extend(grid.take_while(|fraction| fraction * f64::from(requests_max) >= 0.5));
        }

        let mut best = Self::default();
        let mut best_score = f64::INFINITY;
        for active_experts in fractions {
            for dense_terms in DENSE_MODELS {
                if let Some((model, score)) = Self::fit_terms(samples, dense_terms, active_experts)
                    && score < best_score
                {
                    best = model;
                    best_score = score;
                }
            }
        }

        best.requests_max = requests_max;
        for sample in samples {
            let predicted_s = best.step_s(sample.requests, sample.context_tokens);
            best.quality
                .add(sample.context_tokens, predicted_s / sample.seconds);
        }
        best
    }

    /// Returns the duration of a step in which `requests` requests decode.
    pub(super) fn step_s(&self, requests: u32, context_tokens: f64) -> f64 {
        let requests = f64::from(requests);
        self.fixed_s
            + self.per_token_s * context_tokens
            + self.per_request_s * requests
            + self.expert_s(requests)
    }

    /// Returns how long a step with `tokens` tokens spends reading experts.
    pub(super) fn expert_s(&self, tokens: f64) -> f64 {
        self.expert_read_s * fraction_read(self.active_experts, tokens)
    }

    /// Fits one candidate model, and returns it with its [score](Solution::score).
    fn fit_terms(
        samples: &[StepSample],
        dense_terms: &[usize],
        active_experts: f64,
    ) -> Option<(Self, f64)> {
        let mut observations = Vec::new();
        for sample in samples {
            let requests = f64::from(sample.requests);
            let experts = fraction_read(active_experts, requests);
            observations.push(Observation {
                terms: [1.0, sample.context_tokens, requests, experts],
                seconds: sample.seconds,
                scale_s: sample.seconds,
            });
        }

        let is_moe = active_experts > 0.0;
        let mut terms = dense_terms.to_vec();
        if is_moe {
            terms.push(EXPERTS);
        }

        let solution = Solution::fit(&observations, &terms)?;
        let [fixed_s, per_token_s, per_request_s, expert_read_s] = solution.coefficients;
        let model = Self {
            fixed_s,
            per_token_s,
            per_request_s,
            expert_read_s,
            active_experts,
            ..Self::default()
        };
        Some((model, solution.score(terms.len() + usize::from(is_moe))))
    }
}

/// Returns the expected fraction of the experts that at least one of `tokens` tokens selects.
fn fraction_read(active_experts: f64, tokens: f64) -> f64 {
    1.0 - (1.0 - active_experts).powf(tokens)
}
