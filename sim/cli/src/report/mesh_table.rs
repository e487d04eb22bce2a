//! The table that answers questions about the network: what each fault or swept value does to the follow-up hit rate,
//! the propagation delay, the time to converge and the traffic.
//!
//! Each row is about a *subject*, which is a method with a mesh. The other methods are *baselines*, and only add a
//! column with their hit rate.

use covey_simulator::compare::{Comparison, MeshPeriod, Method, MethodResults, Period, Results};
use covey_simulator::scenario::file::Scenario;

use super::format::{NEVER, byte_rate, delay, or_dash, percent, time};
use super::scenario::fault_label;
use super::sweep_point::SweepPoint;
use super::table::{Column, Row, Table};

/// A period counts as saturated if updates queued for bandwidth during this fraction of it.
const SATURATED_RATIO_MIN: f64 = 0.1;
/// The report mentions that the bandwidth limited catching up if it did so for this many seconds.
pub(super) const NOTABLE_BANDWIDTH_BOUND_S: f64 = 1.0;

/// The part of a run that a row covers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Window {
    BeforeFaults,
    /// The fault with this index.
    Fault(usize),
    WholeRun,
}

impl Window {
    /// Lists a run's windows in the order of the rows.
    pub(super) fn all(results: &Results) -> Vec<Self> {
        let mut windows = Vec::new();
        if !results.faults.is_empty() && results.before_faults.requests > 0.0 {
            windows.push(Self::BeforeFaults);
        }
        windows.extend((0..results.faults.len()).map(Self::Fault));
        windows.push(Self::WholeRun);
        windows
    }

    pub(super) fn label(self, scenario: &Scenario) -> String {
        match self {
            Self::BeforeFaults => "before the faults".to_owned(),
            Self::Fault(index) => fault_label(scenario, &scenario.faults[index]),
            Self::WholeRun => "whole run".to_owned(),
        }
    }

    fn requests(self, results: &Results) -> &Period {
        match self {
            Self::BeforeFaults => &results.before_faults,
            Self::Fault(index) => &results.faults[index].during,
            Self::WholeRun => &results.whole,
        }
    }

    /// Returns the mesh's results in this window, or `None` without a mesh.
    pub(super) fn mesh(self, results: &Results) -> Option<&MeshPeriod> {
        let mesh = results.mesh.as_ref()?;
        Some(match self {
            Self::BeforeFaults => &mesh.before_faults,
            Self::Fault(index) => &mesh.faults[index],
            Self::WholeRun => &mesh.whole,
        })
    }

    pub(super) fn is_saturated(self, results: &Results) -> bool {
        self.mesh(results)
            .is_some_and(|period| period.saturated_ratio >= SATURATED_RATIO_MIN)
    }

    /// Says whether the bandwidth sufficed in this window, and for the convergence after it.
    fn links(self, results: &Results) -> &'static str {
        let faults = match self {
            Self::BeforeFaults => &[],
            Self::Fault(index) => &results.faults[index..=index],
            Self::WholeRun => &results.faults[..],
        };

        if self.is_saturated(results) {
            "saturated"
        } else if faults
            .iter()
            .any(|fault| fault.bandwidth_bound_s >= NOTABLE_BANDWIDTH_BOUND_S)
        {
            "slow heal"
        } else {
            "ok"
        }
    }

    /// Formats the time to converge after this window. The whole run has the longest of all.
    fn convergence(self, results: &Results) -> String {
        let converge_s = match self {
            Self::BeforeFaults => return "-".to_owned(),
            Self::Fault(index) => results.faults[index].converge_s,
            Self::WholeRun => results.converge_s_max(),
        };
        converge_s.map_or_else(|| NEVER.to_owned(), time)
    }
}

/// The columns that a table has in addition to the fixed ones.
struct Layout {
    /// The subjects of all sweep points.
    subjects: Vec<Method>,
    baselines: Vec<Method>,
    /// Whether the table has hit rates, and goodput if there is an SLO.
    has_requests: bool,
    has_slo: bool,
    has_undelivered: bool,
    has_saturation: bool,
}

impl Layout {
    fn new(points: &[SweepPoint<Comparison>], has_requests: bool) -> Self {
        let mut layout = Self {
            subjects: Vec::new(),
            baselines: Vec::new(),
            has_requests,
            has_slo: points.iter().any(|point| point.scenario.has_slo),
            has_undelivered: false,
            has_saturation: false,
        };

        for subject in points.iter().flat_map(|point| subjects(&point.results)) {
            if !layout.subjects.contains(&subject.method) {
                layout.subjects.push(subject.method);
            }

            let results = &subject.mean;
            let mesh = results.mesh.as_ref();
            let windows = Window::all(results);
            layout.has_undelivered |= mesh.is_some_and(|mesh| mesh.whole.undelivered > 0.0);
            layout.has_saturation |= windows.iter().any(|window| window.links(results) != "ok");
        }

        for &method in points.iter().flat_map(|point| &point.scenario.methods) {
            if !layout.subjects.contains(&method) && !layout.baselines.contains(&method) {
                layout.baselines.push(method);
            }
        }
        layout
    }

    fn columns(&self) -> Vec<Column> {
        let mut columns = Vec::new();
        if self.has_requests {
            if self.has_slo {
                columns.push(Column::from("goodput"));
            }
            columns.extend(self.hit_rate_columns());
        }

        columns.extend(["p50", "p99"].map(|name| Column::new("propagation", name)));
        if self.has_undelivered {
            columns.push(Column::new("never", "arrived"));
        }
        columns.push(Column::new("time to", "converge"));
        columns.push(Column::new("mesh", "traffic"));
        if self.has_saturation {
            columns.push(Column::from("links"));
        }
        columns
    }

    fn hit_rate_columns(&self) -> Vec<Column> {
        if self.baselines.is_empty() {
            return vec![Column::new("follow-up", "hit rate")];
        }

        let mut names = vec![match self.subjects[..] {
            [only] => only.to_string(),
            _ => "this method".to_owned(),
        }];
        names.extend(self.baselines.iter().map(ToString::to_string));
        names
            .iter()
            .map(|name| Column::new("follow-up hit rate", name))
            .collect()
    }

    fn row(&self, label: String, window: Window, subject: &Results, all: &[MethodResults]) -> Row {
        let mut row = vec![label];
        if self.has_requests {
            if self.has_slo {
                row.push(or_dash(window.requests(subject).goodput_ratio, percent));
            }

            let hit_rate = |results: &Results| window.requests(results).followup_cache_hit_rate;
            row.push(or_dash(hit_rate(subject), percent));
            for &method in &self.baselines {
                let baseline = all.iter().find(|results| results.method == method);
                let value = baseline.and_then(|baseline| hit_rate(&baseline.mean));
                row.push(or_dash(value, percent));
            }
        }

        let Some(period) = window.mesh(subject) else {
            row.resize(1 + self.columns().len(), "-".to_owned());
            return row;
        };
        row.push(propagation(period, period.propagation_p50_s));
        row.push(propagation(period, period.propagation_p99_s));
        if self.has_undelivered {
            row.push(undelivered_share(period));
        }
        row.push(window.convergence(subject));
        row.push(byte_rate(period.bytes_per_s));
        if self.has_saturation {
            row.push(window.links(subject).to_owned());
        }
        row
    }
}

/// Builds the table. With `has_requests`, it also has hit rates, and goodput if the file sets an SLO.
///
/// Without faults, each sweep point is a row. With faults, each point is a section with a row for each [`Window`].
pub(super) fn table(points: &[SweepPoint<Comparison>], has_requests: bool) -> Table {
    let layout = Layout::new(points, has_requests);
    let mut table = Table::new("The mesh", layout.columns());

    let has_faults = points
        .iter()
        .any(|point| !point.results.methods[0].mean.faults.is_empty());
    let mut rows_without_faults = Vec::new();
    for point in points {
        let methods = &point.results.methods;
        for subject in subjects(&point.results) {
            let name = subject_label(point, subject, layout.subjects.len() > 1);
            let row = |label, window| layout.row(label, window, &subject.mean, methods);

            if has_faults {
                let windows = Window::all(&subject.mean).into_iter();
                let rows = windows.map(|window| row(window.label(&point.scenario), window));
                table.add_rows(&name, rows.collect());
            } else if name.is_empty() {
                rows_without_faults.push(row("whole run".to_owned(), Window::WholeRun));
            } else {
                rows_without_faults.push(row(name, Window::WholeRun));
            }
        }
    }
    if !has_faults {
        table.add_rows("", rows_without_faults);
    }

    table.note = Some(note(has_faults));
    table
}

fn note(has_faults: bool) -> String {
    let start = if has_faults {
        "a fault, including any wait for other faults"
    } else {
        "the measurement"
    };
    format!(
        "Propagation is the time until a peer has applied an update; one that never arrives counts as infinitely \
         slow. The time to converge starts at the end of {start}. Traffic is what one gateway sends."
    )
}

/// Returns the methods that use a mesh, or the first method if none does.
pub(super) fn subjects(comparison: &Comparison) -> Vec<&MethodResults> {
    let methods = comparison.methods.iter();
    let mut subjects: Vec<_> = methods
        .filter(|results| results.method.has_mesh())
        .collect();
    if subjects.is_empty() {
        subjects.push(&comparison.methods[0]);
    }
    subjects
}

/// Returns the swept values, followed by the method if `names_method` is set. The result can be empty.
pub(super) fn subject_label(
    point: &SweepPoint<Comparison>,
    subject: &MethodResults,
    names_method: bool,
) -> String {
    match (point.settings.is_empty(), names_method) {
        (_, false) => point.label(),
        (true, true) => subject.method.to_string(),
        (false, true) => format!("{}, {}", point.label(), subject.method),
    }
}

/// Formats a percentile of a period's propagation delay, which is missing if too few updates arrived.
fn propagation(period: &MeshPeriod, percentile_s: Option<f64>) -> String {
    if percentile_s.is_none() && period.deliveries > 0.0 {
        return NEVER.to_owned();
    }
    or_dash(percentile_s, delay)
}

fn undelivered_share(period: &MeshPeriod) -> String {
    if period.undelivered == 0.0 {
        return "0".to_owned();
    }

    let share = period.undelivered / period.deliveries;
    if share < 0.001 {
        return "<0.1%".to_owned();
    }
    percent(share)
}

/// Returns the follow-up hit rate during the worst fault, or that of the whole run if it has no faults.
pub(super) fn lowest_hit_rate(results: &Results) -> Option<f64> {
    if results.faults.is_empty() {
        return results.whole.followup_cache_hit_rate;
    }

    let faults = results.faults.iter();
    faults
        .filter_map(|fault| fault.during.followup_cache_hit_rate)
        .reduce(f64::min)
}

/// Returns the p99 propagation delay during the worst fault, or that of the whole run if it has no faults. The delay is
/// infinite if too few updates arrived, and `None` if there were none.
pub(super) fn slowest_p99_s(results: &Results) -> Option<f64> {
    let mesh = results.mesh.as_ref()?;
    let periods = if mesh.faults.is_empty() {
        std::slice::from_ref(&mesh.whole)
    } else {
        &mesh.faults
    };

    periods
        .iter()
        .filter(|period| period.deliveries > 0.0)
        .map(|period| period.propagation_p99_s.unwrap_or(f64::INFINITY))
        .reduce(f64::max)
}
