//! Fits a smooth curve to the time to first token (TTFT). The experiments use the curve to size their prompts, and
//! [`super::prefill_steps`] refines it into the engine model's costs.
//!
//! Coefficients are never negative, however noisy the measurements are: such a fit is retried with fewer terms.

use super::least_squares::{Observation, Solution};

/// The highest-order term is treated as noise unless it explains at least this fraction of the largest sample's time.
const SIGNIFICANT_FRACTION: f64 = 0.05;

/// A polynomial's constant, linear and quadratic coefficients.
type Coefficients = [f64; 3];

/// The measured TTFT of a prompt.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) tokens: f64,
    pub(super) seconds: f64,
}

/// The TTFT for a prompt of `n` tokens: a fixed overhead plus `per_token_s × n + quadratic_s × n²`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Prefill {
    pub(super) per_token_s: f64,
    /// The quadratic cost of attention.
    pub(super) quadratic_s: f64,
    /// The longest prompt that was measured.
    pub(super) tokens_max: f64,
}

impl Prefill {
    /// Fits the formula to `samples`, which must be non-empty and sorted by length. `step_s` is the duration of one
    /// engine step, and `base_ttft_s` is the TTFT for a nearly empty prompt.
    pub(super) fn fit(samples: &[Sample], step_s: f64, base_ttft_s: f64) -> Self {
        // Even a tiny prompt takes a whole step, so prompts that finish within a few steps say little about the prefill
        // rate. Skip them, as long as three samples remain.
        let too_short = samples
            .iter()
            .take_while(|sample| sample.seconds < 4.0 * step_s)
            .count();
        let samples = &samples[too_short.min(samples.len().saturating_sub(3))..];

        // Any prompt's last chunk can also take a whole step. The slack gives more weight to long prompts, for which
        // that rounding matters less.
        let slack_s = 30.0 * step_s;

        // Estimate the overhead first, and cap it. With a few noisy samples, it could otherwise absorb the linear term.
        let overhead_s_max = samples
            .iter()
            .map(|sample| 0.9 * sample.seconds)
            .fold(base_ttft_s, f64::min);
        let overhead_s = match fit_with_fallback(samples, &[0, 1, 2], slack_s) {
            Some([constant, _, _]) => constant.min(overhead_s_max),
            None => 0.0,
        };

        // Fit the other two terms to the remaining time.
        let mut without_overhead = samples.to_vec();
        for sample in &mut without_overhead {
            sample.seconds -= overhead_s;
        }
        let [_, per_token_s, quadratic_s] =
            fit_with_fallback(&without_overhead, &[1, 2], slack_s).unwrap_or_default();

        Self {
            per_token_s,
            quadratic_s,
            tokens_max: samples[samples.len() - 1].tokens,
        }
    }

    /// Returns the time needed to prefill a prompt, excluding the overhead.
    pub(super) fn compute_s(&self, tokens: f64) -> f64 {
        tokens * (self.per_token_s + self.quadratic_s * tokens)
    }

    /// Returns how many tokens can be prefilled in the given time. This is the inverse of [`Self::compute_s`].
    pub(super) fn tokens_in(&self, seconds: f64) -> f64 {
        // Unlike the textbook quadratic formula, this form also works when `quadratic_s` is zero.
        let root = (self.per_token_s.powi(2) + 4.0 * self.quadratic_s * seconds).sqrt();
        2.0 * seconds / (self.per_token_s + root)
    }
}

/// How well a fit matches its samples, and which range they cover.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Quality {
    pub(super) tokens_min: f64,
    pub(super) tokens_max: f64,
    /// The largest relative error for any sample.
    pub(super) error: f64,
    pub(super) samples: usize,
}

impl Quality {
    /// Records a sample of `tokens` tokens. `ratio` is its predicted time divided by its measured time.
    pub(super) fn add(&mut self, tokens: f64, ratio: f64) {
        if self.samples == 0 || tokens < self.tokens_min {
            self.tokens_min = tokens;
        }
        self.tokens_max = self.tokens_max.max(tokens);
        self.error = self.error.max((ratio - 1.0).abs());
        self.samples += 1;
    }
}

/// Returns the median, or `None` for an empty list. For an even count, the lower middle value is used, because
/// disturbances only ever add time.
pub(super) fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    let last_index = values.len().checked_sub(1)?;
    Some(values[last_index / 2])
}

/// Calls [`fit_polynomial`], and retries without the highest power if that fails.
fn fit_with_fallback(samples: &[Sample], powers: &[usize], slack_s: f64) -> Option<Coefficients> {
    let lower_powers = &powers[..powers.len() - 1];
    fit_polynomial(samples, powers, slack_s)
        .or_else(|| fit_polynomial(samples, lower_powers, slack_s))
}

/// Fits a polynomial that contains only the given `powers`, minimizing the squared errors relative to
/// `seconds + slack_s`.
///
/// Returns `None` if there are too few samples, a coefficient is not positive, or the highest of several terms is
/// insignificant.
fn fit_polynomial(samples: &[Sample], powers: &[usize], slack_s: f64) -> Option<Coefficients> {
    let largest = samples.last()?;
    let observations: Vec<_> = samples
        .iter()
        .map(|sample| Observation {
            terms: [1.0, sample.tokens, sample.tokens.powi(2), 0.0],
            seconds: sample.seconds,
            scale_s: sample.seconds + slack_s,
        })
        .collect();
    let [coefficients @ .., _] = Solution::fit(&observations, powers)?.coefficients;

    let highest_power = powers[powers.len() - 1];
    let highest_term_s = coefficients[highest_power] * largest.tokens.powi(highest_power as i32);
    let is_significant =
        powers.len() == 1 || highest_term_s >= SIGNIFICANT_FRACTION * largest.seconds;
    is_significant.then_some(coefficients)
}
