//! Bounded views of a replica for operators: workers with their holders, and stored coverage.
//!
//! All views are pages of bounded size, so the owner of the replica can serve them between two inputs. A page of stored coverage reads
//! all blocks of its holders once.
//!
//! Not here: comparison of the pages of two replicas (the gateway's `admin`). Upholds I9.

use std::sync::Arc;

use super::names::holder_hash;
use super::placed::Placed;
use super::record::WorkerRecord;
use super::replica::Replica;
use super::stored::FeedState;
use super::worker::Worker;
use crate::digest::Digest;
use crate::hash::BlockHash;
use crate::id::WorkerId;
use crate::keyspace::Keyspace;
use crate::lane::LaneId;

/// A holder with placed coverage.
#[derive(Clone, Copy, Debug)]
pub struct HolderView<'a> {
    /// Hash of the name of the holder.
    pub id: u64,
    /// Its keyspace.
    pub keyspace: &'a Arc<Keyspace>,
    /// One of the worker's caches.
    pub lane: LaneId,
    /// Its coverage.
    pub placed: &'a Placed,
}

/// A page of the stored coverage of one holder.
#[derive(Clone, Debug)]
pub struct StoredPart<'a> {
    /// Keyspace and lane of the holder.
    pub holder: (&'a Arc<Keyspace>, LaneId),
    /// Hash of the name of the holder.
    pub id: u64,
    /// Digest of the whole set.
    pub digest: Digest,
    /// Number of blocks in the whole set.
    pub count: usize,
    /// Blocks of this page, ascending.
    pub blocks: Vec<BlockHash>,
}

fn views(worker: &Worker) -> impl Iterator<Item = HolderView<'_>> {
    worker
        .holders
        .iter()
        .map(|((keyspace, lane), holder)| HolderView {
            id: holder.hash,
            keyspace,
            lane: *lane,
            placed: &holder.placed,
        })
}

impl Replica {
    /// Returns the present workers after `after` in canonical order, each with its record and holders.
    pub fn workers_after(
        &self,
        after: Option<&WorkerId>,
    ) -> impl Iterator<Item = (&WorkerId, &WorkerRecord, Vec<HolderView<'_>>)> {
        let present = self
            .entries(after)
            .filter(|(_, worker)| !worker.record.incarnation.is_removed());
        present.map(|(id, worker)| (id, &worker.record, views(worker).collect()))
    }

    /// Returns at most `most` blocks of a feed in canonical order, starting after `after` (id of a holder and a block).
    #[must_use]
    pub fn stored_parts<'a>(
        &self,
        worker: &WorkerId,
        feed: &'a FeedState,
        after: Option<(u64, BlockHash)>,
        most: usize,
    ) -> Vec<StoredPart<'a>> {
        let (mut found, mut left, mut is_reached) = (Vec::new(), most, after.is_none());
        for (key, set) in feed.lanes() {
            let id = holder_hash(worker, key);
            let continues = after.filter(|(last, _)| *last == id);
            if !(is_reached || continues.is_some()) || left == 0 {
                continue;
            }
            let is_next = |block: &BlockHash| continues.is_none_or(|(_, last)| *block > last);
            let mut blocks: Vec<_> = set.blocks(self.chains()).filter(is_next).collect();
            if blocks.len() > left {
                blocks.select_nth_unstable(left);
                blocks.truncate(left);
            }
            blocks.sort_unstable();
            (left, is_reached) = (left - blocks.len(), true);
            let (digest, count) = (set.digest(), set.count());
            found.push(StoredPart {
                holder: (&key.0, key.1),
                id,
                digest,
                count,
                blocks,
            });
        }
        found
    }
}
