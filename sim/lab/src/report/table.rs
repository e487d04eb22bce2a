//! [`Table`]: rows of methods in sections, and the results that are its columns.

use covey_sim::compare::{MethodResults, Period, deviation};
use serde::Serialize;

use super::format::{count, or_dash, percent, rate, time};

/// A result that tables and charts show.
pub(super) struct Column {
    header: &'static str,
    pub(super) title: &'static str,
    pub(super) of: fn(&Period) -> Option<f64>,
    pub(super) show: fn(f64) -> String,
}

pub(super) const COLUMNS: [Column; 8] = [
    Column {
        header: "goodput",
        title: "Goodput",
        of: |it| it.goodput_ratio,
        show: percent,
    },
    Column {
        header: "req/s",
        title: "Throughput, requests/s",
        of: |it| it.throughput_per_s,
        show: rate,
    },
    Column {
        header: "hit rate",
        title: "Cache hit rate",
        of: |it| it.cache_hit_rate,
        show: percent,
    },
    Column {
        header: "TTFT p50",
        title: "Time to first token, median",
        of: |it| it.ttft_median_s,
        show: time,
    },
    Column {
        header: "TTFT p99",
        title: "Time to first token, p99",
        of: |it| it.ttft_p99_s,
        show: time,
    },
    Column {
        header: "TPOT p50",
        title: "Time per output token, median",
        of: |it| it.tpot_median_s,
        show: time,
    },
    Column {
        header: "utilization",
        title: "Utilization",
        of: |it| it.utilization,
        show: percent,
    },
    Column {
        header: "errors",
        title: "Errors",
        of: |it| Some(it.errors),
        show: count,
    },
];

/// The first cell of a row is its name. Rows can be shorter than the header.
#[derive(Serialize)]
pub(super) struct Table {
    header: Vec<String>,
    sections: Vec<(String, Vec<Vec<String>>)>,
}

impl Table {
    pub(super) fn new<'a>(columns: impl IntoIterator<Item = &'a str>) -> Self {
        Self {
            header: [""].into_iter().chain(columns).map(str::to_owned).collect(),
            sections: Vec::new(),
        }
    }

    /// Creates a table with the [`COLUMNS`], and possibly one more.
    pub(super) fn of_results(last: Option<&str>) -> Self {
        Self::new(COLUMNS.iter().map(|it| it.header).chain(last))
    }

    pub(super) fn add(
        &mut self,
        heading: impl Into<String>,
        rows: impl Iterator<Item = Vec<String>>,
    ) {
        self.sections.push((heading.into(), rows.collect()));
    }

    /// Adds the results of the whole run and their spread.
    pub(super) fn add_whole(&mut self, heading: &str, methods: &[&MethodResults]) {
        let rows = |method: &&MethodResults| {
            let spread = |column: &Column| {
                let values: Vec<_> = method
                    .runs
                    .iter()
                    .filter_map(|run| (column.of)(&run.results.whole))
                    .collect();
                deviation(&values).map_or_else(String::new, |it| format!("±{}", (column.show)(it)))
            };
            let spreads = [String::new()]
                .into_iter()
                .chain(COLUMNS.iter().map(spread));
            [
                Some(row(method, &method.mean.whole)),
                (method.runs.len() > 1).then(|| spreads.collect()),
            ]
        };
        self.add(heading, methods.iter().flat_map(rows).flatten());
    }

    /// Adds the size and the utilization of each group, in a column of its own.
    pub(super) fn add_groups(&mut self, heading: &str, methods: &[&MethodResults]) {
        for group in &methods[0].mean.groups {
            if !self.header.contains(&group.name) {
                self.header.push(group.name.clone());
            }
        }
        let row = |method: &&MethodResults| {
            let cell = |name: &String| {
                let group = method.mean.groups.iter().find(|it| it.name == *name);
                group.map_or("-".to_owned(), |it| {
                    format!("{} at {}", it.workers, or_dash(it.utilization, percent))
                })
            };
            [method.method.to_string()]
                .into_iter()
                .chain(self.header[1..].iter().map(cell))
                .collect()
        };
        let rows = methods.iter().map(row).collect();
        self.sections
            .push((format!("{heading}workers and their utilization"), rows));
    }

    /// Returns whether it has several columns of values.
    pub(super) const fn has_columns(&self) -> bool {
        self.header.len() > 2
    }

    pub(super) fn text(&self) -> String {
        let rows = || {
            self.sections
                .iter()
                .flat_map(|(_, rows)| rows)
                .chain([&self.header])
        };
        let width = |nth: usize| {
            rows()
                .filter_map(|row| Some(row.get(nth)?.chars().count()))
                .max()
                .unwrap_or(0)
        };
        let line = |row: &Vec<String>| {
            let cell = |(nth, cell)| match (nth, width(nth)) {
                (0, width) => format!("  {cell:<width$}"),
                (_, width) => format!("  {cell:>width$}"),
            };
            row.iter()
                .enumerate()
                .map(cell)
                .collect::<String>()
                .trim_end()
                .to_owned()
                + "\n"
        };
        let mut text = line(&self.header);
        for (heading, rows) in &self.sections {
            text.extend(
                [format!("{heading}\n")]
                    .into_iter()
                    .chain(rows.iter().map(line)),
            );
        }
        text
    }
}

/// Returns the name of a method and its [`COLUMNS`] in a period.
pub(super) fn row(method: &MethodResults, period: &Period) -> Vec<String> {
    let cells = COLUMNS
        .iter()
        .map(|column| or_dash((column.of)(period), column.show));
    [method.method.to_string()]
        .into_iter()
        .chain(cells)
        .collect()
}
