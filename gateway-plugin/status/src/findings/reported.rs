//! Deduplicates the problems that gateways detect locally and report to their peers.
//!
//! Each problem has a kind and a *subject*, such as a model name. All reports with the same kind and subject become one
//! finding, so a dead worker is one incident rather than one per gateway.

use std::collections::BTreeMap;

use super::Finding;
use crate::incident_kind::IncidentKind;
use crate::reports::{Reporter, Reports};
use crate::text::{list, model_phrase, plural};

/// Returns one finding for each distinct problem that the gateways report.
pub(crate) fn findings(reporters: &[Reporter<'_>]) -> Vec<Finding> {
    let problems = group_problems(reporters);
    let discovery_failure = problems
        .iter()
        .find(|((kind, _), _)| *kind == IncidentKind::DiscoveryFailed)
        .and_then(|((kind, _), reports)| kind.text(reports));

    let mut findings = Vec::new();
    for (&(kind, subject), reports) in &problems {
        let Some(mut text) = kind.text(reports) else {
            continue;
        };

        if kind == IncidentKind::NoWorker {
            // An empty subject means that there are no workers at all. Failed discovery is then the likely cause.
            if subject.is_empty()
                && let Some(discovery) = &discovery_failure
            {
                text.summary = format!("There are no workers. {}", discovery.summary);
                text.action.clone_from(&discovery.action);
            }
            // If some gateways still have workers, say which ones are affected.
            if reports.gateways.len() < reporters.len() {
                let effect = text.effect.trim_end_matches('.');
                text.effect = format!("{effect} at {}.", list(&reports.gateways));
            }
        }

        let location = describe_location(kind, reports, reporters.len());
        let mut finding = Finding::new(kind, subject, location, text);
        if reports.names.len() == reports.count {
            finding.workers = reports.names.iter().map(ToString::to_string).collect();
        }
        findings.push(finding.with_duration(reports.duration_ms));
    }
    findings
}

/// Groups problems by kind and subject. Unknown kinds, which a newer gateway may report, are skipped.
fn group_problems<'a>(
    reporters: &[Reporter<'a>],
) -> BTreeMap<(IncidentKind, &'a str), Reports<'a>> {
    let mut grouped: BTreeMap<(IncidentKind, &str), Reports<'_>> = BTreeMap::new();
    for reporter in reporters {
        for problem in &reporter.stats.problems {
            if let Ok(kind) = problem.kind.parse() {
                let reports = grouped.entry((kind, &problem.subject)).or_default();
                reports.add(reporter.name, problem);
            }
        }
    }
    grouped
}

/// Says what a problem affects and who reports it, for example "w0, w1, seen from all 4 gateways".
fn describe_location(kind: IncidentKind, reports: &Reports<'_>, gateway_count: usize) -> String {
    let gateways = match reports.gateways.len() {
        2 if gateway_count == 2 => "both gateways".to_owned(),
        count @ 3.. if count == gateway_count => format!("all {count} gateways"),
        _ => list(&reports.gateways),
    };

    if kind == IncidentKind::SelfCheckFailed {
        format!("{}, at {gateways}", model_phrase(reports.subject))
    } else if reports.names.is_empty() {
        gateways
    } else if kind == IncidentKind::Refused {
        // Refused gateways are known only by address and send no reports, so "all gateways" would be misleading.
        let refused = plural(reports.count, "the gateway", "the gateways");
        let addresses = reports.name_list();
        let refusing = list(&reports.gateways);
        format!("{refused} at {addresses} on one side; {refusing} on the other")
    } else {
        format!("{}, seen from {gateways}", reports.name_list())
    }
}
