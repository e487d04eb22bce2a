//! Draws the HTML report's line charts as inline SVG.

use std::error::Error;
use std::ops::Range;

use covey_simulator::scenario::file::Scenario;
use plotters::coord::Shift;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};
use serde::Serialize;

/// The Okabe-Ito palette, which color-blind readers can distinguish.
const LINE_COLORS: [(u8, u8, u8); 7] = [
    (0, 114, 178),
    (230, 159, 0),
    (0, 158, 115),
    (204, 121, 167),
    (86, 180, 233),
    (213, 94, 0),
    (0, 0, 0),
];
const TEXT_COLOR: RGBColor = RGBColor(86, 99, 115);
const FAULT_COLOR: RGBColor = RGBColor(180, 40, 40);
/// A chart's width and height in pixels.
const SIZE: (u32, u32) = (560, 230);
/// Lines with more points than this are drawn without point markers.
const MARKERS_MAX: usize = 20;
/// Fault labels alternate between this many rows, so that neighboring labels do not overlap.
const FAULT_LABEL_ROWS: usize = 2;
/// The minimum distance between integer ticks, as a fraction of the axis. Closer labels would overlap.
const TICK_GAP_MIN: f64 = 0.06;

/// A named series of (x, y) points. A y value of NaN leaves a gap.
pub(super) struct Line {
    pub(super) name: String,
    pub(super) points: Vec<(f64, f64)>,
}

impl Line {
    /// Returns the parts between the gaps.
    fn segments(&self) -> impl Iterator<Item = &[(f64, f64)]> {
        self.points
            .split(|(_, y)| y.is_nan())
            .filter(|segment| !segment.is_empty())
    }
}

/// A chart's x-axis and annotations.
pub(super) struct Axis {
    title: String,
    /// Labels for the positions 0, 1, 2 and so on. Empty for a numeric axis.
    pub(super) categories: Vec<String>,
    /// The name and time range of each fault, drawn as a shaded band.
    pub(super) faults: Vec<(String, Range<f64>)>,
    /// Whether ticks are labeled with whole numbers, and include the `answers`.
    pub(super) has_integer_ticks: bool,
    /// For each line, the position to mark with a vertical rule in its color.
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
            categories: Vec::new(),
            faults: Vec::new(),
            has_integer_ticks: false,
            answers: Vec::new(),
            target: None,
            background: Vec::new(),
        }
    }

    /// Creates a time axis with a scenario's faults.
    pub(super) fn timeline(scenario: &Scenario) -> Self {
        let mut axis = Self::new("seconds");
        for fault in &scenario.faults {
            axis.faults
                .push((fault.name.clone(), scenario.fault_seconds(fault)));
        }
        axis
    }

    /// Returns ticks at the answers, and at the round numbers that fit between them. Earlier answers take precedence.
    fn integer_ticks(&self, range: &Range<f64>) -> Vec<f64> {
        let gap_min = TICK_GAP_MIN * (range.end - range.start);
        let magnitude = 10_f64.powf(gap_min.log10().floor()).max(1.0);
        let step = [magnitude, 2.0 * magnitude, 5.0 * magnitude]
            .into_iter()
            .find(|step| *step >= gap_min)
            .unwrap_or(10.0 * magnitude);
        let multiples = (range.start / step).ceil() as u64..=(range.end / step) as u64;
        let round_numbers = multiples.map(|multiple| multiple as f64 * step);

        let mut ticks = Vec::<f64>::new();
        for candidate in self.answers.iter().flatten().copied().chain(round_numbers) {
            if ticks
                .iter()
                .all(|tick| (tick - candidate).abs() >= gap_min.max(1.0))
            {
                ticks.push(candidate);
            }
        }
        ticks
    }

    /// Returns how many ticks `plotters` may place by itself.
    fn ticks_max(&self) -> usize {
        if self.has_integer_ticks {
            0
        } else if self.categories.is_empty() {
            8
        } else {
            self.categories.len() + 1
        }
    }

    /// Returns the category at `x`, or `x` itself rounded to three decimal places. Ticks between categories are blank.
    fn tick_label(&self, x: f64) -> String {
        match self.categories.get(x as usize) {
            // Adding zero turns -0 into 0.
            None => ((x * 1e3).round() / 1e3 + 0.0).to_string(),
            Some(category) if x.fract() == 0.0 => category.clone(),
            Some(_) => String::new(),
        }
    }
}

/// A rendered line chart.
#[derive(Serialize)]
pub(super) struct Chart {
    title: String,
    /// Each line's name and CSS color.
    legend: Vec<(String, String)>,
    svg: String,
}

impl Chart {
    /// Draws a chart. `format_y` formats the labels on the y-axis.
    pub(super) fn new(
        title: &str,
        axis: &Axis,
        lines: &[Line],
        format_y: fn(f64) -> String,
    ) -> Self {
        let mut svg = String::new();
        draw(&mut svg, axis, lines, format_y).expect("drawing into a string cannot fail");

        let mut legend = Vec::new();
        for (index, line) in lines.iter().enumerate() {
            let css_color = format!("rgb{:?}", line_color(index).rgb());
            legend.push((line.name.clone(), css_color));
        }

        Self {
            title: title.to_owned(),
            legend,
            svg,
        }
    }
}

/// Related charts under one heading.
#[derive(Serialize)]
pub(super) struct ChartSection {
    heading: String,
    charts: Vec<Chart>,
}

impl ChartSection {
    pub(super) fn new(heading: &str, charts: Vec<Chart>) -> Self {
        Self {
            heading: heading.to_owned(),
            charts,
        }
    }
}

/// Returns a line's color, falling back to a larger palette when [`LINE_COLORS`] runs out.
fn line_color(index: usize) -> RGBColor {
    let (red, green, blue) = match LINE_COLORS.get(index) {
        Some(color) => *color,
        None => Palette99::pick(index - LINE_COLORS.len()).rgb(),
    };
    RGBColor(red, green, blue)
}

/// Returns an x range that covers all points, with a small margin on each side.
fn x_range(lines: &[Line]) -> Range<f64> {
    let values = lines.iter().flat_map(|line| &line.points).map(|&(x, _)| x);
    let min = values.clone().reduce(f64::min).unwrap_or(0.0);
    let max = values.fold(min, f64::max);

    let margin = if max > min { 0.03 * (max - min) } else { 1.0 };
    min - margin..max + margin
}

/// Returns the top of the y-axis: 5% above the highest point, plus 10% for each row of fault labels.
fn y_top(axis: &Axis, lines: &[Line]) -> f64 {
    let values = lines.iter().flat_map(|line| &line.points).map(|&(_, y)| y);
    let max = values
        .chain(axis.target)
        .filter(|y| *y > 0.0)
        .reduce(f64::max)
        .unwrap_or(1.0);

    let label_rows = axis.faults.len().min(FAULT_LABEL_ROWS);
    (1.05 + 0.1 * label_rows as f64) * max
}

/// Draws the axes, the fault bands and the lines into `svg`.
fn draw(
    svg: &mut String,
    axis: &Axis,
    lines: &[Line],
    format_y: fn(f64) -> String,
) -> Result<(), Box<dyn Error>> {
    let top = y_top(axis, lines);
    let area = SVGBackend::with_string(svg, SIZE).into_drawing_area();
    let mut chart = ChartBuilder::on(&area)
        .margin(8)
        .margin_right(24)
        .x_label_area_size(38)
        .y_label_area_size(70)
        .build_cartesian_2d(x_range(lines), 0.0..top)?;

    // Draw the axes and the horizontal grid lines, which `plotters` calls a mesh.
    let font = ("sans-serif", 15).into_font();
    chart
        .configure_mesh()
        .disable_x_mesh()
        .max_light_lines(0)
        .bold_line_style(TEXT_COLOR.mix(0.15))
        .axis_style(TEXT_COLOR.mix(0.4))
        .label_style(font.color(&TEXT_COLOR))
        .x_desc(&axis.title)
        .x_labels(axis.ticks_max())
        .x_label_formatter(&|x| axis.tick_label(*x))
        .y_labels(6)
        .y_label_formatter(&|y| format_y(*y).replace(".0%", "%"))
        .draw()?;

    for (index, (name, during)) in axis.faults.iter().enumerate() {
        let corners = [(during.start, 0.0), (during.end, top)];
        chart.draw_series([Rectangle::new(corners, FAULT_COLOR.mix(0.08).filled())])?;

        let label_row = index % FAULT_LABEL_ROWS;
        let position = (during.start, top * (1.0 - 0.09 * label_row as f64));
        chart.draw_series([Text::new(name.clone(), position, font.color(&FAULT_COLOR))])?;
    }

    let range = x_range(lines);
    if axis.has_integer_ticks {
        for tick in axis.integer_ticks(&range) {
            draw_tick(&area, chart.backend_coord(&(tick, 0.0)), tick)?;
        }
    }
    if let Some(target) = axis.target {
        let rule = vec![(range.start, target), (range.end, target)];
        chart.draw_series([PathElement::new(rule, FAULT_COLOR)])?;
        let label = format!("target: {}", format_y(target).replace(".0%", "%"));
        let style = font
            .color(&FAULT_COLOR)
            .pos(Pos::new(HPos::Right, VPos::Top));
        chart.draw_series([Text::new(label, (range.end, target - 0.02 * top), style)])?;
    }
    for (index, answer) in axis.answers.iter().enumerate().rev() {
        if let Some(x) = *answer {
            chart.draw_series([PathElement::new(
                vec![(x, 0.0), (x, top)],
                line_color(index),
            )])?;
        }
    }

    for segment in axis.background.iter().flat_map(Line::segments) {
        chart.draw_series([PathElement::new(segment, TEXT_COLOR.mix(0.25))])?;
    }

    // Draw in reverse order, so that the first line ends up on top.
    for (index, line) in lines.iter().enumerate().rev() {
        let style = line_color(index).filled().stroke_width(2);
        let marker_size = if line.points.len() <= MARKERS_MAX {
            3
        } else {
            0
        };
        for segment in line.segments() {
            let series = LineSeries::new(segment.iter().copied(), style);
            chart.draw_series(series.point_size(marker_size))?;
        }
    }

    Ok(area.present()?)
}

/// Draws a tick and its label below a pixel on the x-axis.
fn draw_tick(
    area: &DrawingArea<SVGBackend<'_>, Shift>,
    (x, y): (i32, i32),
    value: f64,
) -> Result<(), Box<dyn Error>> {
    let font = ("sans-serif", 15).into_font();
    let style = font
        .color(&TEXT_COLOR)
        .pos(Pos::new(HPos::Center, VPos::Top));

    area.draw(&PathElement::new(vec![(x, y), (x, y + 5)], TEXT_COLOR))?;
    area.draw(&Text::new(format!("{value:.0}"), (x, y + 10), style))?;
    Ok(())
}
