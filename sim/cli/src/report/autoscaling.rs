//! The part of a report that is about the autoscaler: how many workers it ran, and what they cost.

use covey_simulator::compare::MethodResults;
use covey_simulator::scenario::file::Scenario;

use super::chart::{Axis, Chart, ChartSection, Line};
use super::format::{count, or_dash, percent};
use super::table::{Row, Table};

/// Describes the fleet's size and cost, or returns `None` without an autoscaler.
pub(super) fn describe(method: &MethodResults) -> Option<String> {
    let scaling = method.mean.autoscaling.as_ref()?;
    Some(format!(
        "The autoscaler used {:.1} GPU-hours, with {:.1} workers on average and {} at the peak.",
        scaling.gpu_hours,
        scaling.mean_workers,
        count(scaling.peak_workers)
    ))
}

/// Builds a table with one section per labeled comparison, or returns `None` without an autoscaler.
pub(super) fn table(comparisons: &[(String, &[MethodResults])]) -> Option<Table> {
    if !has_autoscaler(comparisons) {
        return None;
    }

    let mut table = Table::new(
        "Autoscaling",
        [
            "goodput",
            "GPU-hours",
            "mean workers",
            "peak workers",
            "final workers",
        ],
    );
    for (label, methods) in comparisons {
        let methods: Vec<_> = methods.iter().collect();
        table.add_section(label, &methods, row);
    }
    Some(table)
}

/// Plots the fleet size over time for each labeled comparison, or returns `None` without an autoscaler.
pub(super) fn charts(
    scenario: &Scenario,
    comparisons: &[(String, &[MethodResults])],
) -> Option<ChartSection> {
    if !has_autoscaler(comparisons) {
        return None;
    }

    let axis = Axis::timeline(scenario);
    let mut charts = Vec::new();
    for (label, methods) in comparisons {
        let lines: Vec<_> = methods.iter().flat_map(lines).collect();
        charts.push(Chart::new(
            &format!("Workers, {label}"),
            &axis,
            &lines,
            count,
        ));
    }
    Some(ChartSection::over_time(
        "The autoscaler, in the first seed",
        scenario,
        charts,
    ))
}

pub(super) fn has_autoscaler(comparisons: &[(String, &[MethodResults])]) -> bool {
    comparisons
        .iter()
        .any(|(_, methods)| methods[0].mean.autoscaling.is_some())
}

fn row(method: &MethodResults) -> Row {
    let mut row = vec![
        method.method.to_string(),
        or_dash(method.mean.whole.goodput_ratio, percent),
    ];
    if let Some(scaling) = &method.mean.autoscaling {
        row.extend([
            format!("{:.1}", scaling.gpu_hours),
            format!("{:.1}", scaling.mean_workers),
            count(scaling.peak_workers),
            count(scaling.final_workers),
        ]);
    }
    row
}

/// Returns the lines for a method's workers. Covey's estimate has one only if the autoscaler reads the gateways' metrics.
fn lines(method: &MethodResults) -> Vec<Line> {
    let Some(scaling) = &method.runs[0].results.autoscaling else {
        return Vec::new();
    };

    let [mut all, mut ready, mut needed] = ["all pods", "ready", "needed"].map(|name| Line {
        name: format!("{}: {name}", method.method),
        points: Vec::new(),
    });
    for sample in &scaling.over_time {
        let at_s = sample.at_s as f64;
        all.points.push((at_s, sample.workers as f64));
        ready.points.push((at_s, sample.ready_workers as f64));
        if let Some(workers) = sample.needed_workers {
            needed.points.push((at_s, workers));
        }
    }

    let mut lines = vec![all, ready, needed];
    lines.retain(|line| !line.points.is_empty());
    lines
}
