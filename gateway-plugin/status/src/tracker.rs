//! [`Tracker`]: turns the findings of successive snapshots into incidents, with hysteresis.
//!
//! A finding becomes an incident after the delay of its kind, and the incident ends [`END_MS`] after the last finding.

use std::collections::BTreeMap;

use super::findings::Finding;
use super::hysteresis::Hysteresis;

/// Milliseconds for which a problem must be absent before its incident ends.
const END_MS: u64 = 3_000;
/// The same for problems whose evidence varies with the traffic.
const TRAFFIC_END_MS: u64 = 15_000;

/// The problems of the recent snapshots by their keys. Times are those of a clock that never goes back.
#[derive(Debug, Default)]
pub(super) struct Tracker(BTreeMap<String, Tracked>);

#[derive(Debug)]
struct Tracked {
    finding: Finding,
    /// Times of the first and of the last snapshot with the finding.
    first_ms: u64,
    last_ms: u64,
    /// Milliseconds for which the problem had lasted before the first of them.
    earlier_ms: u64,
    is_incident: Hysteresis<bool>,
}

impl Tracker {
    /// Records the findings of a snapshot.
    pub(super) fn update(&mut self, now_ms: u64, findings: Vec<Finding>) {
        for finding in findings {
            let tracked = self
                .0
                .entry(finding.key.clone())
                .or_insert_with(|| Tracked {
                    earlier_ms: finding.for_ms,
                    finding: finding.clone(),
                    first_ms: now_ms,
                    last_ms: now_ms,
                    is_incident: Hysteresis::default(),
                });
            tracked
                .is_incident
                .update(now_ms, true, finding.kind.delay_ms());
            (tracked.finding, tracked.last_ms) = (finding, now_ms);
        }
        self.0.retain(|_, tracked| {
            if tracked.last_ms == now_ms {
                return true;
            }
            // The problem can have ended right after its last finding.
            let end_ms = if tracked.finding.kind.is_of_traffic() {
                TRAFFIC_END_MS
            } else {
                END_MS
            };
            tracked.is_incident.update(tracked.last_ms, false, end_ms);
            tracked.is_incident.update(now_ms, false, end_ms);
            tracked.is_incident.value
        });
    }

    /// Ends the incidents that a present finding explains, without waiting.
    pub(super) fn remove(&mut self, is_explained: impl Fn(&Finding) -> bool) {
        self.0.retain(|_, tracked| !is_explained(&tracked.finding));
    }

    /// Returns the incidents with their durations in milliseconds, the worst first.
    pub(super) fn incidents(&self, now_ms: u64) -> Vec<(&Finding, u64)> {
        let raised = self.0.values().filter(|tracked| tracked.is_incident.value);
        let mut incidents: Vec<_> = raised
            .map(|it| (&it.finding, now_ms - it.first_ms + it.earlier_ms))
            .collect();
        incidents.sort_by_key(|(finding, _)| (finding.kind.severity(), finding.kind));
        incidents
    }
}
