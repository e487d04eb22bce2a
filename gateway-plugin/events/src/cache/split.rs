//! The division of a batch into ops of bounded size. It depends on the changes only, so two gateways create the same
//! ops (P3).

use std::sync::Arc;

use covey_crdt::keyspace::Keyspace;
use covey_crdt::lane::LaneId;
use covey_crdt::limits::HASHES_PER_OP_MAX;
use covey_crdt::stored::{Added, ENTRY_HASHES, Removed, StoredLane};

use super::LaneChange;

/// Divides changes into the contents of one or more ops. Removals come last, because an added block can follow a
/// removed one.
pub(crate) fn split(
    changes: &[LaneChange],
    keyspace: Option<&Arc<Keyspace>>,
) -> Vec<Vec<StoredLane>> {
    let Some(keyspace) = keyspace else {
        return vec![Vec::new()];
    };
    let mut ops = Ops {
        keyspace,
        parts: vec![Vec::new()],
        room: HASHES_PER_OP_MAX,
    };
    let mut removals = Vec::new();
    for LaneChange {
        lane,
        added,
        removed,
    } in changes
    {
        for Added {
            after,
            hashes,
            skipped,
        } in added
        {
            let (mut after, mut skipped) = (*after, *skipped);
            for hashes in hashes.chunks(HASHES_PER_OP_MAX - ENTRY_HASHES) {
                let (count, last) = (hashes.len() as u32, after.extend(hashes));
                // Replicas keep hashes only up to a stored block. If a gap fills a whole op, its last block is stored
                // until the batch ends.
                if skipped >= count {
                    removals.push((*lane, Removed { last, blocks: 1 }));
                }
                let piece = Added {
                    after,
                    hashes: hashes.to_vec(),
                    skipped: skipped.min(count - 1),
                };
                ops.lane(*lane, ENTRY_HASHES + hashes.len())
                    .added
                    .push(piece);
                (after, skipped) = (last, skipped.saturating_sub(count));
            }
        }
        removals.extend(removed.iter().map(|removed| (*lane, *removed)));
    }
    for (lane, removed) in removals {
        ops.lane(lane, ENTRY_HASHES).removed.push(removed);
    }
    ops.parts
}

struct Ops<'a> {
    keyspace: &'a Arc<Keyspace>,
    parts: Vec<Vec<StoredLane>>,
    /// Number of hashes that fit into the last op.
    room: usize,
}

impl Ops<'_> {
    /// Returns the lane in the last op, after a new one was started if there is no room for `hashes` hashes.
    fn lane(&mut self, lane: LaneId, hashes: usize) -> &mut StoredLane {
        if self.room < hashes {
            self.parts.push(Vec::new());
            self.room = HASHES_PER_OP_MAX;
        }
        self.room -= hashes;
        let part = self.parts.last_mut().expect("there is at least one op");
        let nth = part
            .iter()
            .position(|of| of.lane == lane)
            .unwrap_or_else(|| {
                let (added, removed) = (Vec::new(), Vec::new());
                part.push(StoredLane {
                    keyspace: Arc::clone(self.keyspace),
                    lane,
                    added,
                    removed,
                });
                part.len() - 1
            });
        &mut part[nth]
    }
}
