//! Lays out the HTML report's line charts, which `page.html` draws.
//!
//! All positions are percentages of the plot area. The page stretches the lines to any width and sets the labels as
//! ordinary text, so that they keep their size on a phone. A plotting library would scale the text with the image, and
//! could not follow the reader's color scheme.

use std::ops::Range;

use covey_simulator::scenario::file::Scenario;
use serde::Serialize;

use super::format::{pluralize, trim_zeros};
use super::scenario::fault_label;

/// Lines with more points than this are drawn without point markers.
const MARKERS_MAX: usize = 20;
/// The most intervals between the ticks of a numeric axis.
const X_INTERVALS_MAX: f64 = 6.0;
const Y_INTERVALS_MAX: f64 = 5.0;
/// How many characters of a label fit across the narrowest plot.
const PLOT_CHARACTERS: f64 = 38.0;
/// The most faults that a section's note names.
const NAMED_FAULTS_MAX: usize = 12;

/// A named series of (x, y) points. A y value of NaN leaves a gap.
pub(super) struct Line {
    pub(super) name: String,
    pub(super) points: Vec<(f64, f64)>,
}

/// A chart's x-axis and annotations.
#[derive(Default)]
pub(super) struct Axis {
    title: String,
    /// Labels for the positions 0, 1, 2 and so on. Empty for a numeric axis.
    pub(super) categories: Vec<String>,
    /// The time range of each fault, drawn as a shaded and numbered band.
    faults: Vec<Range<f64>>,
    /// For each line, the position to mark with a tick and with a vertical rule in its color.
    pub(super) answers: Vec<Option<f64>>,
    /// A y value to mark with a horizontal rule.
    pub(super) target: Option<f64>,
    /// Thin gray lines, which are not in the legend.
    pub(super) background: Vec<Line>,
}

impl Axis {
    /// Creates a numeric axis without faults.
    pub(super) fn new(title: &str) -> Self {
        Self {
            title: title.to_owned(),
            ..Self::default()
        }
    }

    /// Creates a time axis with a scenario's faults.
    pub(super) fn timeline(scenario: &Scenario) -> Self {
        let faults = scenario.faults.iter();
        Self {
            faults: faults.map(|fault| scenario.fault_seconds(fault)).collect(),
            ..Self::new("seconds")
        }
    }

    /// Returns a range that covers all categories, or else all points and faults.
    fn range(&self, lines: &[Line]) -> Range<f64> {
        if !self.categories.is_empty() {
            return -0.5..self.categories.len() as f64 - 0.5;
        }

        let points = lines.iter().flat_map(|line| &line.points).map(|&(x, _)| x);
        let fault_times = self
            .faults
            .iter()
            .flat_map(|fault| [fault.start, fault.end]);
        let values = points.chain(fault_times);
        let min = values.clone().reduce(f64::min).unwrap_or(0.0);
        let max = values.fold(min, f64::max);

        let margin = if max > min { 0.03 * (max - min) } else { 1.0 };
        min - margin..max + margin
    }

    /// Returns the labels that fit: evenly spaced categories, or the answers and the round numbers between them.
    fn labels(&self, scale: &Scale) -> Vec<Label> {
        if !self.categories.is_empty() {
            let lengths = self.categories.iter().map(|name| name.chars().count());
            let width = label_width(lengths.max().unwrap_or(0));
            let step = (width * self.categories.len() as f64 / 100.0).ceil() as usize;

            let shown = self.categories.iter().enumerate().step_by(step);
            return shown
                .map(|(index, name)| Label::new(scale.x(index as f64), name.clone()))
                .collect();
        }

        let Range { start, end } = scale.x_range;
        let step = round_step((end - start) / X_INTERVALS_MAX).max(1.0);
        let multiples = (start / step).ceil() as u64..=(end / step) as u64;
        let round_numbers = multiples.map(|multiple| multiple as f64 * step);

        let values = self.answers.iter().flatten().copied().chain(round_numbers);
        without_overlaps(values.map(|x| Label::new(scale.x(x), format!("{x:.0}"))))
    }
}

/// A line chart that is ready to draw.
#[derive(Serialize)]
pub(super) struct Chart {
    title: String,
    x_title: String,
    x_labels: Vec<Label>,
    y_labels: Vec<Label>,
    series: Vec<Series>,
    /// The points of the gray lines, in SVG syntax.
    background: Vec<String>,
    bands: Vec<Band>,
    /// The faults' numbers, as far as they fit.
    band_labels: Vec<Label>,
    target: Option<Label>,
}

impl Chart {
    /// Lays out a chart whose y-axis starts at zero. `format_y` formats the values on that axis.
    pub(super) fn new(
        title: &str,
        axis: &Axis,
        lines: &[Line],
        format_y: fn(f64) -> String,
    ) -> Self {
        let values = lines.iter().flat_map(|line| &line.points).map(|&(_, y)| y);
        let positive_values = values.chain(axis.target).filter(|y| *y > 0.0);
        let y_max = positive_values.reduce(f64::max).unwrap_or(1.0);
        let y_step = round_step(y_max / Y_INTERVALS_MAX);
        let y_intervals = (y_max / y_step).ceil();
        let scale = Scale {
            x_range: axis.range(lines),
            y_top: y_intervals * y_step,
        };

        let y_label = |y: f64| Label::new(scale.y(y), trim_zeros(&format_y(y)));
        let mut y_labels: Vec<_> = (0..=y_intervals as u64)
            .map(|multiple| y_label(multiple as f64 * y_step))
            .collect();
        y_labels.dedup_by(|upper, lower| upper.text == lower.text);

        let mut series = Vec::new();
        for (index, line) in lines.iter().enumerate() {
            let answer = axis.answers.get(index).copied().flatten();
            series.push(Series {
                name: line.name.clone(),
                polylines: scale.polylines(line),
                markers: scale.markers(line, format_y),
                answer: answer.map(|x| scale.x(x)),
            });
        }

        let bands: Vec<_> = axis
            .faults
            .iter()
            .map(|fault| Band {
                start: scale.x(fault.start),
                end: scale.x(fault.end),
            })
            .collect();
        let band_labels = (1..).zip(&bands).map(|(number, band): (u32, _)| {
            Label::new(band.start.midpoint(band.end), number.to_string())
        });

        let background = axis.background.iter();
        Self {
            title: title.to_owned(),
            x_title: axis.title.clone(),
            x_labels: axis.labels(&scale),
            y_labels,
            series,
            background: background.flat_map(|line| scale.polylines(line)).collect(),
            band_labels: without_overlaps(band_labels),
            bands,
            target: axis.target.map(y_label),
        }
    }
}

/// Related charts under one heading.
#[derive(Serialize)]
pub(super) struct ChartSection {
    heading: String,
    /// The key to the numbered bands.
    faults: Vec<String>,
    /// Says how many faults the key leaves out.
    more_faults: Option<String>,
    charts: Vec<Chart>,
}

impl ChartSection {
    pub(super) fn new(heading: &str, charts: Vec<Chart>) -> Self {
        Self {
            heading: heading.to_owned(),
            faults: Vec::new(),
            more_faults: None,
            charts,
        }
    }

    /// Creates a section for charts on an [`Axis::timeline`].
    pub(super) fn over_time(heading: &str, scenario: &Scenario, charts: Vec<Chart>) -> Self {
        let named = scenario.faults.iter().take(NAMED_FAULTS_MAX);
        let unnamed = scenario.faults.len() - named.len();
        Self {
            faults: named.map(|fault| fault_label(scenario, fault)).collect(),
            more_faults: (unnamed > 0).then(|| format!("and {}", pluralize(unnamed, "more fault"))),
            ..Self::new(heading, charts)
        }
    }
}

/// Text at a position along one axis.
#[derive(Serialize)]
struct Label {
    at: f64,
    text: String,
}

impl Label {
    const fn new(at: f64, text: String) -> Self {
        Self { at, text }
    }
}

#[derive(Serialize)]
struct Series {
    name: String,
    /// The parts between the gaps, in SVG syntax.
    polylines: Vec<String>,
    markers: Vec<Marker>,
    answer: Option<f64>,
}

#[derive(Serialize)]
struct Marker {
    x: f64,
    y: f64,
    value: String,
}

#[derive(Serialize)]
struct Band {
    start: f64,
    end: f64,
}

/// Converts values to percentages of the plot area, from its top left corner.
struct Scale {
    x_range: Range<f64>,
    y_top: f64,
}

impl Scale {
    fn x(&self, x: f64) -> f64 {
        let Range { start, end } = self.x_range;
        to_percent((x - start) / (end - start))
    }

    fn y(&self, y: f64) -> f64 {
        to_percent(1.0 - y / self.y_top)
    }

    fn polylines(&self, line: &Line) -> Vec<String> {
        let mut polylines = Vec::new();
        for segment in line.points.split(|(_, y)| y.is_nan()) {
            let points: Vec<_> = segment
                .iter()
                .map(|&(x, y)| format!("{},{}", self.x(x), self.y(y)))
                .collect();
            if points.len() > 1 {
                polylines.push(points.join(" "));
            }
        }
        polylines
    }

    fn markers(&self, line: &Line, format_y: fn(f64) -> String) -> Vec<Marker> {
        if line.points.len() > MARKERS_MAX {
            return Vec::new();
        }

        let points = line.points.iter().filter(|(_, y)| !y.is_nan());
        points
            .map(|&(x, y)| Marker {
                x: self.x(x),
                y: self.y(y),
                value: format_y(y),
            })
            .collect()
    }
}

/// Converts a fraction to a percentage with two decimal places.
fn to_percent(fraction: f64) -> f64 {
    (fraction * 1e4).round() / 1e2
}

/// Rounds a distance between ticks up to 1, 2 or 5 times a power of ten.
fn round_step(step_min: f64) -> f64 {
    let magnitude = 10_f64.powf(step_min.log10().floor());
    [magnitude, 2.0 * magnitude, 5.0 * magnitude]
        .into_iter()
        .find(|step| *step >= step_min)
        .unwrap_or(10.0 * magnitude)
}

/// Returns the width of a label with a space next to it, as a percentage of the narrowest plot.
fn label_width(characters: usize) -> f64 {
    100.0 * (characters + 1) as f64 / PLOT_CHARACTERS
}

/// Drops each label that would overlap an earlier one.
fn without_overlaps(candidates: impl Iterator<Item = Label>) -> Vec<Label> {
    let mut labels = Vec::<Label>::new();
    for candidate in candidates {
        let has_room = labels.iter().all(|label| {
            let gap_min = label_width(label.text.len()).midpoint(label_width(candidate.text.len()));
            (label.at - candidate.at).abs() >= gap_min
        });
        if has_room {
            labels.push(candidate);
        }
    }
    labels
}

#[cfg(test)]
mod tests {
    use super::super::format::percent;
    use super::*;

    fn chart(axis: &Axis) -> Chart {
        let line = Line {
            name: "covey".to_owned(),
            points: vec![(0.0, 0.5), (100.0, 1.0)],
        };
        Chart::new("", axis, &[line], percent)
    }

    fn texts(labels: &[Label]) -> Vec<&str> {
        labels.iter().map(|label| label.text.as_str()).collect()
    }

    #[test]
    fn close_faults_keep_their_bands_but_do_not_overprint_their_numbers() {
        let mut axis = Axis::new("seconds");
        axis.faults = vec![20.0..21.0, 20.0..21.0, 22.0..23.0, 60.0..70.0];

        let chart = chart(&axis);
        assert_eq!(chart.bands.len(), 4);
        assert_eq!(texts(&chart.band_labels), ["1", "4"]);
        assert_eq!(texts(&chart.y_labels).last(), Some(&"100%"));
    }

    #[test]
    fn long_categories_are_thinned_out() {
        let mut axis = Axis::new("network.bandwidth");
        axis.categories = (1..=6).map(|step| format!("{step}00kbit/s")).collect();

        let labels = chart(&axis).x_labels;
        assert_eq!(texts(&labels), ["100kbit/s", "300kbit/s", "500kbit/s"]);
    }
}
