//! Splits the changes from one batch of KV events into ops of bounded size.
//!
//! An op lists the block ranges that each *lane* (one of the worker's caches) adds and removes. Its size is measured in
//! hashes. The split depends only on the changes, so two gateways that read the same events produce the same ops (P3).

use std::sync::Arc;

use covey_crdt::keyspace::Keyspace;
use covey_crdt::lane::LaneId;
use covey_crdt::limits::HASHES_PER_OP_MAX;
use covey_crdt::stored::{Added, ENTRY_HASHES, Removed, StoredLane};

use super::LaneChange;

/// Splits `changes` into one or more ops, and returns the lanes for each op. Even an empty batch gets an op, because it
/// advances the position in the event stream.
///
/// All removals come after all additions, because an added block may be attached to a block that the batch removes.
pub(crate) fn split_into_ops(
    changes: &[LaneChange],
    keyspace: Option<&Arc<Keyspace>>,
) -> Vec<Vec<StoredLane>> {
    // The keyspace is unknown only if the engine has not stored any block yet.
    let Some(keyspace) = keyspace else {
        return vec![Vec::new()];
    };

    let mut builder = OpsBuilder {
        keyspace,
        ops: vec![Vec::new()],
        remaining_hashes: HASHES_PER_OP_MAX,
        removals: Vec::new(),
    };
    for change in changes {
        for added in &change.added {
            builder.push_addition(change.lane, added);
        }
        let removals = change.removed.iter().map(|removed| (change.lane, *removed));
        builder.removals.extend(removals);
    }
    builder.finish()
}

/// Packs additions and removals into ops, starting a new op whenever the current one is full.
struct OpsBuilder<'a> {
    keyspace: &'a Arc<Keyspace>,
    ops: Vec<Vec<StoredLane>>,
    /// How many more hashes fit in the last op.
    remaining_hashes: usize,
    /// Removals that are deferred until all additions have been packed.
    removals: Vec<(LaneId, Removed)>,
}

impl OpsBuilder<'_> {
    /// Packs one addition, cutting it into pieces if it is too large for a single op.
    ///
    /// An addition's first `skipped` hashes are not added to the lane. They only bridge the gap between a block that
    /// replicas know and the new blocks.
    fn push_addition(&mut self, lane: LaneId, added: &Added) {
        let mut after = added.after;
        let mut skipped = added.skipped;

        for hashes in added.hashes.chunks(HASHES_PER_OP_MAX - ENTRY_HASHES) {
            let count = hashes.len() as u32;
            let last = after.extend(hashes);

            // Replicas keep only the hashes that lead to a held block. If this piece lies entirely within the gap, add
            // its last block anyway, so that the next piece can attach to it, and remove it at the end of the batch.
            if skipped >= count {
                self.removals.push((lane, Removed { last, blocks: 1 }));
            }
            let piece = Added {
                after,
                hashes: hashes.to_vec(),
                skipped: skipped.min(count - 1),
            };
            self.reserve(lane, ENTRY_HASHES + hashes.len())
                .added
                .push(piece);

            after = last;
            skipped = skipped.saturating_sub(count);
        }
    }

    /// Packs the deferred removals, and returns the ops.
    fn finish(mut self) -> Vec<Vec<StoredLane>> {
        for (lane, removed) in std::mem::take(&mut self.removals) {
            self.reserve(lane, ENTRY_HASHES).removed.push(removed);
        }
        self.ops
    }

    /// Reserves space for `size` hashes, starting a new op if necessary. Returns that op's entry for `lane`.
    fn reserve(&mut self, lane: LaneId, size: usize) -> &mut StoredLane {
        debug_assert!(size <= HASHES_PER_OP_MAX);
        if self.remaining_hashes < size {
            self.ops.push(Vec::new());
            self.remaining_hashes = HASHES_PER_OP_MAX;
        }
        self.remaining_hashes -= size;

        let entries = self
            .ops
            .last_mut()
            .expect("there should be at least one op");
        match entries.iter().position(|entry| entry.lane == lane) {
            Some(index) => &mut entries[index],
            None => entries.push_mut(StoredLane {
                keyspace: Arc::clone(self.keyspace),
                lane,
                added: Vec::new(),
                removed: Vec::new(),
            }),
        }
    }
}
