//! The arm `peer-syncer`: llm-d's pickers, which send each other their placements and loads at fixed intervals.
//!
//! The gateways have Covey's index and policy, but no connections. Every 20 ms, each one sends its new placements and changed loads to all others,
//! which add them to their own indexes. These have llm-d's capacity for each worker, not that of its cache, and no worker reports
//! evictions. It is assumed that adding a placement does not renew older ones.
//!
//! Not here: the network and the nodes (`mesh`).

use std::collections::BTreeMap;

use covey_crdt::id::WorkerId;
use covey_mesh::input::{Input, Load, Local};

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
}

impl MeshRouter {
    /// Adds a placement or a load to the next update of a gateway.
    pub(super) fn sync_later(
        &mut self,
        gateway: usize,
        placement: Option<&Local>,
        load: Option<(WorkerId, Load)>,
    ) {
        let Some(updates) = &mut self.updates else {
            return;
        };
        let update = &mut updates[gateway];
        let was_empty = update.placements.is_empty() && update.loads.is_empty();
        update.placements.extend(
            placement
                .filter(|local| matches!(local, Local::Place { .. }))
                .cloned(),
        );
        update.loads.extend(load);
        if was_empty && !(update.placements.is_empty() && update.loads.is_empty()) {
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
        }
    }
}
