//! Metrics for active incidents and the serving verdict, which says whether requests are succeeding. The alert rules in
//! `ops/` build on them.
//!
//! Without a recent snapshot, the verdict is `unknown` and incident counts are omitted, because missing data must never
//! look healthy (I12).

use std::fmt::Error;

use covey_status::{Incident, IncidentKind, MeshSnapshot, Serving};
use strum::VariantArray as _;

use crate::telemetry::page::Page;

/// The maximum length of the `where` label, in characters.
const WHERE_CHARS_MAX: usize = 200;

/// Writes the verdict and the incidents of a recent snapshot.
pub(super) fn write(page: &mut Page<'_>, recent: Option<&MeshSnapshot>) -> Result<(), Error> {
    let serving = recent.map_or(Serving::Unknown, |snapshot| snapshot.serving.verdict);
    let verdicts = Serving::VARIANTS.iter();
    page.state_set(
        "covey_serving_verdict",
        "1 for the current verdict on whether the mesh is serving requests",
        "verdict",
        verdicts.map(|verdict| (verdict.name(), *verdict == serving)),
    )?;

    let Some(snapshot) = recent else {
        return Ok(());
    };
    let mut counts = Vec::new();
    let mut oldest = Vec::new();
    for kind in IncidentKind::VARIANTS {
        let incidents = snapshot
            .incidents
            .iter()
            .filter(|incident| incident.kind == kind.name());
        let count = incidents.clone().count();
        counts.push((kind.name(), kind.severity().name(), count as f64));

        // The location is free text, so export only the oldest one per kind to bound the cardinality.
        if let Some(incident) = incidents.min_by_key(|incident| incident.since_ms) {
            oldest.push((kind.name(), location(*kind, incident), incident.since_ms));
        }
    }

    page.gauges_by_two(
        "covey_incident_active",
        "Active incidents across the mesh as seen by this gateway; absent if unknown",
        ["kind", "severity"],
        counts,
    )?;

    let starts = oldest
        .iter()
        .map(|(kind, location, ms)| (*kind, location.as_str(), *ms as f64 / 1e3));
    page.gauges_by_two(
        "covey_incident_start_timestamp_seconds",
        "Start time and location of the oldest active incident of each kind",
        ["kind", "where"],
        starts,
    )
}

/// Converts an incident's location into a safe and stable label value.
fn location(kind: IncidentKind, incident: &Incident) -> String {
    let text = match incident.location.split_once(' ') {
        // Keep only the gateway name. The update count that follows would create a new series on every scrape.
        Some((gateway, _)) if kind == IncidentKind::Lagging => gateway,
        _ => incident.location.as_str(),
    };

    // Peers supply parts of the text, and alerts display it. The encoder escapes quotes and backslashes.
    text.chars()
        .filter(|c| !c.is_control())
        .take(WHERE_CHARS_MAX)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::page;

    fn samples(snapshot: Option<MeshSnapshot>) -> Vec<String> {
        let text = page::render(move |page| write(page, snapshot.as_ref()));
        let samples = text.lines().filter(|line| !line.starts_with('#'));
        samples
            .map(|line| line.trim_end_matches(".0").to_owned())
            .collect()
    }

    #[test]
    fn incidents_are_counted_and_the_oldest_of_each_kind_has_a_location() {
        let incident = |kind: IncidentKind, location: &str, since_ms| Incident {
            kind: kind.name().to_owned(),
            location: location.to_owned(),
            since_ms,
            ..Incident::default()
        };
        let mut snapshot = MeshSnapshot {
            incidents: vec![
                incident(IncidentKind::NoWorker, "w1", 9_000),
                incident(IncidentKind::NoWorker, "w\"0\\\n", 1_500),
                incident(IncidentKind::Lagging, "b is missing 7 updates", 2_500),
            ],
            ..MeshSnapshot::default()
        };
        snapshot.serving.verdict = Serving::Outage;
        let mut samples = samples(Some(snapshot));
        let all = Serving::VARIANTS.len() + IncidentKind::VARIANTS.len() + 2;
        assert_eq!(samples.len(), all);
        samples.retain(|sample| !sample.ends_with(" 0"));
        let expected = [
            r#"covey_serving_verdict{verdict="outage"} 1"#,
            r#"covey_incident_active{kind="no_worker",severity="critical"} 2"#,
            r#"covey_incident_active{kind="lagging",severity="warning"} 1"#,
            r#"covey_incident_start_timestamp_seconds{kind="no_worker",where="w\"0\\"} 1.5"#,
            r#"covey_incident_start_timestamp_seconds{kind="lagging",where="b"} 2.5"#,
        ];
        assert_eq!(samples, expected);
    }

    #[test]
    fn without_a_recent_snapshot_incidents_are_unknown_and_not_zero() {
        let samples = samples(None);
        assert_eq!(samples.len(), Serving::VARIANTS.len());
        assert!(samples.contains(&r#"covey_serving_verdict{verdict="unknown"} 1"#.to_owned()));
    }
}
