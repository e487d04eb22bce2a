//! The capacity planning report for `covey-sim plan`.
//!
//! For each routing method, the command searches for the fewest workers or the highest load (the [`Goal`]) at which the
//! fleet meets its SLO. A [`Sizing`] is the outcome of one search, and its *trials* are the sizes or loads it tried. A
//! sweep repeats the searches for several values of a scenario key.

mod answer;
mod charts;
mod summary;

use covey_simulator::compare::{Goal, Method, Sizing, SloVerdict};
use covey_simulator::scenario::file::Scenario;

use super::chart::ChartSection;
use super::format::{count, percent, pluralize};
use super::sweep;
use super::sweep_point::{self, SweepPoint};
use super::table::{Table, request_metrics};
use super::{Report, comparison, scenario};

pub(super) use summary::Summary;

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
    report.remarks.extend(sweep::legend(points, true));
    report.warnings = Some(warnings(points, goal));
    report
}

/// Collects the warnings for all sweep points and methods, without duplicates.
fn warnings(points: &[SweepPoint<Vec<Sizing>>], goal: Goal<'_>) -> Vec<String> {
    let mut warnings = Vec::new();
    for point in points {
        for warning in answer::input_warnings(&point.scenario) {
            if !warnings.contains(&warning) {
                warnings.push(warning);
            }
        }

        let prefix = if points.len() > 1 {
            format!("{}: ", point.label())
        } else {
            String::new()
        };
        for sizing in &point.results {
            let divergence = super::mesh::describe_divergence(&sizing.scenario, &sizing.results);
            for warning in divergence
                .into_iter()
                .chain(answer::sensitivity_warnings(sizing, goal))
            {
                warnings.push(format!("{prefix}{warning}"));
            }
        }
    }
    warnings
}

/// Builds the conclusion, tables and charts for a single scenario. `sizings` has one element per method.
fn detailed_report(sizings: &[Sizing], goal: Goal<'_>) -> Report {
    let first_scenario = &sizings[0].scenario;
    let methods: Vec<_> = sizings.iter().map(|sizing| &sizing.results).collect();

    let mut conclusion: Vec<_> = sizings
        .iter()
        .map(|sizing| describe_sizing(sizing, goal))
        .collect();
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

    Report {
        summary: Some(Summary::new(sizings, goal)),
        conclusion,
        tables: comparison::tables(first_scenario, request_metrics(true), &methods, false),
        remarks,
        chart_sections: vec![
            ChartSection::new(
                "Requests within the latency target",
                charts::search_charts(sizings, goal),
            ),
            comparison::time_series(first_scenario, request_metrics(true), &methods),
        ],
        ..Report::default()
    }
}

/// Builds the conclusion, tables and chart for a sweep, with one sentence and one table section per point.
fn sweep_overview(points: &[SweepPoint<Vec<Sizing>>], goal: Goal<'_>) -> Report {
    let mut report = Report::default();
    report.conclusion.extend(describe_best_point(points, goal));

    let metrics = request_metrics(true);
    let mut results_table = Table::new("Requests", metrics);
    let mut groups_table = Table::for_worker_groups();
    let mut labeled_methods = Vec::new();
    for point in points {
        let label = point.label();
        let methods: Vec<_> = point.results.iter().map(|sizing| &sizing.results).collect();

        for sizing in &point.results {
            report
                .conclusion
                .push(format!("{label}: {}", headline(sizing, goal)));
        }
        for warning in scenario::steady_state_warnings(&point.scenario, &methods) {
            report.remarks.push(format!("{label}: {warning}"));
        }
        results_table.add_whole_run(&label, metrics, &methods);
        groups_table.add_worker_groups(&format!("{label}: "), &methods);
        labeled_methods.push((label, methods));
    }
    report.tables = [results_table, groups_table]
        .into_iter()
        .filter(Table::has_several_value_columns)
        .chain(super::zones::table(&labeled_methods))
        .collect();

    let title = match goal {
        Goal::Load => "Capacity, requests/s",
        Goal::Workers(_) => "Workers",
    };
    let chart = sweep_point::chart(title, points, count, |sizings| {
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

/// States one method's answer, such as "With Covey, you need 17 workers (34 H100); 14 to 22 given the model's error."
fn headline(sizing: &Sizing, goal: Goal<'_>) -> String {
    let method = method_phrase(sizing.results.method);
    let Some(capacity) = sizing.capacity() else {
        let limit = match goal {
            Goal::Load => scenario::describe_traffic(&sizing.scenario),
            Goal::Workers(_) => pluralize(sizing.workers, "worker"),
        };
        return format!("With {method}, even {limit} miss the SLO.");
    };

    let amount = answer::describe_capacity(&capacity, goal);
    let mut text = match goal {
        Goal::Workers(_) => format!("With {method}, you need {amount}"),
        Goal::Load => {
            let hardware = answer::describe_hardware(sizing.workers, &sizing.gpus);
            format!("With {method}, {hardware} can serve {amount}")
        }
    };
    if let Some(range) = answer::describe_range(sizing, goal) {
        text += &format!("; {range} given the model's error");
    }
    text + "."
}

/// States one method's answer, followed by its group sizes or load, and what would happen with one worker fewer.
fn describe_sizing(sizing: &Sizing, goal: Goal<'_>) -> String {
    let mut text = headline(sizing, goal);
    if !sizing.is_met {
        return text + " Relax the SLO, or change the engine or the faults.";
    }

    let groups = &sizing.results.mean.groups;
    if matches!(goal, Goal::Load) {
        text += &format!(
            " The estimate corresponds to {}.",
            scenario::describe_traffic(&sizing.scenario)
        );

        // Trials are in ascending order. If the highest load passed, the true capacity may be higher still.
        if sizing.trials.last().is_some_and(|trial| trial.is_answer) {
            text += " This is a lower bound. To search further, raise the load in the file.";
        }
    } else if groups.len() > 1 {
        let sizes: Vec<_> = groups
            .iter()
            .map(|group| format!("{} × {}", group.workers, group.name))
            .collect();
        text += &format!(" The groups are {}.", sizes.join(", "));
    }

    text + match sizing.one_fewer {
        None => "",
        Some(SloVerdict::Misses) => " In the simulation, one worker fewer misses the SLO.",
        Some(SloVerdict::Borderline | SloVerdict::Meets) => {
            " In the simulation, one worker fewer is borderline."
        }
    }
}

/// Describes the conditions that the search had to satisfy: the goodput target, and any entries of the scenario's
/// `[expect]` table that count toward the SLO.
fn describe_slo(scenario: &Scenario) -> String {
    let target = percent(scenario.slo.target);
    let is_finite = scenario
        .plan
        .traffic()
        .iter()
        .any(|workload| workload.is_finite());
    let period = if is_finite {
        "over the whole measurement"
    } else {
        "in a steady state"
    };
    let mut text = format!("Target: {target} of requests meet the SLO {period}");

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
