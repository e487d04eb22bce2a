//! [`RecoveryTimer`] measures how long the replicas need to get back in sync after a fault.
//!
//! A *disruption* lasts while any link is down or any gateway is out of sync. Its *recovery* is the final part, in which
//! all links work again. The mesh verdict cannot time either, because it is debounced.

use serde::{Deserialize, Serialize};

use crate::{Condition, GatewayView, LAG_MS_MAX};

/// Shorter disruptions, such as a late report, are ignored.
const DISRUPTION_MS_MIN: u64 = 2_000;
/// How long the mesh must stay in sync. A gateway that has just reconnected only counts as lagging after [`LAG_MS_MAX`],
/// and then has to report that.
const CONFIRMATION_MS: u64 = 3 * LAG_MS_MAX;

/// A completed recovery.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub struct RecoveryView {
    /// The time from the last snapshot that showed the fault to the first in which all gateways were in sync.
    pub duration_ms: u64,
    /// The length of the whole disruption, including the recovery.
    pub disrupted_ms: u64,
    /// How long ago the recovery ended.
    pub age_ms: u64,
}

/// Follows the disruptions. All times must come from a monotonic clock.
#[derive(Debug, Default)]
pub(super) struct RecoveryTimer {
    /// The gateway's own start is not a disruption.
    was_ever_in_sync: bool,
    current: Option<Disruption>,
    last: Option<Disruption>,
}

#[derive(Clone, Copy, Debug)]
struct Disruption {
    started_ms: u64,
    fault_seen_ms: u64,
    ended_ms: Option<u64>,
}

impl RecoveryTimer {
    pub(super) fn update(&mut self, now_ms: u64, rows: &[GatewayView]) {
        let mut members = rows.iter().filter(|row| !row.left);
        let has_fault = members.clone().any(|row| has_fault(row, rows));
        let is_in_sync = members.all(|row| row.health.condition == Condition::InSync);

        if is_in_sync && !has_fault {
            self.was_ever_in_sync |= !rows.is_empty();
            self.end_disruption(now_ms);
        } else if self.was_ever_in_sync {
            let disruption = self.current.get_or_insert(Disruption {
                started_ms: now_ms,
                fault_seen_ms: now_ms,
                ended_ms: None,
            });
            disruption.ended_ms = None;
            if has_fault {
                disruption.fault_seen_ms = now_ms;
            }
        }
    }

    fn end_disruption(&mut self, now_ms: u64) {
        let Some(disruption) = &mut self.current else {
            return;
        };

        let ended_ms = *disruption.ended_ms.get_or_insert(now_ms);
        if ended_ms - disruption.started_ms < DISRUPTION_MS_MIN {
            self.current = None;
        } else if now_ms - ended_ms >= CONFIRMATION_MS {
            self.last = self.current.take();
        }
    }

    /// Returns how long the current disruption has lasted.
    pub(super) fn disrupted_ms(&self, now_ms: u64) -> Option<u64> {
        let disruption = self.current?;
        let duration_ms = disruption.ended_ms.unwrap_or(now_ms) - disruption.started_ms;
        (duration_ms >= DISRUPTION_MS_MIN).then_some(duration_ms)
    }

    pub(super) fn last(&self, now_ms: u64) -> Option<RecoveryView> {
        let disruption = self.last?;
        let ended_ms = disruption.ended_ms?;
        Some(RecoveryView {
            duration_ms: ended_ms - disruption.fault_seen_ms,
            disrupted_ms: ended_ms - disruption.started_ms,
            age_ms: now_ms - ended_ms,
        })
    }
}

/// Returns whether a broken link keeps a gateway from catching up.
fn has_fault(row: &GatewayView, peers: &[GatewayView]) -> bool {
    let mut links = row.links.iter().zip(peers);
    links.any(|(link, peer)| !peer.left && link.is_some_and(|link| link.works == Some(false)))
}
