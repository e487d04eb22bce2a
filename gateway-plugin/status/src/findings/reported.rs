//! Deduplicates the problems that gateways detect locally and report to their peers.
//!
//! Each problem has a kind and a *subject*, such as a model name. All reports with the same kind and subject become one
//! finding, so a dead worker is one incident rather than one per gateway. Dead workers in different zones are separate
//! findings, because they can have different causes.

use std::collections::BTreeMap;

use super::{Finding, ZonePath};
use crate::incident_kind::{IncidentKind, worker_zone};
use crate::reports::{Reporter, Reports};
use crate::text::{list, model_phrase, plural};

/// What the reports of one problem have in common.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ProblemKey<'a> {
    kind: IncidentKind,
    subject: &'a str,
    /// The zone of the affected workers, if the problem states one.
    zone: Option<&'a str>,
}

/// Returns one finding for each distinct problem that the gateways report.
pub(crate) fn findings(reporters: &[Reporter<'_>]) -> Vec<Finding> {
    let problems = group_problems(reporters);
    let discovery_failure = problems
        .iter()
        .find(|(key, _)| key.kind == IncidentKind::DiscoveryFailed)
        .and_then(|(key, reports)| key.kind.text(reports));

    let mut findings = Vec::new();
    for (
        &ProblemKey {
            kind,
            subject,
            zone,
        },
        reports,
    ) in &problems
    {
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
                text.effect = format!("{effect} at {}.", describe_gateways(reports));
            }
        }

        let location = describe_location(kind, reports, reporters.len());
        let mut finding = Finding::new(kind, subject, location, text);
        if reports.names.len() == reports.count {
            finding.workers = reports.names.iter().map(ToString::to_string).collect();
        }
        if let Some(zone) = zone {
            finding.dedup_key = format!("{} in {zone}", finding.dedup_key);
            let gateway_zones = reports.gateway_zones.iter();
            finding.failed_paths = gateway_zones
                .map(|from| ZonePath::new(*from, zone))
                .collect();
        }
        findings.push(finding.with_duration(reports.duration_ms));
    }
    findings
}

/// Groups problems by kind, subject and zone. Unknown kinds, which a newer gateway may report, are skipped.
fn group_problems<'a>(reporters: &[Reporter<'a>]) -> BTreeMap<ProblemKey<'a>, Reports<'a>> {
    let mut grouped: BTreeMap<ProblemKey<'_>, Reports<'_>> = BTreeMap::new();
    for reporter in reporters {
        for problem in &reporter.stats.problems {
            if let Ok(kind) = problem.kind.parse() {
                let key = ProblemKey {
                    kind,
                    subject: &problem.subject,
                    zone: worker_zone(problem),
                };
                let reports = grouped.entry(key).or_default();
                reports.worker_zone = worker_zone(problem);
                reports.add(reporter, problem);
            }
        }
    }
    grouped
}

/// Names the gateways that report a problem, and their zones if all have one, for example "gw-0, gw-1 in zone eu".
fn describe_gateways(reports: &Reports<'_>) -> String {
    let gateways = list(&reports.gateways);
    let zones: Option<Vec<&str>> = reports.gateway_zones.iter().copied().collect();
    match zones {
        Some(zones) => format!(
            "{gateways} in {} {}",
            plural(zones.len(), "zone", "zones"),
            list(&zones)
        ),
        None => gateways,
    }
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
