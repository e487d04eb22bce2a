//! The part of a report that is about zones: how many requests were served outside their client's zone.

use covey_simulator::compare::MethodResults;

use super::format::{or_dash, percent};
use super::table::{Row, Table};

/// Describes the spillover share, or returns `None` if no worker is in a zone.
pub(super) fn describe(method: &MethodResults) -> Option<String> {
    let share = method.mean.whole.spillover_ratio?;
    Some(format!(
        "{} of the requests were served outside their client's zone.",
        percent(share)
    ))
}

/// Builds a table of the spillover share in total and per workload, with one section per labeled comparison. Returns
/// `None` if no worker is in a zone.
pub(super) fn table(comparisons: &[(String, Vec<&MethodResults>)]) -> Option<Table> {
    let mut all_methods = comparisons.iter().flat_map(|(_, methods)| methods);
    let first = all_methods.find(|method| method.mean.whole.spillover_ratio.is_some())?;

    let workloads = first.mean.workloads.iter();
    let names = workloads.map(|workload| workload.name.as_str());
    let mut table = Table::new("Spillover", ["all workloads"].into_iter().chain(names));
    for (label, methods) in comparisons {
        let heading = format!("{label}: served outside the client's zone");
        table.add_section(&heading, methods, row);
    }
    Some(table)
}

fn row(method: &MethodResults) -> Row {
    let results = &method.mean;

    let mut row = vec![
        method.method.to_string(),
        or_dash(results.whole.spillover_ratio, percent),
    ];
    for workload in &results.workloads {
        row.push(or_dash(workload.whole.spillover_ratio, percent));
    }
    row
}
