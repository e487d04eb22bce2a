//! Ratios, means and percentiles. Each function returns `None` if it has too little data.

pub(super) fn ratio(part: f64, whole: f64) -> Option<f64> {
    (whole > 0.0).then(|| part / whole)
}

pub(super) fn mean(values: impl Iterator<Item = f64>) -> Option<f64> {
    let (sum, count) = values.fold((0.0, 0.0), |(sum, count), value| (sum + value, count + 1.0));
    ratio(sum, count)
}

/// Returns the mean, or `None` if any value is missing.
pub(super) fn mean_if_complete(values: impl Iterator<Item = Option<f64>>) -> Option<f64> {
    mean(values.collect::<Option<Vec<_>>>()?.into_iter())
}

/// Returns the sample standard deviation, which requires at least two values.
#[must_use]
pub fn deviation(values: &[f64]) -> Option<f64> {
    let mean = mean(values.iter().copied())?;
    let squares = values.iter().map(|value| (value - mean).powi(2)).sum();
    ratio(squares, values.len() as f64 - 1.0).map(f64::sqrt)
}

/// Returns the standard deviation of a whole population, divided by its mean.
pub(super) fn coefficient_of_variation(values: &[f64]) -> Option<f64> {
    let center = mean(values.iter().copied())?;
    let variance = mean(values.iter().map(|value| (value - center).powi(2)))?;
    ratio(variance.sqrt(), center)
}

/// Returns a percentile using the nearest-rank method.
pub(super) fn percentile(sorted: &[f64], percent: usize) -> Option<f64> {
    let rank = (sorted.len() * percent).div_ceil(100);
    sorted.get(rank.checked_sub(1)?).copied()
}
