//! The report for a parameter sweep, which runs one scenario with every combination of the values given to `--set`.
//!
//! Each combination is a [`SweepPoint`]. Conclusions are about the scenario's first routing method.

use std::collections::BTreeSet;

use covey_simulator::compare::{Comparison, MethodResults, Period};

use super::chart::{Chart, ChartSection};
use super::format::{percent, range, time};
use super::sweep_point::{SweepPoint, chart, describe_points};
use super::table::{Metric, Table, metrics_row, request_metrics};
use super::tasks::{self, LATENCY_METRICS, TASK_METRICS};
use super::{Report, autoscaling, comparison, scenario};

/// Builds the part of a sweep's report that is about requests. If the report leads with the mesh, `mesh_summary` replaces
/// the sentence about hit rates and latencies. `points` must not be empty.
pub(super) fn report(
    points: &[SweepPoint<Comparison>],
    mesh_summary: Option<Vec<String>>,
) -> Report {
    let has_slo = points.iter().any(|point| point.scenario.has_slo);
    let is_about_mesh = mesh_summary.is_some();
    let metrics = request_metrics(has_slo);

    let mut conclusion = Vec::from_iter(has_slo.then(|| describe_slo_outcome(points)));
    conclusion.extend(mesh_summary.unwrap_or_else(|| Vec::from_iter(describe_ranges(points))));
    conclusion.extend(describe_points(points, describe_caveats));

    let mut results_table = Table::new("Requests", metrics);
    let mut groups_table = Table::for_worker_groups();
    let mut labeled_methods = Vec::new();
    for point in points {
        let label = point.label();
        let methods: Vec<_> = point.results.methods.iter().collect();
        results_table.add_whole_run(&label, metrics, &methods);
        if !is_about_mesh {
            add_faults(&mut results_table, metrics, point);
        }
        groups_table.add_worker_groups(&format!("{label}: "), &methods);
        labeled_methods.push((label, methods));
    }

    let first = &points[0];
    let all_results: Vec<_> = points
        .iter()
        .flat_map(|point| &point.results.methods)
        .collect();
    let setup = vec![
        format!(
            "With {}: {}",
            first.label(),
            scenario::describe_fleet(&first.scenario)
        ),
        scenario::describe_measurement(&first.scenario, &all_results),
    ];
    let comparisons: Vec<_> = points
        .iter()
        .map(|point| (point.label(), point.results.methods.as_slice()))
        .collect();

    let mut charted_metrics = Vec::from_iter(metrics);
    if !is_about_mesh {
        charted_metrics.extend(&TASK_METRICS);
        charted_metrics.extend(&LATENCY_METRICS);
    }
    let charts = charted_metrics
        .into_iter()
        .filter(|metric| has_values(metric, &all_results))
        .map(|metric| metric_chart(metric, points))
        .collect();

    Report {
        problems: describe_points(points, |point| {
            Vec::from_iter(comparison::describe_silence(&point.results.methods[0]))
        }),
        conclusion,
        setup,
        tables: [results_table, groups_table]
            .into_iter()
            .filter(Table::has_several_value_columns)
            .chain(super::zones::table(&labeled_methods))
            .chain(autoscaling::table(&comparisons))
            .chain(tasks::tables(&first.scenario, &comparisons, is_about_mesh))
            .collect(),
        remarks: legend(points, has_slo || autoscaling::has_autoscaler(&comparisons)),
        chart_sections: autoscaling::charts(&first.scenario, &comparisons)
            .into_iter()
            .chain([ChartSection::new("Requests", charts)])
            .collect(),
        ..Report::default()
    }
}

/// Adds a section for each of a point's faults, because the whole run would dilute their effect.
fn add_faults(table: &mut Table, metrics: &[Metric], point: &SweepPoint<Comparison>) {
    let methods: Vec<_> = point.results.methods.iter().collect();
    for (index, fault) in point.scenario.faults.iter().enumerate() {
        let fault_label = scenario::fault_label(&point.scenario, fault);
        let heading = format!("{}, during {fault_label}", point.label());
        table.add_section(&heading, &methods, |method| {
            metrics_row(metrics, method, &method.mean.faults[index].during)
        });
    }
}

/// Gives the range of the first method's hit rate and latency, or `None` if no request received a response.
fn describe_ranges(points: &[SweepPoint<Comparison>]) -> Option<String> {
    let values = |select: fn(&Period) -> Option<f64>| {
        points
            .iter()
            .filter_map(move |point| select(&point.results.methods[0].mean.whole))
    };
    Some(format!(
        "With {}, the cache hit rate is {}, and the mean time to first token (TTFT) is {}.",
        first_method(points),
        range(values(|period| period.cache_hit_rate), percent)?,
        range(values(|period| period.ttft_mean_s), time)?
    ))
}

/// Reports a point's failed requests, and the reasons to doubt its results.
fn describe_caveats(point: &SweepPoint<Comparison>) -> Vec<String> {
    let methods: Vec<_> = point.results.methods.iter().collect();
    let results = &methods[0].mean;

    let mut sentences = Vec::new();
    if results.whole.errors + results.whole.unfinished > 0.0 {
        sentences.push(comparison::describe_errors(results));
    }
    sentences.extend(scenario::steady_state_warnings(&point.scenario, &methods));
    sentences.extend(comparison::describe_fault_timing(results));
    sentences
}

/// Names the first method, which can itself be a swept key.
fn first_method(points: &[SweepPoint<Comparison>]) -> String {
    let method = points[0].scenario.methods[0];
    if points
        .iter()
        .all(|point| point.scenario.methods[0] == method)
    {
        method.to_string()
    } else {
        "the first method".to_owned()
    }
}

/// Merges the legends of all points, removing duplicate sentences.
pub(super) fn legend<T>(points: &[SweepPoint<T>], shows_goodput: bool) -> Vec<String> {
    let mut seen = BTreeSet::new();
    points
        .iter()
        .flat_map(|point| scenario::legend(&point.scenario, shows_goodput))
        .filter(|sentence| seen.insert(sentence.clone()))
        .collect()
}

/// Returns a sentence that lists the swept values for which the first method meets the SLO.
fn describe_slo_outcome(points: &[SweepPoint<Comparison>]) -> String {
    let passing: Vec<_> = points
        .iter()
        .filter(|point| meets_slo(point))
        .map(SweepPoint::label)
        .collect();
    let values = if passing.is_empty() {
        "none of these values".to_owned()
    } else if passing.len() == points.len() {
        "all these values".to_owned()
    } else {
        passing.join(", ")
    };

    format!(
        "With {}, the SLO is met for {values}.",
        first_method(points)
    )
}

/// Returns whether the first method meets the SLO for every workload.
fn meets_slo(point: &SweepPoint<Comparison>) -> bool {
    let workloads = &point.results.methods[0].mean.workloads;
    workloads
        .iter()
        .all(|workload| workload.meets_slo(&point.scenario) == Some(true))
}

/// Returns whether a metric's chart would show anything but zeros.
fn has_values(metric: &Metric, all_results: &[&MethodResults]) -> bool {
    all_results
        .iter()
        .any(|results| (metric.value)(&results.mean.whole) > Some(0.0))
}

/// Plots each method's mean for one metric across the sweep.
fn metric_chart(metric: &Metric, points: &[SweepPoint<Comparison>]) -> Chart {
    chart(metric.title, points, metric.format, |comparison| {
        let mut values = Vec::new();
        for results in &comparison.methods {
            if let Some(value) = (metric.value)(&results.mean.whole) {
                values.push((results.method.to_string(), value));
            }
        }
        values
    })
}
