//! The results of scenarios as a table and as JSON.

use serde_json::{Value, json};

use super::arms::{Arm, MeshResults};
use super::results::{Interval, Results};
use super::scenario::Scenario;

const HEAD: &str = "workload                gateways arm            hit             hit/H*  follow-up  ttft mean s     p99 s  /exact-p2c   \
    max/mean  degraded  diverged  KiB/s/gw  p99 ms\n";

/// Returns the table.
pub(super) fn table(scenarios: &[Scenario<'_>]) -> String {
    std::iter::once(HEAD.to_owned())
        .chain(scenarios.iter().map(|scenario| line(scenarios, scenario)))
        .collect()
}

/// Returns the mean time to the first byte, divided by that of exact knowledge on the same workload.
fn over_exact(scenarios: &[Scenario<'_>], scenario: &Scenario<'_>) -> Option<Interval> {
    let is_exact = |other: &&Scenario<'_>| {
        (other.arm, other.gateways, &other.name)
            == (Arm::ExactP2c, scenario.gateways, &scenario.name)
    };
    let exact = scenarios.iter().find(is_exact)?;
    let ratios = scenario
        .runs
        .iter()
        .zip(&exact.runs)
        .map(|(run, exact)| run.ttft_mean_s / exact.ttft_mean_s);
    Some(Interval::of(
        &ratios.filter(|ratio| ratio.is_finite()).collect::<Vec<_>>(),
    ))
}

/// Returns the mean of a result of the mesh; `None` for other arms.
fn mesh_mean(scenario: &Scenario<'_>, metric: fn(&MeshResults) -> f64) -> Option<f64> {
    let values: Option<Vec<_>> = scenario
        .runs
        .iter()
        .map(|run| run.mesh.as_ref().map(metric))
        .collect();
    values.map(|values| Interval::of(&values).mean)
}

fn line(scenarios: &[Scenario<'_>], scenario: &Scenario<'_>) -> String {
    let interval =
        |value: Interval, digits: usize| format!("{:.digits$}±{:.digits$}", value.mean, value.half);
    let mean = |metric: fn(&Results) -> f64| scenario.mean(metric).mean;
    let mesh = |metric: fn(&MeshResults) -> f64| {
        mesh_mean(scenario, metric).map_or_else(|| "-".to_owned(), |value| format!("{value:.0}"))
    };
    format!(
        "{:<23} {:>8} {:<14} {:<15} {:>6.4} {:>10.4}  {:<14} {:>6.2}  {:<12} {:>8.3} {:>9.0} {:>9} {:>9} {:>7}\n",
        scenario.name,
        scenario.gateways,
        scenario.arm.name(),
        interval(scenario.mean(|run| run.hit), 4),
        mean(|run| run.hit / run.bound),
        mean(|run| run.followup_cached_share),
        interval(scenario.mean(|run| run.ttft_mean_s), 4),
        mean(|run| run.ttft_p99_s),
        over_exact(scenarios, scenario).map_or_else(|| "-".to_owned(), |over| interval(over, 3)),
        mean(|run| run.max_over_mean_work),
        mean(|run| run.degraded as f64),
        mesh(|mesh| mesh.diverged_holders as f64),
        mesh(|mesh| mesh.bytes_per_gateway_per_s / 1_024.0),
        mesh(|mesh| mesh.propagation_p99_ms as f64),
    )
}

/// Returns the results of a scenario as JSON. Intervals have their bounds in a separate field.
pub(super) fn scenario_json(scenarios: &[Scenario<'_>], scenario: &Scenario<'_>) -> Value {
    let bounds = |value: Interval| [value.mean - value.half, value.mean + value.half];
    let mean = |metric: fn(&Results) -> f64| scenario.mean(metric).mean;
    let (hit, ttft, over) = (
        scenario.mean(|run| run.hit),
        scenario.mean(|run| run.ttft_mean_s),
        over_exact(scenarios, scenario),
    );
    let during_fault = scenario.runs.first().and_then(|run| run.during_fault);
    json!({
        "trace": scenario.name,
        "workers": scenario.fleet.workers,
        "gateways": scenario.gateways,
        "arm": scenario.arm.name(),
        "seeds": scenario.runs.len(),
        "requests": scenario.runs.first().map(|run| run.requests),
        "hit": hit.mean,
        "hit_ci": bounds(hit),
        "hstar": mean(|run| run.bound),
        "hit_over_hstar": mean(|run| run.hit / run.bound),
        "followup_cached_share": mean(|run| run.followup_cached_share),
        "ttft_mean_s": ttft.mean,
        "ttft_mean_ci": bounds(ttft),
        "ttft_p99_s": mean(|run| run.ttft_p99_s),
        "ttft_over_exact": over.map(|over| over.mean),
        "ttft_over_exact_ci": over.map(bounds),
        "max_over_mean_work": mean(|run| run.max_over_mean_work),
        "degraded": mean(|run| run.degraded as f64),
        "diverged_holders": mesh_mean(scenario, |mesh| mesh.diverged_holders as f64),
        "bytes_per_gateway_per_s": mesh_mean(scenario, |mesh| mesh.bytes_per_gateway_per_s),
        "propagation_p99_ms": mesh_mean(scenario, |mesh| mesh.propagation_p99_ms as f64),
        "first_gateway_share": during_fault.map(|shares| shares.affected),
        "first_gateway_share_at_first": during_fault.map(|shares| shares.affected_at_start),
        "other_gateways_share": during_fault.map(|shares| shares.others),
    })
}
