//! [`WorkerReports`]: all reports about one worker. The gateways report by gateway, and the rows of a snapshot are by worker.
//!
//! Collecting reads each reported row once and copies none.

use std::collections::BTreeMap;

use covey_crdt::id::WorkerId;
use covey_mesh::summary::{Aged, FeedSeen, GatewayReport, Row as _, WorkerSeen};

/// All reports about one worker.
#[derive(Debug)]
pub(super) struct WorkerReports<'a> {
    pub(super) name: &'a str,
    pub(super) rank: u16,
    /// Its coverage in each replica, in the order of the gateways.
    pub(super) coverage: Vec<Option<Aged<&'a WorkerSeen>>>,
    /// Positions of the gateways that report its feed, with their reports.
    pub(super) feeds: Vec<(usize, Aged<&'a FeedSeen>)>,
}

/// Returns the reports about the `known` workers, then those about other workers. `reports` has the order of the
/// gateways.
pub(super) fn collect<'a>(
    known: impl Iterator<Item = &'a WorkerId>,
    reports: &[Option<&'a GatewayReport>],
) -> Vec<WorkerReports<'a>> {
    let mut table = Table {
        gateways: reports.len(),
        ..Table::default()
    };
    for id in known {
        table.entry((id.name(), id.rank()));
    }
    for (nth, report) in reports.iter().enumerate() {
        let Some(report) = *report else { continue };
        for row in report.workers.rows() {
            table.entry(row.value.worker()).coverage[nth] = Some(row);
        }
        for mut row in report.feeds.rows() {
            row.age_ms = row.age_ms.max(report.age_ms);
            let feeds = &mut table.entry(row.value.worker()).feeds;
            feeds.retain(|(gateway, _)| *gateway != nth);
            feeds.push((nth, row));
        }
    }
    table.workers
}

#[derive(Default)]
struct Table<'a> {
    gateways: usize,
    workers: Vec<WorkerReports<'a>>,
    positions: BTreeMap<(&'a str, u16), usize>,
    /// Position after that of the last entry.
    next: usize,
}

impl<'a> Table<'a> {
    fn entry(&mut self, (name, rank): (&'a str, u16)) -> &mut WorkerReports<'a> {
        // All gateways report their workers in the same order, so most rows need no search.
        let next = self.workers.get(self.next);
        let position = if next.is_some_and(|next| (next.name, next.rank) == (name, rank)) {
            self.next
        } else {
            let end = self.workers.len();
            *self.positions.entry((name, rank)).or_insert(end)
        };
        if position == self.workers.len() {
            self.workers.push(WorkerReports {
                name,
                rank,
                coverage: vec![None; self.gateways],
                feeds: Vec::new(),
            });
        }
        self.next = position + 1;
        &mut self.workers[position]
    }
}
