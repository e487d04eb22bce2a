//! Weighted linear least squares for timing models, whose coefficients must be positive.

/// The maximum number of terms in a model.
const TERMS_MAX: usize = 4;
/// Relative errors below this level are timer noise, which an additional parameter should not try to explain.
const NOISE_FLOOR: f64 = 0.003;
/// The factor by which each additional parameter must reduce the error.
const PARAMETER_PENALTY: f64 = 1.25;

/// One value for each term of a model.
pub(super) type Terms = [f64; TERMS_MAX];
/// A linear equation: a factor for each unknown, followed by the right-hand side.
type Equation = [f64; TERMS_MAX + 1];

/// A measured time, which the model explains as the sum of `terms[i] × coefficients[i]`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Observation {
    pub(super) terms: Terms,
    pub(super) seconds: f64,
    /// The time relative to which this observation's error is counted.
    pub(super) scale_s: f64,
}

/// The result of a fit.
#[derive(Clone, Copy, Debug)]
pub(super) struct Solution {
    /// Unused terms have a coefficient of zero.
    pub(super) coefficients: Terms,
    /// The root mean square of the relative errors.
    error: f64,
}

impl Solution {
    /// Fits the terms with the indices in `used`. Returns `None` if there are too few observations, or a coefficient is
    /// not positive.
    pub(super) fn fit(observations: &[Observation], used: &[usize]) -> Option<Self> {
        if observations.len() < used.len() {
            return None;
        }

        let mut coefficients = Terms::default();
        for (&term, value) in used.iter().zip(solve(normal_equations(observations, used))) {
            if !value.is_finite() || value <= 0.0 {
                return None;
            }
            coefficients[term] = value;
        }

        let mut squared_errors = 0.0;
        for observation in observations {
            let predicted_s: f64 = used
                .iter()
                .map(|&term| coefficients[term] * observation.terms[term])
                .sum();
            squared_errors += ((predicted_s - observation.seconds) / observation.scale_s).powi(2);
        }

        Some(Self {
            coefficients,
            error: (squared_errors / observations.len() as f64).sqrt(),
        })
    }

    /// Returns a score for model selection, where lower is better. Like the Akaike information criterion, the score
    /// penalizes each of the model's `parameters`, so that noise is not mistaken for a cost.
    pub(super) fn score(&self, parameters: usize) -> f64 {
        (self.error + NOISE_FLOOR) * PARAMETER_PENALTY.powf(parameters as f64)
    }
}

fn normal_equations(observations: &[Observation], used: &[usize]) -> Vec<Equation> {
    let mut equations = vec![Equation::default(); used.len()];
    for observation in observations {
        for (equation, &row_term) in equations.iter_mut().zip(used) {
            let factor = observation.terms[row_term] / observation.scale_s.powi(2);
            for (column, &column_term) in used.iter().enumerate() {
                equation[column] += factor * observation.terms[column_term];
            }
            equation[TERMS_MAX] += factor * observation.seconds;
        }
    }
    equations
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

    equations
        .iter()
        .map(|equation| equation[TERMS_MAX])
        .collect()
}
