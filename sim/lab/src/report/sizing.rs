//! The report of `covey-sim plan`: the workers that each method needs, or the load that it sustains.

use covey_sim::compare::{Fit, Goal, Method, Sizing};
use covey_sim::scenario::file::Scenario;

use super::chart::{Axis, Chart, Line};
use super::format::{count, counted, or_dash, percent, rate};
use super::sweep::{self, Point};
use super::table::Table;
use super::{Report, comparison, scenario};

/// Returns the report of one search, or of one for each point of a sweep.
pub(crate) fn of_sizings(points: &[Point<Vec<Sizing>>], goal: Goal<'_>) -> Report {
    let is_load = matches!(goal, Goal::Load);
    let mut report = match points {
        [only] => single(&only.results, is_load),
        _ => swept(points, is_load),
    };
    let first = &points[0].scenario;
    let all: Vec<_> = points
        .iter()
        .flat_map(|it| &it.results)
        .map(|it| &it.results)
        .collect();
    report.setting = vec![
        slo(first),
        format!("The search started from {}.", scenario::fleet(first)),
        format!(
            "The results show each method with its own answer: {}",
            scenario::times(first, &all)
        ),
    ];
    report.remarks.extend(sweep::legend(points));
    report
}

fn single(sizings: &[Sizing], is_load: bool) -> Report {
    let (first, methods): (_, Vec<_>) = (
        &sizings[0].scenario,
        sizings.iter().map(|it| &it.results).collect(),
    );
    let mut conclusion = vec![answer(sizings, is_load)];
    conclusion.extend(sizings.iter().map(|it| detail(it, is_load)));
    conclusion.extend(
        sizings
            .iter()
            .filter(|it| !it.is_met)
            .filter_map(|it| comparison::missed_slo(&it.scenario, &it.results)),
    );
    conclusion.extend(comparison::main_miss(methods[0]));
    conclusion.extend(scenario::unsteady(first, &methods));
    let has_other_faults = sizings.iter().any(|it| it.scenario.faults != first.faults);
    let remark = format!(
        "Faults follow the size of the fleet. Their names and times are those with {}.",
        methods[0].method
    );
    Report {
        conclusion,
        tables: comparison::tables(first, &methods),
        remarks: Vec::from_iter(has_other_faults.then_some(remark)),
        charts: vec![
            ("The search".to_owned(), trials(sizings, is_load)),
            comparison::over_time(first, &methods),
        ],
        ..Report::default()
    }
}

fn swept(points: &[Point<Vec<Sizing>>], is_load: bool) -> Report {
    let (mut table, mut groups, mut report) =
        (Table::of_results(None), Table::new([]), Report::default());
    let cost = |point: &&Point<Vec<Sizing>>| {
        value(&point.results[0], is_load).map_or(f64::INFINITY, |it| if is_load { -it } else { it })
    };
    let best = points
        .iter()
        .min_by(|one, other| cost(one).total_cmp(&cost(other)))
        .filter(|best| cost(best).is_finite());
    report.conclusion.extend(best.map(|best| {
        format!(
            "With {}, no value does better than {}.",
            phrase(best.results[0].results.method),
            best.name()
        )
    }));
    for point in points {
        let (methods, name): (Vec<_>, _) = (
            point.results.iter().map(|it| &it.results).collect(),
            point.name(),
        );
        report
            .conclusion
            .push(format!("{name}: {}", answer(&point.results, is_load)));
        report.remarks.extend(
            scenario::unsteady(&point.scenario, &methods)
                .iter()
                .map(|it| format!("{name}: {it}")),
        );
        table.add_whole(&name, &methods);
        groups.add_groups(&format!("{name}: "), &methods);
    }
    let values = |all: &Vec<Sizing>| {
        all.iter()
            .filter_map(|it| Some((it.results.method.to_string(), value(it, is_load)?)))
            .collect()
    };
    let title = if is_load {
        "Capacity, requests/s"
    } else {
        "Workers"
    };
    report.charts.push((
        "Sweep".to_owned(),
        vec![sweep::curves(title, points, values, count)],
    ));
    report.tables = [table, groups]
        .into_iter()
        .filter(Table::has_columns)
        .collect();
    report
}

/// Returns the requests per second or the workers, if the SLO is met.
fn value(sizing: &Sizing, is_load: bool) -> Option<f64> {
    let value = if is_load {
        sizing.results.mean.whole.throughput_per_s
    } else {
        Some(sizing.workers as f64)
    };
    value.filter(|_| sizing.is_met)
}

fn phrase(method: Method) -> String {
    let phrases = [
        (Method::Covey, "Covey"),
        (Method::CoveyEvents, "Covey and KV events"),
        (Method::StickTable, "a stick table"),
        (Method::Hash, "a prefix hash"),
    ];
    phrases
        .iter()
        .find(|(it, _)| *it == method)
        .map_or_else(|| method.to_string(), |(_, phrase)| (*phrase).to_owned())
}

fn answer(sizings: &[Sizing], is_load: bool) -> String {
    let part = |(nth, sizing): (usize, &Sizing)| {
        let amount = match (is_load, nth) {
            (true, 0) => or_dash(value(sizing, true), rate) + " requests/s",
            (true, _) => or_dash(value(sizing, true), rate),
            (false, 0) => counted(sizing.workers, "worker"),
            (false, _) => sizing.workers.to_string(),
        };
        format!("{amount} with {}", phrase(sizing.results.method))
    };
    let parts: Vec<_> = sizings
        .iter()
        .filter(|it| it.is_met)
        .enumerate()
        .map(part)
        .collect();
    match (parts.is_empty(), is_load) {
        (true, _) => "No method meets the SLO.".to_owned(),
        (false, true) => format!("The fleet sustains {}.", parts.join(", ")),
        (false, false) => format!("You need {}.", parts.join(", ")),
    }
}

fn detail(sizing: &Sizing, is_load: bool) -> String {
    let (method, groups) = (phrase(sizing.results.method), &sizing.results.mean.groups);
    let sizes: Vec<_> = groups
        .iter()
        .map(|it| format!("{} × {}", it.workers, it.name))
        .collect();
    let answer = match (is_load, sizes.len()) {
        (true, _) => scenario::traffic(&sizing.scenario),
        (false, 1) => counted(sizing.workers, "worker"),
        (false, _) => sizes.join(", "),
    };
    match (sizing.is_met, sizing.one_fewer) {
        (false, _) => format!(
            "With {method}, even {answer} miss the SLO. Relax the limits, or change the engine or the faults."
        ),
        (true, None)
            if sizing
                .trials
                .last()
                .is_some_and(|it| is_load && it.value == sizing.load) =>
        {
            format!(
                "With {method}: at least {answer}. The search ends there; raise the load in the file."
            )
        }
        (true, None) => format!("With {method}: {answer}."),
        (true, Some(Fit::Misses)) => format!("With {method}: {answer}. One fewer misses the SLO."),
        (true, Some(Fit::Borderline | Fit::Meets)) => {
            format!("With {method}: {answer}. One fewer is borderline: it depends on the seed.")
        }
    }
}

fn slo(scenario: &Scenario) -> String {
    let mut text = format!(
        "The SLO: {} goodput in a steady state",
        percent(scenario.slo.target.0)
    );
    text.extend((!scenario.faults.is_empty()).then_some(", during each fault and after them"));
    text.extend((scenario.plan.traffic().len() > 1).then_some(", for each workload"));
    let expectations = scenario
        .expectations
        .iter()
        .filter(|it| it.is_part_of_slo());
    text.extend(expectations.map(|it| format!("; {}", it.text)));
    text + "."
}

/// Draws the lowest goodput over the workers of each pool, or over the load.
fn trials(sizings: &[Sizing], is_load: bool) -> Vec<Chart> {
    let models: std::collections::BTreeSet<_> =
        sizings[0].trials.iter().map(|it| &it.model).collect();
    let chart = |model: &Option<String>| {
        let line = |sizing: &Sizing| Line {
            name: sizing.results.method.to_string(),
            points: sizing
                .trials
                .iter()
                .filter(|it| it.model == *model)
                .map(|it| (it.value, it.goodput_ratio_min))
                .collect(),
        };
        let title = match model {
            _ if is_load => "multiple of the load in the file".to_owned(),
            Some(model) => format!("workers of {model}"),
            None => "workers".to_owned(),
        };
        let mut lines: Vec<_> = sizings.iter().map(line).collect();
        let tried = || lines.iter().flat_map(|it| &it.points).map(|it| it.0);
        let points = [f64::min, f64::max].map(|end| {
            (
                tried().fold(f64::NAN, end),
                sizings[0].scenario.slo.target.0,
            )
        });
        lines.push(Line {
            name: "SLO".to_owned(),
            points: points.into(),
        });
        Chart::new(
            "Lowest goodput",
            &Axis {
                title,
                ..Axis::default()
            },
            &lines,
            percent,
        )
    };
    models.into_iter().map(chart).collect()
}
