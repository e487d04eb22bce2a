//! [`Listings`]: which peers list a worker, and which can read its events.
//!
//! Nearly all gateways list the same workers, so each worker has one entry with a bit for each peer. Upholds I9: a peer
//! has at most [`WORKERS_MAX`] workers.

use std::collections::BTreeMap;

use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::limits::WORKERS_MAX;
use covey_crdt::table::Table;

use crate::limits::PEERS_MAX;

/// What a gateway reports about a worker, besides its load.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Listing {
    pub(crate) is_listed: bool,
    pub(crate) can_read_events: bool,
}

impl Listing {
    pub(crate) const fn can_own_feed(self) -> bool {
        self.is_listed && self.can_read_events
    }
}

/// The listings of one worker: two bits for each peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct ListingBits([u64; PEERS_MAX.div_ceil(32)]);

impl ListingBits {
    const fn get(&self, column: usize) -> Listing {
        let bits = self.0[column / 32] >> (column % 32 * 2);
        Listing {
            is_listed: bits & 1 != 0,
            can_read_events: bits & 2 != 0,
        }
    }

    fn set(&mut self, column: usize, listing: Listing) {
        let (word, shift) = (&mut self.0[column / 32], column % 32 * 2);
        let bits = u64::from(listing.is_listed) | u64::from(listing.can_read_events) << 1;
        *word = *word & !(3 << shift) | bits << shift;
    }
}

/// The place of a peer in each row, and the number of rows in which it has a bit.
#[derive(Clone, Copy, Debug)]
struct Column {
    nth: usize,
    workers: usize,
}

/// The listings of all linked peers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Listings {
    rows: Table<WorkerId, ListingBits>,
    columns: BTreeMap<ReplicaId, Column>,
}

impl Listings {
    /// Returns what a peer has reported about a worker.
    pub(crate) fn of(&self, worker: &WorkerId, peer: ReplicaId) -> Listing {
        let found = self.rows.get(worker).zip(self.columns.get(&peer));
        found.map_or_else(Listing::default, |(row, column)| row.get(column.nth))
    }

    /// Stores the reports of a linked peer.
    pub(crate) fn set(
        &mut self,
        peer: ReplicaId,
        reports: impl Iterator<Item = (WorkerId, Listing)>,
    ) {
        let nth = self.columns.get(&peer).map(|column| column.nth);
        let nth = nth.or_else(|| {
            let mut is_free = [true; PEERS_MAX];
            for column in self.columns.values() {
                is_free[column.nth] = false;
            }
            is_free.iter().position(|is_free| *is_free)
        });
        let column = self.columns.entry(peer).or_insert(Column {
            nth: nth.expect("links are bounded"),
            workers: 0,
        });
        for (worker, listing) in reports {
            let is_set = listing != Listing::default();
            let has_room = column.workers < WORKERS_MAX;
            if let Some(row) = self.rows.get_mut(&worker) {
                let was_set = row.get(column.nth) != Listing::default();
                if was_set || has_room {
                    row.set(column.nth, listing);
                    column.workers = column.workers + usize::from(is_set) - usize::from(was_set);
                }
                if *row == ListingBits::default() {
                    self.rows.remove(&worker);
                }
            } else if is_set && has_room {
                self.rows
                    .entry(worker)
                    .or_default()
                    .set(column.nth, listing);
                column.workers += 1;
            }
        }
    }

    /// Discards the reports of a peer.
    pub(crate) fn forget_peer(&mut self, peer: ReplicaId) {
        if let Some(column) = self.columns.remove(&peer) {
            self.rows.retain(|_, row| {
                row.set(column.nth, Listing::default());
                *row != ListingBits::default()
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
        let listed = |peer| [0, 1].map(|nth| listings.of(&worker(nth), ReplicaId(peer)).is_listed);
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
        assert_eq!(listings.of(&worker(WORKERS_MAX), peer), LISTED);
        listings.forget_peer(peer);
        assert_eq!(listings.rows.len(), 1);
    }
}
