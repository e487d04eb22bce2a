//! [`Gap`]: by how much Covey's clients fared worse than those of a twin run, and the tolerances for that.

use std::cmp::Ordering;
use std::fmt;

use serde::Serialize;

use super::Twin;
use crate::compare::MethodResults;
use crate::compare::results::{Period, Results};
use crate::compare::statistics::{deviation, ratio};
use crate::scenario::file::Scenario;
use crate::workload::Arrivals;

/// Latencies that differ by less than this count as equal, in seconds.
const LATENCY_MARGIN_S: f64 = 0.1;

/// Something that clients get.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Measure {
    /// The fraction of requests that failed or never ended.
    Failures,
    /// Output tokens per second in the completed responses.
    Throughput,
    /// The fraction of requests that met the SLO.
    Goodput,
    /// The 99th percentile of the time to first token.
    TailLatency,
    /// The tasks that one workload finished.
    Tasks,
    /// The 90th percentile of one workload's time to first token.
    TenantLatency,
}

impl Measure {
    /// Returns the largest [shortfall](Self::shortfall) that is not a loss. It is the 95th percentile of single runs
    /// against [`Twin::Chance`] in the seeds 1000 to 1299, rounded up. Do not raise it to make a scenario pass.
    const fn tolerance(self) -> f64 {
        match self {
            Self::Failures => 0.01,
            Self::Throughput | Self::Goodput | Self::Tasks => 0.05,
            Self::TailLatency | Self::TenantLatency => 0.3,
        }
    }

    /// Returns how much worse Covey's value is: a difference for fractions, and otherwise a part of the twin's value.
    fn shortfall(self, covey: f64, twin: f64) -> Option<f64> {
        match self {
            Self::Failures => Some(covey - twin),
            Self::Goodput => Some(twin - covey),
            Self::Throughput => ratio(twin - covey, twin),
            // A count of random events varies by its square root, which matters if there are few.
            Self::Tasks => ratio(twin - twin.sqrt() - covey, twin),
            Self::TailLatency | Self::TenantLatency => ratio(covey - twin - LATENCY_MARGIN_S, twin),
        }
    }

    fn value(self, period: &Period) -> Option<f64> {
        match self {
            Self::Failures => ratio(period.errors + period.unfinished, period.requests),
            Self::Throughput => period.output_tokens_per_s,
            Self::Goodput => period.goodput_ratio,
            Self::TailLatency => period.ttft_p99_s,
            Self::Tasks => Some(period.tasks_finished),
            Self::TenantLatency => period.ttft_p90_s,
        }
    }

    fn format(self, value: f64) -> String {
        match self {
            Self::Failures => format!("{:.1} % failed requests", 100.0 * value),
            Self::Throughput => format!("{value:.1} output tokens/s"),
            Self::Goodput => format!("{:.1} % goodput", 100.0 * value),
            Self::TailLatency => format!("{value:.2} s p99 TTFT"),
            Self::Tasks => format!("{value:.0} finished tasks"),
            Self::TenantLatency => format!("{value:.2} s p90 TTFT"),
        }
    }
}

/// One measure in Covey's run and in a twin run.
#[derive(Clone, Debug, Serialize)]
pub struct Gap {
    /// How the twin run differs.
    pub twin: Twin,
    /// Whether only the time after the faults was compared, although the twin has them too.
    pub is_after_faults: bool,
    /// What was measured.
    pub measure: Measure,
    /// The workload's name or number, or `None` for all clients.
    pub workload: Option<String>,
    /// The value in Covey's run.
    pub covey: f64,
    /// The value in the twin run.
    pub other: f64,
    /// The standard deviation of Covey's shortfall over the reruns, as a multiple of the tolerance.
    pub spread: f64,
    /// How much worse Covey's value is beyond that spread, in the same unit. It is negative if Covey's value is better.
    pub severity: f64,
}

impl Gap {
    /// Compares the results of a scenario with those of its twin, and returns the worst gap first.
    pub(super) fn all(scenario: &Scenario, twin: Twin, results: [&MethodResults; 2]) -> Vec<Self> {
        let mut gaps = if twin == Twin::SeparateZones {
            Self::in_healthy_zones(scenario, results)
        } else {
            Self::for_all_clients(scenario, twin, results)
        };

        gaps.sort_by(|left, right| right.by_severity(left));
        gaps
    }

    /// Compares the workloads that meet their SLO without other zones. Lending may cost them latency within that SLO.
    fn in_healthy_zones(scenario: &Scenario, results: [&MethodResults; 2]) -> Vec<Self> {
        let by_workload = |measure| Self::by_workload(Twin::SeparateZones, measure, results);
        let goodputs = by_workload(Measure::Goodput);
        let failures = by_workload(Measure::Failures);

        let mut gaps = Vec::new();
        for (goodput, failures) in goodputs.into_iter().zip(failures) {
            if goodput.other >= scenario.slo.target {
                gaps.extend([goodput, failures]);
            }
        }
        gaps
    }

    fn for_all_clients(
        scenario: &Scenario,
        twin: Twin,
        [covey, other]: [&MethodResults; 2],
    ) -> Vec<Self> {
        let whole = |measure| Self::new(twin, measure, None, [covey, other]);
        let by_workload = |measure| Self::by_workload(twin, measure, [covey, other]);

        let serving = scenario.plan.serving.as_ref();
        let has_tenants = scenario.plan.has_several_tenants();
        let is_other_method = matches!(twin, Twin::Method(_));
        let counts_failures = !has_repeated_failures(scenario, &other.mean.whole);

        let mut gaps = Vec::from_iter(whole(Measure::Throughput));
        if counts_failures {
            gaps.extend(whole(Measure::Failures));
        }

        // Fair queueing and priorities let some tenants wait for the sake of others. That is a trade-off if one gains.
        let mut latencies = Vec::new();
        if has_tenants {
            latencies = by_workload(Measure::TenantLatency);
        }
        let favours_a_tenant = is_other_method && latencies.iter().any(Self::is_gain);

        if !favours_a_tenant {
            gaps.extend(by_workload(Measure::Tasks));
            if counts_failures {
                gaps.extend(whole(Measure::Goodput));
            }
        }

        // In an overload, admission control trades tail latency for throughput.
        let favours_throughput = is_other_method
            && serving.is_some_and(|serving| serving.admission_control)
            && other.mean.whole.goodput_ratio < Some(scenario.slo.target);
        if !favours_a_tenant && !favours_throughput {
            gaps.extend(whole(Measure::TailLatency));
            gaps.extend(latencies);
        }
        gaps
    }

    /// Compares one measure in each workload.
    fn by_workload(twin: Twin, measure: Measure, results: [&MethodResults; 2]) -> Vec<Self> {
        let workloads = 0..results[0].mean.workloads.len();
        workloads
            .filter_map(|index| Self::new(twin, measure, Some(index), results))
            .collect()
    }

    /// Compares one measure for the workload with this index, or for all clients.
    fn new(
        twin: Twin,
        measure: Measure,
        workload: Option<usize>,
        [own, others]: [&MethodResults; 2],
    ) -> Option<Self> {
        let value = |results: &Results| match workload {
            Some(index) => measure.value(&results.workloads.get(index)?.whole),
            None => measure.value(&results.whole),
        };
        let covey = value(&own.mean)?;
        let other = value(&others.mean)?;

        // Runs with the same seed have the same clients, so only their difference is noise.
        let pairs = own.runs.iter().zip(&others.runs);
        let differences: Vec<_> = pairs
            .filter_map(|(own, other)| Some(value(&own.results)? - value(&other.results)?))
            .collect();
        let noise = deviation(&differences).unwrap_or(0.0);
        let shortfall = measure.shortfall(covey, other)?;
        let spread = (measure.shortfall(covey + noise, other)? - shortfall).abs();

        let name = |index: usize| match own.mean.workloads[index].name.as_str() {
            "" => index.to_string(),
            name => name.to_owned(),
        };
        Some(Self {
            twin,
            is_after_faults: false,
            measure,
            workload: workload.map(name),
            covey,
            other,
            spread: spread / measure.tolerance(),
            severity: (shortfall - spread) / measure.tolerance(),
        })
    }

    /// Returns whether Covey's clients fared worse than the tolerance allows.
    #[must_use]
    pub fn is_loss(&self) -> bool {
        self.severity > 1.0
    }

    /// Returns whether the twin's clients fared worse than the tolerance allows.
    fn is_gain(&self) -> bool {
        self.measure.shortfall(self.other, self.covey) > Some(self.measure.tolerance())
    }

    /// Orders gaps from the one in which Covey did best to the one in which it did worst.
    #[must_use]
    pub fn by_severity(&self, other: &Self) -> Ordering {
        self.severity.total_cmp(&other.severity)
    }
}

/// Returns whether even the twin has an outage that closed-loop clients run into again and again. The number of failures
/// then only shows how quickly they failed, so the completed requests must decide.
fn has_repeated_failures(scenario: &Scenario, twin: &Period) -> bool {
    let mut workloads = scenario.plan.traffic().into_iter();
    workloads.any(|traffic| matches!(traffic.arrivals, Arrivals::Clients { .. }))
        && Measure::Failures.value(twin) > Some(Measure::Failures.tolerance())
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.measure.format(self.covey))?;
        if let Some(workload) = &self.workload {
            write!(f, " in workload {workload}")?;
        }
        write!(
            f,
            ", against {} with {}",
            self.measure.format(self.other),
            self.twin
        )?;
        if self.is_after_faults {
            write!(f, " after the same faults")?;
        }
        Ok(())
    }
}
