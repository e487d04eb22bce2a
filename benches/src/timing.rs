//! Times of single calls, and their quantiles. Each time includes one reading of the clock.

use std::hint::black_box;
use std::time::Instant;

/// Rounds of each comparison. A row has the median of its rounds. Other users of the machine can slow several rounds in
/// a row.
const ROUNDS: usize = 15;

/// Returns the time of a call in nanoseconds. It includes dropping the result.
pub fn timed<T>(call: impl FnOnce() -> T) -> f64 {
    let start = Instant::now();
    drop(black_box(call()));
    start.elapsed().as_nanos() as f64
}

pub(crate) fn quantile(percent: usize, values: impl IntoIterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);
    values[(values.len() - 1) * percent / 100]
}

pub(crate) fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    quantile(50, values)
}

/// Measures subjects in alternating rounds. Returns the medians of the `N` results of each.
pub(crate) fn alternate<S, const N: usize>(
    subjects: &mut [S],
    mut measure: impl FnMut(&mut S) -> [f64; N],
) -> Vec<[f64; N]> {
    let rounds: Vec<Vec<[f64; N]>> = (0..ROUNDS)
        .map(|_| subjects.iter_mut().map(&mut measure).collect())
        .collect();
    let medians = |subject: usize| {
        std::array::from_fn(|nth| median(rounds.iter().map(|round| round[subject][nth])))
    };
    (0..subjects.len()).map(medians).collect()
}
