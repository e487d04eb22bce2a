//! [`Expectation`]: a condition in the table `[expect]`, such as `cached = ">= 75%"`.

use std::cmp::Ordering;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::error::Invalid;
use super::quantity::{duration, number, rate_per_s, text_of};
use crate::world::Checks;

/// Each operator with the orders of result and bound that satisfy it. Longer operators come first, because `<` is a
/// prefix of `<=`.
const OPERATORS: [(&str, &[Ordering]); 5] = [
    (">=", &[Ordering::Greater, Ordering::Equal]),
    ("<=", &[Ordering::Less, Ordering::Equal]),
    ("==", &[Ordering::Equal]),
    (">", &[Ordering::Greater]),
    ("<", &[Ordering::Less]),
];

/// The table `[expect]`.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table: [expect]")]
pub(super) struct ExpectKeys {
    /// Cached share: `">= 75%"`.
    cached: Option<Value>,
    /// The same without the first request of each session.
    cached_followups: Option<Value>,
    /// Median time to first token: `"<= 200ms"`.
    ttft: Option<Value>,
    /// Its mean.
    ttft_mean: Option<Value>,
    /// Its 99th percentile.
    ttft_p99: Option<Value>,
    /// Requests that failed or never finished: `"== 0"` or `"<= 0.1%"`.
    errors: Option<Value>,
    /// Longest time to converge after a fault: `"<= 5s"`.
    converge: Option<Value>,
    /// Requests within the limits: `">= 99%"` or `">= 500/s"`. `--quick` scales a rate.
    goodput: Option<Value>,
    /// Responses per second: `">= 500/s"`.
    throughput: Option<Value>,
    /// Its median: `"<= 30ms"`.
    time_per_output_token: Option<Value>,
    /// Requests of the busiest worker, divided by the mean: `"<= 1.2"`.
    balance: Option<Value>,
    /// Longest time until a starting gateway is ready: `"<= 3s"`. It needs `check = true`.
    ready: Option<Value>,
    /// 99th percentile of the time until another gateway applies an op, without `network.delay`: `"<= 15ms"`. It needs
    /// `check = true`.
    propagation_p99: Option<Value>,
    /// Sum of the ops that a limit rejected, and of the missing ops and diverged holders at the end: `"== 0"`. It needs
    /// `check = true`.
    losses: Option<Value>,
    /// How often replicas are checked block by block: `"full"` (one per second), `"at-end"`, or `"digests"` (never; for
    /// large fleets). It needs `check = true`. Default: full.
    invariants: Option<Checks>,
}

impl ExpectKeys {
    /// Returns the extent of the checks. Rejects the keys that this kind of run cannot judge.
    pub(super) fn checks(&self, is_checked: bool) -> Result<Checks, Invalid> {
        let problem = if is_checked {
            "a run with `check = true` does not measure requests; remove one of the two keys"
        } else {
            "it needs `check = true`"
        };
        let misplaced = self.conditions().find(|(_, metric, _)| {
            *metric != Metric::Converge && matches!(metric, Metric::Protocol(_)) != is_checked
        });
        if let Some((key, ..)) = misplaced {
            return Err(Invalid::new(&format!("expect.{key}"), problem));
        }
        if self.invariants.is_some() && !is_checked {
            return Err(Invalid::new("expect.invariants", problem));
        }
        Ok(self.invariants.unwrap_or_default())
    }

    /// Parses the conditions. Rates are multiplied by `scale`, the share of the load that runs.
    pub(super) fn parse(&self, scale: f64) -> Result<Vec<Expectation>, Invalid> {
        let parse = |(key, metric, value)| {
            Expectation::parse(key, metric, &text_of(value), scale)
                .map_err(|problem| Invalid::new(&format!("expect.{key}"), problem))
        };
        self.conditions().map(parse).collect()
    }

    /// Returns the conditions that the file has, with their keys.
    fn conditions(&self) -> impl Iterator<Item = (&'static str, Metric, &Value)> {
        use ProtocolMetric::{Losses, PropagationP99, Ready};
        let keys = [
            ("cached", Metric::Cached, &self.cached),
            (
                "cached_followups",
                Metric::CachedFollowups,
                &self.cached_followups,
            ),
            ("ttft", Metric::TtftMedian, &self.ttft),
            ("ttft_mean", Metric::TtftMean, &self.ttft_mean),
            ("ttft_p99", Metric::TtftP99, &self.ttft_p99),
            ("errors", Metric::Errors, &self.errors),
            ("converge", Metric::Converge, &self.converge),
            ("goodput", Metric::Goodput, &self.goodput),
            ("throughput", Metric::Throughput, &self.throughput),
            (
                "time_per_output_token",
                Metric::TimePerOutputToken,
                &self.time_per_output_token,
            ),
            ("balance", Metric::Balance, &self.balance),
            ("ready", Metric::Protocol(Ready), &self.ready),
            (
                "propagation_p99",
                Metric::Protocol(PropagationP99),
                &self.propagation_p99,
            ),
            ("losses", Metric::Protocol(Losses), &self.losses),
        ];
        keys.into_iter()
            .filter_map(|(key, metric, value)| Some((key, metric, value.as_ref()?)))
    }
}

/// A result of the whole run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Metric {
    /// Cached share of the prompt tokens.
    Cached,
    /// The same without the first request of each session.
    CachedFollowups,
    /// Median time to first token.
    TtftMedian,
    /// Mean time to first token.
    TtftMean,
    /// 99th percentile of the time to first token.
    TtftP99,
    /// Requests that failed or never finished, as a number or a share.
    Errors,
    /// Longest time to converge after a fault.
    Converge,
    /// Requests within the limits, as a share or a rate.
    Goodput,
    /// Requests that completed, as a rate.
    Throughput,
    /// Median time per output token.
    TimePerOutputToken,
    /// Requests of the busiest worker, divided by the mean.
    Balance,
    /// A result that only a run with `check = true` has.
    Protocol(ProtocolMetric),
}

/// A result of the mesh protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProtocolMetric {
    /// Longest time between the start of a gateway and its readiness.
    Ready,
    /// 99th percentile of the time until a peer applies an op, without the link delay.
    PropagationP99,
    /// Sum of the rejected ops, and of the missing ops and diverged holders at the end.
    Losses,
}

impl Metric {
    /// Returns the valid units of a bound, and an example of a condition.
    const fn units(self) -> (&'static [Unit], &'static str) {
        match self {
            Self::Cached | Self::CachedFollowups => (&[Unit::Share], "\">= 75%\""),
            Self::TtftMedian
            | Self::TtftMean
            | Self::TtftP99
            | Self::TimePerOutputToken
            | Self::Converge
            | Self::Protocol(ProtocolMetric::Ready | ProtocolMetric::PropagationP99) => {
                (&[Unit::Seconds], "\"<= 2s\"")
            }
            Self::Errors => (&[Unit::Number, Unit::Share], "\"== 0\" or \"<= 0.1%\""),
            Self::Goodput => (
                &[Unit::Share, Unit::PerSecond],
                "\">= 99%\" or \">= 500/s\"",
            ),
            Self::Throughput => (&[Unit::PerSecond], "\">= 500/s\""),
            Self::Balance => (&[Unit::Number], "\"<= 1.2\""),
            Self::Protocol(ProtocolMetric::Losses) => (&[Unit::Number], "\"== 0\""),
        }
    }
}

/// The unit of a bound.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    /// A share from 0 to 1. A file has it in percent.
    Share,
    /// A time in seconds.
    Seconds,
    /// A number per second.
    PerSecond,
    /// A count or a ratio.
    Number,
}

impl Unit {
    fn parse(self, text: &str) -> Option<f64> {
        match self {
            Self::Share => Some(number(text.strip_suffix('%')?)? / 100.0),
            Self::Seconds => duration(text).ok().map(|time| time.as_secs_f64()),
            Self::PerSecond => rate_per_s(text).ok(),
            Self::Number => number(text),
        }
    }
}

/// A condition on a result.
#[derive(Clone, Debug, PartialEq)]
pub struct Expectation {
    /// The key and the condition as they were written, such as `cached >= 75%`.
    pub text: String,
    /// The result.
    pub metric: Metric,
    /// The unit in which the result is compared.
    pub unit: Unit,
    orders: &'static [Ordering],
    bound: f64,
}

impl Expectation {
    fn parse(key: &str, metric: Metric, text: &str, scale: f64) -> Result<Self, String> {
        let (units, example) = metric.units();
        let split = |(sign, orders): (&str, _)| Some((text.strip_prefix(sign)?.trim(), orders));
        let (bound, orders) = OPERATORS.into_iter().find_map(split).ok_or_else(|| {
            format!("{text:?} needs one of >=, <=, >, < and ==; write for example {example}")
        })?;
        let parsed = units
            .iter()
            .find_map(|unit| Some((*unit, unit.parse(bound)?)));
        let (unit, bound) = parsed.ok_or_else(|| {
            format!("{text:?} needs a number with its unit; write for example {example}")
        })?;
        let mut expectation = Self {
            text: format!("{key} {text}"),
            metric,
            unit,
            orders,
            bound,
        };
        if unit == Unit::PerSecond && scale < 1.0 {
            expectation.bound *= scale;
            expectation.text += &format!(" (scaled to {:.1}/s)", expectation.bound);
        }
        Ok(expectation)
    }

    /// Returns whether it is about the latency of requests, so that the size of a fleet must meet it.
    #[must_use]
    pub const fn is_part_of_slo(&self) -> bool {
        matches!(
            (self.metric, self.unit),
            (
                Metric::TtftMedian
                    | Metric::TtftMean
                    | Metric::TtftP99
                    | Metric::TimePerOutputToken,
                _
            ) | (Metric::Goodput, Unit::Share)
        )
    }

    /// Returns the verdict for a result in the expectation's unit. A missing result meets no expectation.
    #[must_use]
    pub fn judge(&self, result: Option<f64>) -> Verdict {
        Verdict {
            expected: self.text.clone(),
            result,
            is_met: result.is_some_and(|result| self.is_met_by(result)),
        }
    }

    /// Returns whether a result in the expectation's unit satisfies it.
    #[must_use]
    pub fn is_met_by(&self, result: f64) -> bool {
        let order = result.partial_cmp(&self.bound);
        order.is_some_and(|order| self.orders.contains(&order))
    }
}

/// An expectation and its result.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Verdict {
    /// The condition, such as `cached >= 75%`.
    pub expected: String,
    /// The result as a share, in seconds or as a number; `None` if nothing was measured.
    pub result: Option<f64>,
    /// Whether there is a result and it satisfies the condition.
    pub is_met: bool,
}

/// Returns a sentence for each missed expectation, and one for all that are met.
#[must_use]
pub fn describe_verdicts(expectations: &[Expectation], verdicts: &[Verdict]) -> Vec<String> {
    let all = expectations.iter().zip(verdicts);
    let (mut met, mut sentences) = (Vec::new(), Vec::new());
    for (expectation, verdict) in all {
        let show = |result: f64| match expectation.unit {
            // More digits than in the table, so that a narrow miss is visible.
            Unit::Share => format!("{:.2}%", result * 100.0),
            Unit::Seconds => format!("{result:.3} s"),
            Unit::PerSecond => format!("{result:.1}/s"),
            Unit::Number => ((result * 1e3).round() / 1e3).to_string(),
        };
        match (verdict.is_met, verdict.result) {
            (true, _) => met.push(verdict.expected.as_str()),
            (false, Some(result)) => sentences.push(format!(
                "MISSED: {}, but it is {}.",
                verdict.expected,
                show(result)
            )),
            (false, None) => sentences.push(format!(
                "MISSED: {}, but the run has no such result.",
                verdict.expected
            )),
        }
    }
    if !met.is_empty() {
        let which = if sentences.is_empty() {
            "All"
        } else {
            "The other"
        };
        sentences.push(format!("{which} expectations are met: {}.", met.join(", ")));
    }
    sentences
}
