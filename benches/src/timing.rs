//! Times individual calls and summarizes the samples. Every sample includes the cost of one clock read.

use std::hint::black_box;
use std::time::Instant;

/// Rounds per comparison. There are this many because other processes can slow down several consecutive rounds.
const ROUNDS: usize = 15;

/// Returns how many nanoseconds `call` takes, including dropping its result.
pub fn timed<T>(call: impl FnOnce() -> T) -> f64 {
    let start = Instant::now();
    drop(black_box(call()));
    start.elapsed().as_nanos() as f64
}

/// Returns a percentile of a non-empty sample, without interpolation.
pub(crate) fn percentile(percent: usize, values: impl IntoIterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);
    values[(values.len() - 1) * percent / 100]
}

pub(crate) fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    percentile(50, values)
}

/// Measures the subjects in interleaved rounds, so that machine noise affects them equally. Returns each subject's
/// median.
pub(crate) fn compare<S>(subjects: &mut [S], mut measure: impl FnMut(&mut S) -> f64) -> Vec<f64> {
    compare_many(subjects, |subject| [measure(subject)]).into_flattened()
}

/// Like [`compare`], for a measurement that yields `N` metrics. Returns each subject's median for every metric.
pub(crate) fn compare_many<S, const N: usize>(
    subjects: &mut [S],
    mut measure: impl FnMut(&mut S) -> [f64; N],
) -> Vec<[f64; N]> {
    let mut samples = vec![Vec::new(); subjects.len()];
    for _ in 0..ROUNDS {
        for (subject, rounds) in subjects.iter_mut().zip(&mut samples) {
            rounds.push(measure(subject));
        }
    }

    samples.iter().map(|rounds| medians(rounds)).collect()
}

fn medians<const N: usize>(rounds: &[[f64; N]]) -> [f64; N] {
    std::array::from_fn(|metric| median(rounds.iter().map(|round| round[metric])))
}
