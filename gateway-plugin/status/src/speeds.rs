//! Compares the speeds of the workers of a pool. A worker is slow if it takes much longer without doing more work.

use crate::results::counts::{Counts, ratio};
use crate::results::{Results, Window};

/// Factor from which a worker is slow. Generations of GPUs in one pool differ by less.
const FACTOR_MIN: f64 = 4.0;
/// Requests from which a worker is compared. A slow one gets few.
const REQUESTS_MIN: u64 = 3;
/// Shortest time of a slow phase, in microseconds. Less can be the network or a busy gateway.
const REQUEST_US_MIN: f64 = 250_000.0;
/// Prompt tokens that take about as long as the wait for an engine's next step.
const LATENCY_TOKENS: u64 = 500;
/// Work of a worker, relative to the median, from which its load can explain its times.
const BUSY: f64 = 1.25;

/// A slow worker.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Slow<'a> {
    pub(crate) worker: &'a str,
    /// Its time for a token, divided by the median of its pool.
    pub(crate) factor: f64,
    /// Its requests that have missed the SLO.
    pub(crate) missed: u64,
}

/// Returns the slow ones among workers of the same role.
pub(crate) fn slow<'a>(workers: &[(&'a str, &Window)], results: &Results) -> Vec<Slow<'a>> {
    let recent = |(name, window): &(&'a str, &Window)| {
        // The shortest window with enough requests, because the many fast ones from before a fault would hide it.
        let mut sums = [20_000, 40_000, 60_000]
            .into_iter()
            .map(|ms| (window.last(results.now_ms, ms), results.stepped_seconds(ms)));
        let (sum, seconds) = sums.find(|(it, _)| is_comparable(it))?;
        Some(Speed::of(name, &sum, seconds))
    };
    let all: Vec<_> = workers.iter().filter_map(recent).collect();
    let mut slow = Vec::new();
    // Decoding comes first, because its time includes no queue.
    for nth in [1, 0] {
        let Some(usual_us) = median(all.iter().filter_map(|it| it.phases[nth].token_us)) else {
            continue;
        };
        let factor = |it: &Speed<'_>| it.phases[nth].token_us.map_or(1.0, |us| us / usual_us);
        let (suspects, others): (Vec<_>, Vec<_>) = all
            .iter()
            .filter(|it| it.has_answered)
            .partition(|it| factor(it) >= FACTOR_MIN);
        let usual_work =
            [0, 1].map(|nth| median(others.iter().map(|it| it.phases[nth].tokens_per_s)));
        for it in suspects {
            let is_busy = it
                .phases
                .iter()
                .zip(usual_work)
                .any(|(own, usual)| Some(own.tokens_per_s / BUSY) > usual);
            if !is_busy && it.phases[nth].request_us >= REQUEST_US_MIN {
                slow.push(Slow {
                    worker: it.worker,
                    factor: factor(it),
                    missed: it.missed,
                });
            }
        }
    }
    slow.extend(unanswering(&all));
    slow.sort_by_key(|it| it.worker);
    slow.dedup_by_key(|it| it.worker);
    slow
}

fn is_comparable(it: &Counts) -> bool {
    let requests = match it.good + it.slow {
        // If all clients time out, their waits and the tokens until then show the speed.
        0 if it.output_tokens > 0 => it.requests.saturating_sub(it.broken),
        0 => it.abandoned,
        completed => completed,
    };
    requests >= REQUESTS_MIN
}

/// Returns the workers whose clients all leave without a token, long after the other workers would have sent one.
fn unanswering<'a>(all: &[Speed<'a>]) -> Vec<Slow<'a>> {
    let (others, suspects): (Vec<_>, Vec<_>) = all.iter().partition(|it| it.has_answered);
    let usual_ms = median(others.iter().map(|it| it.wait_ms));
    let usual_work = median(others.iter().map(|it| it.requests_per_s));
    let usual_duration_ms = median(others.iter().map(|it| it.duration_ms));
    let slow = |it: &Speed<'a>| {
        let factor = it.wait_ms / usual_ms?.max(1.0);
        let is_slow = factor >= FACTOR_MIN && it.requests_per_s / BUSY <= usual_work?;
        // A non-streaming request gets its first token only at its end.
        (is_slow && it.wait_ms > usual_duration_ms?).then_some(Slow {
            worker: it.worker,
            factor,
            missed: it.missed,
        })
    };
    suspects.into_iter().filter_map(slow).collect()
}

struct Speed<'a> {
    worker: &'a str,
    /// Prefill and decoding.
    phases: [Phase; 2],
    has_answered: bool,
    /// Time until the first token of its slowest streams. Without streams, the mean duration of its requests.
    wait_ms: f64,
    duration_ms: f64,
    requests_per_s: f64,
    missed: u64,
}

struct Phase {
    token_us: Option<f64>,
    request_us: f64,
    tokens_per_s: f64,
}

impl<'a> Speed<'a> {
    fn of(worker: &'a str, it: &Counts, seconds: f64) -> Self {
        let phase = |us: u64, tokens: u64| Phase {
            token_us: ratio(us, tokens).filter(|_| us > 0),
            request_us: ratio(us, it.requests).unwrap_or(0.0),
            tokens_per_s: tokens as f64 / seconds,
        };
        let prefill = phase(
            it.engine_us,
            it.computed_tokens
                .saturating_add(it.requests.saturating_mul(LATENCY_TOKENS)),
        );
        let mean_ms = ratio(it.duration_us(), it.requests).unwrap_or(0.0) / 1e3;
        Self {
            worker,
            phases: [prefill, phase(it.decoding_us, it.output_tokens)],
            has_answered: it.good + it.slow + it.output_tokens > 0,
            wait_ms: it.first_token.quantile_ms(0.99).unwrap_or(mean_ms),
            duration_ms: mean_ms,
            requests_per_s: it.requests as f64 / seconds,
            missed: it.slow,
        }
    }
}

/// Returns the lower median, so that one of two workers can differ from it.
fn median(values: impl Iterator<Item = f64>) -> Option<f64> {
    let mut values: Vec<_> = values.collect();
    values.sort_unstable_by(f64::total_cmp);
    values.get(values.len().checked_sub(1)? / 2).copied()
}
