//! [`Tracker`]: turns the findings of successive snapshots into incidents, with hysteresis.
//!
//! A finding becomes an incident after the delay of its kind, and the incident ends [`END_MS`] after the last finding.

use std::collections::BTreeMap;

use super::findings::Finding;

/// Milliseconds for which a problem must be absent before its incident ends.
const END_MS: u64 = 3_000;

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
    is_incident: bool,
}

impl Tracker {
    /// Records the findings of a snapshot.
    pub(super) fn update(&mut self, now_ms: u64, findings: Vec<Finding>) {
        for finding in findings {
            let known = self.0.remove(&finding.key);
            let (first_ms, earlier_ms, was_incident) = known
                .map_or((now_ms, finding.for_ms, false), |known| {
                    (known.first_ms, known.earlier_ms, known.is_incident)
                });
            let tracked = Tracked {
                is_incident: was_incident || now_ms - first_ms >= finding.kind.delay_ms(),
                finding,
                first_ms,
                last_ms: now_ms,
                earlier_ms,
            };
            self.0.insert(tracked.finding.key.clone(), tracked);
        }
        self.0.retain(|_, tracked| {
            tracked.last_ms == now_ms || (tracked.is_incident && now_ms - tracked.last_ms < END_MS)
        });
    }

    /// Ends the incidents that a present finding explains, without waiting.
    pub(super) fn remove(&mut self, is_explained: impl Fn(&Finding) -> bool) {
        self.0.retain(|_, tracked| !is_explained(&tracked.finding));
    }

    /// Returns the incidents with their durations in milliseconds, the worst first.
    pub(super) fn incidents(&self, now_ms: u64) -> Vec<(&Finding, u64)> {
        let raised = self.0.values().filter(|tracked| tracked.is_incident);
        let mut incidents: Vec<_> = raised
            .map(|it| (&it.finding, now_ms - it.first_ms + it.earlier_ms))
            .collect();
        incidents.sort_by_key(|(finding, _)| finding.kind);
        incidents
    }
}
