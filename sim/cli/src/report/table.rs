//! Result tables, and the metrics that they show.
//!
//! A table has a section for each part of a run (a [`Period`]), and each section has a row for each routing method.
//! Every method runs once per seed, and the cells show means across seeds.

use covey_simulator::compare::{MethodResults, Period, deviation};
use serde::Serialize;

use super::format::{count, or_dash, percent, rate, time};

/// A quantity that appears as a table column or as a chart.
pub(super) struct Metric {
    /// The short name for a column header.
    pub(super) header: &'static str,
    /// The full name for a chart title.
    pub(super) title: &'static str,
    pub(super) value: fn(&Period) -> Option<f64>,
    pub(super) format: fn(f64) -> String,
}

/// The columns of a results table, from left to right.
pub(super) const METRICS: [Metric; 8] = [
    Metric {
        header: "goodput",
        title: "Goodput",
        value: |period| period.goodput_ratio,
        format: percent,
    },
    Metric {
        header: "req/s",
        title: "Throughput, requests/s",
        value: |period| period.throughput_per_s,
        format: rate,
    },
    Metric {
        header: "hit rate",
        title: "Cache hit rate",
        value: |period| period.cache_hit_rate,
        format: percent,
    },
    Metric {
        header: "TTFT p50",
        title: "Time to first token (TTFT), median",
        value: |period| period.ttft_median_s,
        format: time,
    },
    Metric {
        header: "TTFT p99",
        title: "Time to first token (TTFT), p99",
        value: |period| period.ttft_p99_s,
        format: time,
    },
    Metric {
        header: "TPOT p50",
        title: "Time per output token (TPOT), median",
        value: |period| period.tpot_median_s,
        format: time,
    },
    Metric {
        header: "utilization",
        title: "Utilization",
        value: |period| period.utilization,
        format: percent,
    },
    Metric {
        header: "errors",
        title: "Errors",
        value: |period| Some(period.errors),
        format: count,
    },
];

/// A label followed by formatted values. A row can be shorter than the header.
pub(super) type Row = Vec<String>;

/// A table whose rows are grouped under headings.
#[derive(Serialize)]
pub(super) struct Table {
    header: Row,
    sections: Vec<Section>,
    /// Whether the text report omits the table.
    pub(super) is_html_only: bool,
}

#[derive(Serialize)]
struct Section {
    heading: String,
    rows: Vec<Row>,
}

impl Table {
    /// Creates an empty table with a label column and the given value columns.
    pub(super) fn new<'a>(columns: impl IntoIterator<Item = &'a str>) -> Self {
        Self {
            header: [""].into_iter().chain(columns).map(str::to_owned).collect(),
            sections: Vec::new(),
            is_html_only: false,
        }
    }

    /// Creates an empty table with a column for each of the [`METRICS`], and an optional extra column.
    pub(super) fn with_metrics(extra_column: Option<&str>) -> Self {
        Self::new(
            METRICS
                .iter()
                .map(|metric| metric.header)
                .chain(extra_column),
        )
    }

    /// Adds a section with one row per method.
    pub(super) fn add_section(
        &mut self,
        heading: &str,
        methods: &[&MethodResults],
        to_row: impl Fn(&MethodResults) -> Row,
    ) {
        self.sections.push(Section {
            heading: heading.to_owned(),
            rows: methods.iter().copied().map(to_row).collect(),
        });
    }

    /// Adds a section with each method's means for the whole run. With several seeds, a second row shows the standard
    /// deviations.
    pub(super) fn add_whole_run(&mut self, heading: &str, methods: &[&MethodResults]) {
        let mut rows = Vec::new();
        for method in methods {
            rows.push(metrics_row(method, &method.mean.whole));
            if method.runs.len() > 1 {
                rows.push(deviation_row(method));
            }
        }

        self.sections.push(Section {
            heading: heading.to_owned(),
            rows,
        });
    }

    /// Adds a section with the size and utilization of each worker group, creating a column for each new group.
    pub(super) fn add_worker_groups(&mut self, heading_prefix: &str, methods: &[&MethodResults]) {
        for group in &methods[0].mean.groups {
            if !self.header.contains(&group.name) {
                self.header.push(group.name.clone());
            }
        }

        let group_names = &self.header[1..];
        self.sections.push(Section {
            heading: format!("{heading_prefix}workers and their utilization"),
            rows: methods
                .iter()
                .map(|method| groups_row(method, group_names))
                .collect(),
        });
    }

    /// Returns whether the table is worth showing. A table with a single worker group would only repeat the totals.
    pub(super) const fn has_several_value_columns(&self) -> bool {
        self.header.len() > 2
    }

    /// Renders the table with aligned columns, for a terminal.
    pub(super) fn to_text(&self) -> String {
        let mut text = self.format_row(&self.header);
        for section in &self.sections {
            text += &section.heading;
            text.push('\n');
            text.extend(section.rows.iter().map(|row| self.format_row(row)));
        }
        text
    }

    /// Renders one line, with the label aligned left and the values aligned right.
    fn format_row(&self, row: &[String]) -> String {
        let mut line = String::new();
        for (column, cell) in row.iter().enumerate() {
            let width = self.column_width(column);
            if column == 0 {
                line += &format!("  {cell:<width$}");
            } else {
                line += &format!("  {cell:>width$}");
            }
        }
        format!("{}\n", line.trim_end())
    }

    /// Returns the length of a column's longest cell, in characters.
    fn column_width(&self, column: usize) -> usize {
        let rows = self.sections.iter().flat_map(|section| &section.rows);
        rows.chain([&self.header])
            .filter_map(|row| row.get(column))
            .map(|cell| cell.chars().count())
            .max()
            .unwrap_or(0)
    }
}

/// Returns a row with a method's name and its [`METRICS`] for one period.
pub(super) fn metrics_row(method: &MethodResults, period: &Period) -> Row {
    let mut row = vec![method.method.to_string()];
    for metric in &METRICS {
        row.push(or_dash((metric.value)(period), metric.format));
    }
    row
}

/// Returns an unlabeled row with each metric's standard deviation across seeds.
fn deviation_row(method: &MethodResults) -> Row {
    let mut row = vec![String::new()];

    for metric in &METRICS {
        let values: Vec<_> = method
            .runs
            .iter()
            .filter_map(|run| (metric.value)(&run.results.whole))
            .collect();
        row.push(match deviation(&values) {
            Some(deviation) => format!("±{}", (metric.format)(deviation)),
            None => String::new(),
        });
    }
    row
}

/// Returns a row with each group's worker count and utilization, such as "8 at 72.5%".
fn groups_row(method: &MethodResults, group_names: &[String]) -> Row {
    let mut row = vec![method.method.to_string()];

    for name in group_names {
        let group = method.mean.groups.iter().find(|group| group.name == *name);
        row.push(match group {
            Some(group) => format!(
                "{} at {}",
                group.workers,
                or_dash(group.utilization, percent)
            ),
            None => "-".to_owned(),
        });
    }
    row
}
