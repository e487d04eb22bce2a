//! [`Report`]: the answer of the simulator, as text for a terminal or as one HTML page.
//!
//! Upholds: a report contains no wall-clock time, so equal scenarios give equal bytes.

mod chart;
mod comparison;
mod format;
mod scenario;
mod sizing;
mod sweep;
mod table;

use minijinja::{Environment, Value};
use serde::Serialize;

use chart::Chart;
pub(crate) use comparison::of_comparison;
pub(crate) use format::time;
pub(crate) use sizing::of_sizings;
pub(crate) use sweep::{Point, of_sweep};
use table::Table;

/// A conclusion with its evidence. The lists of strings are sentences.
#[derive(Default, Serialize)]
pub(crate) struct Report {
    /// A caveat for the HTML page and the JSON output. [`Self::text`] omits it, because the command prints it before
    /// the simulation starts.
    pub(crate) warning: Option<&'static str>,
    conclusion: Vec<String>,
    /// The fleet, its traffic and its times.
    setting: Vec<String>,
    tables: Vec<Table>,
    remarks: Vec<String>,
    /// Groups of charts with their headings. Only the page has them.
    charts: Vec<(String, Vec<Chart>)>,
}

impl Report {
    pub(crate) fn text(&self) -> String {
        let mut parts = vec![format::wrap(&self.conclusion), format::wrap(&self.setting)];
        parts.extend(self.tables.iter().map(Table::text));
        parts.push(format::wrap(&self.remarks));
        parts.join("\n")
    }

    /// Returns a page without scripts or other files. `file` is the text of the scenario.
    pub(crate) fn page(&self, command: &str, file: &str) -> String {
        let context = serde_json::json!({ "report": self, "command": command, "file": file });
        // The extension of the name makes the template escape all values.
        let page = Environment::new().render_named_str(
            "page.html",
            include_str!("page.html"),
            Value::from(minijinja::value::Serde(context)),
        );
        page.expect("a test renders the template")
    }
}
