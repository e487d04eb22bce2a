//! The arm `peer-syncer`: llm-d's pickers, which send each other their placements and loads at fixed intervals.
//!
//! The gateways have Covey's index and policy, but no connections. Every 20 ms, each one sends its new placements and changed loads to all others,
//! which add them to their own indexes. These have llm-d's capacity for each worker, not that of its cache, and no worker reports
//! evictions. It is assumed that adding a placement does not renew older ones. llm-d records a prompt when it selects the worker, so
//! updates also contain the pending prompts.
//!
//! Not here: the network and the nodes (`mesh`).

use std::collections::{BTreeMap, BTreeSet};

use covey_crdt::id::WorkerId;
use covey_mesh::input::{Input, Load, Local, PendingHashes};

use super::{Event, FRAME_DELAY_US, MeshRouter};

/// Interval of the updates in microseconds.
const EVERY_US: u64 = 20_000;
/// Capacity of the index for each worker: 31,250 blocks of 64 tokens.
pub(super) const CAPACITY_TOKENS: u64 = 31_250 * 64;

/// Data that a gateway has not sent yet.
#[derive(Debug, Default)]
pub(super) struct Update {
    placements: Vec<Local>,
    loads: BTreeMap<WorkerId, Load>,
    /// All pending prompts, if they have changed.
    pending: Option<BTreeMap<WorkerId, PendingHashes>>,
}

impl Update {
    fn is_empty(&self) -> bool {
        self.placements.is_empty() && self.loads.is_empty() && self.pending.is_none()
    }
}

impl MeshRouter {
    /// Adds a placement, a load or the pending prompts to the next update of a gateway.
    pub(super) fn sync_later(&mut self, gateway: usize, local: &Local) {
        let Some(updates) = &mut self.updates else {
            return;
        };
        let update = &mut updates[gateway];
        let was_empty = update.is_empty();
        if let Local::Place { .. } = local {
            update.placements.push(local.clone());
        } else if let Local::Load { worker, load } = local {
            update.loads.insert(worker.clone(), *load);
        } else if let Local::Pending(sets) = local {
            let sorted = sets.iter().map(|(worker, hashes)| {
                let set: BTreeSet<_> = hashes.iter().copied().collect();
                (worker.clone(), set.into_iter().collect())
            });
            update.pending = Some(sorted.collect());
        }
        if was_empty && !update.is_empty() {
            self.at(
                (self.now_us / EVERY_US + 1) * EVERY_US,
                Event::Sync { gateway },
            );
        }
    }

    /// Sends the update of a gateway.
    pub(super) fn sync(&mut self, gateway: usize) {
        let Some(updates) = &mut self.updates else {
            return;
        };
        let update = Box::new(std::mem::take(&mut updates[gateway]));
        self.at(
            self.now_us + 2 * FRAME_DELAY_US,
            Event::Synced {
                from: gateway,
                update,
            },
        );
    }

    /// Adds an update to the other gateways.
    pub(super) fn synced(&mut self, from: usize, update: &Update) {
        let replica_id = self.gateways[from].replica_id();
        for to in (0..self.gateways.len()).filter(|to| *to != from) {
            for placement in &update.placements {
                self.handle(to, Input::Local(placement.clone()));
            }
            for (worker, load) in &update.loads {
                self.gateways[to].set_load_of(replica_id, worker, *load);
            }
            if let Some(sets) = &update.pending {
                for worker in &self.workers {
                    let hashes = sets.get(worker).cloned().unwrap_or_default();
                    self.gateways[to].set_pending_of(replica_id, worker, hashes);
                }
            }
        }
    }
}
