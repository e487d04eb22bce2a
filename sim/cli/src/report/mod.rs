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
mod mesh_table;
mod scenario;
mod sizing;
mod sweep;
mod sweep_point;
mod table;
mod tasks;
mod zones;

use covey_simulator::compare::Comparison;
use covey_simulator::scenario::file::describe_verdicts;
use minijinja::{Environment, Value};
use serde::Serialize;

use chart::ChartSection;
pub(crate) use checks::describe_trace;
pub(crate) use format::time;
pub(crate) use sizing::sizing_report;
pub(crate) use sweep_point::SweepPoint;
use sweep_point::describe_points;
use table::Table;

/// Results change from release to release, so every report names the one that produced it.
pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");

/// A conclusion, followed by the tables and charts that support it.
#[derive(Default, Serialize)]
pub(crate) struct Report {
    /// Reasons to doubt a capacity plan, for all output formats. `None` in other reports.
    pub(crate) warnings: Option<Vec<String>>,
    /// If set, the HTML page starts with this summary and the first chart section, and folds the rest away.
    summary: Option<sizing::Summary>,
    /// What went wrong in the simulated fleet, worst first.
    problems: Vec<String>,
    /// The other findings. The first problem, or else the first of these, is the headline.
    conclusion: Vec<String>,
    /// Whether the text has the first table directly below the headline, as the HTML page always does.
    leads_with_table: bool,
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
        let findings = [&self.problems[..], &self.conclusion].concat();
        let mut tables = self.tables.iter().filter(|table| !table.is_html_only);

        let mut parts = Vec::new();
        if self.leads_with_table {
            let (headline, others) = findings.split_at(findings.len().min(1));
            parts.push(format::wrap(headline));
            parts.extend(tables.next().map(Table::to_text));
            parts.push(format::wrap(others));
        } else {
            parts.push(format::wrap(&findings));
        }

        for warning in self.warnings.iter().flatten() {
            parts.push(format::wrap(&[format!("Warning: {warning}")]));
        }
        parts.push(format::wrap(&self.setup));
        parts.extend(tables.map(Table::to_text));
        parts.push(format::wrap(&self.remarks) + &format!("Simulated by covey-sim {VERSION}.\n"));

        parts.retain(|part| !part.is_empty());
        parts.join("\n")
    }

    /// Renders the report as an HTML page that needs no scripts or external files. The page quotes the command line and
    /// the scenario file, so that readers can reproduce the results.
    pub(crate) fn to_html(&self, command: &str, scenario_toml: &str) -> String {
        let headline = self.problems.iter().chain(&self.conclusion).next();
        let context = serde_json::json!({
            "report": self,
            "headline": headline.map_or("", String::as_str),
            "command": command,
            "version": VERSION,
            "scenario": scenario_toml.trim_end(),
            "style": include_str!("page.css"),
        });

        // The `.html` extension turns on auto-escaping.
        let page = Environment::new().render_named_str(
            "page.html",
            include_str!("page.html"),
            Value::from(minijinja::value::Serde(context)),
        );
        page.expect("the built-in report template should be valid")
    }
}

/// Builds the report for `covey-sim run`. `points` has a single element unless the command is a sweep.
///
/// The report starts with what the scenario asks about: the SLO if the file sets one, then the mesh if the file has
/// network settings or mesh faults, and otherwise the routing methods.
pub(crate) fn run_report(points: &[SweepPoint<Comparison>]) -> Report {
    let mesh_summary = mesh::leads(points).then(|| mesh::summarize(points));
    let is_protocol_test = points.iter().any(|point| point.scenario.is_protocol_test);

    let mut report = match points {
        [only] if is_protocol_test => {
            let first = &only.results.methods[0];
            Report {
                conclusion: mesh_summary.unwrap_or_default(),
                setup: vec![scenario::describe_measurement(&only.scenario, &[first])],
                remarks: first.mean.checks.iter().map(describe_trace).collect(),
                ..Report::default()
            }
        }
        _ if is_protocol_test => Report {
            conclusion: mesh_summary.unwrap_or_default(),
            ..Report::default()
        },
        [only] => comparison::report(&only.scenario, &only.results, mesh_summary),
        _ => sweep::report(points, mesh_summary),
    };
    mesh::add_to(&mut report, points);
    add_verdicts(&mut report, points);
    report
}

/// Says whether the invariants held and the expectations were met.
fn add_verdicts(report: &mut Report, points: &[SweepPoint<Comparison>]) {
    let violations = describe_points(points, |point| {
        Vec::from_iter(checks::describe_violation(&point.scenario, &point.results))
    });
    report.problems.splice(..0, violations);
    report.conclusion.extend(describe_points(points, |point| {
        Vec::from_iter(checks::describe_success(&point.scenario, &point.results))
    }));

    // There is one sentence for each missed expectation, followed by one for all that are met.
    let verdicts = |point: &SweepPoint<Comparison>, are_met: bool| {
        let verdicts = &point.results.expectations;
        let missed = verdicts.iter().filter(|verdict| !verdict.is_met).count();

        let mut sentences = describe_verdicts(&point.scenario.expectations, verdicts);
        let successes = sentences.split_off(missed);
        if are_met { successes } else { sentences }
    };
    report
        .problems
        .extend(describe_points(points, |point| verdicts(point, false)));
    report
        .conclusion
        .extend(describe_points(points, |point| verdicts(point, true)));
}
