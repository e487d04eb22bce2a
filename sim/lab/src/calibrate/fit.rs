//! Fits the engine model's prefill and decode formulas to measured times, using weighted least squares.
//!
//! Coefficients are never negative, however noisy the measurements are: such a fit is retried with fewer terms.

/// The highest-order term is treated as noise unless it explains at least this fraction of the largest sample's time.
const SIGNIFICANT_FRACTION: f64 = 0.05;

/// A polynomial's constant, linear and quadratic coefficients.
type Coefficients = [f64; 3];
/// A linear equation: the factors for up to three unknowns, followed by the right-hand side.
type Equation = [f64; 4];
/// The index of an [`Equation`]'s right-hand side.
const RHS: usize = 3;

/// One timing measurement.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    /// The prompt length for prefill, or the batch's total context length for decode.
    pub(super) tokens: f64,
    /// The time to first token (TTFT) for prefill, or the duration of one step for decode.
    pub(super) seconds: f64,
}

/// The TTFT for a prompt of `n` tokens: `overhead_s + per_token_s × n + quadratic_s × n²`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Prefill {
    /// Fixed latency from the network and the HTTP server. The engine model has no such term, but fitting without it
    /// would underestimate the prefill rate.
    pub(super) overhead_s: f64,
    pub(super) per_token_s: f64,
    /// The quadratic cost of attention.
    pub(super) quadratic_s: f64,
    pub(super) quality: Quality,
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
            overhead_s,
            per_token_s,
            quadratic_s,
            quality: Quality::evaluate(samples, [overhead_s, per_token_s, quadratic_s]),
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

/// The time per output token for a batch with `n` context tokens in total: `step_s + per_token_s × n`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Decode {
    pub(super) step_s: f64,
    pub(super) per_token_s: f64,
    pub(super) quality: Quality,
}

impl Decode {
    /// Fits the formula to `samples`, which must be non-empty and sorted by context length.
    pub(super) fn fit(samples: &[Sample]) -> Self {
        let coefficients = fit_with_fallback(samples, &[0, 1], 0.0).unwrap_or_default();
        let [step_s, per_token_s, _] = coefficients;
        Self {
            step_s,
            per_token_s,
            quality: Quality::evaluate(samples, coefficients),
        }
    }
}

/// How well a fit matches its samples, and which range they cover.
#[derive(Clone, Copy, Debug)]
pub(super) struct Quality {
    pub(super) tokens_min: f64,
    pub(super) tokens_max: f64,
    /// The largest relative error for any sample.
    pub(super) error: f64,
    pub(super) samples: usize,
}

impl Quality {
    /// Compares a polynomial with the sorted samples that it was fitted to.
    fn evaluate(samples: &[Sample], [constant, linear, quadratic]: Coefficients) -> Self {
        let mut error = 0.0_f64;
        for sample in samples {
            let predicted_s = constant + sample.tokens * (linear + sample.tokens * quadratic);
            error = error.max((predicted_s / sample.seconds - 1.0).abs());
        }

        Self {
            tokens_min: samples[0].tokens,
            tokens_max: samples[samples.len() - 1].tokens,
            error,
            samples: samples.len(),
        }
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
    if samples.len() < powers.len() {
        return None;
    }

    // Build the normal equations. Token counts are scaled to 0..=1 to keep the system well conditioned.
    let mut equations = vec![Equation::default(); powers.len()];
    for sample in samples {
        let x = sample.tokens / largest.tokens;
        let terms: Vec<f64> = powers.iter().map(|&power| x.powi(power as i32)).collect();
        let weight = (sample.seconds + slack_s).powi(-2);

        for (equation, row_term) in equations.iter_mut().zip(&terms) {
            for (column, column_term) in terms.iter().enumerate() {
                equation[column] += weight * row_term * column_term;
            }
            equation[RHS] += weight * row_term * sample.seconds;
        }
    }

    // Because of the scaling, each unknown is the time that its term contributes to the largest sample.
    let contributions_s = solve(equations);
    let highest_term_s = contributions_s[powers.len() - 1];
    let is_significant =
        powers.len() == 1 || highest_term_s >= SIGNIFICANT_FRACTION * largest.seconds;
    let is_positive = contributions_s.iter().all(|seconds| *seconds > 0.0);
    if !is_significant || !is_positive {
        return None;
    }

    let mut coefficients = Coefficients::default();
    for (seconds, &power) in contributions_s.iter().zip(powers) {
        coefficients[power] = seconds / largest.tokens.powi(power as i32);
    }
    Some(coefficients)
}

/// Solves normal equations by Gauss-Jordan elimination. Their matrix is positive definite, so no row swaps are needed.
fn solve(mut equations: Vec<Equation>) -> Vec<f64> {
    for pivot in 0..equations.len() {
        let normalized = equations[pivot].map(|value| value / equations[pivot][pivot]);
        for row in &mut equations {
            *row = std::array::from_fn(|column| row[column] - row[pivot] * normalized[column]);
        }
        equations[pivot] = normalized;
    }

    equations.iter().map(|equation| equation[RHS]).collect()
}
