//! Finds latency outliers among a pool's workers.
//!
//! A worker is *slow* if it takes several times as long as the median worker, and a higher load does not explain that.

use crate::results::counts::{Counts, fraction, ratio};
use crate::results::{Results, Window};

/// The slowdown at which a worker is reported. Different GPU generations in one pool stay below it.
const SLOWDOWN_MIN: f64 = 4.0;
/// The minimum sample size per worker. This is low because a slow worker gets few requests.
const REQUESTS_MIN: u64 = 3;
/// A phase that is shorter than this is never slow, because the network or a busy gateway could account for it.
const REQUEST_US_MIN: f64 = 250_000.0;
/// The time that a request may spend on its way to another zone: up to three round trips of 250 ms, for TCP, TLS and
/// the request itself.
const DISTANCE_US: f64 = 750_000.0;
/// The wait for the engine's next step, expressed as the number of prompt tokens that take about as long.
const OVERHEAD_TOKENS: u64 = 500;
/// A worker with more than this multiple of the median throughput is considered busy rather than slow.
const BUSY_FACTOR: f64 = 1.25;
/// The periods over which a worker's speed may be measured, shortest first.
const PERIODS_MS: [u64; 3] = [20_000, 40_000, 60_000];

/// A worker that is much slower than the rest of its pool.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SlowWorker<'a> {
    pub(crate) id: &'a str,
    /// The worker's latency as a multiple of the pool's median.
    pub(crate) slowdown: f64,
    /// How many requests completed on the worker but missed the SLO.
    pub(crate) slo_misses: u64,
}

/// Returns the slow workers, sorted by ID. `workers` holds the ID and recent requests of workers with the same role.
pub(crate) fn find_slow<'a>(
    workers: &[(&'a str, &Window)],
    results: &Results,
) -> Vec<SlowWorker<'a>> {
    let speeds: Vec<_> = workers
        .iter()
        .filter_map(|(id, window)| Speed::measure(id, window, results))
        .collect();

    // If a worker is slow in both phases, keep the decode figure, because prefill times include the engine's queue.
    let mut slow = slow_in_phase(&speeds, |speed| speed.decode);
    slow.extend(slow_in_phase(&speeds, |speed| speed.prefill));
    slow.extend(unresponsive(&speeds));

    slow.sort_by_key(|worker| worker.id);
    slow.dedup_by_key(|worker| worker.id);
    slow
}

/// Returns the workers whose time per token is an outlier in the phase that `phase` selects.
fn slow_in_phase<'a>(
    speeds: &[Speed<'a>],
    phase: fn(&Speed<'a>) -> PhaseSpeed,
) -> Vec<SlowWorker<'a>> {
    let Some(median_us) = median(speeds.iter().filter_map(|speed| phase(speed).us_per_token))
    else {
        return Vec::new();
    };
    let slowdown = |speed| phase(speed).us_per_token.map_or(1.0, |us| us / median_us);
    let (suspects, normal): (Vec<_>, Vec<_>) = speeds
        .iter()
        .filter(|speed| speed.has_responded)
        .partition(|speed| slowdown(speed) >= SLOWDOWN_MIN);

    // A suspect is excused if it processes clearly more tokens than the normal workers, in either phase.
    let (Some(normal_prefill_rate), Some(normal_decode_rate)) = (
        median(normal.iter().map(|speed| speed.prefill.tokens_per_s)),
        median(normal.iter().map(|speed| speed.decode.tokens_per_s)),
    ) else {
        return Vec::new();
    };

    let mut slow = Vec::new();
    for suspect in suspects {
        let is_busy = suspect.prefill.tokens_per_s / BUSY_FACTOR > normal_prefill_rate
            || suspect.decode.tokens_per_s / BUSY_FACTOR > normal_decode_rate;

        // A suspect is also excused if the distance to its clients explains the time.
        let own_share = phase(suspect).own_share();
        let own_slowdown = own_share * slowdown(suspect);
        let own_us = own_share * phase(suspect).us_per_request;
        if !is_busy && own_slowdown >= SLOWDOWN_MIN && own_us >= REQUEST_US_MIN {
            slow.push(suspect.to_slow_worker(own_slowdown));
        }
    }
    slow
}

/// Returns the workers whose clients all give up without a token, long after other workers would have sent one.
fn unresponsive<'a>(speeds: &[Speed<'a>]) -> Vec<SlowWorker<'a>> {
    let (normal, suspects): (Vec<_>, Vec<_>) = speeds.iter().partition(|speed| speed.has_responded);
    let (Some(normal_wait_ms), Some(normal_request_rate), Some(normal_duration_ms)) = (
        median(normal.iter().map(|speed| speed.wait_ms)),
        median(normal.iter().map(|speed| speed.requests_per_s)),
        median(normal.iter().map(|speed| speed.duration_ms)),
    ) else {
        return Vec::new();
    };

    let mut slow = Vec::new();
    for suspect in suspects {
        let slowdown = suspect.wait_ms / normal_wait_ms.max(1.0);
        let is_busy = suspect.requests_per_s / BUSY_FACTOR > normal_request_rate;
        // A non-streaming client sees nothing until the end, so the wait must also exceed a whole normal request.
        if slowdown >= SLOWDOWN_MIN && !is_busy && suspect.wait_ms > normal_duration_ms {
            slow.push(suspect.to_slow_worker(slowdown));
        }
    }
    slow
}

/// A worker's recent latency and throughput.
struct Speed<'a> {
    id: &'a str,
    prefill: PhaseSpeed,
    decode: PhaseSpeed,
    /// Whether the worker completed a request or produced any output.
    has_responded: bool,
    /// The 99th percentile of the time to first token, or the mean request duration if that is unknown.
    wait_ms: f64,
    /// The mean request duration.
    duration_ms: f64,
    requests_per_s: f64,
    slo_misses: u64,
}

impl<'a> Speed<'a> {
    /// Measures a worker over the shortest period that has enough requests. In a longer period, the many fast requests
    /// from before a fault would mask it.
    fn measure(id: &'a str, window: &Window, results: &Results) -> Option<Self> {
        for period_ms in PERIODS_MS {
            let counts = window.sum_last(results.now_ms, period_ms);
            if sample_size(&counts) >= REQUESTS_MIN {
                return Some(Self::new(id, &counts, results.stepped_seconds(period_ms)));
            }
        }
        None
    }

    /// Computes the speed from counters that cover a period of `seconds`.
    fn new(id: &'a str, counts: &Counts, seconds: f64) -> Self {
        let requests = counts.requests;
        let overhead_tokens = requests.saturating_mul(OVERHEAD_TOKENS);
        let prefill_tokens = counts.computed_tokens.saturating_add(overhead_tokens);
        let duration_ms = ratio(counts.duration_us(), requests).unwrap_or(0.0) / 1e3;

        // The distance delays the first token. Without streaming, that delay counts as decode time.
        let distance_us = DISTANCE_US * fraction(counts.remote, requests).unwrap_or(0.0);
        let unstreamed_share = fraction(counts.unstreamed, requests).unwrap_or(0.0);

        Self {
            id,
            prefill: PhaseSpeed {
                distance_us: distance_us * (1.0 - unstreamed_share),
                ..PhaseSpeed::new(counts.prefill_us, prefill_tokens, requests, seconds)
            },
            decode: PhaseSpeed {
                distance_us: distance_us * unstreamed_share,
                ..PhaseSpeed::new(counts.decode_us, counts.output_tokens, requests, seconds)
            },
            has_responded: counts.good + counts.slow > 0 || counts.output_tokens > 0,
            wait_ms: counts.ttft.quantile_ms(0.99).unwrap_or(duration_ms),
            duration_ms,
            requests_per_s: requests as f64 / seconds,
            slo_misses: counts.slow,
        }
    }

    fn to_slow_worker(&self, slowdown: f64) -> SlowWorker<'a> {
        SlowWorker {
            id: self.id,
            slowdown,
            slo_misses: self.slo_misses,
        }
    }
}

/// A worker's latency and throughput in either prefill or decode.
#[derive(Clone, Copy)]
struct PhaseSpeed {
    /// `None` if the phase was not observed.
    us_per_token: Option<f64>,
    us_per_request: f64,
    /// How much of `us_per_request` the distance between zones may account for.
    distance_us: f64,
    tokens_per_s: f64,
}

impl PhaseSpeed {
    fn new(total_us: u64, tokens: u64, requests: u64, seconds: f64) -> Self {
        Self {
            us_per_token: if total_us > 0 {
                ratio(total_us, tokens)
            } else {
                None
            },
            us_per_request: ratio(total_us, requests).unwrap_or(0.0),
            distance_us: 0.0,
            tokens_per_s: tokens as f64 / seconds,
        }
    }

    /// Returns the fraction of the time that the distance cannot account for.
    fn own_share(self) -> f64 {
        (1.0 - self.distance_us / self.us_per_request.max(1.0)).max(0.0)
    }
}

/// Returns how many requests say something about a worker's speed.
fn sample_size(counts: &Counts) -> u64 {
    match counts.good + counts.slow {
        // If every client timed out, the partial responses or the waiting times still reveal the speed.
        0 if counts.output_tokens > 0 => counts.requests.saturating_sub(counts.broken),
        0 => counts.abandoned,
        completed => completed,
    }
}

/// Returns the lower median, so that the slower of just two workers can still stand out.
fn median(values: impl Iterator<Item = f64>) -> Option<f64> {
    let mut values: Vec<_> = values.collect();
    values.sort_unstable_by(f64::total_cmp);
    let last_index = values.len().checked_sub(1)?;
    Some(values[last_index / 2])
}
