//! Fits the two formulas of the engine model to measured times, by weighted least squares.
//!
//! Upholds: no coefficient is negative, whatever the noise.

/// A term counts as noise unless it is at least this share of the longest time.
const SHARE_MIN: f64 = 0.05;

/// The time of a prompt with this length, or that of a step with this sum of contexts.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) tokens: f64,
    pub(super) seconds: f64,
}

/// The time to first token: `overhead_s + token_s × n + square_s × n²`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Prefill {
    /// Network and HTTP server. The engine model has no such term, but without it the rate would be too low.
    pub(super) overhead_s: f64,
    pub(super) token_s: f64,
    pub(super) square_s: f64,
    pub(super) quality: Quality,
}

impl Prefill {
    /// Fits at least one sample, in ascending order of length. `shortest_s` is the time of a nearly empty prompt.
    pub(super) fn fit(samples: &[Sample], step_s: f64, shortest_s: f64) -> Self {
        // A short prompt takes a whole step, so it does not show the rate.
        let short = samples.iter().take_while(|it| it.seconds < 4.0 * step_s);
        let samples = &samples[short.count().min(samples.len().saturating_sub(3))..];
        // The last chunk of any prompt can also take a whole step, which matters less for long prompts.
        let fit = |samples: &[Sample], powers: &[usize]| {
            let with = |powers| polynomial(samples, powers, 30.0 * step_s);
            with(powers).or_else(|| with(&powers[..powers.len() - 1]))
        };
        // With few and noisy samples, an unbounded overhead would take the place of the linear term.
        let overhead_s_max = samples
            .iter()
            .map(|it| 0.9 * it.seconds)
            .fold(shortest_s, f64::min);
        let overhead_s = fit(samples, &[0, 1, 2]).map_or(0.0, |it| it[0].min(overhead_s_max));
        let mut computing = samples.to_vec();
        computing.iter_mut().for_each(|it| it.seconds -= overhead_s);
        let [_, token_s, square_s] = fit(&computing, &[1, 2]).unwrap_or_default();
        let terms = [overhead_s, token_s, square_s];
        Self {
            overhead_s,
            token_s,
            square_s,
            quality: Quality::of(samples, terms),
        }
    }

    /// Returns the time of a prompt without the overhead.
    pub(super) fn compute_s(&self, tokens: f64) -> f64 {
        tokens * (self.token_s + self.square_s * tokens)
    }

    /// Returns the inverse of [`Self::compute_s`].
    pub(super) fn tokens_in(&self, seconds: f64) -> f64 {
        // This form of the quadratic formula also holds without the square.
        let root = (self.token_s.powi(2) + 4.0 * self.square_s * seconds).sqrt();
        2.0 * seconds / (self.token_s + root)
    }
}

/// The time per output token: `step_s + token_s × contexts`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Decode {
    pub(super) step_s: f64,
    pub(super) token_s: f64,
    pub(super) quality: Quality,
}

impl Decode {
    /// Fits at least one sample, in ascending order of contexts.
    pub(super) fn fit(samples: &[Sample]) -> Self {
        let terms = polynomial(samples, &[0, 1], 0.0).or_else(|| polynomial(samples, &[0], 0.0));
        let terms = terms.unwrap_or_default();
        Self {
            step_s: terms[0],
            token_s: terms[1],
            quality: Quality::of(samples, terms),
        }
    }
}

/// The range of a fit, and its largest relative error there.
#[derive(Clone, Copy, Debug)]
pub(super) struct Quality {
    pub(super) tokens_min: f64,
    pub(super) tokens_max: f64,
    pub(super) error: f64,
    pub(super) samples: usize,
}

impl Quality {
    fn of(samples: &[Sample], [constant, linear, square]: [f64; 3]) -> Self {
        let fitted_s = |tokens: f64| constant + tokens * (linear + tokens * square);
        let errors = samples
            .iter()
            .map(|it| (fitted_s(it.tokens) / it.seconds - 1.0).abs());
        Self {
            tokens_min: samples[0].tokens,
            tokens_max: samples[samples.len() - 1].tokens,
            error: errors.fold(0.0, f64::max),
            samples: samples.len(),
        }
    }
}

/// Returns the median. Of two middle values it takes the lower one, because disturbances only add time.
pub(super) fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    Some(values[values.len().checked_sub(1)? / 2])
}

/// Returns the coefficients by power that minimize the errors relative to `seconds + slack_s`. Returns `None` if one
/// of `powers` gets no positive coefficient, or if the highest of several is noise.
fn polynomial(samples: &[Sample], powers: &[usize], slack_s: f64) -> Option<[f64; 3]> {
    let (last, count) = (samples.last()?, powers.len());
    if samples.len() < count {
        return None;
    }
    // These are the normal equations. Lengths are relative to the longest one, to keep them well conditioned.
    let mut rows = vec![[0.0; 4]; count];
    for sample in samples {
        let term = |nth: usize| (sample.tokens / last.tokens).powi(powers[nth] as i32);
        let weight = (sample.seconds + slack_s).powi(-2);
        for (nth, row) in rows.iter_mut().enumerate() {
            (0..count).for_each(|column| row[column] += weight * term(nth) * term(column));
            row[3] += weight * term(nth) * sample.seconds;
        }
    }
    // The matrix is positive definite, so Gauss-Jordan elimination needs no pivoting.
    for nth in 0..count {
        let unit = rows[nth].map(|value| value / rows[nth][nth]);
        for row in &mut rows {
            *row = std::array::from_fn(|column| row[column] - row[nth] * unit[column]);
        }
        rows[nth] = unit;
    }
    let mut terms = [0.0; 3];
    for (row, &power) in rows.iter().zip(powers) {
        terms[power] = row[3] / last.tokens.powi(power as i32);
    }
    let is_significant = count == 1 || rows[count - 1][3] >= SHARE_MIN * last.seconds;
    (is_significant && rows.iter().all(|row| row[3] > 0.0)).then_some(terms)
}
