//! [`Results`]: what the clients saw in one run, and the means of several runs.

use serde::Serialize;

use super::statistics::{mean, percentile, ratio};
use crate::scenario::file::{GoodputLimits, Metric, Scenario, Unit};
use crate::world::Served;

/// Results of one method.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Results {
    /// All requests after the warm-up.
    pub whole: Period,
    /// The time without faults.
    pub calm: Period,
    /// Its part before the first fault.
    pub before_faults: Period,
    /// Its part after the last fault, if there is one that lasts at least 20 s.
    pub after_faults: Option<Period>,
    /// The faults in the order of the file.
    pub faults: Vec<FaultResults>,
    /// The workloads in the order of the file.
    pub workloads: Vec<WorkloadResults>,
    /// The groups that have workers.
    pub groups: Vec<GroupResults>,
    /// Length of the warm-up in seconds.
    pub warmup_s: f64,
    /// Length of the measured time in seconds.
    pub measured_s: f64,
    /// Equal parts of the measured time. A mean has none.
    #[serde(skip)]
    pub over_time: Vec<(f64, Period)>,
    /// Costs of the mesh; `None` for methods without it.
    pub gateway: Option<GatewayCost>,
}

impl Results {
    /// Returns the means of at least one run of the same scenario.
    pub(super) fn mean(runs: &[&Self]) -> Self {
        let period = |of: &dyn Fn(&Self) -> Period| {
            Period::mean(&runs.iter().map(|run| of(run)).collect::<Vec<_>>())
        };
        let fault = |(nth, first): (usize, &FaultResults)| FaultResults {
            name: first.name.clone(),
            converge_s: mean_of_all(runs, |run| run.faults[nth].converge_s),
            during: period(&|run| run.faults[nth].during),
        };
        let mean = |of: &dyn Fn(&Self) -> Option<f64>| mean(runs.iter().filter_map(|run| of(run)));
        let workload = |(nth, first): (usize, &WorkloadResults)| WorkloadResults {
            unsettled: runs
                .iter()
                .filter_map(|run| run.workloads[nth].unsettled)
                .max(),
            queue_growth_per_s: mean(&|run| run.workloads[nth].queue_growth_per_s),
            goodput_share_min: mean(&|run| run.workloads[nth].goodput_share_min),
            whole: period(&|run| run.workloads[nth].whole),
            ..first.clone()
        };
        let group = |(nth, first): (usize, &GroupResults)| GroupResults {
            utilization: mean(&|run| run.groups[nth].utilization),
            ..first.clone()
        };
        let sent = mean_of_all(runs, |run| Some(run.gateway?.sent_bytes_per_s));
        let memory = mean_of_all(runs, |run| Some(run.gateway?.memory_estimate_bytes));
        Self {
            whole: period(&|run| run.whole),
            calm: period(&|run| run.calm),
            before_faults: period(&|run| run.before_faults),
            after_faults: runs[0]
                .after_faults
                .map(|_| period(&|run| run.after_faults.unwrap_or_default())),
            faults: runs[0].faults.iter().enumerate().map(fault).collect(),
            workloads: runs[0].workloads.iter().enumerate().map(workload).collect(),
            groups: runs[0].groups.iter().enumerate().map(group).collect(),
            warmup_s: mean(&|run| Some(run.warmup_s)).unwrap_or_default(),
            measured_s: mean(&|run| Some(run.measured_s)).unwrap_or_default(),
            over_time: Vec::new(),
            gateway: sent
                .zip(memory)
                .map(|(sent_bytes_per_s, memory_estimate_bytes)| GatewayCost {
                    sent_bytes_per_s,
                    memory_estimate_bytes,
                }),
        }
    }

    /// Returns the longest time to converge in seconds: 0 without faults, and `None` if the mesh did not converge after
    /// one.
    #[must_use]
    pub fn converge_s_max(&self) -> Option<f64> {
        let mut times = self.faults.iter().map(|fault| fault.converge_s);
        times.try_fold(0.0, |most: f64, time| Some(most.max(time?)))
    }

    /// Returns a result of the whole run in a unit; `None` if nothing was measured.
    pub(super) fn value(&self, metric: Metric, unit: Unit) -> Option<f64> {
        if metric == Metric::Converge {
            self.converge_s_max()
        } else {
            self.whole.value(metric, unit)
        }
    }
}

/// Results of one workload.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct WorkloadResults {
    /// Its name.
    pub name: String,
    /// Its model.
    pub model: String,
    /// What had not settled at the end of the warm-up. A mean has the worst of its runs.
    pub unsettled: Option<Unsettled>,
    /// Requests per second by which its queue still grew at the end. A mean has only the runs in which it did.
    pub queue_growth_per_s: Option<f64>,
    /// Lowest goodput of the calm time, of each fault, and of the time after the last one.
    pub goodput_share_min: Option<f64>,
    /// Its requests after the warm-up.
    #[serde(flatten)]
    pub whole: Period,
}

impl WorkloadResults {
    /// Returns whether it is steady, and meets the goodput and the expected latencies; `None` without requests.
    #[must_use]
    pub fn meets_slo(&self, scenario: &Scenario) -> Option<bool> {
        let mut expectations = scenario
            .expectations
            .iter()
            .filter(|it| it.is_part_of_slo());
        Some(
            self.goodput_share_min? >= scenario.limits.share.0
                && self.queue_growth_per_s.is_none()
                && expectations.all(|it| {
                    self.whole
                        .value(it.metric, it.unit)
                        .is_none_or(|value| it.is_met_by(value))
                }),
        )
    }
}

/// Why a workload is not in a steady state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Unsettled {
    /// Its caches still gain or lose hits.
    Caches,
    /// Its sessions are younger than they will be.
    Sessions,
    /// Its requests in flight still grow or shrink.
    Queue,
    /// They grow, and a longer warm-up would not change that.
    Overload,
}

/// Results of one group of workers.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct GroupResults {
    /// Its name.
    pub name: String,
    /// Number of its workers.
    pub workers: usize,
    /// See [`Period::utilization`].
    pub utilization: Option<f64>,
}

/// Results of one fault.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct FaultResults {
    /// Its kind and targets.
    pub name: String,
    /// Seconds from its end until the mesh has converged; `None` without a mesh, or if the run ended first.
    pub converge_s: Option<f64>,
    /// The requests during the fault.
    #[serde(flatten)]
    pub during: Period,
}

/// Costs of the mesh for one gateway.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct GatewayCost {
    /// Mean traffic to all peers, without the headers of QUIC.
    pub sent_bytes_per_s: f64,
    /// Largest resident memory, estimated from the sizes of the replica and the logs. Requests in flight are not
    /// included.
    pub memory_estimate_bytes: f64,
}

/// The requests of a period.
#[derive(Default)]
pub(super) struct Sample<'a> {
    pub(super) requests: Vec<&'a Served>,
    /// The requests whose responses ended in it.
    pub(super) completed: Vec<&'a Served>,
    pub(super) utilization: Option<f64>,
    pub(super) waiting: Option<f64>,
    /// Length of the period.
    pub(super) seconds: f64,
    /// End of the run in virtual microseconds.
    pub(super) end_us: u64,
}

/// Results of a part of a run. Counts are fractional in means. A value is `None` if no request contributes to it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Period {
    /// Requests that arrived, or that failed in this time.
    pub requests: f64,
    /// Requests whose clients received an error.
    pub errors: f64,
    /// Requests that still waited or ran at the end of the run.
    pub unfinished: f64,
    /// Share of the prompt tokens that engines found in their caches.
    pub cached: Option<f64>,
    /// The same without the first request of each session.
    pub cached_followups: Option<f64>,
    /// Mean time to first token. An unfinished request without a token counts with its wait until the end of the run.
    pub ttft_mean_s: Option<f64>,
    /// Median time to first token.
    pub ttft_median_s: Option<f64>,
    /// 99th percentile of the time to first token.
    pub ttft_p99_s: Option<f64>,
    /// Longest time to first token.
    pub ttft_max_s: Option<f64>,
    /// Median over responses of the mean time between their tokens.
    pub time_per_output_token_median_s: Option<f64>,
    /// 99th percentile of the same.
    pub time_per_output_token_p99_s: Option<f64>,
    /// Requests that completed, but missed the limit of the time per output token.
    pub slow_outputs: f64,
    /// Further attempts of clients after a timeout or an error.
    pub retries: f64,
    /// Responses per second that ended in this time, whenever their requests arrived.
    pub throughput_per_s: Option<f64>,
    /// Their output tokens per second.
    pub output_tokens_per_s: Option<f64>,
    /// Share of its time that a running worker spent on prompts and on reading contexts.
    pub utilization: Option<f64>,
    /// Mean number of requests that had no first token yet.
    pub waiting: Option<f64>,
    /// Requests per second that completed within the limits.
    pub goodput_per_s: Option<f64>,
    /// The same as a share of all requests.
    pub goodput_share: Option<f64>,
    /// Requests of the busiest worker, divided by the mean of all workers.
    pub balance_requests: Option<f64>,
    /// The same for the prompt tokens that workers computed.
    pub balance_computed_tokens: Option<f64>,
}

impl Period {
    pub(super) fn new(sample: &Sample<'_>, limits: &GoodputLimits, workers: usize) -> Self {
        let all = || sample.requests.iter().copied();
        // A failed request can have received its first token before this period.
        let unfailed = || all().filter(|request| !request.has_failed());
        let answered = || unfailed().filter(|request| request.first_token_us.is_some());
        let is_unfinished =
            |request: &Served| !request.has_failed() && request.completed_us.is_none();
        let ttfts_s = sorted_s(unfailed().filter_map(|request| {
            let waited_us = is_unfinished(request).then(|| sample.end_us - request.arrived_us);
            request.first_token_us.or(waited_us)
        }));
        let per_token_s = sorted_s(all().filter_map(time_per_output_token_us));
        let good = all().filter(|request| is_good(request, limits)).count() as f64;
        let requests = sample.requests.len() as f64;
        let computed =
            |request: &Served| request.prompt_tokens.saturating_sub(request.cached_tokens);
        Self {
            requests,
            errors: all().filter(|request| request.has_failed()).count() as f64,
            unfinished: all().filter(|request| is_unfinished(request)).count() as f64,
            cached: cached_share(answered()),
            cached_followups: cached_share(answered().filter(|request| request.is_followup)),
            ttft_mean_s: ratio(ttfts_s.iter().sum(), ttfts_s.len() as f64),
            ttft_median_s: percentile(&ttfts_s, 50),
            ttft_p99_s: percentile(&ttfts_s, 99),
            ttft_max_s: ttfts_s.last().copied(),
            time_per_output_token_median_s: percentile(&per_token_s, 50),
            time_per_output_token_p99_s: percentile(&per_token_s, 99),
            slow_outputs: all()
                .filter(|it| time_per_output_token_us(it) > Some(limits.time_per_output_token.us))
                .count() as f64,
            retries: all().map(|request| u64::from(request.retries)).sum::<u64>() as f64,
            throughput_per_s: ratio(sample.completed.len() as f64, sample.seconds),
            output_tokens_per_s: ratio(
                sample
                    .completed
                    .iter()
                    .map(|it| u64::from(it.output_tokens))
                    .sum::<u64>() as f64,
                sample.seconds,
            ),
            utilization: sample.utilization,
            waiting: sample.waiting,
            goodput_per_s: ratio(good, sample.seconds),
            goodput_share: ratio(good, requests),
            balance_requests: balance(all(), workers, |_| 1),
            balance_computed_tokens: balance(answered(), workers, computed),
        }
    }

    pub(super) fn value(&self, metric: Metric, unit: Unit) -> Option<f64> {
        let lost = self.errors + self.unfinished;
        match (metric, unit) {
            (Metric::Cached, _) => self.cached,
            (Metric::CachedFollowups, _) => self.cached_followups,
            (Metric::TtftMedian, _) => self.ttft_median_s,
            (Metric::TtftMean, _) => self.ttft_mean_s,
            (Metric::TtftP99, _) => self.ttft_p99_s,
            (Metric::Errors, Unit::Share) => ratio(lost, self.requests),
            // A run without requests must not meet `errors = "== 0"`.
            (Metric::Errors, _) => (self.requests > 0.0).then_some(lost),
            (Metric::Throughput, _) => self.throughput_per_s,
            (Metric::TimePerOutputToken, _) => self.time_per_output_token_median_s,
            (Metric::Goodput, Unit::Share) => self.goodput_share,
            (Metric::Goodput, _) => self.goodput_per_s,
            (Metric::Balance, _) => self.balance_requests,
            (Metric::Converge | Metric::Protocol(_), _) => None,
        }
    }

    fn mean(runs: &[Self]) -> Self {
        let mean = |of: fn(&Self) -> Option<f64>| mean(runs.iter().filter_map(of));
        let count = |of: fn(&Self) -> f64| runs.iter().map(of).sum::<f64>() / runs.len() as f64;
        Self {
            requests: count(|run| run.requests),
            errors: count(|run| run.errors),
            unfinished: count(|run| run.unfinished),
            cached: mean(|run| run.cached),
            cached_followups: mean(|run| run.cached_followups),
            ttft_mean_s: mean(|run| run.ttft_mean_s),
            ttft_median_s: mean(|run| run.ttft_median_s),
            ttft_p99_s: mean(|run| run.ttft_p99_s),
            ttft_max_s: mean(|run| run.ttft_max_s),
            time_per_output_token_median_s: mean(|run| run.time_per_output_token_median_s),
            time_per_output_token_p99_s: mean(|run| run.time_per_output_token_p99_s),
            slow_outputs: count(|run| run.slow_outputs),
            retries: count(|run| run.retries),
            throughput_per_s: mean(|run| run.throughput_per_s),
            output_tokens_per_s: mean(|run| run.output_tokens_per_s),
            utilization: mean(|run| run.utilization),
            waiting: mean(|run| run.waiting),
            goodput_per_s: mean(|run| run.goodput_per_s),
            goodput_share: mean(|run| run.goodput_share),
            balance_requests: mean(|run| run.balance_requests),
            balance_computed_tokens: mean(|run| run.balance_computed_tokens),
        }
    }
}

/// Returns whether a request has completed within the limits.
pub(super) fn is_good(request: &Served, limits: &GoodputLimits) -> bool {
    let for_prompt_us = limits
        .ttft_per_1000_tokens
        .us
        .saturating_mul(u64::from(request.prompt_tokens))
        / 1_000;
    request.completed_us.is_some()
        && request
            .first_token_us
            .is_some_and(|us| us <= limits.ttft.us + for_prompt_us)
        && time_per_output_token_us(request).is_none_or(|us| us <= limits.time_per_output_token.us)
}

/// Returns the mean time between the tokens of a complete response that has at least two.
fn time_per_output_token_us(request: &Served) -> Option<u64> {
    let decoding_us = request
        .completed_us?
        .saturating_sub(request.first_token_us?);
    decoding_us.checked_div(u64::from(request.output_tokens.saturating_sub(1)))
}

fn cached_share<'a>(requests: impl Iterator<Item = &'a Served>) -> Option<f64> {
    let (mut cached, mut all) = (0.0, 0.0);
    for request in requests {
        cached += f64::from(request.cached_tokens);
        all += f64::from(request.prompt_tokens);
    }
    ratio(cached, all)
}

/// Returns the load of the busiest worker, divided by the mean load.
fn balance<'a>(
    requests: impl Iterator<Item = &'a Served>,
    workers: usize,
    load: impl Fn(&Served) -> u32,
) -> Option<f64> {
    let mut loads = vec![0.0; workers];
    for request in requests {
        if let Some(sum) = request.worker.and_then(|worker| loads.get_mut(worker)) {
            *sum += f64::from(load(request));
        }
    }
    let most = loads.iter().copied().fold(0.0, f64::max);
    ratio(most * workers as f64, loads.iter().sum())
}

fn sorted_s(times_us: impl Iterator<Item = u64>) -> Vec<f64> {
    let mut times_us: Vec<u64> = times_us.collect();
    times_us.sort_unstable();
    times_us.into_iter().map(|us| us as f64 / 1e6).collect()
}

/// Returns the mean of a value, or `None` if one run does not have it.
fn mean_of_all(runs: &[&Results], of: impl Fn(&Results) -> Option<f64>) -> Option<f64> {
    let sum: Option<f64> = runs.iter().map(|run| of(run)).sum();
    ratio(sum?, runs.len() as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A request with 2,000 prompt tokens and 11 output tokens. Its limits are 1,125 ms and 500 ms more.
    fn request(first_token_ms: Option<u64>, completed_ms: Option<u64>, worker: usize) -> Served {
        Served {
            first_token_us: first_token_ms.map(|ms| ms * 1_000),
            completed_us: completed_ms.map(|ms| ms * 1_000),
            worker: Some(worker),
            prompt_tokens: 2_000,
            cached_tokens: 500,
            output_tokens: 11,
            ..Served::default()
        }
    }

    #[test]
    fn slow_failed_and_unfinished_requests_are_no_goodput() {
        let failed = Served {
            failed_at_us: Some(1),
            ..request(Some(1), None, 0)
        };
        let requests = [
            request(Some(1_125), Some(1_625), 0),
            request(Some(1_126), Some(1_200), 0),
            request(Some(100), Some(601), 1),
            request(None, None, 0),
            failed,
        ];
        let sample = Sample {
            requests: requests.iter().collect(),
            seconds: 2.0,
            end_us: 9_000_000,
            ..Sample::default()
        };
        let period = Period::new(&sample, &GoodputLimits::default(), 5);
        assert_eq!(
            (period.goodput_per_s, period.goodput_share),
            (Some(0.5), Some(0.2))
        );
        assert_eq!((period.unfinished, period.cached), (1.0, Some(0.25)));
        assert_eq!(
            (period.ttft_median_s, period.ttft_p99_s),
            (Some(1.125), Some(9.0))
        );
        assert_eq!(
            (period.balance_requests, period.cached_followups),
            (Some(4.0), None)
        );
    }
}
