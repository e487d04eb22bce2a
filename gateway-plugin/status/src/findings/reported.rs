//! Merges the problems that gateways have found by themselves: one finding for each kind and subject, however many
//! report it.

use std::collections::BTreeMap;

use super::Finding;
use crate::incident_kind::IncidentKind;
use crate::reports::{Reporter, Reports};
use crate::text::{list, model, plural};

/// Returns the findings. Kinds that this version does not know are left to the gateways that report them.
pub(crate) fn findings(reporters: &[Reporter<'_>]) -> Vec<Finding> {
    let mut merged: BTreeMap<(IncidentKind, &str), Reports<'_>> = BTreeMap::new();
    for reporter in reporters {
        for problem in &reporter.stats.problems {
            if let Ok(kind) = problem.kind.parse() {
                let reports = merged.entry((kind, &problem.subject)).or_default();
                reports.add(reporter.name, problem);
            }
        }
    }
    let mut lookups = merged.iter();
    let lookup = lookups.find(|((kind, _), _)| *kind == IncidentKind::DiscoveryFailed);
    let lookup = lookup.and_then(|((kind, _), reports)| kind.text(reports));
    let finding = |((kind, subject), reports): (&(IncidentKind, &str), &Reports<'_>)| {
        let mut text = kind.text(reports)?;
        if let (IncidentKind::NoWorker, "", Some(lookup)) = (*kind, *subject, &lookup) {
            text.what = format!("There is no worker. {}", lookup.what);
            text.action.clone_from(&lookup.action);
        }
        // The other gateways can still have workers.
        if *kind == IncidentKind::NoWorker && reports.gateways.len() < reporters.len() {
            let effect = text.effect.trim_end_matches('.');
            text.effect = format!("{effect} at {}.", list(&reports.gateways));
        }
        let location = location(*kind, reports, reporters.len());
        Some(Finding::new(*kind, subject, location, text).lasting(reports.for_ms))
    };
    merged.iter().filter_map(finding).collect()
}

fn location(kind: IncidentKind, reports: &Reports<'_>, reporters: usize) -> String {
    let gateways = match reports.gateways.len() {
        2 if reporters == 2 => "both gateways".to_owned(),
        count @ 3.. if count == reporters => format!("all {count} gateways"),
        _ => list(&reports.gateways),
    };
    if kind == IncidentKind::SelfCheckFailed {
        format!("{}, at {gateways}", model(reports.subject))
    } else if reports.names.is_empty() {
        gateways
    } else if kind == IncidentKind::Refused {
        // Refused gateways are known only by their addresses. They do not report, so "all gateways" would be wrong.
        let far = plural(reports.count, "the gateway", "the gateways");
        let (addresses, near) = (reports.names(), list(&reports.gateways));
        format!("{far} at {addresses} on one side; {near} on the other")
    } else {
        format!("{}, seen from {gateways}", reports.names())
    }
}
