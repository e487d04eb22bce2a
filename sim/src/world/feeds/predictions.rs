//! Checks that the cache hits a gateway predicts from KV events match the hits that the engines would really get.
//!
//! A *feed* is a worker's cache content as replicated from its KV events. A *lane* is one attention group in one memory
//! tier. `node` is a gateway's index.

use super::super::Checks;
use super::super::World;
use crate::caches::random_prompt;
use crate::check::invariants::{EngineStates, IndexedFeed};
use crate::workload::Source;

/// Number of prompts that a check looks up at each worker.
const PROMPTS: usize = 8;

impl World {
    /// Marks a gateway for the next periodic check, because it received state through anti-entropy repair.
    pub(in crate::world) fn mark_repaired(&mut self, node: usize) {
        if let Some(feeds) = &mut self.feeds {
            feeds.repaired.insert(node);
        }
    }

    /// Checks the gateways that joined or were repaired since the last call. If a repair omitted a worker's cache
    /// layout, later updates could mask the bug, so this check runs promptly.
    pub(in crate::world) fn check_repaired(&mut self) {
        let Some(feeds) = &mut self.feeds else { return };
        for node in std::mem::take(&mut feeds.repaired) {
            if self.options.checks == Checks::Full {
                self.check_predictions(node);
            }
        }
    }

    /// Looks up random prompts in a gateway's index, and checks that the result for each feed matches the engine's
    /// cache (invariants I7 and I8).
    pub(in crate::world) fn check_predictions(&mut self, node: usize) {
        let slot = &mut self.slots[node];
        let (Some(feeds), Some(node), Some(index)) = (&mut self.feeds, &slot.node, &mut slot.index)
        else {
            return;
        };

        // The random prompts only occur in the short test workload.
        let workload = self.plan.serving.as_ref().map(|serving| &serving.workload);
        if workload.is_some_and(|source| !matches!(source, Source::Short { .. })) {
            return;
        }

        let prompts = [(); PROMPTS].map(|()| random_prompt(&mut feeds.lookups));
        let processes = feeds.processes.iter();
        let engines =
            EngineStates::new(processes.map(|(worker, caches)| (worker.clone(), &caches[..])));

        let replica = node.replica();
        let mut hits = Vec::new();
        for (worker, feed) in replica.feeds() {
            let indexed = IndexedFeed {
                name: slot.name.as_str(),
                worker,
                feed: &feed.expand(replica.chains()),
            };
            match index.check_reuse(indexed, &engines, &prompts) {
                Ok(found) => hits.extend(found),
                Err(violation) => self.outcome.violations.push(violation),
            }
        }

        // Record whether the run exercised the harder cases.
        if hits
            .iter()
            .any(|hit| (1..hit.shared_tokens).contains(&hit.device_tokens))
        {
            self.increment_counter("hit-limited-by-lane");
        }
        if hits
            .iter()
            .any(|hit| hit.device_tokens > 0 && hit.host_tokens > 0)
        {
            self.increment_counter("hit-in-two-tiers");
        }
    }
}
