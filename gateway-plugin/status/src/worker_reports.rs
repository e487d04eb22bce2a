//! Regroups the gateways' reports by worker, in one pass and without copying any rows.
//!
//! For each worker, a gateway may report *coverage* (what its replica says the worker has cached) and a *feed* (the
//! state of its subscription to the worker's KV events). A worker is identified by a name and a data-parallel rank.

use std::collections::BTreeMap;

use covey_crdt::id::WorkerId;
use covey_mesh::summary::{Aged, FeedSummary, GatewayReport, Row as _, WorkerSummary};

/// What all gateways report about one worker.
#[derive(Debug)]
pub(super) struct WorkerReports<'a> {
    pub(super) name: &'a str,
    pub(super) rank: u16,
    /// The worker's coverage in each replica, indexed by gateway.
    pub(super) coverage: Vec<Option<Aged<&'a WorkerSummary>>>,
    /// Pairs of a gateway index and that gateway's report on the worker's feed.
    pub(super) feeds: Vec<(usize, Aged<&'a FeedSummary>)>,
}

/// Returns one entry per worker: first the `known` workers, and then those that appear only in reports. `reports` is
/// indexed by gateway.
pub(super) fn collect<'a>(
    known: impl Iterator<Item = &'a WorkerId>,
    reports: &[Option<&'a GatewayReport>],
) -> Vec<WorkerReports<'a>> {
    let mut table = Table {
        gateway_count: reports.len(),
        ..Table::default()
    };
    for id in known {
        table.get_or_insert((id.name(), id.rank()));
    }

    for (gateway, report) in reports.iter().enumerate() {
        let Some(report) = *report else { continue };
        for row in report.workers.rows() {
            table.get_or_insert(row.value.worker()).coverage[gateway] = Some(row);
        }

        for mut row in report.feeds.rows() {
            // A row cannot be fresher than the gateway's latest report.
            row.age_ms = row.age_ms.max(report.age_ms);

            // If the gateway has several rows for this worker, keep the last one.
            let feeds = &mut table.get_or_insert(row.value.worker()).feeds;
            feeds.retain(|(reporter, _)| *reporter != gateway);
            feeds.push((gateway, row));
        }
    }
    table.workers
}

/// An insertion-ordered map of workers, optimized for sequential access.
#[derive(Default)]
struct Table<'a> {
    gateway_count: usize,
    workers: Vec<WorkerReports<'a>>,
    /// Maps a worker's name and rank to its index in `workers`.
    indices: BTreeMap<(&'a str, u16), usize>,
    /// The index after the most recently accessed entry.
    cursor: usize,
}

impl<'a> Table<'a> {
    /// Returns a worker's entry, appending an empty one if the worker is new.
    fn get_or_insert(&mut self, (name, rank): (&'a str, u16)) -> &mut WorkerReports<'a> {
        // All gateways list their workers in the same order, so the cursor usually saves the map lookup.
        let index = match self.workers.get(self.cursor) {
            Some(next) if next.name == name && next.rank == rank => self.cursor,
            _ => *self
                .indices
                .entry((name, rank))
                .or_insert(self.workers.len()),
        };

        if index == self.workers.len() {
            self.workers.push(WorkerReports {
                name,
                rank,
                coverage: vec![None; self.gateway_count],
                feeds: Vec::new(),
            });
        }
        debug_assert_eq!(self.workers.len(), self.indices.len());

        self.cursor = index + 1;
        &mut self.workers[index]
    }
}
