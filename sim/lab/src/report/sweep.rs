//! The report of a sweep: one scenario with several values of some keys.

use covey_sim::compare::{Comparison, MethodResults};
use covey_sim::scenario::file::{Scenario, Setting, describe_verdicts};

use super::chart::{Axis, Chart, Line};
use super::format::{or_dash, percent, time};
use super::table::{COLUMNS, Column, Table};
use super::{Report, scenario};

/// The results for one combination of values.
pub(crate) struct Point<T> {
    /// The keys that have several values; empty without a sweep.
    pub(crate) settings: Vec<Setting>,
    pub(crate) scenario: Scenario,
    pub(crate) results: T,
}

impl<T> Point<T> {
    pub(super) fn name(&self) -> String {
        self.settings
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(" ")
    }
}

/// Returns the report of `covey-sim run` with a sweep.
pub(crate) fn of_sweep(points: &[Point<Comparison>]) -> Report {
    let (mut table, mut groups, mut conclusion) = (
        Table::of_results(None),
        Table::new([]),
        vec![verdict(points)],
    );
    let mut warnings = Vec::new();
    for point in points {
        let (methods, name): (Vec<_>, _) = (point.results.methods.iter().collect(), point.name());
        table.add_whole(&name, &methods);
        groups.add_groups(&format!("{name}: "), &methods);
        let whole = methods[0].mean.whole;
        conclusion.push(format!(
            "{name}: {} goodput, {} hit rate, median TTFT {}.",
            or_dash(whole.goodput_ratio, percent),
            or_dash(whole.cache_hit_rate, percent),
            or_dash(whole.ttft_median_s, time)
        ));
        let verdicts = describe_verdicts(&point.scenario.expectations, &point.results.expectations);
        let all = scenario::unsteady(&point.scenario, &methods)
            .into_iter()
            .chain(verdicts);
        warnings.extend(all.map(|sentence| format!("{name}: {sentence}")));
    }
    conclusion.extend(warnings);
    let chart = |column: &Column| {
        let value =
            |it: &MethodResults| Some((it.method.to_string(), (column.of)(&it.mean.whole)?));
        curves(
            column.title,
            points,
            |it| it.methods.iter().filter_map(value).collect(),
            column.show,
        )
    };
    let (first, all): (_, Vec<_>) = (
        &points[0],
        points.iter().flat_map(|it| &it.results.methods).collect(),
    );
    Report {
        warning: None,
        conclusion,
        setting: vec![
            format!(
                "With {}: {}",
                first.name(),
                scenario::fleet(&first.scenario)
            ),
            scenario::times(&first.scenario, &all),
        ],
        tables: [table, groups]
            .into_iter()
            .filter(Table::has_columns)
            .collect(),
        remarks: legend(points),
        charts: vec![("Sweep".to_owned(), COLUMNS.iter().map(chart).collect())],
    }
}

/// Returns the legends of all points, without repetitions.
pub(super) fn legend<T>(points: &[Point<T>]) -> Vec<String> {
    let mut seen = std::collections::BTreeSet::new();
    points
        .iter()
        .flat_map(|it| scenario::legend(&it.scenario))
        .filter(|it| seen.insert(it.clone()))
        .collect()
}

/// States the values with which the first method meets the SLO.
fn verdict(points: &[Point<Comparison>]) -> String {
    let is_met = |point: &&Point<Comparison>| {
        let mut workloads = point.results.methods[0].mean.workloads.iter();
        workloads.all(|it| it.meets_slo(&point.scenario) == Some(true))
    };
    let met: Vec<_> = points.iter().filter(is_met).map(Point::name).collect();
    let values = match met.len() {
        0 => "none of these values".to_owned(),
        all if all == points.len() => "all these values".to_owned(),
        _ => met.join(", "),
    };
    match points[0].scenario.methods[0] {
        method if points.iter().all(|it| it.scenario.methods[0] == method) => {
            format!("With {method}, the SLO is met for {values}.")
        }
        _ => format!("The first method meets the SLO for {values}."),
    }
}

/// Draws a result of each method over the first key. The values of further keys get lines of their own.
pub(super) fn curves<T>(
    title: &str,
    points: &[Point<T>],
    values: impl Fn(&T) -> Vec<(String, f64)>,
    show: fn(f64) -> String,
) -> Chart {
    let mut axis = Axis {
        title: points[0].settings[0].key.clone(),
        ..Axis::default()
    };
    let mut lines = Vec::<Line>::new();
    for point in points {
        axis.names.push(point.settings[0].value_text());
        axis.names.dedup();
        for (mut name, value) in values(&point.results) {
            name.extend(
                point.settings[1..]
                    .iter()
                    .map(|setting| format!(" {setting}")),
            );
            let at = ((axis.names.len() - 1) as f64, value);
            match lines.iter_mut().find(|line| line.name == name) {
                Some(line) => line.points.push(at),
                None => lines.push(Line {
                    name,
                    points: vec![at],
                }),
            }
        }
    }
    Chart::new(title, &axis, &lines, show)
}
