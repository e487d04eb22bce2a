//! [`Outcome`]: the measurements of one case, and how they compare with the targets.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use covey_testbed::report::percent;
use serde::Serialize;

use super::case::{Case, Router};

/// The name of the workload whose short requests must not queue behind agents.
const QUESTIONS: &str = "questions";
const QUESTIONS_TTFT_P90_S_MAX: f64 = 2.0;

/// The results of one case.
#[derive(Debug, Serialize)]
pub(super) struct Outcome {
    #[serde(flatten)]
    pub(super) case: Case,
    /// Completed requests per minute, excluding side calls.
    pub(super) turns_per_minute: f64,
    /// The cache hit rate according to the engines' counters.
    pub(super) cache_hit_rate: f64,
    /// The 90th percentile of the time to first token by workload, or `None` if a workload sent no request.
    pub(super) ttft_p90_s: BTreeMap<String, Option<f64>>,
    /// The error of each failed request, including those in the warm-up.
    pub(super) errors: Vec<String>,
    /// For vllm-router: the total time for which its admission control held requests.
    pub(super) held_s: Option<f64>,
}

/// Whether one target was met.
#[derive(Debug, Serialize)]
pub(super) struct Verdict {
    pub(super) is_met: bool,
    description: String,
}

impl Verdict {
    fn new(case: &Case, is_met: bool, result: &str) -> Self {
        let description = format!(
            "{}, {} × {}: {result}",
            case.scenario,
            case.gateways,
            case.method.name()
        );
        Self {
            is_met,
            description,
        }
    }

    pub(super) fn line(&self) -> String {
        let mark = if self.is_met { "ok" } else { "FAILED" };
        format!("{mark}: {}\n", self.description)
    }
}

/// Checks every target for which `outcomes` has the necessary runs.
pub(super) fn verdicts(outcomes: &[Outcome]) -> Vec<Verdict> {
    let mut verdicts = Vec::new();
    for outcome in outcomes {
        let case = &outcome.case;

        // A broken baseline would make Covey look good, so these checks apply to all routers.
        if outcome.turns_per_minute <= 0.0 {
            verdicts.push(Verdict::new(case, false, "no turn completed"));
        }
        if let Some(first) = outcome.errors.first() {
            verdicts.push(Verdict::new(
                case,
                false,
                &format!("a request failed: {first}"),
            ));
        }
        if let Some(held_s) = outcome.held_s {
            let result = format!("admission control held requests for {held_s:.0} s in total");
            verdicts.push(Verdict::new(case, held_s >= 1.0, &result));
        }

        if case.method == Router::Covey {
            verdicts.extend(covey_verdicts(outcome, outcomes));
        }
    }
    verdicts
}

/// Checks the throughput and latency targets of one run with Covey.
fn covey_verdicts(outcome: &Outcome, all: &[Outcome]) -> Vec<Verdict> {
    let case = &outcome.case;
    let mut targets = vec![case.parity_with(Router::VllmAdmission)];
    targets.extend(case.throughput_target());

    let mut verdicts = Vec::new();
    for target in targets {
        let Some(reference) = all.iter().find(|other| other.case == target.reference) else {
            continue;
        };
        let ratio = outcome.turns_per_minute / reference.turns_per_minute;
        let result = format!(
            "{ratio:.3} times the throughput of {} in {} (target: at least {})",
            reference.case.method.name(),
            reference.case.scenario,
            target.ratio_min
        );
        verdicts.push(Verdict::new(case, ratio >= target.ratio_min, &result));
    }

    if let Some(&ttft_s) = outcome.ttft_p90_s.get(QUESTIONS) {
        let is_met = ttft_s.is_some_and(|ttft_s| ttft_s <= QUESTIONS_TTFT_P90_S_MAX);
        let result = format!(
            "the questions' p90 TTFT is {} (target: at most {QUESTIONS_TTFT_P90_S_MAX} s)",
            seconds(ttft_s)
        );
        verdicts.push(Verdict::new(case, is_met, &result));
    }
    verdicts
}

/// Formats a table with one row per case.
pub(super) fn table(outcomes: &[Outcome]) -> String {
    let mut text =
        "scenario          method          gateways  turns/min  hit rate  failed  TTFT p90\n"
            .to_owned();
    for outcome in outcomes {
        let ttfts: Vec<_> = outcome
            .ttft_p90_s
            .iter()
            .map(|(workload, ttft_s)| format!("{workload} {}", seconds(*ttft_s)))
            .collect();
        let _ = writeln!(
            text,
            "{:<18}{:<16}{:>8}{:>11.0}{:>10}{:>8}  {}",
            outcome.case.scenario,
            outcome.case.method.name(),
            outcome.case.gateways,
            outcome.turns_per_minute,
            percent(outcome.cache_hit_rate),
            outcome.errors.len(),
            ttfts.join(", ")
        );
    }
    text
}

fn seconds(value: Option<f64>) -> String {
    value.map_or_else(|| "unknown".to_owned(), |value| format!("{value:.1} s"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(scenario: &str, method: Router, turns_per_minute: f64) -> Outcome {
        Outcome {
            case: Case {
                gateways: 1,
                scenario: scenario.to_owned(),
                method,
            },
            turns_per_minute,
            cache_hit_rate: 0.5,
            ttft_p90_s: BTreeMap::new(),
            errors: Vec::new(),
            held_s: None,
        }
    }

    fn marks(outcomes: &[Outcome]) -> Vec<bool> {
        verdicts(outcomes)
            .iter()
            .map(|verdict| verdict.is_met)
            .collect()
    }

    #[test]
    fn beating_the_rival_does_not_excuse_a_loss_against_the_base_scenario() {
        let outcomes = [
            outcome("base", Router::Covey, 400.0),
            outcome("side-calls", Router::Covey, 350.0),
            outcome("side-calls", Router::VllmAdmission, 300.0),
        ];
        assert_eq!(marks(&outcomes), [true, false]);
    }

    #[test]
    fn a_rival_whose_admission_control_is_inactive_fails_the_comparison() {
        let rival = Outcome {
            held_s: Some(0.0),
            ..outcome("base", Router::VllmAdmission, 130.0)
        };
        assert_eq!(marks(&[rival]), [false]);
    }
}
