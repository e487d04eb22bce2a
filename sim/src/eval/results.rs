//! Results of a run, and means of several runs.

use super::arms::{Fault, MeshResults};

/// 97.5 % quantiles of Student's t distribution for 1, 2, … degrees of freedom. For more, the normal distribution is used.
const T_95: [f64; 10] = [
    12.706, 4.303, 3.182, 2.776, 2.571, 2.447, 2.365, 2.306, 2.262, 2.228,
];
/// Length of the time after the start of a fault that has a separate result, in microseconds.
const START_US: u64 = 2_000_000;

/// One request with its response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Sample {
    pub(super) gateway: usize,
    pub(super) arrived_us: u64,
    /// Time to the first byte in microseconds.
    pub(super) ttft_us: u64,
    pub(super) input_tokens: u64,
    /// Cached tokens of the prompt.
    pub(super) hit_tokens: u64,
    /// Tokens that one cache for all workers would have had.
    pub(super) bound_tokens: u64,
    pub(super) is_followup: bool,
    /// Whether coverage was not available.
    pub(super) is_degraded: bool,
}

/// Results of a run. Shares refer to prompt tokens.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Results {
    /// Number of requests.
    pub requests: usize,
    /// Cached share.
    pub hit: f64,
    /// Cached share with one cache for all workers: H*.
    pub bound: f64,
    /// Cached share of follow-ups, which are all requests of a session except the first one.
    pub followup_cached_share: f64,
    /// Mean time to the first byte in seconds.
    pub ttft_mean_s: f64,
    /// 99th percentile of the time to the first byte in seconds.
    pub ttft_p99_s: f64,
    /// Tokens that the busiest worker computed, divided by the mean of all workers.
    pub max_over_mean_work: f64,
    /// Number of requests that were routed without coverage, because it was not available.
    pub degraded: usize,
    /// Costs of the mesh.
    pub mesh: Option<MeshResults>,
    /// Results during the fault.
    pub during_fault: Option<DuringFault>,
}

/// Cached shares of follow-ups during a fault.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct DuringFault {
    /// Share at the gateway with the fault.
    pub affected: f64,
    /// The same in the first two seconds.
    pub affected_at_start: f64,
    /// Share at the other gateways.
    pub others: f64,
}

impl DuringFault {
    /// Calculates the shares. The first gateway has the fault.
    pub(super) fn new(samples: &[Sample], fault: &Fault) -> Self {
        let share = |to_us: u64, is_affected: bool| {
            let times = fault.from_us..to_us;
            let followups = samples
                .iter()
                .filter(|sample| sample.is_followup && times.contains(&sample.arrived_us));
            share_of(
                followups.filter(|sample| (sample.gateway == 0) == is_affected),
                |sample| sample.hit_tokens,
            )
        };
        Self {
            affected: share(fault.to_us, true),
            affected_at_start: share(fault.from_us + START_US, true),
            others: share(fault.to_us, false),
        }
    }
}

impl Results {
    /// Calculates the results of a run.
    pub(super) fn new(
        samples: &[Sample],
        max_over_mean_work: f64,
        mesh: Option<MeshResults>,
    ) -> Self {
        let mut ttfts: Vec<_> = samples.iter().map(|sample| sample.ttft_us).collect();
        ttfts.sort_unstable();
        let p99 = ttfts.get((ttfts.len() * 99).div_ceil(100).max(1) - 1);
        let followups = samples.iter().filter(|sample| sample.is_followup);
        Self {
            requests: samples.len(),
            hit: share_of(samples.iter(), |sample| sample.hit_tokens),
            bound: share_of(samples.iter(), |sample| sample.bound_tokens),
            followup_cached_share: share_of(followups, |sample| sample.hit_tokens),
            ttft_mean_s: ttfts.iter().sum::<u64>() as f64 / samples.len().max(1) as f64 / 1e6,
            ttft_p99_s: p99.copied().unwrap_or(0) as f64 / 1e6,
            max_over_mean_work,
            degraded: samples.iter().filter(|sample| sample.is_degraded).count(),
            mesh,
            during_fault: None,
        }
    }
}

/// Returns the share of the prompt tokens that `tokens` returns; 0 without requests.
fn share_of<'a>(samples: impl Iterator<Item = &'a Sample>, tokens: fn(&Sample) -> u64) -> f64 {
    let add = |(part, whole): (u64, u64), sample: &Sample| {
        (part + tokens(sample), whole + sample.input_tokens)
    };
    let (part, whole) = samples.fold((0, 0), add);
    if whole == 0 {
        0.0
    } else {
        part as f64 / whole as f64
    }
}

/// Mean of several runs with its 95 % confidence interval.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Interval {
    pub(super) mean: f64,
    /// Half of the width; 0 for a single run.
    pub(super) half: f64,
}

impl Interval {
    pub(super) fn of(values: &[f64]) -> Self {
        let count = values.len() as f64;
        let mean = values.iter().sum::<f64>() / count.max(1.0);
        if values.len() < 2 {
            return Self { mean, half: 0.0 };
        }
        let variance = values
            .iter()
            .map(|value| (value - mean).powi(2))
            .sum::<f64>()
            / (count - 1.0);
        let t = T_95.get(values.len() - 2).copied().unwrap_or(1.96);
        Self {
            mean,
            half: t * (variance / count).sqrt(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_are_of_tokens_and_percentiles_of_requests() {
        let sample = |ttft_us, hit_tokens, is_followup| Sample {
            ttft_us,
            hit_tokens,
            is_followup,
            input_tokens: 100,
            bound_tokens: 80,
            ..Sample::default()
        };
        let samples = [sample(1_000_000, 0, false), sample(3_000_000, 50, true)];
        let results = Results::new(&samples, 1.0, None);
        assert_eq!(
            (results.hit, results.bound, results.followup_cached_share),
            (0.25, 0.8, 0.5)
        );
        assert_eq!((results.ttft_mean_s, results.ttft_p99_s), (2.0, 3.0));
    }

    #[test]
    fn an_interval_of_five_runs_uses_four_degrees_of_freedom() {
        let interval = Interval::of(&[1.0, 2.0, 3.0, 4.0, 5.0]);
        assert!(
            (interval.mean - 3.0).abs() < 1e-9
                && (interval.half - 2.776 * 0.5_f64.sqrt()).abs() < 1e-9
        );
        assert_eq!(
            Interval::of(&[2.0]),
            Interval {
                mean: 2.0,
                half: 0.0
            }
        );
    }
}
