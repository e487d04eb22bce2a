//! [`SweepPoint`]: one combination of the values given to `--set`, and the sentences and charts that compare several.

use std::collections::BTreeSet;

use covey_simulator::scenario::file::{Scenario, Setting};

use super::chart::{Axis, Chart, Line};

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

/// Collects the sentences about each point. A sentence appears once, after the labels of the points to which it applies,
/// or without labels if it applies to all.
pub(super) fn describe_points<T>(
    points: &[SweepPoint<T>],
    describe: impl Fn(&SweepPoint<T>) -> Vec<String>,
) -> Vec<String> {
    let by_point: Vec<_> = points.iter().map(describe).collect();
    let mut seen = BTreeSet::new();
    let mut sentences = Vec::new();

    for sentence in by_point
        .iter()
        .flatten()
        .filter(|sentence| seen.insert(*sentence))
    {
        let labels: Vec<_> = points
            .iter()
            .zip(&by_point)
            .filter(|(_, own_sentences)| own_sentences.contains(sentence))
            .map(|(point, _)| point.label())
            .collect();
        if labels.len() == points.len() {
            sentences.push(sentence.clone());
        } else {
            sentences.push(format!("{}: {sentence}", labels.join(", ")));
        }
    }
    sentences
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
