//! The moments at which the predictions of gateways are compared with the hits of engines.

use super::super::World;
use super::super::outcome::Checks;
use crate::check::invariants::{EngineStates, IndexedFeed};
use crate::workload::Source;
use crate::world::caches::any_prompt;

/// Number of prompts that a check looks up at each worker.
const PROMPTS: usize = 8;

impl World {
    /// Records that a gateway has received state by repair. The next periodic check includes it.
    pub(in crate::world) fn mark_repaired(&mut self, node: usize) {
        if let Some(feeds) = &mut self.feeds {
            feeds.repaired.insert(node);
        }
    }

    /// Checks the gateways that have joined or were repaired since the last call, before further ops can hide a missing
    /// layout.
    pub(in crate::world) fn check_repaired(&mut self) {
        let Some(feeds) = &mut self.feeds else { return };
        for node in std::mem::take(&mut feeds.repaired) {
            if self.watch.checks == Checks::Full {
                self.check_predictions(node);
            }
        }
    }

    /// Checks I7 and I8 for all feeds of a gateway.
    pub(in crate::world) fn check_predictions(&mut self, node: usize) {
        let slot = &mut self.slots[node];
        let (Some(feeds), Some(node), Some(index)) = (&mut self.feeds, &slot.node, &mut slot.index)
        else {
            return;
        };
        // Other workloads do not contain the prompts that are looked up.
        let workload = self.plan.serving.as_ref().map(|serving| &serving.workload);
        if workload.is_some_and(|it| !matches!(it, Source::Short { .. })) {
            return;
        }
        let prompts = [(); PROMPTS].map(|()| any_prompt(&mut feeds.lookups));
        let processes = feeds.processes.iter();
        let engines = EngineStates::new(processes.map(|(worker, all)| (worker.clone(), &all[..])));
        let (replica, mut hits) = (node.replica(), Vec::new());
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
