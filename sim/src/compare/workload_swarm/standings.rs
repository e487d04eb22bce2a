//! [`Standings`]: the rules that decide whether a baseline beat Covey.
//!
//! *Throughput* is the rate of completed turns. The *goodput ratio* is the fraction of requests that meet the SLO.

use std::ops::RangeInclusive;

use serde::Serialize;

use crate::compare::method::Method;
use crate::compare::results::Period;
use crate::compare::statistics::ratio;

/// The fraction of a baseline's throughput and finished tasks that Covey must reach.
const THROUGHPUT_RATIO_MIN: f64 = 0.93;
/// How far Covey's goodput ratio may fall below a baseline's.
const GOODPUT_MARGIN: f64 = 0.05;
/// Relative loads at which results are noisy enough to need a wider margin.
const NEAR_CAPACITY: RangeInclusive<f64> = 0.8..=1.2;
const GOODPUT_MARGIN_NEAR_CAPACITY: f64 = 0.1;
/// Below capacity, Covey's median TPOT may exceed a baseline's by this factor.
const TPOT_FACTOR_MAX: f64 = 1.2;
/// Below capacity, Covey's p99 TTFT may exceed a baseline's by this factor, plus this margin in seconds.
const TAIL_FACTOR_MAX: f64 = 1.25;
const TAIL_MARGIN_S: f64 = 0.1;

/// The results of Covey and the baselines with the same traffic. Finished tasks exclude short questions.
#[derive(Clone, Debug, Serialize)]
pub struct Standings {
    /// Covey's results with default settings.
    pub covey: Period,
    /// The baselines' results. The first baseline is the reference for [`Self::throughput_ratio`].
    #[serde(rename = "simple")]
    pub baselines: Vec<(Method, Period)>,
}

impl Standings {
    /// Returns Covey's throughput divided by the first baseline's, or `None` if that baseline completed nothing.
    #[must_use]
    pub fn throughput_ratio(&self) -> Option<f64> {
        let (_, reference) = self.baselines.first()?;
        ratio(self.covey.turns_per_min?, reference.turns_per_min?)
    }

    /// Compares Covey's p99 TTFT with the best baseline's. Returns `None` unless the relative `load` is below capacity.
    pub(super) fn tail_latency(&self, load: f64) -> Option<TailLatency> {
        self.baselines
            .iter()
            .filter_map(|(method, baseline)| self.tail_latency_against(*method, baseline, load))
            .min_by(|left, right| left.baseline_s.total_cmp(&right.baseline_s))
    }

    /// Describes how Covey lost at a relative `load`, or returns `None` if it did not.
    pub(super) fn loss(&self, load: f64) -> Option<String> {
        // Without this rule, a scenario in which every method fails completely would pass.
        if self.covey.turns_per_min.unwrap_or_default() <= 0.0 {
            return Some("no completed turns".to_owned());
        }

        self.baselines.iter().find_map(|(method, baseline)| {
            let gap = self.gap(*method, baseline, load)?;
            Some(format!("{gap} with {method}"))
        })
    }

    /// Returns the baselines that are worth rerunning: the reference, and those that beat Covey.
    pub(super) fn contenders(&self, load: f64) -> Vec<Method> {
        let mut contenders = Vec::new();
        for (index, (method, baseline)) in self.baselines.iter().enumerate() {
            if index == 0 || self.gap(*method, baseline, load).is_some() {
                contenders.push(*method);
            }
        }
        contenders
    }

    /// Describes the first metric in which a baseline is clearly better than Covey.
    fn gap(&self, method: Method, baseline: &Period, load: f64) -> Option<String> {
        self.throughput_gap(baseline)
            .or_else(|| self.task_gap(baseline))
            .or_else(|| self.goodput_gap(baseline, load))
            .or_else(|| self.tpot_gap(baseline, load))
            .or_else(|| self.tail_gap(method, baseline, load))
    }

    fn throughput_gap(&self, baseline: &Period) -> Option<String> {
        let covey = self.covey.turns_per_min.unwrap_or_default();
        let other = baseline.turns_per_min?;
        (covey < THROUGHPUT_RATIO_MIN * other)
            .then(|| format!("throughput {covey:.0} turns/min, but {other:.0}"))
    }

    fn task_gap(&self, baseline: &Period) -> Option<String> {
        let covey = self.covey.tasks_finished;
        let other = baseline.tasks_finished;
        (covey < THROUGHPUT_RATIO_MIN * other)
            .then(|| format!("{covey:.0} finished tasks, but {other:.0}"))
    }

    fn goodput_gap(&self, baseline: &Period, load: f64) -> Option<String> {
        let margin = if NEAR_CAPACITY.contains(&load) {
            GOODPUT_MARGIN_NEAR_CAPACITY
        } else {
            GOODPUT_MARGIN
        };

        let covey = self.covey.goodput_ratio.unwrap_or_default();
        let other = baseline.goodput_ratio?;
        (covey < other - margin)
            .then(|| format!("goodput {:.1} %, but {:.1} %", covey * 100.0, other * 100.0))
    }

    /// Only applies below capacity. Under overload, larger batches are worth their slower steps.
    fn tpot_gap(&self, baseline: &Period, load: f64) -> Option<String> {
        let covey_ms = self.covey.tpot_median_s? * 1e3;
        let other_ms = baseline.tpot_median_s? * 1e3;
        (load < 1.0 && covey_ms > TPOT_FACTOR_MAX * other_ms)
            .then(|| format!("{covey_ms:.1} ms per output token, but {other_ms:.1} ms"))
    }

    fn tail_gap(&self, method: Method, baseline: &Period, load: f64) -> Option<String> {
        let tail = self.tail_latency_against(method, baseline, load)?;
        (tail.share_of_limit() > 1.0).then(|| {
            format!(
                "p99 TTFT {:.2} s, but {:.2} s",
                tail.covey_s, tail.baseline_s
            )
        })
    }

    /// Only applies below capacity. Under overload, admission control delays some requests on purpose.
    fn tail_latency_against(
        &self,
        method: Method,
        baseline: &Period,
        load: f64,
    ) -> Option<TailLatency> {
        if load >= 1.0 {
            return None;
        }

        Some(TailLatency {
            covey_s: self.covey.ttft_p99_s?,
            baseline: method,
            baseline_s: baseline.ttft_p99_s?,
        })
    }
}

/// The p99 TTFT of Covey and of one baseline.
#[derive(Clone, Copy, Debug)]
pub struct TailLatency {
    /// Covey's p99 TTFT in seconds.
    pub covey_s: f64,
    /// The baseline's method.
    pub baseline: Method,
    /// The baseline's p99 TTFT in seconds.
    pub baseline_s: f64,
}

impl TailLatency {
    /// Returns Covey's p99 TTFT divided by the highest one that is not a loss.
    #[must_use]
    pub fn share_of_limit(self) -> f64 {
        self.covey_s / (TAIL_FACTOR_MAX * self.baseline_s + TAIL_MARGIN_S)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn period(turns_per_min: f64, tasks_finished: f64, goodput_ratio: f64, tpot_s: f64) -> Period {
        Period {
            turns_per_min: Some(turns_per_min),
            tasks_finished,
            goodput_ratio: Some(goodput_ratio),
            tpot_median_s: Some(tpot_s),
            ..Period::default()
        }
    }

    #[test]
    fn each_metric_loses_only_beyond_its_margin() {
        for (covey, load, expected) in [
            (period(94.0, 94.0, 0.46, 0.011), 0.5, None),
            (period(94.0, 94.0, 0.41, 0.1), 1.1, None),
            (
                period(92.0, 100.0, 1.0, 0.01),
                2.0,
                Some("throughput 92 turns/min, but 100"),
            ),
            (
                period(200.0, 92.0, 1.0, 0.01),
                2.0,
                Some("92 finished tasks, but 100"),
            ),
            (
                period(100.0, 100.0, 0.44, 0.01),
                2.0,
                Some("goodput 44.0 %, but 50.0 %"),
            ),
            (
                period(100.0, 100.0, 0.5, 0.013),
                0.5,
                Some("13.0 ms per output token, but 10.0 ms"),
            ),
        ] {
            let baselines = vec![(Method::Hash, period(100.0, 100.0, 0.5, 0.01))];
            let expected = expected.map(|gap| format!("{gap} with hash"));
            assert_eq!(Standings { covey, baselines }.loss(load), expected);
        }
    }

    #[test]
    fn a_long_tail_is_a_loss_only_below_capacity() {
        let with_tail = |ttft_p99_s| Period {
            ttft_p99_s: Some(ttft_p99_s),
            ..period(100.0, 100.0, 0.5, 0.01)
        };
        let standings = |covey_s| Standings {
            covey: with_tail(covey_s),
            baselines: vec![
                (Method::NoAdmission, with_tail(3.0)),
                (Method::Hash, with_tail(2.0)),
            ],
        };

        assert_eq!(standings(2.55).loss(0.9), None);
        assert_eq!(standings(2.65).loss(1.1), None);
        assert_eq!(
            standings(2.65).loss(0.9).as_deref(),
            Some("p99 TTFT 2.65 s, but 2.00 s with hash")
        );
    }

    #[test]
    fn covey_can_lose_although_no_method_has_goodput() {
        let overloaded = |turns_per_min| period(turns_per_min, 0.0, 0.0, 0.1);
        let standings = Standings {
            covey: overloaded(50.0),
            baselines: vec![
                (Method::NoAdmission, overloaded(25.0)),
                (Method::Hash, overloaded(50.0)),
                (Method::StickTable, overloaded(60.0)),
            ],
        };
        assert!(standings.loss(2.0).is_some());
        assert_eq!(standings.throughput_ratio(), Some(2.0));
        assert_eq!(
            standings.contenders(2.0),
            [Method::NoAdmission, Method::StickTable]
        );

        let stalled = Standings {
            covey: overloaded(0.0),
            baselines: vec![(Method::NoAdmission, overloaded(0.0))],
        };
        assert!(stalled.loss(2.0).is_some());
    }
}
