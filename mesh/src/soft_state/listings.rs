//! [`Listings`]: which peers have a worker in their worker list, which can read its KV events, and for which it is in
//! another zone.
//!
//! Nearly all gateways list the same workers, so the data is stored as a bit matrix with a row per worker and a column
//! per peer. To bound memory (I9), each peer can list at most [`WORKERS_MAX`] workers.

use std::collections::BTreeMap;

use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::limits::WORKERS_MAX;
use covey_crdt::table::Table;

use crate::limits::PEERS_MAX;

/// A gateway's relationship to a worker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Listing {
    pub(crate) is_listed: bool,
    pub(crate) can_read_events: bool,
    pub(crate) is_remote: bool,
}

impl Listing {
    /// Returns whether the gateway is a candidate for publishing the worker's KV events to the mesh.
    pub(crate) const fn can_own_feed(self) -> bool {
        self.is_listed && self.can_read_events
    }
}

const LISTED_BIT: u64 = 0b001;
const READS_EVENTS_BIT: u64 = 0b010;
const REMOTE_BIT: u64 = 0b100;
const BITS_PER_COLUMN: usize = 3;
const COLUMNS_PER_WORD: usize = u64::BITS as usize / BITS_PER_COLUMN;
/// [`LISTED_BIT`] in every column of a word. Each octal digit is one column.
const ALL_LISTED_BITS: u64 = 0o111_111_111_111_111_111_111;
const _: () = assert!(BITS_PER_COLUMN == 3);

/// One row of the matrix: every peer's listing for one worker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct ListingBits([u64; PEERS_MAX.div_ceil(COLUMNS_PER_WORD)]);

impl ListingBits {
    const fn get(&self, column: usize) -> Listing {
        let shift = column % COLUMNS_PER_WORD * BITS_PER_COLUMN;
        let bits = self.0[column / COLUMNS_PER_WORD] >> shift;
        Listing {
            is_listed: bits & LISTED_BIT != 0,
            can_read_events: bits & READS_EVENTS_BIT != 0,
            is_remote: bits & REMOTE_BIT != 0,
        }
    }

    fn set(&mut self, column: usize, listing: Listing) {
        let shift = column % COLUMNS_PER_WORD * BITS_PER_COLUMN;
        let word = &mut self.0[column / COLUMNS_PER_WORD];

        *word &= !((LISTED_BIT | READS_EVENTS_BIT | REMOTE_BIT) << shift);
        if listing.is_listed {
            *word |= LISTED_BIT << shift;
        }
        if listing.can_read_events {
            *word |= READS_EVENTS_BIT << shift;
        }
        if listing.is_remote {
            *word |= REMOTE_BIT << shift;
        }
    }

    fn is_listed(&self) -> bool {
        self.0.iter().any(|word| word & ALL_LISTED_BITS != 0)
    }

    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// A peer's column in the matrix.
#[derive(Clone, Copy, Debug)]
struct Column {
    index: usize,
    /// Number of rows in which this column has a bit set.
    workers: usize,
}

/// The listings of all linked peers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Listings {
    /// Rows are removed when their last bit is cleared.
    rows: Table<WorkerId, ListingBits>,
    columns: BTreeMap<ReplicaId, Column>,
}

impl Listings {
    /// Returns what `peer` last reported about `worker`.
    pub(crate) fn get(&self, worker: &WorkerId, peer: ReplicaId) -> Listing {
        match (self.rows.get(worker), self.columns.get(&peer)) {
            (Some(row), Some(column)) => row.get(column.index),
            _ => Listing::default(),
        }
    }

    /// Returns whether any peer lists a worker.
    pub(crate) fn is_listed(&self, worker: &WorkerId) -> bool {
        self.rows.get(worker).is_some_and(ListingBits::is_listed)
    }

    /// Stores listings from a linked peer. New workers are ignored once the peer has reached its limit.
    pub(crate) fn set(
        &mut self,
        peer: ReplicaId,
        reports: impl Iterator<Item = (WorkerId, Listing)>,
    ) {
        let index = match self.columns.get(&peer) {
            Some(column) => column.index,
            None => self.first_free_column(),
        };
        let column = self
            .columns
            .entry(peer)
            .or_insert(Column { index, workers: 0 });

        for (worker, listing) in reports {
            let is_set = listing != Listing::default();
            let is_below_limit = column.workers < WORKERS_MAX;

            if let Some(row) = self.rows.get_mut(&worker) {
                let was_set = row.get(index) != Listing::default();
                if was_set || is_below_limit {
                    row.set(index, listing);
                    column.workers = column.workers + usize::from(is_set) - usize::from(was_set);
                }
                if row.is_empty() {
                    self.rows.remove(&worker);
                }
            } else if is_set && is_below_limit {
                self.rows.entry(worker).or_default().set(index, listing);
                column.workers += 1;
            }
        }
        debug_assert!(column.workers <= WORKERS_MAX);
    }

    fn first_free_column(&self) -> usize {
        let mut is_free = [true; PEERS_MAX];
        for column in self.columns.values() {
            is_free[column.index] = false;
        }
        is_free
            .iter()
            .position(|is_free| *is_free)
            .expect("a free column should exist for every new link")
    }

    /// Clears a peer's column and frees it for reuse.
    pub(crate) fn forget_peer(&mut self, peer: ReplicaId) {
        if let Some(column) = self.columns.remove(&peer) {
            self.rows.retain(|_, row| {
                row.set(column.index, Listing::default());
                !row.is_empty()
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LISTED: Listing = Listing {
        is_listed: true,
        can_read_events: false,
        is_remote: false,
    };

    fn worker(rank: usize) -> WorkerId {
        WorkerId::new("w", rank as u16).expect("a name")
    }

    #[test]
    fn a_new_peer_does_not_inherit_the_listings_of_a_lost_one() {
        let mut listings = Listings::default();
        for nth in 0..PEERS_MAX {
            listings.set(
                ReplicaId(nth as u128),
                [(worker(nth % 2), LISTED)].into_iter(),
            );
        }
        listings.forget_peer(ReplicaId(40));
        listings.set(ReplicaId(999), [(worker(1), LISTED)].into_iter());
        let listed = |peer| [0, 1].map(|nth| listings.get(&worker(nth), ReplicaId(peer)).is_listed);
        assert_eq!(
            [40, 41, 42, 999].map(listed),
            [[false, false], [false, true], [true, false], [false, true]]
        );
    }

    #[test]
    fn a_peer_with_too_many_workers_takes_no_room_from_others() {
        let (mut listings, peer) = (Listings::default(), ReplicaId(1));
        listings.set(peer, (0..=WORKERS_MAX).map(|nth| (worker(nth), LISTED)));
        assert_eq!(listings.rows.len(), WORKERS_MAX);
        listings.set(ReplicaId(2), [(worker(WORKERS_MAX), LISTED)].into_iter());
        let replaced = [
            (worker(0), Listing::default()),
            (worker(WORKERS_MAX), LISTED),
        ];
        listings.set(peer, replaced.into_iter());
        assert_eq!(listings.get(&worker(WORKERS_MAX), peer), LISTED);
        listings.forget_peer(peer);
        assert_eq!(listings.rows.len(), 1);
    }
}
