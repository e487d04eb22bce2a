//! Record of the chain content that each peer has, so that content is sent once per link.
//!
//! Content counts as present only after the peer has confirmed its arrival (exchanges return the serial number of the
//! last content frame per traffic class). Before that, it counts as present only for frames of the same class, which
//! cannot overtake it.
//!
//! Content is forgotten when it loses its last holder, because peers keep it only for a short time.
//!
//! If the record is wrong, the peer requests the content.

use std::cmp::Ordering;
use std::collections::VecDeque;

use covey_crdt::change::{BlockRef, Change, RunId};
use covey_crdt::id::ReplicaId;
use covey_crdt::table::Table;
use smallvec::SmallVec;

use super::peer_set::PeerSet;
use crate::class::Class;

#[derive(Clone, Copy, Debug)]
struct LinkState {
    replica_id: ReplicaId,
    /// Serial number of the last content frame that has arrived at the peer, per class.
    confirmed: [u64; 3],
    /// Serial number of the last content frame received from the peer, per class.
    received: [u64; 3],
}

/// Peers that have a run of the chain store up to a depth, and all blocks before it.
#[derive(Clone, Copy, Debug)]
struct Part {
    depth: u32,
    peers: PeerSet,
    /// Class and serial number of the content frame, until all these peers have confirmed it.
    frame: Option<(Class, u64)>,
}

type Parts = SmallVec<[Part; 1]>;

fn insert(parts: &mut Parts, mut new: Part) {
    if new.frame.is_none() {
        // Each peer is in one confirmed part, so a run has few parts however often it grows.
        for old in parts.iter_mut().filter(|old| old.frame.is_none()) {
            match old.depth.cmp(&new.depth) {
                Ordering::Greater => new.peers -= old.peers,
                Ordering::Equal => new.peers |= std::mem::take(&mut old.peers),
                Ordering::Less => old.peers -= new.peers,
            }
        }
        parts.retain(|old| !old.peers.is_empty());
    }
    if !new.peers.is_empty() {
        parts.insert(parts.partition_point(|old| old.depth > new.depth), new);
    }
}

fn remove(parts: &mut Parts, peers: PeerSet) {
    parts.iter_mut().for_each(|part| part.peers -= peers);
    parts.retain(|part| !part.peers.is_empty());
}

/// Chain content of all peers.
#[derive(Clone, Debug, Default)]
pub(crate) struct ContentRecord {
    /// The links by their bits in a [`PeerSet`].
    links: Vec<Option<LinkState>>,
    bits: Table<ReplicaId, usize>,
    /// The parts of each run, deepest first.
    runs: Table<RunId, Parts>,
    /// Runs with frames in transit, oldest first.
    recent: VecDeque<(u64, RunId)>,
    serial: u64,
}

impl ContentRecord {
    /// Starts the record of a new link. The node limits their number.
    pub(crate) fn open(&mut self, replica_id: ReplicaId) {
        let link = Some(LinkState {
            replica_id,
            confirmed: [0; 3],
            received: [0; 3],
        });
        let free = self.links.iter().position(Option::is_none);
        self.bits
            .insert(replica_id, free.unwrap_or(self.links.len()));
        match free {
            Some(free) => self.links[free] = link,
            None => self.links.push(link),
        }
    }

    /// Discards the record of a link.
    pub(crate) fn close(&mut self, replica_id: ReplicaId) {
        if let Some(&bit) = self.bits.get(&replica_id) {
            self.retract_all(replica_id);
            self.bits.remove(&replica_id);
            self.links[bit] = None;
        }
    }

    fn link_mut(&mut self, peer: ReplicaId) -> Option<&mut LinkState> {
        self.links[*self.bits.get(&peer)?].as_mut()
    }

    /// Records that a peer has no content: some that was sent is missing there.
    pub(crate) fn retract_all(&mut self, replica_id: ReplicaId) {
        let bit = self.set_of(&[replica_id]);
        self.runs.retain(|_, parts| {
            remove(parts, bit);
            !parts.is_empty()
        });
    }

    /// Returns the set of these peers. Peers without a record are left out.
    pub(crate) fn set_of(&self, replica_ids: &[ReplicaId]) -> PeerSet {
        replica_ids
            .iter()
            .filter_map(|peer| self.bits.get(peer).copied())
            .collect()
    }

    /// Returns the peers in a set.
    pub(crate) fn peers(&self, set: PeerSet) -> impl Iterator<Item = ReplicaId> + '_ {
        let open = self
            .links
            .iter()
            .enumerate()
            .filter_map(|(bit, link)| Some((bit, link.as_ref()?.replica_id)));
        open.filter(move |(bit, _)| set.contains(*bit))
            .map(|(_, replica_id)| replica_id)
    }

    /// Returns depths of a run in descending order, each with peers that have the run up to it before the next frame of
    /// `class` arrives.
    pub(crate) fn parts(
        &self,
        run: RunId,
        class: Class,
    ) -> impl Iterator<Item = (u32, PeerSet)> + '_ {
        self.runs.get(&run).into_iter().flatten().map(move |part| {
            let is_ahead = part.frame.is_some_and(|(of, _)| of == class);
            (
                part.depth,
                if is_ahead {
                    part.peers
                } else {
                    self.confirmed(part)
                },
            )
        })
    }

    /// Returns the depth up to which all of `peers` have a run before the next frame of `class` arrives, or 0.
    pub(crate) fn depth(&self, run: RunId, class: Class, mut peers: PeerSet) -> u32 {
        for (depth, having) in self.parts(run, class) {
            peers -= having;
            if peers.is_empty() {
                return depth;
            }
        }
        0
    }

    fn confirmed(&self, part: &Part) -> PeerSet {
        let Some((class, serial)) = part.frame else {
            return part.peers;
        };
        let arrived = |bit: &usize| {
            part.peers.contains(*bit)
                && self.links[*bit].is_some_and(|link| link.confirmed[class as usize] >= serial)
        };
        (0..self.links.len()).filter(arrived).collect()
    }

    /// Returns the serial number for a new content frame.
    pub(crate) const fn next_serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    /// Records that the content frame `serial` contains a chunk that ends at `end`.
    pub(crate) fn sent(&mut self, end: BlockRef, class: Class, serial: u64, peers: PeerSet) {
        insert(
            self.runs.entry(end.run).or_default(),
            Part {
                depth: end.depth,
                peers,
                frame: Some((class, serial)),
            },
        );
        self.recent.push_back((serial, end.run));
    }

    /// Records that peers have a run up to `end`, because they sent it.
    pub(crate) fn received(&mut self, end: BlockRef, peers: PeerSet) {
        insert(
            self.runs.entry(end.run).or_default(),
            Part {
                depth: end.depth,
                peers,
                frame: None,
            },
        );
    }

    /// Records the arrival of a content frame, to be confirmed with the next exchange.
    pub(crate) fn received_frame(&mut self, from: ReplicaId, class: u8, serial: u64) {
        if let Some(link) = self.link_mut(from)
            && let Some(last) = link.received.get_mut(usize::from(class))
        {
            *last = serial.max(*last);
        }
    }

    /// Returns the serial numbers to confirm to a peer.
    pub(crate) fn to_confirm(&self, peer: ReplicaId) -> [u64; 3] {
        self.bits
            .get(&peer)
            .and_then(|bit| self.links[*bit])
            .map_or([0; 3], |link| link.received)
    }

    /// Takes a peer's confirmation.
    pub(crate) fn confirm(&mut self, peer: ReplicaId, serials: [u64; 3]) {
        if let Some(link) = self.link_mut(peer) {
            link.confirmed = serials;
        }
        // Entries are merged in the order in which they were sent, so that each is visited once.
        while let Some((serial, run)) = self.recent.front().copied() {
            if !self.merge_transit(serial, run) {
                break;
            }
            self.recent.pop_front();
        }
    }

    /// Merges the transit `serial` of a run if all its peers have confirmed it.
    fn merge_transit(&mut self, serial: u64, run: RunId) -> bool {
        let Some(parts) = self.runs.get(&run) else {
            return true;
        };
        let Some(nth) = parts
            .iter()
            .position(|part| part.frame.is_some_and(|(_, of)| of == serial))
        else {
            return true;
        };
        let is_complete = self.confirmed(&parts[nth]) == parts[nth].peers;
        if is_complete && let Some(parts) = self.runs.get_mut(&run) {
            let part = parts.remove(nth);
            insert(
                parts,
                Part {
                    frame: None,
                    ..part
                },
            );
        }
        is_complete
    }

    /// Records that a peer does not have a run: it requested a chain that contains it.
    pub(crate) fn retract(&mut self, peer: ReplicaId, run: RunId) {
        let bit = self.set_of(&[peer]);
        if let Some(parts) = self.runs.get_mut(&run) {
            remove(parts, bit);
        }
    }

    /// Follows the compaction of the chain store.
    pub(crate) fn follow(&mut self, change: &Change) {
        match change {
            Change::Unused { run, after } => {
                self.runs
                    .get_mut(run)
                    .into_iter()
                    .flatten()
                    .for_each(|part| part.depth = part.depth.min(*after));
            }
            Change::RunMerged { run, after } => {
                for part in self
                    .runs
                    .remove(run)
                    .into_iter()
                    .flatten()
                    .filter(|part| part.depth > after.depth)
                {
                    insert(self.runs.entry(after.run).or_default(), part);
                    self.recent
                        .extend(part.frame.map(|(_, serial)| (serial, after.run)));
                }
            }
            Change::RunFreed { run } => _ = self.runs.remove(run),
            Change::Run { .. }
            | Change::Holder { .. }
            | Change::HolderFreed { .. }
            | Change::Reach { .. }
            | Change::Ages { .. }
            | Change::Touched(_)
            | Change::Span { .. }
            | Change::Layout { .. }
            | Change::Feed { .. }
            | Change::Worker(_)
            | Change::WorkerFreed { .. } => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RUN: RunId = RunId(7);
    const END: BlockRef = BlockRef {
        run: RUN,
        depth: 10,
    };

    fn set(bits: u8) -> PeerSet {
        (0..8).filter(|bit| bits >> bit & 1 == 1).collect()
    }

    impl ContentRecord {
        fn holders(&self, run: RunId, class: Class) -> PeerSet {
            self.parts(run, class)
                .fold(set(0), |all, (_, peers)| all | peers)
        }
    }

    #[test]
    fn a_growing_run_has_one_part_per_peer_and_unused_blocks_are_forgotten() {
        let mut record = ContentRecord::default();
        (1..=100)
            .for_each(|depth| record.received(BlockRef { run: RUN, depth }, set(1 << (depth % 2))));
        assert_eq!(
            record.parts(RUN, Class::Push).collect::<Vec<_>>(),
            [(100, set(1)), (99, set(2))]
        );
        assert_eq!(
            [1, 3, 7].map(|peers| record.depth(RUN, Class::Push, set(peers))),
            [100, 99, 0]
        );
        record.follow(&Change::Unused {
            run: RUN,
            after: 40,
        });
        assert_eq!(record.depth(RUN, Class::Push, set(1)), 40);
    }

    /// Hazard: content in a slow repair frame counts as present, and a push that overtakes it cannot be applied.
    #[test]
    fn content_in_transit_counts_only_for_frames_that_cannot_overtake_it() {
        let mut record = ContentRecord::default();
        record.open(ReplicaId(1));
        record.open(ReplicaId(2));
        let both = record.set_of(&[ReplicaId(1), ReplicaId(2)]);
        let serial = record.next_serial();
        record.sent(END, Class::Repair, serial, both);
        assert_eq!(
            (
                record.holders(RUN, Class::Repair),
                record.holders(RUN, Class::Push)
            ),
            (both, set(0))
        );
        record.confirm(ReplicaId(1), [0, 0, serial]);
        assert_eq!(
            record.holders(RUN, Class::Push),
            record.set_of(&[ReplicaId(1)])
        );
        record.confirm(ReplicaId(2), [0, 0, serial]);
        assert_eq!(record.holders(RUN, Class::Push), both);
        assert!(record.recent.is_empty());
    }

    #[test]
    fn a_missing_chain_retracts_only_its_own_runs_and_a_closed_link_everything() {
        let mut record = ContentRecord::default();
        record.open(ReplicaId(1));
        record.received(END, set(1));
        record.received(
            BlockRef {
                run: RunId(8),
                ..END
            },
            set(1),
        );
        record.retract(ReplicaId(1), RUN);
        assert_eq!(
            (
                record.holders(RUN, Class::Push),
                record.holders(RunId(8), Class::Push)
            ),
            (set(0), set(1))
        );
        record.close(ReplicaId(1));
        record.open(ReplicaId(3));
        assert_eq!(record.holders(RunId(8), Class::Push), set(0));
    }

    #[test]
    fn confirmations_return_the_last_serial_of_each_class() {
        let mut record = ContentRecord::default();
        record.open(ReplicaId(1));
        record.received_frame(ReplicaId(1), 2, 9);
        record.received_frame(ReplicaId(1), 0, 4);
        record.received_frame(ReplicaId(1), 3, 4);
        assert_eq!(record.to_confirm(ReplicaId(1)), [4, 0, 9]);
    }
}
