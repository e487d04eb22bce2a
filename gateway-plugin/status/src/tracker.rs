//! [`Tracker`] debounces *findings* (problems seen in a single snapshot) into incidents.
//!
//! A finding becomes an incident once it has persisted for the delay that its kind defines. The incident ends after the
//! finding has been absent for a while. This works like `for` and `keep_firing_for` in a Prometheus alert rule.

use std::collections::{BTreeMap, BTreeSet};

use super::findings::Finding;
use super::hysteresis::Hysteresis;
use super::incident_kind::IncidentKind;

/// Tracks pending and active incidents. All times must come from a monotonic clock.
#[derive(Debug, Default)]
pub(super) struct Tracker {
    /// Keyed by [`Finding::dedup_key`].
    problems: BTreeMap<String, Tracked>,
}

#[derive(Debug)]
struct Tracked {
    /// The most recent finding for this problem.
    finding: Finding,
    first_seen_ms: u64,
    last_seen_ms: u64,
    /// How long the problem had already lasted when it was first seen.
    initial_duration_ms: u64,
    /// The [`Finding::parts`] that have been present ever since the problem was first seen.
    persistent_parts: BTreeSet<String>,
    is_incident: Hysteresis<bool>,
}

impl Tracker {
    /// Records one snapshot's findings, and starts or ends incidents accordingly.
    pub(super) fn update(&mut self, now_ms: u64, findings: Vec<Finding>) {
        for finding in findings {
            let entry = self.problems.entry(finding.dedup_key.clone());
            let tracked = entry.or_insert_with(|| Tracked::new(&finding, now_ms));
            tracked.record_presence(finding, now_ms);
        }

        // A problem that is absent from this snapshot is kept only while it is still an incident.
        self.problems.retain(|_, tracked| {
            if tracked.last_seen_ms == now_ms {
                return true;
            }
            tracked.record_absence(now_ms);
            tracked.is_incident.value
        });
    }

    /// Immediately drops the problems that match `is_symptom`, and returns their kinds.
    pub(super) fn remove(&mut self, is_symptom: impl Fn(&Finding) -> bool) -> Vec<IncidentKind> {
        self.problems
            .extract_if(.., |_, tracked| is_symptom(&tracked.finding))
            .map(|(_, tracked)| tracked.finding.kind)
            .collect()
    }

    /// Returns the active incidents with their durations in milliseconds, worst first.
    pub(super) fn incidents(&self, now_ms: u64) -> Vec<(&Finding, u64)> {
        let mut incidents: Vec<_> = self
            .problems
            .values()
            .filter(|tracked| tracked.is_incident.value)
            .map(|tracked| (&tracked.finding, tracked.duration_ms(now_ms)))
            .collect();
        incidents.sort_by_key(|(finding, _)| (finding.kind.severity(), finding.kind));
        incidents
    }
}

impl Tracked {
    fn new(finding: &Finding, now_ms: u64) -> Self {
        Self {
            finding: finding.clone(),
            first_seen_ms: now_ms,
            last_seen_ms: now_ms,
            initial_duration_ms: finding.duration_ms,
            persistent_parts: finding.parts.clone(),
            is_incident: Hysteresis::default(),
        }
    }

    fn duration_ms(&self, now_ms: u64) -> u64 {
        now_ms - self.first_seen_ms + self.initial_duration_ms
    }

    /// Notes that the problem is present at `now_ms`, and starts the incident if it has been present for long enough.
    fn record_presence(&mut self, finding: Finding, now_ms: u64) {
        // A series of different brief faults is not one lasting fault, so the delay starts again.
        self.persistent_parts
            .retain(|part| finding.parts.contains(part));
        let is_different_fault = self.persistent_parts.is_empty() && !finding.parts.is_empty();
        if is_different_fault && !self.is_incident.value {
            *self = Self::new(&finding, now_ms);
        }

        self.is_incident
            .update(now_ms, true, finding.kind.delay_ms());
        self.finding = finding;
        self.last_seen_ms = now_ms;
    }

    /// Notes that the problem is absent at `now_ms`, and ends the incident if it has been absent for long enough.
    fn record_absence(&mut self, now_ms: u64) {
        let end_ms = self.finding.kind.end_ms();

        // The problem may have ended right after it was last seen, so the timer starts then.
        self.is_incident.update(self.last_seen_ms, false, end_ms);
        self.is_incident.update(now_ms, false, end_ms);
    }
}
