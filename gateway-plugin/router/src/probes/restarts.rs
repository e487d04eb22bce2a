//! [`RestartCounter`] detects the restarts of an engine that reports no start time.
//!
//! A restart is a token counter that has fallen between two consecutive scrapes of one gateway, with an outage in between.
//! Neither sign is enough alone, because a false restart would end a drain. Counters also fall behind a load balancer,
//! and different gateways' scrapes can arrive out of order.
//!
//! A *gap*, in which the worker is missing from this gateway's list, counts as an outage, because a new engine may get
//! the address meanwhile. The gap alone proves nothing, since service discovery also drops running engines.
//!
//! The restart count is the engine's [boot ID](counted_boot_id), and works like a Lamport clock. Each scrape is labelled
//! with the highest count that was known *before* it started (P8), and a restart adds one to the *previous* scrape's
//! label. All gateways that observe a restart therefore derive the same boot ID, even if the mesh already has it.

use std::sync::Arc;
use std::time::Duration;

use covey_crdt::id::Incarnation;
use covey_crdt::mutant;
use covey_mesh::input::{UNTRACKED, counted_boot_id, counted_restarts};
use covey_mesh::limits::UNLISTED_GRACE;

use crate::clock::Instant;
use crate::engine::Report;
use crate::workers::Worker;

/// After a longer gap, the mesh has removed the worker, or other gateways have been watching it. A restart that the old
/// counters revealed could then end a newer drain.
const GAP_MAX: Duration = UNLISTED_GRACE.saturating_mul(2);

/// One gateway's evidence about the restarts of one engine.
#[derive(Default)]
pub(super) struct RestartCounter {
    restarts: u64,
    /// The token counters in the previous scrape.
    counters: [u64; 2],
    /// Whether the engine has been unreachable since that scrape.
    was_unreachable: bool,
    gap_check: GapCheck,
}

/// The progress of the scrape that follows a gap. Every gateway that saw the gap sends one, because the worker's new
/// owners may have no counters to compare with.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum GapCheck {
    #[default]
    Done,
    Due,
    Requested,
}

impl RestartCounter {
    /// Creates the counter for an engine's `ranks`, starting from their metrics before a gap if they have just had one.
    pub(super) fn new(ranks: &[Arc<Worker>], now: Instant) -> Self {
        // The ranks' counters must not be added up, because each rank may report those of the whole engine.
        let before_gap = ranks
            .iter()
            .filter_map(|worker| worker.report_before_gap())
            .filter(|(_, unlisted_at)| now < *unlisted_at + GAP_MAX)
            .filter_map(|(report, _)| Some((counted_restarts(&report.boot_id)?, counters(&report))))
            .max();
        let Some((restarts, counters)) = before_gap else {
            return Self::default();
        };

        Self {
            restarts,
            counters,
            was_unreachable: true,
            gap_check: GapCheck::Due,
        }
    }

    /// Returns whether to request the scrape that follows a gap. Call this while the engine is up.
    pub(super) fn take_gap_check(&mut self) -> bool {
        let is_due = self.gap_check == GapCheck::Due;
        if is_due {
            self.gap_check = GapCheck::Requested;
        }
        is_due
    }

    /// Stops waiting for the scrape that follows a gap, because the metrics cannot be read.
    pub(super) const fn cancel_gap_check(&mut self) {
        self.gap_check = GapCheck::Done;
    }

    /// Returns the highest restart count in a worker's `incarnation` and in its last report, which may be a peer's.
    pub(super) fn known(worker: &Worker, incarnation: &Incarnation) -> u64 {
        let reported = worker
            .last_report()
            .and_then(|report| counted_restarts(&report.boot_id));
        let replicated = counted_restarts(incarnation.boot_id.as_str());
        reported.max(replicated).unwrap_or(0)
    }

    pub(super) const fn was_unreachable(&self) -> bool {
        self.was_unreachable
    }

    pub(super) fn record_unreachable(&mut self) {
        self.was_unreachable = true;
        if self.gap_check == GapCheck::Requested {
            self.gap_check = GapCheck::Due;
        }
    }

    /// Follows this gateway's view of the engine between scrapes.
    pub(super) fn watch(&mut self, is_failing: bool, is_owner: bool) {
        if is_failing {
            self.record_unreachable();
        } else if !is_owner && self.gap_check == GapCheck::Done {
            // The next scrape may be days away. A restart that it revealed would be old, and could end a new drain.
            self.counters = [0; 2];
        }
    }

    /// Records a scrape, and returns the engine's boot ID. `known` is [`Self::known`] from before the scrape.
    pub(super) fn identify(&mut self, report: &Report, known: u64) -> String {
        if report.boot_id != UNTRACKED {
            *self = Self::default();
            return report.boot_id.clone();
        }

        let counters = counters(report);
        let has_fallen = std::iter::zip(counters, self.counters).any(|(now, before)| now < before);
        let has_restarted =
            self.was_unreachable && (has_fallen || mutant::is_active("outage-is-restart"));

        *self = Self {
            restarts: self
                .restarts
                .saturating_add(has_restarted.into())
                .max(known),
            counters,
            was_unreachable: false,
            gap_check: GapCheck::Done,
        };
        counted_boot_id(self.restarts)
    }
}

/// Returns a report's token counters. A missing one is 0, because some engines create them at the first request.
const fn counters(report: &Report) -> [u64; 2] {
    [report.prompt_tokens, report.generated_tokens]
}
