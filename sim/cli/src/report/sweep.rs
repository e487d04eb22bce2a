//! The report for a parameter sweep, which runs one scenario with every combination of the values given to `--set`.
//!
//! Each combination is a [`SweepPoint`]. Conclusions are about the scenario's first routing method.

use std::collections::BTreeSet;

use covey_simulator::compare::{Comparison, Results};
use covey_simulator::scenario::file::{Scenario, Setting, describe_verdicts};
use covey_simulator::world::WireBytes;

use super::chart::{Axis, Chart, ChartSection, Line};
use super::checks::describe_checks;
use super::format::{byte_rate, delay, or_dash, percent, time};
use super::table::{METRICS, Metric, Table};
use super::tasks::{self, LATENCY_METRICS, TASK_METRICS};
use super::{Report, autoscaling, mesh, scenario};

/// One combination of swept values, with its results.
pub(crate) struct SweepPoint<T> {
    /// The value of each swept key. Empty if the command has no sweep.
    pub(crate) settings: Vec<Setting>,
    pub(crate) scenario: Scenario,
    pub(crate) results: T,
}

impl<T> SweepPoint<T> {
    /// Returns a label such as `workers=8 gateways=2`.
    pub(super) fn label(&self) -> String {
        let settings: Vec<_> = self.settings.iter().map(ToString::to_string).collect();
        settings.join(" ")
    }
}

/// Builds the report for `covey-sim run` with a sweep. `points` must not be empty.
pub(crate) fn sweep_report(points: &[SweepPoint<Comparison>]) -> Report {
    let mut report = if points.iter().any(|point| point.scenario.is_protocol_test) {
        Report::default()
    } else {
        requests_report(points)
    };
    add_mesh(&mut report, points);

    for point in points {
        let SweepPoint {
            scenario, results, ..
        } = point;
        let divergences = results
            .methods
            .iter()
            .filter_map(|method| mesh::describe_divergence(scenario, method));
        let sentences =
            divergences
                .chain(describe_checks(scenario, results))
                .chain(describe_verdicts(
                    &scenario.expectations,
                    &results.expectations,
                ));
        for sentence in sentences {
            report
                .conclusion
                .push(format!("{}: {sentence}", point.label()));
        }
    }
    report
}

/// Adds a table and charts of the mesh's results, if any point has a mesh.
fn add_mesh(report: &mut Report, points: &[SweepPoint<Comparison>]) {
    if points
        .iter()
        .all(|point| mesh::with_mesh(&point.results.methods).is_empty())
    {
        return;
    }

    // A partition dominates the p99 of a whole run, which would hide the effect of the swept key.
    let has_faults = !points[0].results.methods[0].mean.faults.is_empty();

    let mut table = mesh::new_table();
    for point in points {
        let label = point.label();
        let methods = mesh::with_mesh(&point.results.methods);
        table.add_section(&label, &methods, mesh::whole_run_row);
        if has_faults {
            table.add_section(
                &format!("{label}, before the faults"),
                &methods,
                mesh::before_faults_row,
            );
        }
    }

    let mut charts = vec![
        mesh_chart("Propagation delay, median", points, delay, |results| {
            results.mesh.as_ref()?.whole.propagation_p50_s
        }),
        mesh_chart("Propagation delay, p99", points, delay, |results| {
            results.mesh.as_ref()?.whole.propagation_p99_s
        }),
        mesh_chart("Time to converge", points, time, Results::converge_s_max),
        mesh_chart("Traffic sent per gateway", points, byte_rate, |results| {
            Some(results.mesh.as_ref()?.whole.bytes_per_s)
        }),
    ];
    if has_faults {
        let title = "Propagation delay before the faults, p99";
        charts.push(mesh_chart(title, points, delay, |results| {
            results.mesh.as_ref()?.before_faults.propagation_p99_s
        }));
    }
    let section = ChartSection::new("The mesh (infinite times have no point)", charts);

    // The mesh comes first if the sweep is about it.
    let key = &points[0].settings[0].key;
    let is_about_mesh = ["network", "zone", "gateways", "fault"]
        .iter()
        .any(|prefix| key.starts_with(prefix));
    if is_about_mesh {
        report.tables.insert(0, table);
        report.chart_sections.insert(0, section);
    } else {
        report.tables.push(table);
        report.chart_sections.push(section);
    }
    report.remarks.push(WireBytes::ESTIMATE_NOTE.to_owned());
}

/// Plots one result across the sweep, for each method with a mesh.
fn mesh_chart(
    title: &str,
    points: &[SweepPoint<Comparison>],
    format: fn(f64) -> String,
    value: fn(&Results) -> Option<f64>,
) -> Chart {
    chart(title, points, format, |comparison| {
        mesh::with_mesh(&comparison.methods)
            .iter()
            .map(|results| {
                (
                    results.method.to_string(),
                    value(&results.mean).unwrap_or(f64::NAN),
                )
            })
            .collect()
    })
}

/// Builds the part of the report that is about requests.
fn requests_report(points: &[SweepPoint<Comparison>]) -> Report {
    let mut results_table = Table::with_metrics(None);
    let mut groups_table = Table::new([]);
    let mut conclusion = vec![describe_slo_outcome(points)];
    let mut warnings = Vec::new();
    let mut labeled_methods = Vec::new();

    for point in points {
        let label = point.label();
        let methods: Vec<_> = point.results.methods.iter().collect();
        results_table.add_whole_run(&label, &methods);
        groups_table.add_worker_groups(&format!("{label}: "), &methods);

        let whole_run = methods[0].mean.whole;
        conclusion.push(format!(
            "{label}: {} meet the SLO, cache hit rate {}, median TTFT {}.",
            or_dash(whole_run.goodput_ratio, percent),
            or_dash(whole_run.cache_hit_rate, percent),
            or_dash(whole_run.ttft_median_s, time)
        ));

        for sentence in scenario::steady_state_warnings(&point.scenario, &methods) {
            warnings.push(format!("{label}: {sentence}"));
        }
        labeled_methods.push((label, methods));
    }
    conclusion.extend(warnings);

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
    let charts = METRICS
        .iter()
        .chain(&TASK_METRICS)
        .chain(&LATENCY_METRICS)
        .map(|metric| metric_chart(metric, points))
        .collect();

    Report {
        warnings: None,
        summary: None,
        conclusion,
        setup,
        tables: [results_table, groups_table]
            .into_iter()
            .filter(Table::has_several_value_columns)
            .chain(super::zones::table(&labeled_methods))
            .chain(autoscaling::table(&comparisons))
            .chain(tasks::tables(&first.scenario, &comparisons))
            .collect(),
        remarks: legend(points),
        chart_sections: autoscaling::charts(&first.scenario, &comparisons)
            .into_iter()
            .chain([ChartSection::new("Requests", charts)])
            .collect(),
    }
}

/// Merges the legends of all points, removing duplicate sentences.
pub(super) fn legend<T>(points: &[SweepPoint<T>]) -> Vec<String> {
    let mut seen = BTreeSet::new();
    points
        .iter()
        .flat_map(|point| scenario::legend(&point.scenario))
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

    // The routing method can itself be a swept key.
    let method = points[0].scenario.methods[0];
    if points
        .iter()
        .all(|point| point.scenario.methods[0] == method)
    {
        format!("With {method}, the SLO is met for {values}.")
    } else {
        format!("The first method meets the SLO for {values}.")
    }
}

/// Returns whether the first method meets the SLO for every workload.
fn meets_slo(point: &SweepPoint<Comparison>) -> bool {
    let workloads = &point.results.methods[0].mean.workloads;
    workloads
        .iter()
        .all(|workload| workload.meets_slo(&point.scenario) == Some(true))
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

/// Draws a chart with the first swept key on the x-axis, and one line for each combination of a method and the other
/// swept keys. `values_by_method` extracts (method name, y value) pairs from a point's results.
pub(super) fn chart<T>(
    title: &str,
    points: &[SweepPoint<T>],
    format: fn(f64) -> String,
    values_by_method: impl Fn(&T) -> Vec<(String, f64)>,
) -> Chart {
    let mut axis = Axis::new(&points[0].settings[0].key);
    let mut lines = Vec::<Line>::new();

    for point in points {
        // The first key varies slowest, so points with the same x value are adjacent.
        axis.categories.push(point.settings[0].value_text());
        axis.categories.dedup();
        let x = (axis.categories.len() - 1) as f64;

        for (mut name, y) in values_by_method(&point.results) {
            for setting in &point.settings[1..] {
                name += &format!(" {setting}");
            }
            match lines.iter_mut().find(|line| line.name == name) {
                Some(line) => line.points.push((x, y)),
                None => lines.push(Line {
                    name,
                    points: vec![(x, y)],
                }),
            }
        }
    }

    Chart::new(title, &axis, &lines, format)
}
