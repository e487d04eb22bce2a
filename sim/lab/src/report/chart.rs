//! [`Chart`]: lines over one axis, as SVG.

use std::error::Error;
use std::ops::Range;

use plotters::prelude::*;
use serde::Serialize;

/// The colours of Okabe and Ito, which colour-blind readers can tell apart. Further lines take those of the library.
const COLORS: [(u8, u8, u8); 7] = [
    (0, 114, 178),
    (230, 159, 0),
    (0, 158, 115),
    (204, 121, 167),
    (86, 180, 233),
    (213, 94, 0),
    (0, 0, 0),
];
const TEXT: RGBColor = RGBColor(86, 99, 115);
const FAULT: RGBColor = RGBColor(180, 40, 40);
/// A line with more points has no marks on them.
const MARKS_MAX: usize = 20;

/// A line with its name.
pub(super) struct Line {
    pub(super) name: String,
    pub(super) points: Vec<(f64, f64)>,
}

/// The horizontal axis.
#[derive(Default)]
pub(super) struct Axis {
    pub(super) title: String,
    /// Names of the positions 0, 1, …; empty if the positions are numbers.
    pub(super) names: Vec<String>,
    /// Shaded ranges with their names.
    pub(super) faults: Vec<(String, Range<f64>)>,
}

#[derive(Serialize)]
pub(super) struct Chart {
    title: String,
    /// The name and the colour of each line.
    legend: Vec<(String, String)>,
    svg: String,
}

impl Chart {
    /// Draws lines. `show` formats their values.
    pub(super) fn new(title: &str, axis: &Axis, lines: &[Line], show: fn(f64) -> String) -> Self {
        let mut svg = String::new();
        draw(&mut svg, axis, lines, show).expect("a string takes any drawing");
        let legend =
            |(nth, line): (usize, &Line)| (line.name.clone(), format!("rgb{:?}", color(nth).rgb()));
        Self {
            title: title.to_owned(),
            legend: lines.iter().enumerate().map(legend).collect(),
            svg,
        }
    }
}

fn color(nth: usize) -> RGBColor {
    let (red, green, blue) = COLORS
        .get(nth)
        .copied()
        .unwrap_or_else(|| Palette99::pick(nth - COLORS.len()).rgb());
    RGBColor(red, green, blue)
}

fn draw(
    svg: &mut String,
    axis: &Axis,
    lines: &[Line],
    show: fn(f64) -> String,
) -> Result<(), Box<dyn Error>> {
    let points = || lines.iter().flat_map(|line| &line.points);
    let left = points().map(|it| it.0).reduce(f64::min).unwrap_or(0.0);
    let right = points().map(|it| it.0).fold(left, f64::max);
    let margin = if right > left {
        0.03 * (right - left)
    } else {
        1.0
    };
    // The names of faults are above the lines.
    let top = (1.05 + 0.1 * axis.faults.len().min(2) as f64)
        * points()
            .map(|it| it.1)
            .filter(|y| *y > 0.0)
            .reduce(f64::max)
            .unwrap_or(1.0);
    let area = SVGBackend::with_string(svg, (560, 230)).into_drawing_area();
    let mut chart = ChartBuilder::on(&area)
        .margin(8)
        .margin_right(24)
        .x_label_area_size(38)
        .y_label_area_size(56)
        .build_cartesian_2d(left - margin..right + margin, 0.0..top)?;
    let font = ("sans-serif", 15).into_font();
    let name = |x: &f64| match axis.names.get(*x as usize) {
        None => ((x * 1e3).round() / 1e3 + 0.0).to_string(),
        Some(name) if x.fract() == 0.0 => name.clone(),
        Some(_) => String::new(),
    };
    chart
        .configure_mesh()
        .disable_x_mesh()
        .max_light_lines(0)
        .bold_line_style(TEXT.mix(0.15))
        .axis_style(TEXT.mix(0.4))
        .label_style(font.color(&TEXT))
        .x_desc(&axis.title)
        .x_labels(if axis.names.is_empty() {
            8
        } else {
            axis.names.len() + 1
        })
        .x_label_formatter(&name)
        .y_labels(6)
        .y_label_formatter(&|y| show(*y).replace(".0%", "%"))
        .draw()?;
    for (nth, (name, time)) in axis.faults.iter().enumerate() {
        chart.draw_series([Rectangle::new(
            [(time.start, 0.0), (time.end, top)],
            FAULT.mix(0.08).filled(),
        )])?;
        // Neighbours get different heights, so that their names do not overlap.
        let place = (time.start, top * (1.0 - 0.09 * (nth % 2) as f64));
        chart.draw_series([Text::new(name.clone(), place, font.color(&FAULT))])?;
    }
    // The first line is drawn last, so that no other hides it.
    for (nth, line) in lines.iter().enumerate().rev() {
        let series = LineSeries::new(
            line.points.iter().copied(),
            color(nth).filled().stroke_width(2),
        );
        chart.draw_series(series.point_size(if line.points.len() <= MARKS_MAX { 3 } else { 0 }))?;
    }
    Ok(area.present()?)
}
