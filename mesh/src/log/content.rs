//! [`ContentRecord`]: tracks which block hashes each peer already has, so that they are sent only once per link.
//!
//! A prompt is a *chain* of block hashes, and these hashes are the chain's *content*. The replica's chain store is a
//! prefix tree whose nodes are *runs* of consecutive blocks. A block's *depth* is its distance from the root. For each
//! run, the record stores the depth up to which each peer has it.
//!
//! Every frame with content has a serial number, which the peer acknowledges per traffic class. Until then, only later
//! frames of the same class can rely on that content, because frames of other classes might overtake it.
//!
//! Content is forgotten once no worker caches it, because peers free it soon afterwards. The record is only an
//! optimization: if it is wrong, the peer requests what it lacks.

use std::cmp::Ordering;
use std::collections::VecDeque;

use covey_crdt::change::{BlockRef, Change, RunId};
use covey_crdt::id::ReplicaId;
use covey_crdt::table::Table;
use smallvec::SmallVec;

use super::peer_set::PeerSet;
use crate::class::Class;

/// The acknowledgement state of one link. Both arrays are indexed by traffic class.
#[derive(Clone, Copy, Debug)]
struct LinkState {
    replica_id: ReplicaId,
    /// The last serial number that the peer acknowledged.
    acked: [u64; 3],
    /// The last serial number received from the peer.
    received: [u64; 3],
}

/// Identifies a frame that carried content.
#[derive(Clone, Copy, Debug)]
struct FrameId {
    class: Class,
    serial: u64,
}

/// Records that `peers` have a run up to `depth`, along with all the blocks that lead to it.
#[derive(Clone, Copy, Debug)]
struct KnownPrefix {
    depth: u32,
    peers: PeerSet,
    /// The frame that carries the content, until all of `peers` have acknowledged it.
    in_flight: Option<FrameId>,
}

/// The known prefixes of one run, deepest first.
type KnownPrefixes = SmallVec<[KnownPrefix; 1]>;

/// Inserts a prefix into a run's list, keeping the list sorted.
fn insert_prefix(prefixes: &mut KnownPrefixes, mut new: KnownPrefix) {
    // Keep each peer only in its deepest acknowledged prefix, so that the list stays short as the run grows.
    if new.in_flight.is_none() {
        for old in prefixes.iter_mut().filter(|old| old.in_flight.is_none()) {
            match old.depth.cmp(&new.depth) {
                Ordering::Greater => new.peers -= old.peers,
                Ordering::Equal => new.peers |= std::mem::take(&mut old.peers),
                Ordering::Less => old.peers -= new.peers,
            }
        }
        prefixes.retain(|old| !old.peers.is_empty());
    }

    if !new.peers.is_empty() {
        let index = prefixes.partition_point(|old| old.depth > new.depth);
        prefixes.insert(index, new);
    }
}

fn remove_peers(prefixes: &mut KnownPrefixes, peers: PeerSet) {
    for prefix in prefixes.iter_mut() {
        prefix.peers -= peers;
    }
    prefixes.retain(|prefix| !prefix.peers.is_empty());
}

/// The chain content that each peer is believed to have.
#[derive(Clone, Debug, Default)]
pub(crate) struct ContentRecord {
    /// The links, indexed by their bit in a [`PeerSet`]. `None` marks a free bit.
    links: Vec<Option<LinkState>>,
    bit_by_peer: Table<ReplicaId, usize>,
    runs: Table<RunId, KnownPrefixes>,
    /// The serial number and run of each prefix that awaits acknowledgement, oldest first.
    unacked: VecDeque<(u64, RunId)>,
    last_serial: u64,
}

impl ContentRecord {
    /// Starts tracking a peer, and assigns it the lowest free bit. The node's peer limit ensures that there is one.
    pub(crate) fn add_peer(&mut self, replica_id: ReplicaId) {
        let link = Some(LinkState {
            replica_id,
            acked: [0; 3],
            received: [0; 3],
        });

        if let Some(free_bit) = self.links.iter().position(Option::is_none) {
            self.bit_by_peer.insert(replica_id, free_bit);
            self.links[free_bit] = link;
        } else {
            self.bit_by_peer.insert(replica_id, self.links.len());
            self.links.push(link);
        }
    }

    /// Stops tracking a peer and frees its bit.
    pub(crate) fn remove_peer(&mut self, peer: ReplicaId) {
        if let Some(&bit) = self.bit_by_peer.get(&peer) {
            self.invalidate_all(peer);
            self.bit_by_peer.remove(&peer);
            self.links[bit] = None;
        }
    }

    fn link_mut(&mut self, peer: ReplicaId) -> Option<&mut LinkState> {
        self.links[*self.bit_by_peer.get(&peer)?].as_mut()
    }

    /// Forgets everything that a peer was believed to have, so that it is sent again when needed.
    pub(crate) fn invalidate_all(&mut self, peer: ReplicaId) {
        let peer_set = self.peer_set(&[peer]);
        self.runs.retain(|_, prefixes| {
            remove_peers(prefixes, peer_set);
            !prefixes.is_empty()
        });
    }

    /// Forgets that a peer has `run`, so that it is sent again when needed.
    pub(crate) fn invalidate(&mut self, peer: ReplicaId, run: RunId) {
        let peer_set = self.peer_set(&[peer]);
        if let Some(prefixes) = self.runs.get_mut(&run) {
            remove_peers(prefixes, peer_set);
        }
    }

    /// Converts replica IDs to a bitset, skipping peers that are not tracked.
    pub(crate) fn peer_set(&self, peers: &[ReplicaId]) -> PeerSet {
        peers
            .iter()
            .filter_map(|peer| self.bit_by_peer.get(peer).copied())
            .collect()
    }

    /// Converts a bitset back to replica IDs.
    pub(crate) fn peers(&self, set: PeerSet) -> impl Iterator<Item = ReplicaId> + '_ {
        self.links
            .iter()
            .enumerate()
            .filter_map(move |(bit, link)| {
                let link = link.as_ref()?;
                set.contains(bit).then_some(link.replica_id)
            })
    }

    /// Returns the known depths of a run, deepest first. Each comes with the peers that will have the run up to that
    /// depth by the time the next frame of `class` arrives.
    pub(crate) fn known_depths(
        &self,
        run: RunId,
        class: Class,
    ) -> impl Iterator<Item = (u32, PeerSet)> + '_ {
        let prefixes = self.runs.get(&run).into_iter().flatten();

        prefixes.map(move |prefix| {
            // Frames of the same class arrive in order, so there is no need to wait for an acknowledgement.
            let arrives_first = prefix.in_flight.is_some_and(|frame| frame.class == class);
            let peers = if arrives_first {
                prefix.peers
            } else {
                self.acked_peers(prefix)
            };
            (prefix.depth, peers)
        })
    }

    /// Returns the depth up to which all of `peers` will have a run by the time the next frame of `class` arrives, or 0
    /// if one of them lacks it.
    pub(crate) fn common_depth(&self, run: RunId, class: Class, peers: PeerSet) -> u32 {
        let mut remaining = peers;
        for (depth, peers_at_depth) in self.known_depths(run, class) {
            remaining -= peers_at_depth;
            if remaining.is_empty() {
                return depth;
            }
        }
        0
    }

    /// Returns the peers that are known to have received a prefix.
    fn acked_peers(&self, prefix: &KnownPrefix) -> PeerSet {
        let Some(FrameId { class, serial }) = prefix.in_flight else {
            return prefix.peers;
        };

        (0..self.links.len())
            .filter(|&bit| prefix.peers.contains(bit))
            .filter(|&bit| self.links[bit].is_some_and(|link| link.acked[class as usize] >= serial))
            .collect()
    }

    /// Allocates the serial number for a new content frame.
    pub(crate) const fn next_serial(&mut self) -> u64 {
        self.last_serial += 1;
        self.last_serial
    }

    /// Records that `peers` were sent the content up to `end` in frame `serial`.
    pub(crate) fn record_sent(&mut self, end: BlockRef, class: Class, serial: u64, peers: PeerSet) {
        debug_assert!(serial <= self.last_serial);

        let prefix = KnownPrefix {
            depth: end.depth,
            peers,
            in_flight: Some(FrameId { class, serial }),
        };
        insert_prefix(self.runs.entry(end.run).or_default(), prefix);
        self.unacked.push_back((serial, end.run));
    }

    /// Records that `peers` have the content up to `end`, because they sent it to us.
    pub(crate) fn record_received(&mut self, end: BlockRef, peers: PeerSet) {
        let prefix = KnownPrefix {
            depth: end.depth,
            peers,
            in_flight: None,
        };
        insert_prefix(self.runs.entry(end.run).or_default(), prefix);
    }

    /// Records the arrival of a content frame, so that the next exchange acknowledges it.
    pub(crate) fn queue_ack(&mut self, from: ReplicaId, class: u8, serial: u64) {
        if let Some(link) = self.link_mut(from)
            && let Some(latest) = link.received.get_mut(usize::from(class))
        {
            *latest = serial.max(*latest);
        }
    }

    /// Returns the serial numbers to acknowledge to a peer, one per traffic class.
    pub(crate) fn acks_for(&self, peer: ReplicaId) -> [u64; 3] {
        self.bit_by_peer
            .get(&peer)
            .and_then(|bit| self.links[*bit])
            .map_or([0; 3], |link| link.received)
    }

    /// Handles a peer's acknowledgements, one per traffic class.
    pub(crate) fn on_acks(&mut self, peer: ReplicaId, serials: [u64; 3]) {
        if let Some(link) = self.link_mut(peer) {
            link.acked = serials;
        }

        // Stop at the first prefix that is still in flight, to avoid scanning the whole queue on every acknowledgement.
        while let Some(&(serial, run)) = self.unacked.front()
            && self.try_mark_delivered(serial, run)
        {
            self.unacked.pop_front();
        }
    }

    /// Marks the prefix of `run` that was sent in frame `serial` as delivered, if all its recipients have acknowledged
    /// it.
    ///
    /// Returns `false` if the prefix is still in flight, and `true` if it was delivered or is no longer tracked.
    fn try_mark_delivered(&mut self, serial: u64, run: RunId) -> bool {
        let Some(prefixes) = self.runs.get(&run) else {
            return true;
        };
        let Some(index) = prefixes
            .iter()
            .position(|prefix| prefix.in_flight.is_some_and(|frame| frame.serial == serial))
        else {
            return true;
        };
        if self.acked_peers(&prefixes[index]) != prefixes[index].peers {
            return false;
        }

        // Reinsert the prefix to merge it with the other delivered ones.
        if let Some(prefixes) = self.runs.get_mut(&run) {
            let mut prefix = prefixes.remove(index);
            prefix.in_flight = None;
            insert_prefix(prefixes, prefix);
        }
        true
    }

    /// Keeps the record consistent with the chain store as runs fall out of use, are merged, or are freed.
    pub(crate) fn on_replica_change(&mut self, change: &Change) {
        match change {
            // No worker caches the blocks beyond depth `after`, so peers will soon free them.
            Change::Unused { run, after } => {
                for prefix in self.runs.get_mut(run).into_iter().flatten() {
                    prefix.depth = prefix.depth.min(*after);
                }
            }
            Change::RunMerged { run, after } => self.move_to_parent(*run, *after),
            Change::RunFreed { run } => {
                self.runs.remove(run);
            }

            Change::Run { .. }
            | Change::Holder { .. }
            | Change::HolderFreed { .. }
            | Change::CoveredPrefix { .. }
            | Change::Ages { .. }
            | Change::Touched(_)
            | Change::Expired { .. }
            | Change::Span { .. }
            | Change::Layout { .. }
            | Change::Feed { .. }
            | Change::Worker(_)
            | Change::WorkerFreed { .. } => {}
        }
    }

    /// Moves a run's prefixes to its parent, after the chain store appended the run's blocks at `parent_end`.
    fn move_to_parent(&mut self, run: RunId, parent_end: BlockRef) {
        let Some(prefixes) = self.runs.remove(&run) else {
            return;
        };

        for prefix in prefixes {
            if prefix.depth <= parent_end.depth {
                continue;
            }
            insert_prefix(self.runs.entry(parent_end.run).or_default(), prefix);
            if let Some(frame) = prefix.in_flight {
                self.unacked.push_back((frame.serial, parent_end.run));
            }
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
            self.known_depths(run, class)
                .fold(set(0), |all, (_, peers)| all | peers)
        }
    }

    #[test]
    fn a_growing_run_has_one_part_per_peer_and_unused_blocks_are_forgotten() {
        let mut record = ContentRecord::default();
        (1..=100).for_each(|depth| {
            record.record_received(BlockRef { run: RUN, depth }, set(1 << (depth % 2)))
        });
        assert_eq!(
            record.known_depths(RUN, Class::Push).collect::<Vec<_>>(),
            [(100, set(1)), (99, set(2))]
        );
        assert_eq!(
            [1, 3, 7].map(|peers| record.common_depth(RUN, Class::Push, set(peers))),
            [100, 99, 0]
        );
        record.on_replica_change(&Change::Unused {
            run: RUN,
            after: 40,
        });
        assert_eq!(record.common_depth(RUN, Class::Push, set(1)), 40);
    }

    /// Hazard: content in a slow repair frame counts as present, and a push that overtakes it cannot be applied.
    #[test]
    fn content_in_transit_counts_only_for_frames_that_cannot_overtake_it() {
        let mut record = ContentRecord::default();
        record.add_peer(ReplicaId(1));
        record.add_peer(ReplicaId(2));
        let both = record.peer_set(&[ReplicaId(1), ReplicaId(2)]);
        let serial = record.next_serial();
        record.record_sent(END, Class::Repair, serial, both);
        assert_eq!(
            (
                record.holders(RUN, Class::Repair),
                record.holders(RUN, Class::Push)
            ),
            (both, set(0))
        );
        record.on_acks(ReplicaId(1), [0, 0, serial]);
        assert_eq!(
            record.holders(RUN, Class::Push),
            record.peer_set(&[ReplicaId(1)])
        );
        record.on_acks(ReplicaId(2), [0, 0, serial]);
        assert_eq!(record.holders(RUN, Class::Push), both);
        assert!(record.unacked.is_empty());
    }

    #[test]
    fn a_missing_chain_retracts_only_its_own_runs_and_a_closed_link_everything() {
        let mut record = ContentRecord::default();
        record.add_peer(ReplicaId(1));
        record.record_received(END, set(1));
        record.record_received(
            BlockRef {
                run: RunId(8),
                ..END
            },
            set(1),
        );
        record.invalidate(ReplicaId(1), RUN);
        assert_eq!(
            (
                record.holders(RUN, Class::Push),
                record.holders(RunId(8), Class::Push)
            ),
            (set(0), set(1))
        );
        record.remove_peer(ReplicaId(1));
        record.add_peer(ReplicaId(3));
        assert_eq!(record.holders(RunId(8), Class::Push), set(0));
    }

    #[test]
    fn confirmations_return_the_last_serial_of_each_class() {
        let mut record = ContentRecord::default();
        record.add_peer(ReplicaId(1));
        record.queue_ack(ReplicaId(1), 2, 9);
        record.queue_ack(ReplicaId(1), 0, 4);
        record.queue_ack(ReplicaId(1), 3, 4);
        assert_eq!(record.acks_for(ReplicaId(1)), [4, 0, 9]);
    }
}
