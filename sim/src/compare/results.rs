//! The metrics that clients observed in a run, and their means over several seeds.
//!
//! The SLO limits each request's time to first token (TTFT) and time per output token (TPOT). *Goodput* is the rate of
//! requests that meet both limits, and the *goodput ratio* is their fraction of all requests. The field names in this
//! file are also the field names in `--json` output.

use covey_router::Slo;
use serde::Serialize;

use super::statistics::{coefficient_of_variation, mean, mean_if_complete, percentile, ratio};
use super::{CheckResults, EngineMetrics, MeshResults, ScalingResults};
use crate::scenario::file::{Expectation, MeshMetric, Metric, Scenario, Unit};
use crate::workload::RequestRole;
use crate::world::{Served, TaskEnd, TaskOutcome};

/// The results of one run, or the mean of several runs with the same routing method.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Results {
    /// All requests after the warm-up.
    pub whole: Period,
    /// The time outside faults and their recovery.
    pub fault_free: Period,
    /// The time before the first fault.
    pub before_faults: Period,
    /// The fault-free time after the last fault, if it lasts at least 20 s.
    pub after_faults: Option<Period>,
    /// Results per fault, in file order.
    pub faults: Vec<FaultResults>,
    /// Results per workload, in file order.
    pub workloads: Vec<WorkloadResults>,
    /// Results per worker group, omitting empty groups.
    pub groups: Vec<GroupResults>,
    /// Warm-up duration in seconds.
    pub warmup_s: f64,
    /// The number of requests that arrived during the warm-up, and are therefore not measured.
    pub warmup_requests: f64,
    /// Measurement duration in seconds.
    pub measured_s: f64,
    /// A time series for charts: each time bucket's midpoint in seconds, and its results. Empty in a mean.
    #[serde(skip)]
    pub over_time: Vec<(f64, Period)>,
    /// The mesh's overhead, or `None` for methods without a mesh.
    pub gateway: Option<GatewayCost>,
    /// The mesh's speed and traffic, or `None` without a mesh.
    pub mesh: Option<MeshResults>,
    /// The fleet's size and cost, or `None` without an autoscaler.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub autoscaling: Option<ScalingResults>,
    /// What the invariant checks found, or `None` without checks. A mean has those of the run with the most losses.
    #[serde(skip)]
    pub checks: Option<CheckResults>,
}

impl Results {
    /// Averages runs of the same scenario. `runs` must not be empty.
    pub(super) fn mean(runs: &[&Self]) -> Self {
        let first = runs[0];
        let after_faults = first
            .after_faults
            .is_some()
            .then(|| mean_period(runs, |run| run.after_faults.unwrap_or_default()));
        let meshes: Vec<_> = runs.iter().filter_map(|run| run.mesh.as_ref()).collect();
        let scalings: Vec<_> = runs
            .iter()
            .filter_map(|run| run.autoscaling.as_ref())
            .collect();
        let checks = runs.iter().filter_map(|run| run.checks.as_ref());

        Self {
            whole: mean_period(runs, |run| run.whole),
            fault_free: mean_period(runs, |run| run.fault_free),
            before_faults: mean_period(runs, |run| run.before_faults),
            after_faults,
            faults: (0..first.faults.len())
                .map(|index| mean_fault(runs, index))
                .collect(),
            workloads: (0..first.workloads.len())
                .map(|index| mean_workload(runs, index))
                .collect(),
            groups: (0..first.groups.len())
                .map(|index| mean_group(runs, index))
                .collect(),
            warmup_s: mean(runs.iter().map(|run| run.warmup_s)).unwrap_or_default(),
            warmup_requests: mean(runs.iter().map(|run| run.warmup_requests)).unwrap_or_default(),
            measured_s: mean(runs.iter().map(|run| run.measured_s)).unwrap_or_default(),
            over_time: Vec::new(),
            gateway: mean_gateway_cost(runs),
            mesh: MeshResults::mean(&meshes),
            autoscaling: ScalingResults::mean(&scalings),
            checks: checks.max_by_key(|checks| checks.losses()).cloned(),
        }
    }

    /// Returns the longest convergence time in seconds, after any fault or at the end. Returns
    /// `None` if the mesh failed to converge after some fault or at the end.
    #[must_use]
    pub fn converge_s_max(&self) -> Option<f64> {
        let mut longest_s = self
            .mesh
            .as_ref()
            .map_or(Some(0.0), |mesh| mesh.converge_s)?;
        for fault in &self.faults {
            longest_s = longest_s.max(fault.converge_s?);
        }
        Some(longest_s)
    }

    /// Returns the result that an expectation tests, in its unit, or `None` if it was not measured.
    pub(super) fn value(&self, expectation: &Expectation) -> Option<f64> {
        if let Metric::Mesh(metric) = expectation.metric {
            let mesh = self.mesh.as_ref();
            return match metric {
                MeshMetric::Converge => self.converge_s_max(),
                MeshMetric::Ready => Some(mesh?.ready_s),
                MeshMetric::PropagationP50 => mesh?.whole.propagation_p50_s,
                MeshMetric::PropagationP99 => mesh?.whole.propagation_p99_s,
                MeshMetric::Traffic => Some(mesh?.whole.bytes_per_s),
                MeshMetric::Losses => Some(self.checks.as_ref()?.losses() as f64),
            };
        }

        let mut period = &self.whole;
        if let Some(name) = &expectation.workload {
            let mut workloads = self.workloads.iter();
            period = &workloads.find(|workload| workload.name == *name)?.whole;
        }
        period.value(expectation.metric, expectation.unit)
    }
}

/// Results of one workload.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct WorkloadResults {
    /// The workload's name.
    pub name: String,
    /// The model that the workload requests.
    pub model: String,
    /// What had not settled when the warm-up ended. A mean reports the worst case among its runs.
    pub unsettled: Option<Unsettled>,
    /// How fast the queue was still growing at the end, in requests per second. A mean covers only the runs in which
    /// the queue grew.
    pub queue_growth_per_s: Option<f64>,
    /// The lowest goodput ratio in any period: overall, without faults, during each fault, or after the last one.
    pub goodput_ratio_min: Option<f64>,
    /// The workload's requests after the warm-up.
    #[serde(flatten)]
    pub whole: Period,
}

impl WorkloadResults {
    /// Returns whether the workload reaches the SLO target in every period, has a stable queue, and meets the
    /// scenario's latency expectations. Returns `None` if the workload had no requests.
    #[must_use]
    pub fn meets_slo(&self, scenario: &Scenario) -> Option<bool> {
        let reaches_target = self.goodput_ratio_min? >= scenario.slo.target;
        let meets_expectations = scenario
            .expectations
            .iter()
            .filter(|expectation| {
                expectation.is_part_of_slo() && expectation.applies_to(&self.name)
            })
            .all(|expectation| {
                let measured = self.whole.value(expectation.metric, expectation.unit);
                measured.is_none_or(|value| expectation.is_met_by(value))
            });

        Some(reaches_target && self.queue_growth_per_s.is_none() && meets_expectations)
    }
}

/// Why a workload is not in a steady state, from least to most severe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Unsettled {
    /// The cache hit rate is still changing.
    Caches,
    /// Too few sessions have ended, so contexts have not reached their usual lengths.
    Sessions,
    /// The number of in-flight requests is still changing.
    Queue,
    /// The queue keeps growing, and a longer warm-up would not help.
    Overload,
}

/// Results of one worker group.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct GroupResults {
    /// The group's name.
    pub name: String,
    /// Number of workers in the group.
    pub workers: usize,
    /// See [`Period::utilization`].
    pub utilization: Option<f64>,
    /// The engines' KV cache metrics.
    #[serde(flatten)]
    pub engines: EngineMetrics,
}

/// Results of one fault.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct FaultResults {
    /// The fault's kind and targets, such as `kill w0..2`.
    pub name: String,
    /// How many seconds longer than scheduled the fault lasted, because gateways were still draining their requests.
    pub overrun_s: f64,
    /// Seconds from the end of the fault until the mesh converged. `None` without a mesh, or if it did not converge.
    pub converge_s: Option<f64>,
    /// For how many of those seconds some link had no spare bandwidth.
    pub bandwidth_bound_s: f64,
    /// The cache hit rate at the gateways that the fault stopped, in the first 5 s after the fault.
    pub restarted_cache_hit_rate: Option<f64>,
    /// The requests during the fault.
    #[serde(flatten)]
    pub during: Period,
}

/// The mesh's overhead per gateway.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct GatewayCost {
    /// Mean outgoing traffic to all peers, on the wire.
    pub sent_bytes_per_s: f64,
    /// Peak resident memory, estimated from the replica and log sizes. Excludes in-flight requests.
    pub memory_estimate_bytes: f64,
}

/// The raw data from which a [`Period`] is computed.
#[derive(Default)]
pub(super) struct Sample<'a> {
    pub(super) requests: Vec<&'a Served>,
    /// The requests that completed during the period, regardless of when they arrived.
    pub(super) completed: Vec<&'a Served>,
    /// The tasks that ended during the period, regardless of when they started.
    pub(super) tasks: Vec<TaskEnd>,
    pub(super) utilization: Option<f64>,
    pub(super) waiting: Option<f64>,
    /// Length of the period.
    pub(super) seconds: f64,
    /// End of the run in virtual microseconds.
    pub(super) end_us: u64,
}

impl Sample<'_> {
    fn tasks_with(&self, outcome: TaskOutcome) -> impl Iterator<Item = &TaskEnd> {
        self.tasks
            .iter()
            .filter(move |task| task.outcome == outcome)
    }
}

/// Metrics for part of a run. Counts can be fractional in a mean. A metric is `None` if no request contributes to it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Period {
    /// Number of requests. Failed requests are counted when they fail, and all others when they arrive.
    pub requests: f64,
    /// Requests whose clients received an error.
    pub errors: f64,
    /// Requests that were still queued or running when the run ended.
    pub unfinished: f64,
    /// Cached prompt tokens divided by all prompt tokens.
    pub cache_hit_rate: Option<f64>,
    /// The cache hit rate, excluding each session's first request.
    pub followup_cache_hit_rate: Option<f64>,
    /// The fraction of follow-ups that reached the worker of their session's previous turn.
    pub followup_same_worker_ratio: Option<f64>,
    /// Mean TTFT. A request that never received a token contributes its wait until the end of the run.
    pub ttft_mean_s: Option<f64>,
    /// Median TTFT.
    pub ttft_median_s: Option<f64>,
    /// 99th percentile TTFT.
    pub ttft_p99_s: Option<f64>,
    /// Maximum TTFT.
    pub ttft_max_s: Option<f64>,
    /// 90th percentile TTFT.
    pub ttft_p90_s: Option<f64>,
    /// Median TTFT of each task's first turn.
    pub first_turn_ttft_median_s: Option<f64>,
    /// 90th percentile TTFT of each task's first turn.
    pub first_turn_ttft_p90_s: Option<f64>,
    /// Median end-to-end latency, from sending a request to its last token.
    pub e2e_latency_median_s: Option<f64>,
    /// 90th percentile end-to-end latency.
    pub e2e_latency_p90_s: Option<f64>,
    /// Median time from a finished task's first request to its last token, including pauses.
    pub task_time_median_s: Option<f64>,
    /// 90th percentile time to finish a task.
    pub task_time_p90_s: Option<f64>,
    /// Tasks whose turns all succeeded.
    pub tasks_finished: f64,
    /// Tasks that failed after a successful first turn.
    pub tasks_abandoned: f64,
    /// Tasks whose first turn failed.
    pub tasks_turned_away: f64,
    /// Completed turns per minute, including those of sub-agents and excluding side calls.
    pub turns_per_min: Option<f64>,
    /// Median TPOT. A response's TPOT is the mean time between its tokens.
    pub tpot_median_s: Option<f64>,
    /// Mean TPOT.
    pub tpot_mean_s: Option<f64>,
    /// 99th percentile TPOT.
    pub tpot_p99_s: Option<f64>,
    /// Requests that completed but exceeded the TPOT limit.
    pub tpot_violations: f64,
    /// Client retries after a timeout or an error.
    pub retries: f64,
    /// Responses completed per second, regardless of when their requests arrived.
    pub throughput_per_s: Option<f64>,
    /// Output tokens per second in the completed responses.
    pub output_tokens_per_s: Option<f64>,
    /// Fraction of time that running workers spent on prefill and on reading contexts for decoding.
    pub utilization: Option<f64>,
    /// Mean number of requests waiting for their first token.
    pub waiting: Option<f64>,
    /// Requests per second that met the SLO.
    pub goodput_per_s: Option<f64>,
    /// Fraction of requests that met the SLO.
    pub goodput_ratio: Option<f64>,
    /// The busiest worker's request count divided by the mean across workers.
    pub balance_requests: Option<f64>,
    /// The busiest worker's computed prompt tokens divided by the mean across workers.
    pub balance_computed_tokens: Option<f64>,
    /// The coefficient of variation of the workers' request counts: their standard deviation divided by their mean.
    pub load_variation: Option<f64>,
    /// The fraction of requests that were served outside their client's zone. `None` unless workers are in zones.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub spillover_ratio: Option<f64>,
}

impl Period {
    /// Computes the metrics for a sample of requests. `workers` is the fleet size.
    pub(super) fn new(sample: &Sample<'_>, slo: &Slo, workers: usize) -> Self {
        let requests = || sample.requests.iter().copied();
        let completed = || sample.completed.iter();
        // TTFT and cache metrics exclude failed requests, whose first token may predate this period.
        let not_failed = || requests().filter(|request| !request.has_failed());
        let prefilled = || not_failed().filter(|request| request.first_token_us.is_some());

        let ttfts_s =
            sorted_seconds(not_failed().filter_map(|request| ttft_us(request, sample.end_us)));
        let tpots_s = sorted_seconds(requests().filter_map(tpot_us));
        let first_turns = not_failed().filter(|request| request.is_first_turn);
        let first_turn_ttfts_s =
            sorted_seconds(first_turns.filter_map(|request| ttft_us(request, sample.end_us)));
        let latencies_s =
            sorted_seconds(not_failed().map(|request| latency_us(request, sample.end_us)));
        let finished_tasks = sample.tasks_with(TaskOutcome::Finished);
        let task_times_s =
            sorted_seconds(finished_tasks.map(|task| task.ended_us - task.started_us));

        let request_count = sample.requests.len() as f64;
        let within_slo = requests().filter(|request| meets_slo(request, slo)).count() as f64;
        let turns = completed().filter(|request| request.role != RequestRole::SideCall);
        let output_tokens: u64 = completed()
            .map(|request| u64::from(request.output_tokens) * u64::from(request.sequences))
            .sum();

        let requests_by_worker = worker_loads(requests(), workers, |_| 1);
        let computed_by_worker = worker_loads(prefilled(), workers, |request| {
            request.prompt_tokens.saturating_sub(request.cached_tokens)
        });

        Self {
            requests: request_count,
            errors: requests().filter(|request| request.has_failed()).count() as f64,
            unfinished: not_failed()
                .filter(|request| request.completed_us.is_none())
                .count() as f64,
            cache_hit_rate: cache_hit_rate(prefilled()),
            followup_cache_hit_rate: cache_hit_rate(
                prefilled().filter(|request| request.is_followup),
            ),
            followup_same_worker_ratio: same_worker_ratio(prefilled()),
            ttft_mean_s: ratio(ttfts_s.iter().sum(), ttfts_s.len() as f64),
            ttft_median_s: percentile(&ttfts_s, 50),
            ttft_p99_s: percentile(&ttfts_s, 99),
            ttft_max_s: ttfts_s.last().copied(),
            ttft_p90_s: percentile(&ttfts_s, 90),
            first_turn_ttft_median_s: percentile(&first_turn_ttfts_s, 50),
            first_turn_ttft_p90_s: percentile(&first_turn_ttfts_s, 90),
            e2e_latency_median_s: percentile(&latencies_s, 50),
            e2e_latency_p90_s: percentile(&latencies_s, 90),
            task_time_median_s: percentile(&task_times_s, 50),
            task_time_p90_s: percentile(&task_times_s, 90),
            tasks_finished: sample.tasks_with(TaskOutcome::Finished).count() as f64,
            tasks_abandoned: sample.tasks_with(TaskOutcome::Abandoned).count() as f64,
            tasks_turned_away: sample.tasks_with(TaskOutcome::TurnedAway).count() as f64,
            turns_per_min: ratio(turns.count() as f64, sample.seconds / 60.0),
            tpot_median_s: percentile(&tpots_s, 50),
            tpot_mean_s: mean(tpots_s.iter().copied()),
            tpot_p99_s: percentile(&tpots_s, 99),
            tpot_violations: requests()
                .filter(|request| exceeds_tpot_limit(request, slo))
                .count() as f64,
            retries: requests()
                .map(|request| u64::from(request.retries))
                .sum::<u64>() as f64,
            throughput_per_s: ratio(sample.completed.len() as f64, sample.seconds),
            output_tokens_per_s: ratio(output_tokens as f64, sample.seconds),
            utilization: sample.utilization,
            waiting: sample.waiting,
            goodput_per_s: ratio(within_slo, sample.seconds),
            goodput_ratio: ratio(within_slo, request_count),
            balance_requests: peak_to_mean(&requests_by_worker),
            balance_computed_tokens: peak_to_mean(&computed_by_worker),
            load_variation: coefficient_of_variation(&requests_by_worker),
            spillover_ratio: mean(
                prefilled().filter_map(|request| request.is_remote.map(f64::from)),
            ),
        }
    }

    /// Returns a metric in the given unit, or `None` if it was not measured. Unfinished requests count as errors.
    pub(super) fn value(&self, metric: Metric, unit: Unit) -> Option<f64> {
        let errors = self.errors + self.unfinished;
        let admitted_tasks = self.tasks_finished + self.tasks_abandoned;
        let ended_tasks = admitted_tasks + self.tasks_turned_away;

        match (metric, unit) {
            (Metric::CacheHitRate, _) => self.cache_hit_rate,
            (Metric::FollowupCacheHitRate, _) => self.followup_cache_hit_rate,
            (Metric::TtftMedian, _) => self.ttft_median_s,
            (Metric::TtftMean, _) => self.ttft_mean_s,
            (Metric::TtftP99, _) => self.ttft_p99_s,
            (Metric::TtftP90, _) => self.ttft_p90_s,
            (Metric::FirstTurnTtftMedian, _) => self.first_turn_ttft_median_s,
            (Metric::FirstTurnTtftP90, _) => self.first_turn_ttft_p90_s,
            (Metric::E2eLatencyMedian, _) => self.e2e_latency_median_s,
            (Metric::E2eLatencyP90, _) => self.e2e_latency_p90_s,
            (Metric::TaskTimeMedian, _) => self.task_time_median_s,
            (Metric::TaskTimeP90, _) => self.task_time_p90_s,
            (Metric::TasksFinished, Unit::Fraction) => ratio(self.tasks_finished, ended_tasks),
            (Metric::TasksFinished, _) => (self.requests > 0.0).then_some(self.tasks_finished),
            (Metric::TasksAbandoned, Unit::Fraction) => ratio(self.tasks_abandoned, admitted_tasks),
            (Metric::TasksAbandoned, _) => (self.requests > 0.0).then_some(self.tasks_abandoned),
            (Metric::TasksTurnedAway, Unit::Fraction) => ratio(self.tasks_turned_away, ended_tasks),
            (Metric::TasksTurnedAway, _) => (self.requests > 0.0).then_some(self.tasks_turned_away),
            (Metric::Turns, _) => self.turns_per_min,
            (Metric::Errors, Unit::Fraction) => ratio(errors, self.requests),
            // A run without requests must not meet `errors = "== 0"`.
            (Metric::Errors, _) => (self.requests > 0.0).then_some(errors),
            (Metric::Throughput, _) => self.throughput_per_s,
            (Metric::Tpot, _) => self.tpot_median_s,
            (Metric::Goodput, Unit::Fraction) => self.goodput_ratio,
            (Metric::Goodput, _) => self.goodput_per_s,
            (Metric::Balance, _) => self.balance_requests,
            (Metric::Spillover, _) => self.spillover_ratio,
            (Metric::Mesh(_), _) => None,
        }
    }

    /// Averages each metric over the runs that have a value for it.
    pub(super) fn mean(runs: &[Self]) -> Self {
        let mean = |field: fn(&Self) -> Option<f64>| mean(runs.iter().filter_map(field));
        let count =
            |field: fn(&Self) -> f64| runs.iter().map(field).sum::<f64>() / runs.len() as f64;

        Self {
            requests: count(|run| run.requests),
            errors: count(|run| run.errors),
            unfinished: count(|run| run.unfinished),
            cache_hit_rate: mean(|run| run.cache_hit_rate),
            followup_cache_hit_rate: mean(|run| run.followup_cache_hit_rate),
            followup_same_worker_ratio: mean(|run| run.followup_same_worker_ratio),
            ttft_mean_s: mean(|run| run.ttft_mean_s),
            ttft_median_s: mean(|run| run.ttft_median_s),
            ttft_p99_s: mean(|run| run.ttft_p99_s),
            ttft_max_s: mean(|run| run.ttft_max_s),
            ttft_p90_s: mean(|run| run.ttft_p90_s),
            first_turn_ttft_median_s: mean(|run| run.first_turn_ttft_median_s),
            first_turn_ttft_p90_s: mean(|run| run.first_turn_ttft_p90_s),
            e2e_latency_median_s: mean(|run| run.e2e_latency_median_s),
            e2e_latency_p90_s: mean(|run| run.e2e_latency_p90_s),
            task_time_median_s: mean(|run| run.task_time_median_s),
            task_time_p90_s: mean(|run| run.task_time_p90_s),
            tasks_finished: count(|run| run.tasks_finished),
            tasks_abandoned: count(|run| run.tasks_abandoned),
            tasks_turned_away: count(|run| run.tasks_turned_away),
            turns_per_min: mean(|run| run.turns_per_min),
            tpot_median_s: mean(|run| run.tpot_median_s),
            tpot_mean_s: mean(|run| run.tpot_mean_s),
            tpot_p99_s: mean(|run| run.tpot_p99_s),
            tpot_violations: count(|run| run.tpot_violations),
            retries: count(|run| run.retries),
            throughput_per_s: mean(|run| run.throughput_per_s),
            output_tokens_per_s: mean(|run| run.output_tokens_per_s),
            utilization: mean(|run| run.utilization),
            waiting: mean(|run| run.waiting),
            goodput_per_s: mean(|run| run.goodput_per_s),
            goodput_ratio: mean(|run| run.goodput_ratio),
            balance_requests: mean(|run| run.balance_requests),
            balance_computed_tokens: mean(|run| run.balance_computed_tokens),
            load_variation: mean(|run| run.load_variation),
            spillover_ratio: mean(|run| run.spillover_ratio),
        }
    }
}

/// Returns whether a request completed within the SLO's TTFT and TPOT limits.
pub(super) fn meets_slo(request: &Served, slo: &Slo) -> bool {
    let ttft_limit_ms = slo.ttft_limit_ms(request.prompt_tokens.into());

    request.completed_us.is_some()
        && request
            .first_token_us
            .is_some_and(|ttft_us| ttft_us as f64 / 1e3 <= ttft_limit_ms)
        && !exceeds_tpot_limit(request, slo)
}

fn exceeds_tpot_limit(request: &Served, slo: &Slo) -> bool {
    tpot_us(request).is_some_and(|tpot_us| tpot_us as f64 / 1e3 > slo.tpot_ms)
}

/// Returns a request's TTFT. If the request was still waiting when the run ended, returns its wait so far.
fn ttft_us(request: &Served, run_end_us: u64) -> Option<u64> {
    if request.first_token_us.is_none() && request.completed_us.is_none() {
        return Some(run_end_us - request.arrived_us);
    }
    request.first_token_us
}

/// Returns a request's end-to-end latency. If the request was unfinished when the run ended, returns its age.
fn latency_us(request: &Served, run_end_us: u64) -> u64 {
    request
        .completed_us
        .unwrap_or_else(|| run_end_us - request.arrived_us)
}

/// Returns the mean time between output tokens, or `None` if the response is incomplete or has only one token.
fn tpot_us(request: &Served) -> Option<u64> {
    let decoding_us = request
        .completed_us?
        .saturating_sub(request.first_token_us?);
    decoding_us.checked_div(u64::from(request.output_tokens.saturating_sub(1)))
}

pub(super) fn cache_hit_rate<'a>(requests: impl Iterator<Item = &'a Served>) -> Option<f64> {
    fraction_of_prompt_tokens(requests, |request| request.cached_tokens)
}

/// Divides the sum of `tokens` by the sum of prompt tokens, over the requests that produced a first token.
pub(super) fn fraction_of_prompt_tokens<'a>(
    requests: impl Iterator<Item = &'a Served>,
    tokens: impl Fn(&Served) -> u32,
) -> Option<f64> {
    let mut selected_tokens = 0.0;
    let mut prompt_tokens = 0.0;
    for request in requests.filter(|request| request.first_token_us.is_some()) {
        selected_tokens += f64::from(tokens(request));
        prompt_tokens += f64::from(request.prompt_tokens);
    }
    ratio(selected_tokens, prompt_tokens)
}

fn same_worker_ratio<'a>(requests: impl Iterator<Item = &'a Served>) -> Option<f64> {
    let followups = requests.filter(|request| request.previous_worker.is_some());
    mean(followups.map(|request| f64::from(request.worker == request.previous_worker)))
}

/// Returns each worker's load, where `request_load` weighs each request.
fn worker_loads<'a>(
    requests: impl Iterator<Item = &'a Served>,
    workers: usize,
    request_load: impl Fn(&Served) -> u32,
) -> Vec<f64> {
    let mut loads = vec![0.0; workers];
    for request in requests {
        if let Some(load) = request.worker.and_then(|worker| loads.get_mut(worker)) {
            *load += f64::from(request_load(request));
        }
    }
    loads
}

fn peak_to_mean(loads: &[f64]) -> Option<f64> {
    let peak = loads.iter().copied().fold(0.0, f64::max);
    ratio(peak * loads.len() as f64, loads.iter().sum())
}

fn sorted_seconds(times_us: impl Iterator<Item = u64>) -> Vec<f64> {
    let mut times_us: Vec<u64> = times_us.collect();
    times_us.sort_unstable();
    times_us.into_iter().map(|us| us as f64 / 1e6).collect()
}

fn mean_period(runs: &[&Results], select: impl Fn(&Results) -> Period) -> Period {
    let periods: Vec<_> = runs.iter().map(|run| select(run)).collect();
    Period::mean(&periods)
}

fn mean_fault(runs: &[&Results], index: usize) -> FaultResults {
    let per_run = || runs.iter().map(|run| &run.faults[index]);
    let hit_rates = per_run().filter_map(|fault| fault.restarted_cache_hit_rate);
    FaultResults {
        name: runs[0].faults[index].name.clone(),
        overrun_s: mean(per_run().map(|fault| fault.overrun_s)).unwrap_or(0.0),
        converge_s: mean_if_complete(per_run().map(|fault| fault.converge_s)),
        bandwidth_bound_s: mean(per_run().map(|fault| fault.bandwidth_bound_s)).unwrap_or(0.0),
        restarted_cache_hit_rate: mean(hit_rates),
        during: mean_period(runs, |run| run.faults[index].during),
    }
}

fn mean_workload(runs: &[&Results], index: usize) -> WorkloadResults {
    let per_run = || runs.iter().map(|run| &run.workloads[index]);
    WorkloadResults {
        unsettled: per_run().filter_map(|workload| workload.unsettled).max(),
        queue_growth_per_s: mean(per_run().filter_map(|workload| workload.queue_growth_per_s)),
        goodput_ratio_min: mean(per_run().filter_map(|workload| workload.goodput_ratio_min)),
        whole: mean_period(runs, |run| run.workloads[index].whole),
        ..runs[0].workloads[index].clone()
    }
}

fn mean_group(runs: &[&Results], index: usize) -> GroupResults {
    let engines: Vec<_> = runs.iter().map(|run| run.groups[index].engines).collect();
    GroupResults {
        engines: EngineMetrics::mean(&engines),
        utilization: mean(runs.iter().filter_map(|run| run.groups[index].utilization)),
        ..runs[0].groups[index].clone()
    }
}

fn mean_gateway_cost(runs: &[&Results]) -> Option<GatewayCost> {
    let costs: Vec<_> = runs.iter().map(|run| run.gateway).collect::<Option<_>>()?;
    Some(GatewayCost {
        sent_bytes_per_s: mean(costs.iter().map(|cost| cost.sent_bytes_per_s))?,
        memory_estimate_bytes: mean(costs.iter().map(|cost| cost.memory_estimate_bytes))?,
    })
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
            sequences: 1,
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
        let slo = Slo {
            ttft_ms: 1_000.0,
            ttft_per_1000_tokens_ms: 62.5,
            tpot_ms: 50.0,
            target: 0.9,
        };
        let period = Period::new(&sample, &slo, 5);
        assert_eq!(
            (period.goodput_per_s, period.goodput_ratio),
            (Some(0.5), Some(0.2))
        );
        assert_eq!(
            (period.unfinished, period.cache_hit_rate),
            (1.0, Some(0.25))
        );
        assert_eq!(
            (period.ttft_median_s, period.ttft_p99_s),
            (Some(1.125), Some(9.0))
        );
        assert_eq!(
            (period.balance_requests, period.followup_cache_hit_rate),
            (Some(4.0), None)
        );
        // The five workers got 4, 1, 0, 0 and 0 requests.
        assert_eq!(period.load_variation, Some(2.4_f64.sqrt()));
    }

    #[test]
    fn only_followups_count_towards_reaching_the_same_worker() {
        let requests = [None, Some(0), Some(0), Some(0), Some(1)].map(|previous_worker| Served {
            previous_worker,
            ..request(Some(1), Some(2), 0)
        });
        assert_eq!(same_worker_ratio(requests.iter()), Some(0.75));
    }
}
