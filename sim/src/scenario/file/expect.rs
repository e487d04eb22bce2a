//! Parses and evaluates the `[expect]` table, which holds assertions such as `cache_hit_rate = ">= 75%"`.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use strum::IntoStaticStr;

use super::error::{KeyError, KeyResult, Under, suggest};
use super::quantity::{Bandwidth, duration, number, rate_per_s, text_of};
use crate::scenario::{Checks, Method};
use crate::workload::Traffic;

/// Each comparison operator and the orderings that satisfy it. Longer operators come first, because `<` is a prefix of
/// `<=`.
const OPERATORS: [(&str, &[Ordering]); 5] = [
    (">=", &[Ordering::Greater, Ordering::Equal]),
    ("<=", &[Ordering::Less, Ordering::Equal]),
    ("==", &[Ordering::Equal]),
    (">", &[Ordering::Greater]),
    ("<", &[Ordering::Less]),
];

/// The `[expect]` table.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table: [expect]")]
pub(super) struct ExpectKeys {
    /// Cache hit rate: `">= 75%"`.
    cache_hit_rate: Option<Value>,
    /// Cache hit rate, excluding each session's first request.
    followup_cache_hit_rate: Option<Value>,
    /// Median time to first token (TTFT): `"<= 200ms"`.
    ttft: Option<Value>,
    /// Mean TTFT.
    ttft_mean: Option<Value>,
    /// 99th percentile TTFT.
    ttft_p99: Option<Value>,
    /// 90th percentile TTFT.
    ttft_p90: Option<Value>,
    /// Median TTFT of each task's first turn.
    first_turn_ttft: Option<Value>,
    /// 90th percentile TTFT of each task's first turn.
    first_turn_ttft_p90: Option<Value>,
    /// Median end-to-end latency, from sending a request to its last token.
    e2e_latency: Option<Value>,
    /// 90th percentile end-to-end latency.
    e2e_latency_p90: Option<Value>,
    /// Median time from a finished task's first request to its last token, including pauses.
    task_time: Option<Value>,
    /// 90th percentile time to finish a task.
    task_time_p90: Option<Value>,
    /// Tasks whose turns all succeeded: `">= 100"`, or `">= 95%"` of all tasks that ended.
    tasks_finished: Option<Value>,
    /// Tasks that failed after a successful first turn: `"== 0"`, or `"<= 3%"` of the finished and abandoned tasks.
    tasks_abandoned: Option<Value>,
    /// Tasks whose first turn failed: `"== 0"`, or `"<= 10%"` of all tasks that ended.
    tasks_turned_away: Option<Value>,
    /// Completed turns per minute, excluding side calls: `">= 400/min"`.
    turns: Option<Value>,
    /// Requests that failed or never finished: `"== 0"` or `"<= 0.1%"`.
    errors: Option<Value>,
    /// Longest time to converge, after any fault or at the end of the run, with any seed: `"<= 5s"`.
    converge: Option<Value>,
    /// Requests that meet the SLO: `">= 99%"` or `">= 500/s"`. `--quick` scales a rate down with the fleet.
    goodput: Option<Value>,
    /// Responses per second: `">= 500/s"`.
    throughput: Option<Value>,
    /// Median time per output token (TPOT): `"<= 30ms"`.
    tpot: Option<Value>,
    /// The busiest worker's request count divided by the mean: `"<= 1.2"`.
    balance: Option<Value>,
    /// Requests that a worker outside their client's [zone](#zones) served, including follow-ups: `"< 2%"`.
    spillover: Option<Value>,
    /// Longest time for a starting gateway to become ready, with any seed: `"<= 3s"`.
    ready: Option<Value>,
    /// Median [propagation delay](simulator.md#the-mesh) between gateways, including the network: `"<= 15ms"`.
    propagation_p50: Option<Value>,
    /// 99th percentile propagation delay.
    propagation_p99: Option<Value>,
    /// What the average gateway sends to its peers on the wire: `"<= 100kB/s"` or `"<= 1Mbit/s"`.
    mesh_traffic: Option<Value>,
    /// Number of operations that were rejected or never replicated, plus the worker caches on which gateways still
    /// disagree at the end: `"== 0"`. Requires `check = true`.
    losses: Option<Value>,
    /// How often replicas are verified block by block: `"full"` (one replica per second), `"at-end"`, or `"digests"`
    /// (never, for large fleets). Requires `check = true`. Default: full.
    invariants: Option<Checks>,
    /// Expectations for single workloads, by name: `by_workload.questions.ttft_p90 = "<= 2s"`. Accepts all keys that
    /// measure requests or tasks.
    #[serde(default)]
    by_workload: BTreeMap<String, Self>,
}

/// What the keys `check` and `protocol_test` ask for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RunMode {
    Unchecked,
    Checked,
    ProtocolTest,
}

impl ExpectKeys {
    /// Rejects expectations that the scenario cannot measure, and returns how thoroughly to check invariants.
    pub(super) fn checks(&self, first: Method, mode: RunMode) -> KeyResult<Checks> {
        let reject = |key, problem: &str| Err(KeyError::new(key, problem).under("expect"));
        let no_requests = "a protocol test does not measure requests; use `check = true` instead";

        for (metric, _) in self.conditions() {
            let key: &str = metric.into();
            let measures_mesh = metric.is_of_mesh();
            if measures_mesh && !first.has_mesh() {
                let problem =
                    format!("expectations apply to the first method, and `{first}` has no mesh");
                return reject(key, &problem);
            }
            if !measures_mesh && mode == RunMode::ProtocolTest {
                return reject(key, no_requests);
            }
        }
        if mode == RunMode::ProtocolTest && !self.by_workload.is_empty() {
            return reject("by_workload", no_requests);
        }

        if mode != RunMode::Unchecked {
            return Ok(self.invariants.unwrap_or_default());
        }
        if self.losses.is_some() {
            return reject("losses", "this key requires `check = true`");
        }
        if self.invariants.is_some() {
            return reject("invariants", "this key requires `check = true`");
        }
        Ok(Checks::Off)
    }

    /// Rejects an expectation about zones if no worker is in one.
    pub(super) fn check_zones(&self, has_worker_zones: bool) -> KeyResult<()> {
        let mut tables = self.by_workload.values().chain([self]);
        if has_worker_zones || tables.all(|table| table.spillover.is_none()) {
            return Ok(());
        }

        let problem = "`spillover` needs workers in zones; set `zone` in the [[group]] tables";
        Err(KeyError::new("expect", problem))
    }

    /// Parses all conditions. `load_scale` is the fraction of the configured load that actually runs.
    pub(super) fn parse(
        &self,
        load_scale: f64,
        workloads: &[Traffic],
    ) -> KeyResult<Vec<Expectation>> {
        let mut expectations = self.parse_conditions(load_scale).under("expect")?;

        let names: Vec<_> = workloads
            .iter()
            .map(|workload| workload.name.as_str())
            .collect();
        for (name, table) in &self.by_workload {
            let path = format!("expect.by_workload.{name}");
            if !names.contains(&name.as_str()) {
                let problem = format!("no workload has this name; {}", suggest(name, &names));
                return Err(KeyError::new(&path, problem));
            }

            let parsed = table.parse_for_workload(name, load_scale);
            expectations.extend(parsed.under(&path)?);
        }
        Ok(expectations)
    }

    /// Parses one table in `by_workload`.
    fn parse_for_workload(&self, name: &str, load_scale: f64) -> KeyResult<Vec<Expectation>> {
        let measures_mesh = self.conditions().any(|(metric, _)| metric.is_of_mesh());
        if measures_mesh || self.invariants.is_some() || !self.by_workload.is_empty() {
            return Err(KeyError::here(
                "only requests and tasks are measured per workload; move the other keys to [expect]",
            ));
        }

        let mut expectations = self.parse_conditions(load_scale)?;
        for expectation in &mut expectations {
            expectation.text = format!("{} for {name}", expectation.text);
            expectation.workload = Some(name.to_owned());
        }
        Ok(expectations)
    }

    fn parse_conditions(&self, load_scale: f64) -> KeyResult<Vec<Expectation>> {
        self.conditions()
            .map(|(metric, value)| Expectation::parse(metric, &text_of(value), load_scale))
            .collect()
    }

    /// Returns the metric and the unparsed condition for each expectation that the file sets.
    fn conditions(&self) -> impl Iterator<Item = (Metric, &Value)> {
        use MeshMetric::{Converge, Losses, PropagationP50, PropagationP99, Ready, Traffic};

        let values = [
            (Metric::CacheHitRate, &self.cache_hit_rate),
            (Metric::FollowupCacheHitRate, &self.followup_cache_hit_rate),
            (Metric::TtftMedian, &self.ttft),
            (Metric::TtftMean, &self.ttft_mean),
            (Metric::TtftP99, &self.ttft_p99),
            (Metric::TtftP90, &self.ttft_p90),
            (Metric::FirstTurnTtftMedian, &self.first_turn_ttft),
            (Metric::FirstTurnTtftP90, &self.first_turn_ttft_p90),
            (Metric::E2eLatencyMedian, &self.e2e_latency),
            (Metric::E2eLatencyP90, &self.e2e_latency_p90),
            (Metric::TaskTimeMedian, &self.task_time),
            (Metric::TaskTimeP90, &self.task_time_p90),
            (Metric::TasksFinished, &self.tasks_finished),
            (Metric::TasksAbandoned, &self.tasks_abandoned),
            (Metric::TasksTurnedAway, &self.tasks_turned_away),
            (Metric::Turns, &self.turns),
            (Metric::Errors, &self.errors),
            (Metric::Mesh(Converge), &self.converge),
            (Metric::Goodput, &self.goodput),
            (Metric::Throughput, &self.throughput),
            (Metric::Tpot, &self.tpot),
            (Metric::Balance, &self.balance),
            (Metric::Spillover, &self.spillover),
            (Metric::Mesh(Ready), &self.ready),
            (Metric::Mesh(PropagationP50), &self.propagation_p50),
            (Metric::Mesh(PropagationP99), &self.propagation_p99),
            (Metric::Mesh(Traffic), &self.mesh_traffic),
            (Metric::Mesh(Losses), &self.losses),
        ];

        values
            .into_iter()
            .filter_map(|(metric, value)| Some((metric, value.as_ref()?)))
    }
}

/// A measurement that an expectation can refer to. It converts to its key in the `[expect]` table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Metric {
    /// Cached prompt tokens divided by all prompt tokens.
    CacheHitRate,
    /// The cache hit rate, excluding each session's first request.
    FollowupCacheHitRate,
    /// Median time to first token.
    #[strum(serialize = "ttft")]
    TtftMedian,
    /// Mean time to first token.
    TtftMean,
    /// 99th percentile of the time to first token.
    TtftP99,
    /// 90th percentile TTFT.
    TtftP90,
    /// Median TTFT of each task's first turn.
    #[strum(serialize = "first_turn_ttft")]
    FirstTurnTtftMedian,
    /// 90th percentile TTFT of each task's first turn.
    FirstTurnTtftP90,
    /// Median end-to-end latency, from sending a request to its last token.
    #[strum(serialize = "e2e_latency")]
    E2eLatencyMedian,
    /// 90th percentile end-to-end latency.
    E2eLatencyP90,
    /// Median time from a finished task's first request to its last token, including pauses.
    #[strum(serialize = "task_time")]
    TaskTimeMedian,
    /// 90th percentile time to finish a task.
    TaskTimeP90,
    /// Tasks whose turns all succeeded.
    TasksFinished,
    /// Tasks that failed after a successful first turn.
    TasksAbandoned,
    /// Tasks whose first turn failed.
    TasksTurnedAway,
    /// Completed turns per minute, excluding side calls.
    Turns,
    /// Requests that failed or never finished, as a count or a fraction.
    Errors,
    /// Requests that met the SLO, as a fraction or a rate.
    Goodput,
    /// Requests that completed, as a rate.
    Throughput,
    /// Median time per output token.
    Tpot,
    /// The busiest worker's request count divided by the mean.
    Balance,
    /// The fraction of requests that were served outside their client's zone.
    Spillover,
    /// A metric of the mesh rather than of requests.
    #[strum(transparent)]
    Mesh(MeshMetric),
}

/// A measurement of the mesh protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum MeshMetric {
    /// Longest time for a starting gateway to become ready.
    Ready,
    /// Longest time to converge after a fault.
    Converge,
    /// Median propagation delay.
    PropagationP50,
    /// 99th percentile propagation delay.
    PropagationP99,
    /// Bytes per second that the average gateway sends.
    #[strum(serialize = "mesh_traffic")]
    Traffic,
    /// Operations that were rejected or never replicated, plus worker caches on which gateways disagree at the end.
    Losses,
}

impl Metric {
    const fn is_of_mesh(self) -> bool {
        matches!(self, Self::Mesh(_))
    }

    /// Returns the units that the metric accepts, and an example condition for error messages.
    const fn units(self) -> (&'static [Unit], &'static str) {
        match self {
            Self::CacheHitRate | Self::FollowupCacheHitRate => (&[Unit::Fraction], "\">= 75%\""),
            Self::TtftMedian
            | Self::TtftMean
            | Self::TtftP99
            | Self::TtftP90
            | Self::FirstTurnTtftMedian
            | Self::FirstTurnTtftP90
            | Self::E2eLatencyMedian
            | Self::E2eLatencyP90
            | Self::TaskTimeMedian
            | Self::TaskTimeP90
            | Self::Tpot
            | Self::Mesh(
                MeshMetric::Converge
                | MeshMetric::Ready
                | MeshMetric::PropagationP50
                | MeshMetric::PropagationP99,
            ) => (&[Unit::Seconds], "\"<= 2s\""),
            Self::TasksFinished => (&[Unit::Number, Unit::Fraction], "\">= 100\" or \">= 95%\""),
            Self::Turns => (&[Unit::PerMinute], "\">= 400/min\""),
            Self::Errors | Self::TasksAbandoned | Self::TasksTurnedAway => {
                (&[Unit::Number, Unit::Fraction], "\"== 0\" or \"<= 0.1%\"")
            }
            Self::Goodput => (
                &[Unit::Fraction, Unit::PerSecond],
                "\">= 99%\" or \">= 500/s\"",
            ),
            Self::Throughput => (&[Unit::PerSecond], "\">= 500/s\""),
            Self::Mesh(MeshMetric::Traffic) => {
                (&[Unit::BytesPerSecond], "\"<= 100kB/s\" or \"<= 1Mbit/s\"")
            }
            Self::Spillover => (&[Unit::Fraction], "\"< 2%\""),
            Self::Balance => (&[Unit::Number], "\"<= 1.2\""),
            Self::Mesh(MeshMetric::Losses) => (&[Unit::Number], "\"== 0\""),
        }
    }
}

/// The unit of a bound.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    /// A fraction from 0 to 1, written as a percentage.
    Fraction,
    /// A time in seconds.
    Seconds,
    /// A number per second.
    PerSecond,
    /// A number per minute.
    PerMinute,
    /// A data rate in bytes per second.
    BytesPerSecond,
    /// A count or a ratio.
    Number,
}

impl Unit {
    fn parse(self, text: &str) -> Option<f64> {
        match self {
            Self::Fraction => Some(number(text.strip_suffix('%')?)? / 100.0),
            Self::Seconds => duration(text).ok().map(|time| time.as_secs_f64()),
            Self::PerSecond => rate_per_s(text).ok(),
            Self::PerMinute => Some(rate_per_s(text).ok()? * 60.0),
            Self::BytesPerSecond => {
                Some(Bandwidth::try_from(Value::from(text)).ok()?.bytes_per_s as f64)
            }
            Self::Number => number(text),
        }
    }
}

/// A condition that a metric must satisfy.
#[derive(Clone, Debug, PartialEq)]
pub struct Expectation {
    /// The key and its condition, such as `cache_hit_rate >= 75%`.
    pub text: String,
    /// The metric to test.
    pub metric: Metric,
    /// The name of the workload to test, or `None` for all requests.
    pub workload: Option<String>,
    /// The unit in which the result is compared.
    pub unit: Unit,
    /// The outcomes of comparing the result with `bound` that satisfy the condition.
    accepted_orderings: &'static [Ordering],
    bound: f64,
}

impl Expectation {
    /// Parses a condition such as `>= 75%`. A bound on a rate is multiplied by `load_scale`, so that it still holds
    /// when `--quick` reduces the load.
    fn parse(metric: Metric, condition: &str, load_scale: f64) -> KeyResult<Self> {
        let key: &str = metric.into();
        let (units, example) = metric.units();
        let missing = |missing_part| {
            let problem = format!("{condition:?} needs {missing_part}, as in {example}");
            KeyError::new(key, problem)
        };

        let (operator, accepted_orderings) = OPERATORS
            .into_iter()
            .find(|(operator, _)| condition.starts_with(operator))
            .ok_or_else(|| missing("one of >=, <=, >, < and =="))?;
        let operand = condition[operator.len()..].trim();
        let (unit, mut bound) = units
            .iter()
            .find_map(|unit| Some((*unit, unit.parse(operand)?)))
            .ok_or_else(|| missing("a number with its unit"))?;

        let mut text = format!("{key} {condition}");
        if matches!(unit, Unit::PerSecond | Unit::PerMinute) && load_scale < 1.0 {
            bound *= load_scale;
            text += &format!(" (scaled to {})", format_result(bound, unit));
        }

        Ok(Self {
            text,
            metric,
            workload: None,
            unit,
            accepted_orderings,
            bound,
        })
    }

    /// Returns whether the expectation concerns request latency. A capacity search treats those as part of the SLO.
    #[must_use]
    pub const fn is_part_of_slo(&self) -> bool {
        match (self.metric, self.unit) {
            (Metric::Mesh(_), _) => false,
            (_, Unit::Seconds) | (Metric::Goodput, Unit::Fraction) => true,
            _ => false,
        }
    }

    /// Returns whether the expectation covers the named workload's requests.
    #[must_use]
    pub fn applies_to(&self, workload: &str) -> bool {
        self.workload.as_ref().is_none_or(|name| name == workload)
    }

    /// Returns whether the expectation limits a worst case, which a mean over the seeds would hide.
    #[must_use]
    pub const fn applies_to_every_seed(&self) -> bool {
        matches!(
            self.metric,
            Metric::Mesh(MeshMetric::Converge | MeshMetric::Ready | MeshMetric::Losses)
        )
    }

    /// Evaluates a result, given in the expectation's unit. A missing result always fails.
    #[must_use]
    pub fn judge(&self, result: Option<f64>) -> Verdict {
        Verdict {
            expected: self.text.clone(),
            result,
            seed: None,
            is_met: result.is_some_and(|result| self.is_met_by(result)),
        }
    }

    /// Returns whether a result, given in the expectation's unit, satisfies the condition.
    #[must_use]
    pub fn is_met_by(&self, result: f64) -> bool {
        let order = result.partial_cmp(&self.bound);
        order.is_some_and(|order| self.accepted_orderings.contains(&order))
    }
}

/// An expectation and its result.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Verdict {
    /// The condition, such as `cache_hit_rate >= 75%`.
    pub expected: String,
    /// The measured value in the expectation's unit, or `None` if nothing was measured.
    pub result: Option<f64>,
    /// The worst seed, if the result is that seed's instead of a mean.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seed: Option<u64>,
    /// Whether there is a result and it satisfies the condition.
    pub is_met: bool,
}

/// Returns one sentence per missed expectation, followed by one that lists all met expectations.
#[must_use]
pub fn describe_verdicts(expectations: &[Expectation], verdicts: &[Verdict]) -> Vec<String> {
    let mut met = Vec::new();
    let mut sentences = Vec::new();
    for (expectation, verdict) in expectations.iter().zip(verdicts) {
        let expected = verdict.expected.as_str();
        let seed = verdict
            .seed
            .map_or_else(String::new, |seed| format!(" with seed {seed}"));
        if verdict.is_met {
            met.push(expected);
        } else if let Some(result) = verdict.result {
            let actual = format_result(result, expectation.unit);
            sentences.push(format!(
                "MISSED: {expected}, but the result was {actual}{seed}."
            ));
        } else {
            let reason = if expectation.metric == Metric::Mesh(MeshMetric::Converge) {
                "the mesh never converged"
            } else if matches!(
                expectation.metric,
                Metric::Mesh(MeshMetric::PropagationP50 | MeshMetric::PropagationP99)
            ) {
                "too few updates arrived"
            } else {
                "it was not measured"
            };
            sentences.push(format!("MISSED: {expected}, but {reason}{seed}."));
        }
    }

    if !met.is_empty() {
        let quantifier = if sentences.is_empty() {
            "All"
        } else {
            "The other"
        };
        let met = met.join(", ");
        sentences.push(format!("{quantifier} expectations are met: {met}."));
    }
    sentences
}

/// Formats a result with more digits than the report's table, so that a narrow miss is visible.
fn format_result(result: f64, unit: Unit) -> String {
    match unit {
        Unit::Fraction => format!("{:.2}%", result * 100.0),
        Unit::Seconds => format!("{result:.3} s"),
        Unit::PerSecond => format!("{result:.1}/s"),
        Unit::PerMinute => format!("{result:.1}/min"),
        Unit::BytesPerSecond => format!("{:.2} kB/s", result / 1e3),
        Unit::Number => ((result * 1e3).round() / 1e3).to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::decode::{deserialize, keys_of};
    use super::*;

    #[test]
    fn each_metric_is_named_after_its_key() {
        for key in keys_of::<ExpectKeys>() {
            if key == "invariants" || key == "by_workload" {
                continue;
            }

            let table = serde_json::json!({ &key: "== 0" });
            let keys: ExpectKeys = deserialize(table).expect("a valid table");
            let names: Vec<&str> = keys.conditions().map(|(metric, _)| metric.into()).collect();
            assert_eq!(names, [key.as_str()]);
        }
    }
}
