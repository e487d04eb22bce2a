//! The capacity planning report for `covey-sim plan`.
//!
//! For each routing method, the command searches for the fewest workers or the highest load (the [`Goal`]) at which the
//! fleet meets its SLO. A [`Sizing`] is the outcome of one search, and its *trials* are the sizes or loads it tried. A
//! sweep repeats the searches for several values of a scenario key.

use std::collections::BTreeSet;

use covey_sim::compare::{Goal, Method, Sizing, SloVerdict};
use covey_sim::scenario::file::Scenario;

use super::chart::{Axis, Chart, ChartSection, Line};
use super::format::{count, or_dash, percent, pluralize, rate};
use super::sweep::{self, SweepPoint};
use super::table::Table;
use super::{Report, comparison, scenario};

/// Builds the report for `covey-sim plan`. `points` has a single element unless the command is a sweep.
pub(crate) fn sizing_report(points: &[SweepPoint<Vec<Sizing>>], goal: Goal<'_>) -> Report {
    let mut report = match points {
        [only] => detailed_report(&only.results, goal),
        _ => sweep_overview(points, goal),
    };

    let initial = &points[0].scenario;
    let all_results: Vec<_> = points
        .iter()
        .flat_map(|point| &point.results)
        .map(|sizing| &sizing.results)
        .collect();
    report.setup = vec![
        describe_slo(initial),
        format!(
            "The search started from {}.",
            scenario::describe_fleet(initial)
        ),
        format!(
            "Each method is shown at its final size and load: {}",
            scenario::describe_measurement(initial, &all_results)
        ),
    ];
    report.remarks.extend(sweep::legend(points));
    report
}

/// Builds the conclusion, tables and charts for a single scenario. `sizings` has one element per method.
fn detailed_report(sizings: &[Sizing], goal: Goal<'_>) -> Report {
    let first_scenario = &sizings[0].scenario;
    let methods: Vec<_> = sizings.iter().map(|sizing| &sizing.results).collect();

    let mut conclusion = vec![headline(sizings, goal)];
    conclusion.extend(sizings.iter().map(|sizing| describe_sizing(sizing, goal)));
    for sizing in sizings.iter().filter(|sizing| !sizing.is_met) {
        conclusion.extend(comparison::describe_slo_misses(
            &sizing.scenario,
            &sizing.results,
        ));
    }
    conclusion.extend(comparison::describe_main_miss_cause(methods[0]));
    conclusion.extend(scenario::steady_state_warnings(first_scenario, &methods));

    let mut remarks = Vec::new();
    if sizings
        .iter()
        .any(|sizing| sizing.scenario.faults != first_scenario.faults)
    {
        remarks.push(format!(
            "Faults scale with the fleet size. Their names and times are shown for {}.",
            methods[0].method
        ));
    }

    // Each model's worker pool is sized separately, and gets a separate chart.
    let models: BTreeSet<_> = sizings[0]
        .trials
        .iter()
        .map(|trial| trial.model.as_deref())
        .collect();
    let search_charts = models
        .into_iter()
        .map(|model| search_chart(sizings, model, goal))
        .collect();

    Report {
        conclusion,
        tables: comparison::tables(first_scenario, &methods),
        remarks,
        chart_sections: vec![
            ChartSection::new("The search", search_charts),
            comparison::time_series(first_scenario, &methods),
        ],
        ..Report::default()
    }
}

/// Builds the conclusion, tables and chart for a sweep, with one sentence and one table section per point.
fn sweep_overview(points: &[SweepPoint<Vec<Sizing>>], goal: Goal<'_>) -> Report {
    let mut report = Report::default();
    report.conclusion.extend(describe_best_point(points, goal));

    let mut results_table = Table::with_metrics(None);
    let mut groups_table = Table::new([]);
    for point in points {
        let label = point.label();
        let methods: Vec<_> = point.results.iter().map(|sizing| &sizing.results).collect();

        report
            .conclusion
            .push(format!("{label}: {}", headline(&point.results, goal)));
        for warning in scenario::steady_state_warnings(&point.scenario, &methods) {
            report.remarks.push(format!("{label}: {warning}"));
        }
        results_table.add_whole_run(&label, &methods);
        groups_table.add_worker_groups(&format!("{label}: "), &methods);
    }
    report.tables = [results_table, groups_table]
        .into_iter()
        .filter(Table::has_several_value_columns)
        .collect();

    let title = match goal {
        Goal::Load => "Capacity, requests/s",
        Goal::Workers(_) => "Workers",
    };
    let chart = sweep::chart(title, points, count, |sizings| {
        sizings
            .iter()
            .filter_map(|sizing| {
                Some((
                    sizing.results.method.to_string(),
                    search_result(sizing, goal)?,
                ))
            })
            .collect()
    });
    report
        .chart_sections
        .push(ChartSection::new("Sweep", vec![chart]));
    report
}

/// Reports the sweep point at which the first method needs the fewest workers or sustains the highest load. Returns
/// `None` if that method never meets the SLO.
fn describe_best_point(points: &[SweepPoint<Vec<Sizing>>], goal: Goal<'_>) -> Option<String> {
    let (best, _) = points
        .iter()
        .filter_map(|point| Some((point, search_result(&point.results[0], goal)?)))
        .min_by(|(_, left), (_, right)| match goal {
            Goal::Workers(_) => left.total_cmp(right),
            Goal::Load => right.total_cmp(left),
        })?;

    let method = method_phrase(best.results[0].results.method);
    Some(format!(
        "With {method}, no value does better than {}.",
        best.label()
    ))
}

/// Returns the requests per second or the worker count that the search found, or `None` if the SLO cannot be met.
fn search_result(sizing: &Sizing, goal: Goal<'_>) -> Option<f64> {
    if !sizing.is_met {
        return None;
    }
    match goal {
        Goal::Load => sizing.results.mean.whole.throughput_per_s,
        Goal::Workers(_) => Some(sizing.workers as f64),
    }
}

/// Returns a method's name as it should read after "with" in a sentence.
fn method_phrase(method: Method) -> String {
    let phrases = [
        (Method::Covey, "Covey"),
        (Method::CoveyEvents, "Covey and KV events"),
        (Method::StickTable, "a stick table"),
        (Method::Hash, "a prefix hash"),
    ];

    match phrases.into_iter().find(|(known, _)| *known == method) {
        Some((_, phrase)) => phrase.to_owned(),
        None => method.to_string(),
    }
}

/// Summarizes all methods that meet the SLO, such as "You need 4 workers with Covey, 6 with a stick table."
fn headline(sizings: &[Sizing], goal: Goal<'_>) -> String {
    let mut parts = Vec::new();
    for sizing in sizings.iter().filter(|sizing| sizing.is_met) {
        let needs_unit = parts.is_empty();
        let amount = match goal {
            Goal::Load if needs_unit => or_dash(search_result(sizing, goal), rate) + " requests/s",
            Goal::Load => or_dash(search_result(sizing, goal), rate),
            Goal::Workers(_) if needs_unit => pluralize(sizing.workers, "worker"),
            Goal::Workers(_) => sizing.workers.to_string(),
        };
        parts.push(format!(
            "{amount} with {}",
            method_phrase(sizing.results.method)
        ));
    }

    if parts.is_empty() {
        return "No method meets the SLO.".to_owned();
    }
    match goal {
        Goal::Load => format!("The fleet sustains {}.", parts.join(", ")),
        Goal::Workers(_) => format!("You need {}.", parts.join(", ")),
    }
}

/// Describes the size or load found for one method, and what would happen with one worker fewer.
fn describe_sizing(sizing: &Sizing, goal: Goal<'_>) -> String {
    let method = method_phrase(sizing.results.method);
    let groups = &sizing.results.mean.groups;
    let amount = match goal {
        Goal::Load => scenario::describe_traffic(&sizing.scenario),
        Goal::Workers(_) if groups.len() == 1 => pluralize(sizing.workers, "worker"),
        Goal::Workers(_) => {
            let sizes: Vec<_> = groups
                .iter()
                .map(|group| format!("{} × {}", group.workers, group.name))
                .collect();
            sizes.join(", ")
        }
    };

    if !sizing.is_met {
        return format!(
            "With {method}, even {amount} miss the SLO. Relax the SLO, or change the engine or the faults."
        );
    }

    // Trials are in ascending order. If the highest load passed, the true capacity may be higher still.
    let is_lower_bound = matches!(goal, Goal::Load)
        && sizing
            .trials
            .last()
            .is_some_and(|trial| trial.value == sizing.load);
    match sizing.one_fewer {
        None if is_lower_bound => format!(
            "With {method}: at least {amount}. To search further, raise the load in the file."
        ),
        None => format!("With {method}: {amount}."),
        Some(SloVerdict::Misses) => format!("With {method}: {amount}. One fewer misses the SLO."),
        Some(SloVerdict::Borderline | SloVerdict::Meets) => {
            format!("With {method}: {amount}. One fewer is borderline: it depends on the seed.")
        }
    }
}

/// Describes the conditions that the search had to satisfy: the goodput target, and any entries of the scenario's
/// `[expect]` table that count toward the SLO.
fn describe_slo(scenario: &Scenario) -> String {
    let target = percent(scenario.slo.target);
    let mut text = format!("Target: {target} of requests meet the SLO in a steady state");

    if !scenario.faults.is_empty() {
        text += ", during each fault and afterwards";
    }
    if scenario.plan.traffic().len() > 1 {
        text += ", for each workload";
    }
    for expectation in &scenario.expectations {
        if expectation.is_part_of_slo() {
            text += &format!("; {}", expectation.text);
        }
    }
    text + "."
}

/// Plots each trial's lowest goodput against its worker count or load, with one line per method. `model` selects the
/// worker pool if several were sized.
fn search_chart(sizings: &[Sizing], model: Option<&str>, goal: Goal<'_>) -> Chart {
    let mut lines = Vec::new();
    for sizing in sizings {
        let trials = sizing
            .trials
            .iter()
            .filter(|trial| trial.model.as_deref() == model);
        lines.push(Line {
            name: sizing.results.method.to_string(),
            points: trials
                .map(|trial| (trial.value, trial.goodput_ratio_min))
                .collect(),
        });
    }

    // Draw the SLO target as a horizontal line across all trials.
    let x_values = lines.iter().flat_map(|line| &line.points).map(|&(x, _)| x);
    let x_min = x_values.clone().fold(f64::NAN, f64::min);
    let x_max = x_values.fold(f64::NAN, f64::max);
    let target = sizings[0].scenario.slo.target;
    lines.push(Line {
        name: "SLO".to_owned(),
        points: vec![(x_min, target), (x_max, target)],
    });

    let axis = match (goal, model) {
        (Goal::Load, _) => Axis::new("multiple of the configured load"),
        (Goal::Workers(_), Some(model)) => Axis::new(&format!("workers for {model}")),
        (Goal::Workers(_), None) => Axis::new("workers"),
    };
    Chart::new("Lowest goodput", &axis, &lines, percent)
}
