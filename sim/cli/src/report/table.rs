//! Result tables, and the metrics that they show.
//!
//! A table has a section for each part of a run (a [`Period`]), and each section has a row for each routing method.
//! Every method runs once per seed, and the cells show means across seeds.

use covey_simulator::compare::{MethodResults, Period, deviation};
use serde::Serialize;

use super::format::{count, or_dash, percent, rate, time, wrap};

/// The space before each column in a terminal.
const GAP: &str = "  ";

/// A quantity that appears as a table column or as a chart.
pub(super) struct Metric {
    /// The heading that the column shares with its neighbors, if any.
    pub(super) group: &'static str,
    /// The short name for a column header.
    pub(super) header: &'static str,
    /// The full name for a chart title.
    pub(super) title: &'static str,
    pub(super) value: fn(&Period) -> Option<f64>,
    pub(super) format: fn(f64) -> String,
}

impl From<&Metric> for Column {
    fn from(metric: &Metric) -> Self {
        Self::new(metric.group, metric.header)
    }
}

/// Returns the columns of a results table, from left to right. Goodput means little unless someone chose the SLO.
pub(super) fn request_metrics(shows_goodput: bool) -> &'static [Metric] {
    if shows_goodput {
        &METRICS
    } else {
        &METRICS[1..]
    }
}

static METRICS: [Metric; 10] = [
    Metric {
        group: "",
        header: "goodput",
        title: "Goodput",
        value: |period| period.goodput_ratio,
        format: percent,
    },
    Metric {
        group: "",
        header: "req/s",
        title: "Throughput, requests/s",
        value: |period| period.throughput_per_s,
        format: rate,
    },
    Metric {
        group: "cache hit rate",
        header: "all",
        title: "Cache hit rate",
        value: |period| period.cache_hit_rate,
        format: percent,
    },
    Metric {
        group: "cache hit rate",
        header: "follow-up",
        title: "Cache hit rate of follow-up turns",
        value: |period| period.followup_cache_hit_rate,
        format: percent,
    },
    Metric {
        group: "TTFT",
        header: "mean",
        title: "Time to first token (TTFT), mean",
        value: |period| period.ttft_mean_s,
        format: time,
    },
    Metric {
        group: "TTFT",
        header: "p50",
        title: "Time to first token (TTFT), median",
        value: |period| period.ttft_median_s,
        format: time,
    },
    Metric {
        group: "TTFT",
        header: "p99",
        title: "Time to first token (TTFT), p99",
        value: |period| period.ttft_p99_s,
        format: time,
    },
    Metric {
        group: "TPOT",
        header: "p50",
        title: "Time per output token (TPOT), median",
        value: |period| period.tpot_median_s,
        format: time,
    },
    Metric {
        group: "",
        header: "utilization",
        title: "Utilization",
        value: |period| period.utilization,
        format: percent,
    },
    Metric {
        group: "",
        header: "errors",
        title: "Errors",
        value: |period| Some(period.errors),
        format: count,
    },
];

/// A label followed by formatted values. A row can be shorter than the header.
pub(super) type Row = Vec<String>;

/// The header of a value column.
#[derive(Serialize)]
pub(super) struct Column {
    /// The upper line of the header, which neighboring columns can share.
    group: String,
    name: String,
}

impl Column {
    pub(super) fn new(group: &str, name: &str) -> Self {
        Self {
            group: group.to_owned(),
            name: name.to_owned(),
        }
    }
}

impl From<&str> for Column {
    fn from(name: &str) -> Self {
        Self::new("", name)
    }
}

/// A table whose rows are grouped under headings.
#[derive(Serialize)]
pub(super) struct Table {
    /// Appears only on the HTML page.
    title: &'static str,
    columns: Vec<Column>,
    groups: Vec<ColumnGroup>,
    sections: Vec<Section>,
    /// An explanation below the table.
    pub(super) note: Option<String>,
    /// Whether the text report omits the table.
    pub(super) is_html_only: bool,
}

/// Neighboring columns with the same upper header.
#[derive(Serialize)]
struct ColumnGroup {
    name: String,
    columns: usize,
}

/// Rows under a heading, which can be empty.
#[derive(Serialize)]
pub(super) struct Section {
    heading: String,
    rows: Vec<Row>,
    /// Whether the text report omits the section.
    pub(super) is_html_only: bool,
}

impl Table {
    /// Creates an empty table with a label column and the given value columns.
    pub(super) fn new(
        title: &'static str,
        columns: impl IntoIterator<Item = impl Into<Column>>,
    ) -> Self {
        let mut table = Self {
            title,
            columns: Vec::new(),
            groups: Vec::new(),
            sections: Vec::new(),
            note: None,
            is_html_only: false,
        };
        for column in columns {
            table.add_column(column.into());
        }
        table
    }

    /// Creates an empty table for [`Self::add_worker_groups`].
    pub(super) fn for_worker_groups() -> Self {
        Self::new("Worker groups", Vec::<Column>::new())
    }

    fn add_column(&mut self, column: Column) {
        match self.groups.last_mut() {
            Some(group) if group.name == column.group => group.columns += 1,
            _ => self.groups.push(ColumnGroup {
                name: column.group.clone(),
                columns: 1,
            }),
        }
        self.columns.push(column);
    }

    /// Adds a section, and returns it.
    pub(super) fn add_rows(&mut self, heading: &str, rows: Vec<Row>) -> &mut Section {
        let index = self.sections.len();
        self.sections.push(Section {
            heading: heading.to_owned(),
            rows,
            is_html_only: false,
        });
        &mut self.sections[index]
    }

    /// Adds a section with one row per method, and returns it.
    pub(super) fn add_section(
        &mut self,
        heading: &str,
        methods: &[&MethodResults],
        to_row: impl Fn(&MethodResults) -> Row,
    ) -> &mut Section {
        self.add_rows(heading, methods.iter().copied().map(to_row).collect())
    }

    /// Adds a section with each method's means for the whole run. With several seeds, a second row shows the standard
    /// deviations.
    pub(super) fn add_whole_run(
        &mut self,
        heading: &str,
        metrics: &[Metric],
        methods: &[&MethodResults],
    ) {
        let mut rows = Vec::new();
        for method in methods {
            rows.push(metrics_row(metrics, method, &method.mean.whole));
            if method.runs.len() > 1 {
                rows.push(deviation_row(metrics, method));
            }
        }
        self.add_rows(heading, rows);
    }

    /// Adds a section with the size and utilization of each worker group, creating a column for each new group.
    pub(super) fn add_worker_groups(&mut self, heading_prefix: &str, methods: &[&MethodResults]) {
        for group in &methods[0].mean.groups {
            if self.columns.iter().all(|column| column.name != group.name) {
                self.add_column(group.name.as_str().into());
            }
        }

        let rows = methods
            .iter()
            .map(|method| groups_row(method, &self.columns))
            .collect();
        self.add_rows(
            &format!("{heading_prefix}workers and their utilization"),
            rows,
        );
    }

    /// Returns whether the table is worth showing. A table with a single worker group would only repeat the totals.
    pub(super) const fn has_several_value_columns(&self) -> bool {
        self.columns.len() > 1
    }

    /// Renders the table with aligned columns, for a terminal.
    pub(super) fn to_text(&self) -> String {
        let mut header = vec![String::new()];
        header.extend(self.columns.iter().map(|column| column.name.clone()));
        let widths = self.column_widths(&header);

        let mut text = self.format_groups(&widths) + &format_row(&header, &widths);
        for section in self.text_sections() {
            if !section.heading.is_empty() {
                text += &section.heading;
                text.push('\n');
            }
            text.extend(section.rows.iter().map(|row| format_row(row, &widths)));
        }

        if let Some(note) = &self.note {
            text.push('\n');
            text += &wrap(std::slice::from_ref(note));
        }
        text
    }

    fn text_sections(&self) -> impl Iterator<Item = &Section> {
        self.sections.iter().filter(|section| !section.is_html_only)
    }

    /// Returns the width of the label column and of each value column, in characters.
    fn column_widths(&self, header: &Row) -> Vec<usize> {
        let mut widths = vec![0; header.len()];
        let rows = self.text_sections().flat_map(|section| &section.rows);
        for row in rows.chain([header]) {
            for (width, cell) in widths.iter_mut().zip(row) {
                *width = cell.chars().count().max(*width);
            }
        }

        // A group's first column grows until the group's name fits.
        let mut first = 1;
        for group in &self.groups {
            let available = joint_width(&widths[first..first + group.columns]);
            widths[first] += group.format(0).chars().count().saturating_sub(available);
            first += group.columns;
        }
        widths
    }

    /// Renders the upper line of the header, or nothing if no column has a group.
    fn format_groups(&self, widths: &[usize]) -> String {
        let mut line = " ".repeat(GAP.len() + widths[0]);
        let mut first = 1;
        for group in &self.groups {
            line += GAP;
            line += &group.format(joint_width(&widths[first..first + group.columns]));
            first += group.columns;
        }

        match line.trim_end() {
            "" => String::new(),
            line => format!("{line}\n"),
        }
    }
}

impl ColumnGroup {
    /// Pads the name to at least `width` characters. Dashes show the extent of a group with several columns.
    fn format(&self, width: usize) -> String {
        if self.columns == 1 || self.name.is_empty() {
            return format!("{:>width$}", self.name);
        }
        let name = format!("- {} -", self.name);
        format!("{name:-^width$}")
    }
}

/// Returns the width of neighboring columns, including the gaps between them.
fn joint_width(widths: &[usize]) -> usize {
    widths.iter().sum::<usize>() + GAP.len() * (widths.len() - 1)
}

/// Renders one line, with the label aligned left and the values aligned right.
fn format_row(row: &[String], widths: &[usize]) -> String {
    let mut line = String::new();
    for (column, (cell, &width)) in row.iter().zip(widths).enumerate() {
        if column == 0 {
            line += &format!("{GAP}{cell:<width$}");
        } else {
            line += &format!("{GAP}{cell:>width$}");
        }
    }
    format!("{}\n", line.trim_end())
}

/// Returns a row with a method's name and its metrics for one period.
pub(super) fn metrics_row(metrics: &[Metric], method: &MethodResults, period: &Period) -> Row {
    let mut row = vec![method.method.to_string()];
    for metric in metrics {
        row.push(or_dash((metric.value)(period), metric.format));
    }
    row
}

/// Returns an unlabeled row with each metric's standard deviation across seeds.
fn deviation_row(metrics: &[Metric], method: &MethodResults) -> Row {
    let mut row = vec![String::new()];

    for metric in metrics {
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
fn groups_row(method: &MethodResults, columns: &[Column]) -> Row {
    let mut row = vec![method.method.to_string()];

    for column in columns {
        let group = method
            .mean
            .groups
            .iter()
            .find(|group| group.name == column.name);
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
