//! Splits the time to first token (TTFT) into the engine model's costs:
//!
//! ```text
//! request_overhead + Σ (step_overhead + max(decode_step, compute time) + expert reads)   over the prompt's chunks
//! ```
//!
//! Decoding reveals only the sum of `step_overhead` and `decode_step`. Prefill separates them, because computation
//! overlaps with `decode_step` but not with the overhead.

use super::decode::Decode;
use super::fit::{Prefill, Quality, Sample};
use super::least_squares::{Observation, Solution};

/// The number of evenly spaced step overheads to try.
const OVERHEAD_CANDIDATES: u32 = 40;
/// Which chunks are compute-bound depends on the fitted rates, so the fit is repeated this many times.
const ITERATIONS: usize = 4;
/// Errors are relative to the TTFT plus this many steps, so that jitter in short prompts does not distort the rate.
const SLACK_STEPS: f64 = 4.0;

/// The costs of prefill. Computing the first `n` tokens takes `per_token_s × n + quadratic_s × n²`.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PrefillCosts {
    pub(super) step_overhead_s: f64,
    pub(super) per_token_s: f64,
    pub(super) quadratic_s: f64,
    pub(super) quality: Quality,
}

/// What the other experiments have revealed about the steps that prefill a prompt.
pub(super) struct PrefillSteps<'a> {
    pub(super) decode: &'a Decode,
    pub(super) request_overhead_s: f64,
    pub(super) chunk_tokens: u32,
}

impl PrefillSteps<'_> {
    /// Fits the remaining costs to the TTFTs in `samples`. The smooth `curve` provides the first estimate.
    pub(super) fn fit(&self, samples: &[Sample], curve: &Prefill) -> PrefillCosts {
        let estimate = PrefillCosts {
            per_token_s: curve.per_token_s,
            quadratic_s: curve.quadratic_s,
            ..PrefillCosts::default()
        };

        let mut best = estimate;
        let mut best_score = f64::INFINITY;
        for candidate in 0..OVERHEAD_CANDIDATES {
            let fraction = f64::from(candidate) / f64::from(OVERHEAD_CANDIDATES);
            let start = PrefillCosts {
                step_overhead_s: fraction * self.decode.fixed_s,
                ..estimate
            };

            // Try the linear term with and without the quadratic one.
            for terms in [&[0][..], &[0, 1]] {
                if let Some((costs, score)) = self.fit_rates(samples, start, terms)
                    && score < best_score
                {
                    best = costs;
                    best_score = score;
                }
            }
        }

        for sample in samples {
            let observation = self.observe(*sample, &best);
            let [linear, quadratic, ..] = observation.terms;
            let error_s =
                best.per_token_s * linear + best.quadratic_s * quadratic - observation.seconds;
            best.quality
                .add(sample.tokens, 1.0 + error_s / sample.seconds);
        }
        best
    }

    /// Fits the rates for the step overhead in `costs`. Returns the result with its [score](Solution::score).
    fn fit_rates(
        &self,
        samples: &[Sample],
        mut costs: PrefillCosts,
        terms: &[usize],
    ) -> Option<(PrefillCosts, f64)> {
        let parameters = terms.len() + usize::from(costs.step_overhead_s > 0.0);
        let mut score = f64::INFINITY;

        for _ in 0..ITERATIONS {
            let observations: Vec<_> = samples
                .iter()
                .map(|sample| self.observe(*sample, &costs))
                .collect();
            let solution = Solution::fit(&observations, terms)?;
            [costs.per_token_s, costs.quadratic_s, ..] = solution.coefficients;
            score = solution.score(parameters);
        }
        Some((costs, score))
    }

    /// Subtracts the known costs from a TTFT, which leaves the compute time of the compute-bound chunks.
    fn observe(&self, sample: Sample, costs: &PrefillCosts) -> Observation {
        let weight_read_s = self.decode.fixed_s - costs.step_overhead_s;
        let chunk_tokens = f64::from(self.chunk_tokens);
        let mut observation = Observation {
            terms: [0.0; _],
            seconds: sample.seconds - self.request_overhead_s,
            scale_s: sample.seconds + SLACK_STEPS * self.decode.fixed_s,
        };

        for start in (0..sample.tokens as u32).step_by(self.chunk_tokens as usize) {
            let start = f64::from(start);
            let tokens = chunk_tokens.min(sample.tokens - start);
            let quadratic = (start + tokens).powi(2) - start.powi(2);
            observation.seconds -= costs.step_overhead_s + self.decode.expert_s(tokens);

            // A full chunk always counts as compute-bound, because a higher prefill rate would have no visible effect.
            let compute_s = costs.per_token_s * tokens + costs.quadratic_s * quadratic;
            if tokens >= chunk_tokens || compute_s >= weight_read_s {
                observation.terms[0] += tokens;
                observation.terms[1] += quadratic;
            } else {
                observation.seconds -= weight_read_s;
            }
        }
        observation
    }
}
