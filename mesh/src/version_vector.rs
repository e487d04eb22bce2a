//! [`VersionVector`]: how far a replica has applied each op log.
//!
//! There are two kinds of log. A gateway's log is identified by its replica ID, and its position is a sequence number.
//! A *feed* is the log derived from a worker's KV events, and its position is a [`StoredKey`]. Positions never move
//! backwards (I4).
//!
//! Every gateway restart creates a replica ID, and IDs are ordered by start time. To stay bounded (I9), the vector
//! drops all IDs at or below a *watermark*. Gateways adopt each other's watermarks, so they all drop the same IDs
//! (P10).
//!
//! Each change is numbered with a local *version*, so that a peer can be sent only the entries that changed since its
//! last update. The vector's hash is the sum of its entries' hashes, and is maintained incrementally.

use covey_crdt::digest::Digest;
use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::limits::WORKERS_MAX;
use covey_crdt::mutant;
use covey_crdt::stored::{FeedState, StoredKey};
use covey_crdt::table::{SortedTable, Table};

use crate::limits::{REPLICA_IDS_MAX, SEQ_MAX};
use crate::wire::{FeedRow, RowReader, split_rows};

/// The encoded size of a replica ID and a sequence number.
const POSITION_ROW_BYTES: usize = 24;

/// A replica's position in every log.
#[derive(Clone, Debug, Default)]
pub struct VersionVector {
    /// How many ops were applied from each gateway log.
    replica_ids: SortedTable<ReplicaId, Entry<u64>>,
    feeds: SortedTable<WorkerId, Entry<FeedPosition>>,
    /// The latest change to each gateway log, in version order. Active logs are near the end, so moving one to the back
    /// shifts few elements.
    gateway_changes: Vec<GatewayChange>,
    /// Changes to feeds, in version order. Feed ops are frequent, so superseded changes are removed lazily.
    feed_changes: Vec<(u64, WorkerId)>,
    /// The feeds that this gateway subscribes to, each with the version of its latest change.
    subscribed_feeds: Table<WorkerId, u64>,
    /// Replica IDs at or below the watermark are neither stored nor compared.
    watermark: ReplicaId,
    version: u64,
    hash: Digest,
}

/// The vector's entry for one log.
#[derive(Clone, Copy, Debug)]
struct Entry<P> {
    position: P,
    /// The version at which this entry last changed.
    version: u64,
    /// This entry's contribution to the vector's hash.
    hash: Digest,
}

#[derive(Clone, Copy, Debug)]
struct GatewayChange {
    version: u64,
    replica_id: ReplicaId,
    seq: u64,
}

/// A feed's position, with a checksum of its state at that position.
#[derive(Clone, Debug)]
pub(crate) struct FeedPosition {
    pub(crate) key: StoredKey,
    /// The low 64 bits of the feed's digest.
    pub(crate) digest: u64,
}

impl VersionVector {
    /// Returns how many ops were applied from the log of `replica_id`.
    #[must_use]
    pub fn seq(&self, replica_id: ReplicaId) -> u64 {
        self.replica_ids
            .get(&replica_id)
            .map_or(0, |entry| entry.position)
    }

    /// Returns the position of each gateway log.
    pub fn replica_ids(&self) -> impl ExactSizeIterator<Item = (ReplicaId, u64)> + '_ {
        self.replica_ids
            .iter()
            .map(|(replica_id, entry)| (*replica_id, entry.position))
    }

    /// Returns the position of each feed.
    pub fn feeds(&self) -> impl ExactSizeIterator<Item = (&WorkerId, &StoredKey)> {
        self.feeds
            .iter()
            .map(|(worker, entry)| (worker, &entry.position.key))
    }

    pub(crate) fn feed(&self, worker: &WorkerId) -> Option<&FeedPosition> {
        self.feeds.get(worker).map(|entry| &entry.position)
    }

    /// Returns the watermark. Replica IDs at or below it are not tracked.
    #[must_use]
    pub const fn watermark(&self) -> ReplicaId {
        self.watermark
    }

    /// Returns a hash of all entries and the watermark. Equal vectors have equal hashes.
    #[must_use]
    pub const fn hash(&self) -> u64 {
        self.hash.0 as u64
    }

    /// Returns the version of the latest change.
    pub(crate) const fn version(&self) -> u64 {
        self.version
    }

    /// Returns whether the log of `replica_id` is still tracked and has not reached `seq`.
    pub(crate) fn is_behind(&self, replica_id: ReplicaId, seq: u64) -> bool {
        seq > self.seq(replica_id) && replica_id > self.watermark
    }

    /// Advances a gateway log to `seq`. Does nothing if the log is already that far, or is no longer tracked.
    pub(crate) fn advance(&mut self, replica_id: ReplicaId, seq: u64) {
        if replica_id <= self.watermark {
            return;
        }

        let version = self.version + 1;
        let entry = Entry {
            position: seq,
            version,
            hash: hash_position(replica_id, seq),
        };

        if let Some(current) = self.replica_ids.get_mut(&replica_id) {
            if current.position >= seq && !mutant::is_active("vector-jumps-back") {
                return;
            }
            let replaced = std::mem::replace(current, entry);
            self.retire_entry(&replaced);
        } else {
            self.replica_ids.insert(replica_id, entry);
        }

        self.version = version;
        self.hash.add(entry.hash);
        self.gateway_changes.push(GatewayChange {
            version,
            replica_id,
            seq,
        });
    }

    /// Raises the watermark, and returns the replica IDs that this removes.
    pub(crate) fn raise_watermark(&mut self, watermark: ReplicaId) -> Vec<ReplicaId> {
        if watermark <= self.watermark {
            return Vec::new();
        }

        self.hash.remove(hash_watermark(self.watermark));
        self.hash.add(hash_watermark(watermark));
        self.watermark = watermark;
        self.version += 1;

        let removed: Vec<ReplicaId> = self
            .replica_ids
            .range(..=watermark)
            .map(|(replica_id, _)| *replica_id)
            .collect();
        for replica_id in &removed {
            self.remove(*replica_id);
        }
        removed
    }

    /// Returns the oldest replica ID if the vector already holds `capacity` of them.
    pub(crate) fn oldest_if_full(&self, capacity: usize) -> Option<ReplicaId> {
        if self.replica_ids.keys().len() < capacity.min(REPLICA_IDS_MAX) {
            return None;
        }
        self.replica_ids.keys().next().copied()
    }

    /// Raises the watermark until at most `capacity` replica IDs remain, and returns the ones that were removed.
    pub(crate) fn prune(&mut self, capacity: usize) -> Vec<ReplicaId> {
        let len = self.replica_ids.keys().len();
        debug_assert_eq!(len, self.gateway_changes.len());

        let excess = len.saturating_sub(capacity.min(REPLICA_IDS_MAX));
        if excess == 0 {
            return Vec::new();
        }

        // A deliberate bug for mutation testing: evict by local recency, on which gateways can disagree.
        if mutant::is_active("vector-cut-locally") {
            let least_recent = self.gateway_changes[0].replica_id;
            self.remove(least_recent);
            return vec![least_recent];
        }

        let newest_to_remove = self
            .replica_ids
            .keys()
            .nth(excess - 1)
            .copied()
            .expect("the excess should not exceed the entry count");
        self.raise_watermark(newest_to_remove)
    }

    fn remove(&mut self, replica_id: ReplicaId) {
        if let Some(entry) = self.replica_ids.remove(&replica_id) {
            self.retire_entry(&entry);
        }
    }

    /// Takes a replaced or removed gateway entry out of the hash and the change list.
    fn retire_entry(&mut self, entry: &Entry<u64>) {
        self.hash.remove(entry.hash);

        let index = self
            .gateway_changes
            .binary_search_by_key(&entry.version, |change| change.version)
            .expect("every entry should be in the change list");
        self.gateway_changes.remove(index);
    }

    /// Updates a feed's entry to match its replicated state. `None` removes the entry, as happens when the worker's
    /// engine restarts.
    pub(crate) fn set_feed(&mut self, worker: &WorkerId, state: Option<&FeedState>) {
        let version = self.version + 1;
        let is_full = self.feeds.keys().len() >= WORKERS_MAX;
        let new_entry = state.map(|state| Entry {
            position: FeedPosition {
                key: state.key.clone(),
                digest: state.digest().0 as u64,
            },
            version,
            hash: state.key_digest(),
        });

        match (self.feeds.get_mut(worker), new_entry) {
            (Some(current), Some(entry)) if current.hash != entry.hash => {
                self.hash.remove(current.hash);
                self.hash.add(entry.hash);
                *current = entry;
            }
            (Some(current), None) => {
                self.hash.remove(current.hash);
                self.feeds.remove(worker);
            }
            (None, Some(entry)) if !is_full => {
                self.hash.add(entry.hash);
                self.feeds.insert(worker.clone(), entry);
            }
            // Either nothing changed, or there is no space for another feed.
            _ => return,
        }

        self.version = version;
        self.record_feed_change(worker);
    }

    /// Records that a feed changed at the current version, so that peers are sent its new position.
    fn record_feed_change(&mut self, worker: &WorkerId) {
        if let Some(version) = self.subscribed_feeds.get_mut(worker) {
            *version = self.version;
        }
        self.feed_changes.push((self.version, worker.clone()));

        // Compact the list once most of its changes are superseded.
        if self.feed_changes.len() > 2 * self.feeds.keys().len() {
            self.feed_changes.retain(|(version, worker)| {
                self.feeds
                    .get(worker)
                    .is_some_and(|entry| entry.version == *version)
            });
        }
    }

    /// Records whether this gateway subscribes to a feed.
    pub(crate) fn set_subscribed(&mut self, worker: &WorkerId, is_subscribed: bool) {
        if is_subscribed {
            let version = self.feeds.get(worker).map_or(0, |entry| entry.version);
            self.subscribed_feeds.insert(worker.clone(), version);
        } else {
            self.subscribed_feeds.remove(worker);
        }
    }

    /// Returns up to `limit` gateway log positions that changed after version `since`, and the version to resume from.
    pub(crate) fn replica_ids_since(
        &self,
        since: u64,
        limit: usize,
    ) -> (Vec<(ReplicaId, u64)>, u64) {
        let start = self
            .gateway_changes
            .partition_point(|change| change.version <= since);
        let mut changes = &self.gateway_changes[start..];

        let mut resume_from = self.version;
        if changes.len() > limit {
            changes = &changes[..limit];
            resume_from = changes.last().map_or(since, |change| change.version);
        }

        let positions = changes.iter().map(|change| (change.replica_id, change.seq));
        (positions.collect(), resume_from)
    }

    /// Returns up to `limit` feed positions that changed after version `since`, and the version to resume from.
    pub(crate) fn feeds_since(&self, since: u64, limit: usize) -> (Vec<FeedRow>, u64) {
        let start = self
            .feed_changes
            .partition_point(|(version, _)| *version <= since);
        let changes = self.feed_changes[start..]
            .iter()
            .map(|(version, worker)| (*version, worker));
        self.feed_rows(changes, limit)
    }

    /// Like [`Self::feeds_since`], but only for the feeds that this gateway subscribes to.
    pub(crate) fn subscribed_feeds_since(&self, since: u64, limit: usize) -> (Vec<FeedRow>, u64) {
        let mut changes: Vec<_> = self
            .subscribed_feeds
            .iter()
            .filter(|(_, version)| **version > since)
            .map(|(worker, version)| (*version, worker))
            .collect();
        changes.sort_unstable_by_key(|(version, _)| *version);
        self.feed_rows(changes.into_iter(), limit)
    }

    /// Converts feed changes, given in version order, into at most `limit` wire rows. Also returns the version to
    /// resume from.
    fn feed_rows<'a>(
        &self,
        changes: impl Iterator<Item = (u64, &'a WorkerId)>,
        limit: usize,
    ) -> (Vec<FeedRow>, u64) {
        let mut rows = Vec::new();
        for (version, worker) in changes {
            let position = match self.feeds.get(worker) {
                Some(entry) if entry.version == version => &entry.position,
                // The feed has since been removed or changed again.
                _ => continue,
            };

            if rows.len() == limit {
                return (rows, version - 1);
            }
            rows.push(FeedRow::new(worker, Some(&position.key), position.digest));
        }
        (rows, self.version)
    }
}

/// Packs gateway log positions into rows of [`POSITION_ROW_BYTES`].
pub(crate) fn encode_positions(positions: impl IntoIterator<Item = (ReplicaId, u64)>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (replica_id, seq) in positions {
        bytes.extend_from_slice(&replica_id.0.to_le_bytes());
        bytes.extend_from_slice(&seq.to_le_bytes());
    }
    bytes
}

/// Unpacks gateway log positions. Returns `None` if the bytes are malformed or exceed a limit.
pub(crate) fn decode_positions(bytes: &[u8]) -> Option<Vec<(ReplicaId, u64)>> {
    split_rows::<POSITION_ROW_BYTES>(bytes, REPLICA_IDS_MAX)?
        .map(|row| {
            let mut reader = RowReader(row);
            let replica_id = ReplicaId(reader.u128());
            let seq = reader.u64();
            (seq <= SEQ_MAX).then_some((replica_id, seq))
        })
        .collect()
}

fn hash_position(replica_id: ReplicaId, seq: u64) -> Digest {
    let mut bytes = [0; POSITION_ROW_BYTES];
    bytes[..16].copy_from_slice(&replica_id.0.to_be_bytes());
    bytes[16..].copy_from_slice(&seq.to_be_bytes());
    Digest::from_content(&bytes)
}

/// Hashes a watermark. The initial watermark hashes to zero, which matches the hash of a new vector.
fn hash_watermark(watermark: ReplicaId) -> Digest {
    if watermark == ReplicaId(0) {
        Digest::default()
    } else {
        Digest::from_content(&watermark.0.to_be_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_vectors_have_equal_hashes_in_any_order_of_changes() {
        let (mut one, mut other) = (VersionVector::default(), VersionVector::default());
        (1..=5).for_each(|seq| one.advance(ReplicaId(1), seq));
        one.advance(ReplicaId(2), 3);
        other.advance(ReplicaId(2), 3);
        assert_ne!(one.hash(), other.hash());
        other.advance(ReplicaId(1), 5);
        assert_eq!(one.hash(), other.hash());
        other.advance(ReplicaId(1), 4);
        assert_eq!(other.seq(ReplicaId(1)), 5, "an entry never regresses");
    }

    #[test]
    fn an_exchange_contains_only_changes_and_a_long_vector_takes_several() {
        let mut vector = VersionVector::default();
        (1..=10).for_each(|replica_id| vector.advance(ReplicaId(replica_id), 1));
        let (first, sent) = vector.replica_ids_since(0, 6);
        let (rest, sent) = vector.replica_ids_since(sent, 6);
        assert_eq!((first.len(), rest.len(), sent), (6, 4, vector.version()));
        vector.advance(ReplicaId(3), 2);
        assert_eq!(vector.replica_ids_since(sent, 6).0, [(ReplicaId(3), 2)]);
        assert_eq!(
            decode_positions(&encode_positions([(ReplicaId(3), 2)])),
            Some(vec![(ReplicaId(3), 2)])
        );
        assert!(decode_positions(&[0; 25]).is_none());
    }

    /// Hazard P10: gateways that cut different entries would fetch them from each other again and again.
    #[test]
    fn vectors_that_are_cut_converge_with_their_watermarks() {
        let (mut one, mut other) = (VersionVector::default(), VersionVector::default());
        (1..=6).for_each(|replica_id| one.advance(ReplicaId(replica_id), 1));
        (4..=9).for_each(|replica_id| other.advance(ReplicaId(replica_id), 1));
        assert_eq!(
            (one.prune(4), other.prune(4)),
            (
                vec![ReplicaId(1), ReplicaId(2)],
                vec![ReplicaId(4), ReplicaId(5)]
            )
        );
        for (replica_id, seq) in other.replica_ids().collect::<Vec<_>>() {
            one.advance(replica_id, seq);
        }
        let _ = one.prune(4);
        let _ = one.raise_watermark(other.watermark());
        let _ = other.raise_watermark(one.watermark());
        assert_eq!((one.hash(), one.watermark()), (other.hash(), ReplicaId(5)));
        one.advance(ReplicaId(2), 7);
        assert_eq!(
            one.seq(ReplicaId(2)),
            0,
            "an entry below the watermark does not return"
        );
    }
}
