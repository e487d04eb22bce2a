//! Charts of the fleet sizes or loads that a capacity search tried, with the answer marked.

use std::collections::BTreeSet;

use covey_simulator::compare::{Goal, Sizing, Trial};

use crate::report::chart::{Axis, Chart, Line};
use crate::report::format::percent;

/// A line's name, and the trials of the search that it shows.
type Series<'a> = (String, &'a [Trial]);

/// Returns charts for the first method's range and for the comparison between methods, separately for each pool.
pub(super) fn search_charts(sizings: &[Sizing], goal: Goal<'_>) -> Vec<Chart> {
    let first = &sizings[0];
    let target = first.scenario.slo.target;

    let mut by_speed: Vec<Series<'_>> = vec![("best estimate".to_owned(), &first.trials[..])];
    if let Some(range) = &first.sensitivity.range {
        by_speed.push(("faster GPUs".to_owned(), &range.optimistic.trials[..]));
        by_speed.push(("slower GPUs".to_owned(), &range.pessimistic.trials[..]));
    }
    let by_method: Vec<Series<'_>> = sizings
        .iter()
        .map(|sizing| (sizing.results.method.to_string(), &sizing.trials[..]))
        .collect();

    let models: BTreeSet<_> = first
        .trials
        .iter()
        .map(|trial| trial.model.as_deref())
        .collect();
    let mut charts = Vec::new();
    for model in models {
        charts.push(chart("By GPU speed", &by_speed, model, goal, target));
        if sizings.len() > 1 {
            charts.push(chart("By routing method", &by_method, model, goal, target));
        }
    }
    charts
}

/// Plots each trial's lowest goodput. `model` selects the worker pool if several were sized.
fn chart(
    title: &str,
    series: &[Series<'_>],
    model: Option<&str>,
    goal: Goal<'_>,
    target: f64,
) -> Chart {
    let mut axis = match (goal, model) {
        (Goal::Load, _) => Axis::new("percent of the configured load"),
        (Goal::Workers(_), Some(model)) => Axis::new(&format!("workers for {model}")),
        (Goal::Workers(_), None) => Axis::new("workers"),
    };
    let position = |trial: &Trial| match goal {
        Goal::Load => 100.0 * trial.value,
        Goal::Workers(_) => trial.value,
    };
    axis.target = Some(target);

    let mut lines = Vec::new();
    for (name, trials) in series {
        let trials = trials
            .iter()
            .filter(|trial| trial.model.as_deref() == model);
        axis.answers
            .push(trials.clone().find(|trial| trial.is_answer).map(position));
        lines.push(Line {
            name: name.clone(),
            points: trials
                .map(|trial| (position(trial), trial.goodput_ratio_min))
                .collect(),
        });
    }
    Chart::new(title, &axis, &lines, percent)
}
