//! Measures the mesh itself: its links, its propagation delay, its traffic and its last recovery.

mod counter_window;
mod link_memory;
mod recovery;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::GatewayView;
use counter_window::{Activity, CounterWindow};
use link_memory::LinkMemory;
use recovery::RecoveryTimer;
pub use recovery::RecoveryView;

/// Measurements across all gateways with a fresh report. Delays and rates cover the last 10 s.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub struct NetworkView {
    /// How many gateways have a fresh report. The snapshot's request results omit all others.
    pub reporting_gateways: u64,
    /// How many gateways should be running.
    pub expected_gateways: u64,
    /// The median age of an op when a peer applied it, or `None` if there were no ops. Capped at the last of
    /// [`propagation_bounds_ms`](crate::MeshSnapshot::propagation_bounds_ms).
    pub propagation_p50_ms: Option<f64>,
    /// The 99th percentile of that age.
    pub propagation_p99_ms: Option<f64>,
    /// The mean traffic that a gateway sends, without packet headers and retransmissions.
    pub sent_bytes_per_s: Option<u64>,
    /// The part of that traffic that repairs replicas.
    pub repair_bytes_per_s: Option<u64>,
    /// How long the current disruption has lasted, or `None` if there is none.
    pub disrupted_ms: Option<u64>,
    /// The last completed recovery that this gateway has observed.
    pub last_recovery: Option<RecoveryView>,
}

/// Keeps what the measurements need from earlier snapshots.
#[derive(Debug, Default)]
pub(crate) struct NetworkMeter {
    links: LinkMemory,
    /// Keyed by replica ID, because a gateway's counters restart with a new one.
    counters: BTreeMap<String, CounterWindow>,
    recovery: RecoveryTimer,
}

impl NetworkMeter {
    /// Marks which links in `rows` work, and fills in the link measurements that the latest reports omit.
    pub(crate) fn complete_links(
        &mut self,
        now_ms: u64,
        rows: &mut [GatewayView],
        has_fresh_report: &[bool],
    ) {
        self.links.update(now_ms, rows, has_fresh_report);
    }

    /// Adds the other measurements to `rows`, and returns the totals. The links must be complete, the health must be
    /// set, and `now_ms` must be monotonic.
    pub(crate) fn update(
        &mut self,
        now_ms: u64,
        rows: &mut [GatewayView],
        has_fresh_report: &[bool],
    ) -> NetworkView {
        self.recovery.update(now_ms, rows);

        let mut previous = std::mem::take(&mut self.counters);
        let mut total = Activity::default();
        let mut measured = 0;
        for (row, &is_fresh) in rows.iter_mut().zip(has_fresh_report) {
            // Keep a silent gateway's window, so that the ops that it catches up on are counted when it returns.
            let mut window = previous.remove(&row.replica_id).unwrap_or_default();
            if is_fresh && let Some(activity) = window.update(now_ms, row) {
                row.propagation_p99_ms = activity.delay_quantile_ms(0.99);
                row.sent_bytes_per_s = Some(activity.sent_bytes_per_s);
                total.add(&activity);
                measured += 1;
            }
            self.counters.insert(row.replica_id.clone(), window);
        }

        NetworkView {
            reporting_gateways: has_fresh_report
                .iter()
                .filter(|is_fresh| **is_fresh)
                .count() as u64,
            expected_gateways: rows.iter().filter(|row| !row.left).count() as u64,
            propagation_p50_ms: total.delay_quantile_ms(0.5),
            propagation_p99_ms: total.delay_quantile_ms(0.99),
            sent_bytes_per_s: total.sent_bytes_per_s.checked_div(measured),
            repair_bytes_per_s: total.repair_bytes_per_s.checked_div(measured),
            disrupted_ms: self.recovery.disrupted_ms(now_ms),
            last_recovery: self.recovery.last(now_ms),
        }
    }
}

#[cfg(test)]
mod tests;
