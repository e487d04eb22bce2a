//! [`RestartCounter`] detects the restarts of an engine that reports no start time.
//!
//! A restart is a token counter that has fallen between two consecutive scrapes of one gateway, with an outage in between.
//! Neither sign is enough alone, because a false restart would end a drain. Counters also fall behind a load balancer,
//! and different gateways' scrapes can arrive out of order.
//!
//! The restart count is the engine's [boot ID](counted_boot_id), and works like a Lamport clock. Each scrape is labelled
//! with the highest count that was known *before* it started (P8), and a restart adds one to the *previous* scrape's
//! label. All gateways that observe a restart therefore derive the same boot ID, even if the mesh already has it.

use covey_crdt::id::Incarnation;
use covey_crdt::mutant;
use covey_mesh::input::{UNTRACKED, counted_boot_id, counted_restarts};

use crate::engine::Report;
use crate::workers::Worker;

/// One gateway's evidence about the restarts of one engine.
#[derive(Default)]
pub(super) struct RestartCounter {
    restarts: u64,
    /// The token counters in the previous scrape.
    counters: [u64; 2],
    /// Whether the engine has been unreachable since that scrape.
    was_unreachable: bool,
}

impl RestartCounter {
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

    pub(super) const fn record_unreachable(&mut self) {
        self.was_unreachable = true;
    }

    /// Follows this gateway's view of the engine between scrapes.
    pub(super) const fn watch(&mut self, is_failing: bool, is_owner: bool) {
        if is_failing {
            self.record_unreachable();
        } else if !is_owner {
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

        // A missing counter is 0, because some engines create their counters at the first request.
        let counters = [report.prompt_tokens, report.generated_tokens];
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
        };
        counted_boot_id(self.restarts)
    }
}
