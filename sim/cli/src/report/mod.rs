//! Renders the results of `covey-sim run` and `covey-sim plan` as terminal text or as a self-contained HTML page.
//!
//! A [`Report`] contains no wall-clock time, so the same scenario always produces identical output.

mod autoscaling;
mod chart;
mod checks;
mod comparison;
mod format;
mod mesh;
mod mesh_charts;
mod scenario;
mod sizing;
mod sweep;
mod table;
mod tasks;
mod zones;

use minijinja::{Environment, Value};
use serde::Serialize;

use chart::ChartSection;
pub(crate) use checks::describe_trace;
pub(crate) use comparison::comparison_report;
pub(crate) use format::time;
pub(crate) use sizing::sizing_report;
pub(crate) use sweep::{SweepPoint, sweep_report};
use table::Table;

/// A conclusion, followed by the tables and charts that support it.
#[derive(Default, Serialize)]
pub(crate) struct Report {
    /// Reasons to doubt a capacity plan, for all output formats. `None` in other reports.
    pub(crate) warnings: Option<Vec<String>>,
    /// If set, the HTML page starts with this summary and the first chart section, and folds the rest away.
    summary: Option<sizing::Summary>,
    /// The main findings. The first sentence becomes the page's headline.
    conclusion: Vec<String>,
    /// Sentences that describe the fleet, its traffic and the measurement period.
    setup: Vec<String>,
    tables: Vec<Table>,
    /// Notes shown below the tables.
    remarks: Vec<String>,
    /// Charts appear only on the HTML page.
    chart_sections: Vec<ChartSection>,
}

impl Report {
    /// Renders the report for a terminal.
    pub(crate) fn to_text(&self) -> String {
        let mut parts = vec![format::wrap(&self.conclusion)];
        for warning in self.warnings.iter().flatten() {
            parts.push(format::wrap(&[format!("Warning: {warning}")]));
        }
        parts.push(format::wrap(&self.setup));
        let tables = self.tables.iter().filter(|table| !table.is_html_only);
        parts.extend(tables.map(Table::to_text));
        parts.push(format::wrap(&self.remarks));
        parts.join("\n")
    }

    /// Renders the report as an HTML page that needs no scripts or external files. The page quotes the command line and
    /// the scenario file, so that readers can reproduce the results.
    pub(crate) fn to_html(&self, command: &str, scenario_toml: &str) -> String {
        let context =
            serde_json::json!({ "report": self, "command": command, "scenario": scenario_toml });

        // The `.html` extension turns on auto-escaping.
        let page = Environment::new().render_named_str(
            "page.html",
            include_str!("page.html"),
            Value::from(minijinja::value::Serde(context)),
        );
        page.expect("the built-in report template should be valid")
    }
}
