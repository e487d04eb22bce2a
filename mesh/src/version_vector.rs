//! The vector: for each log, the position up to which its ops are applied.
//!
//! Entries of gateway replica IDs are limited to the newest ones by a shared, grow-only watermark (P14). Every change
//! has a version, so that an exchange contains only the entries that changed since the last one.
//!
//! Upholds I4 (positions never regress) and I9.

use covey_crdt::digest::Digest;
use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::limits::WORKERS_MAX;
use covey_crdt::mutant;
use covey_crdt::stored::{FeedState, StoredKey};
use covey_crdt::table::{SortedTable, Table};

use crate::limits::{REPLICA_IDS_MAX, SEQ_MAX};
use crate::wire::{Row, rows};

/// Positions of all logs.
#[derive(Clone, Debug, Default)]
pub struct VersionVector {
    /// Number of ops applied from the log of each replica ID.
    replica_ids: SortedTable<ReplicaId, LogPosition<u64>>,
    /// The key of each feed, and the low 64 bits of its digest.
    feeds: SortedTable<WorkerId, LogPosition<(StoredKey, u64)>>,
    /// The replica IDs and their positions by the versions of their last changes. Those that still change are at the
    /// end, so an op moves few of them.
    changed_replica_ids: Vec<(u64, (ReplicaId, u64))>,
    /// The changes of feeds by version. Ops are frequent, so outdated changes are removed only when they are the
    /// majority.
    changed_feeds: Vec<(u64, WorkerId)>,
    /// Feeds that this gateway reads, with the versions of their last changes.
    own_feeds: Table<WorkerId, u64>,
    /// Entries at or below the watermark are neither stored nor compared.
    watermark: ReplicaId,
    version: u64,
    hash: Digest,
}

/// Position of one log.
#[derive(Clone, Copy, Debug)]
struct LogPosition<P> {
    position: P,
    /// Version of the last change.
    version: u64,
    /// Its part of the hash of the vector.
    element: Digest,
}

impl VersionVector {
    /// Returns the number of ops applied from the log of `replica_id`.
    #[must_use]
    pub fn seq(&self, replica_id: ReplicaId) -> u64 {
        self.replica_ids
            .get(&replica_id)
            .map_or(0, |entry| entry.position)
    }

    /// Returns the entries of gateway replica IDs.
    pub fn replica_ids(&self) -> impl ExactSizeIterator<Item = (ReplicaId, u64)> + '_ {
        self.replica_ids
            .iter()
            .map(|(replica_id, entry)| (*replica_id, entry.position))
    }

    /// Returns the entries of feeds.
    pub fn feeds(&self) -> impl ExactSizeIterator<Item = (&WorkerId, &StoredKey)> {
        self.feeds
            .iter()
            .map(|(worker, entry)| (worker, &entry.position.0))
    }

    /// Returns the key of a feed, and the low 64 bits of its digest.
    pub(crate) fn feed(&self, worker: &WorkerId) -> Option<&(StoredKey, u64)> {
        self.feeds.get(worker).map(|entry| &entry.position)
    }

    /// Returns the watermark: replica IDs at or below it are not counted.
    #[must_use]
    pub const fn watermark(&self) -> ReplicaId {
        self.watermark
    }

    /// Returns the hash of all entries and the watermark. Equal vectors have equal hashes.
    #[must_use]
    pub const fn hash(&self) -> u64 {
        self.hash.0 as u64
    }

    /// Returns the version of the last change.
    pub(crate) const fn version(&self) -> u64 {
        self.version
    }

    /// Raises the entry of `replica_id` to `seq`.
    pub(crate) fn advance(&mut self, replica_id: ReplicaId, seq: u64) {
        if replica_id <= self.watermark {
            return;
        }
        let entry = LogPosition {
            position: seq,
            version: self.version + 1,
            element: replica_id_element(replica_id, seq),
        };
        match self.replica_ids.get_mut(&replica_id) {
            Some(known) if known.position >= seq && !mutant::is_active("vector-jumps-back") => {
                return;
            }
            Some(known) => {
                let before = std::mem::replace(known, entry);
                self.unlist(&before);
            }
            None => self.replica_ids.insert(replica_id, entry),
        }
        self.version = entry.version;
        self.hash.add(entry.element);
        self.changed_replica_ids
            .push((entry.version, (replica_id, seq)));
    }

    /// Raises the watermark and returns the replica IDs that were removed.
    pub(crate) fn raise_watermark(&mut self, watermark: ReplicaId) -> Vec<ReplicaId> {
        if watermark <= self.watermark {
            return Vec::new();
        }
        self.hash.remove(watermark_element(self.watermark));
        self.hash.add(watermark_element(watermark));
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

    /// Returns the oldest replica ID if a vector of `most` replica IDs has no space for `replica_id`, because all
    /// others are newer.
    pub(crate) fn exceeded_by(&self, replica_id: ReplicaId, most: usize) -> Option<ReplicaId> {
        if self.replica_ids.keys().len() < most.min(REPLICA_IDS_MAX) {
            return None;
        }
        self.replica_ids
            .keys()
            .next()
            .copied()
            .filter(|oldest| replica_id < *oldest)
    }

    /// Keeps the `most` newest replica IDs and returns the others. The watermark rises to the newest replica ID that
    /// does not fit.
    pub(crate) fn cut(&mut self, most: usize) -> Vec<ReplicaId> {
        let excess = self
            .replica_ids
            .keys()
            .len()
            .saturating_sub(most.min(REPLICA_IDS_MAX));
        if excess == 0 {
            return Vec::new();
        }
        if mutant::is_active("vector-cut-locally") {
            let least = self
                .changed_replica_ids
                .first()
                .map(|(_, (replica_id, _))| *replica_id);
            least
                .into_iter()
                .for_each(|replica_id| self.remove(replica_id));
            return least.into_iter().collect();
        }
        let watermark = self
            .replica_ids
            .keys()
            .nth(excess - 1)
            .copied()
            .expect("there are more replica IDs than fit");
        self.raise_watermark(watermark)
    }

    fn remove(&mut self, replica_id: ReplicaId) {
        if let Some(entry) = self.replica_ids.remove(&replica_id) {
            self.unlist(&entry);
        }
    }

    /// Removes the entry of a replica ID from the hash and from the list of changes.
    fn unlist(&mut self, entry: &LogPosition<u64>) {
        self.hash.remove(entry.element);
        let nth = self
            .changed_replica_ids
            .binary_search_by_key(&entry.version, |(version, _)| *version);
        self.changed_replica_ids
            .remove(nth.expect("each replica ID is listed"));
    }

    /// Sets the entry of a feed to the key of its replicated state. `None` removes it: the worker has a new
    /// incarnation.
    pub(crate) fn set_feed(&mut self, worker: &WorkerId, state: Option<&FeedState>) {
        let (version, is_full) = (self.version + 1, self.feeds.keys().len() >= WORKERS_MAX);
        let entry = state.map(|state| LogPosition {
            position: (state.key.clone(), state.digest().0 as u64),
            version,
            element: state.key_digest(),
        });
        let (before, after) = match (self.feeds.get_mut(worker), entry) {
            (Some(known), Some(entry)) if known.element != entry.element => {
                (std::mem::replace(known, entry).element, known.element)
            }
            (Some(known), None) => {
                let before = known.element;
                self.feeds.remove(worker);
                (before, Digest::default())
            }
            (None, Some(entry)) if !is_full => {
                let after = entry.element;
                self.feeds.insert(worker.clone(), entry);
                (Digest::default(), after)
            }
            _ => return,
        };
        self.version = version;
        self.hash.remove(before);
        self.hash.add(after);
        if let Some(known) = self.own_feeds.get_mut(worker) {
            *known = version;
        }
        self.changed_feeds.push((version, worker.clone()));
        if self.changed_feeds.len() > 2 * self.feeds.keys().len() {
            self.changed_feeds.retain(|(version, worker)| {
                self.feeds
                    .get(worker)
                    .is_some_and(|entry| entry.version == *version)
            });
        }
    }

    /// Records whether this gateway reads a feed. Exchanges contain every change of such feeds.
    pub(crate) fn set_own_feed(&mut self, worker: &WorkerId, is_own: bool) {
        if is_own {
            let version = self.feeds.get(worker).map_or(0, |entry| entry.version);
            self.own_feeds.insert(worker.clone(), version);
        } else {
            self.own_feeds.remove(worker);
        }
    }

    /// Returns up to `most` entries of replica IDs that changed after version `since`, and the version up to which they
    /// are complete.
    pub(crate) fn replica_ids_since(
        &self,
        since: u64,
        most: usize,
    ) -> (Vec<(ReplicaId, u64)>, u64) {
        let changed = &self.changed_replica_ids[self
            .changed_replica_ids
            .partition_point(|(version, _)| *version <= since)..];
        let some = &changed[..most.min(changed.len())];
        let last = if changed.len() <= most {
            self.version
        } else {
            some.last().map_or(since, |(version, _)| *version)
        };
        (some.iter().map(|(_, entry)| *entry).collect(), last)
    }

    /// Returns up to `most` entries of feeds that changed after version `since` with their digests, and the version up
    /// to which they are complete. With `own`, only feeds that this gateway reads.
    pub(crate) fn feeds_since(
        &self,
        since: u64,
        most: usize,
        own: bool,
    ) -> (Vec<(&WorkerId, &StoredKey, u64)>, u64) {
        let (mut owned, mut all) = (Vec::new(), &self.changed_feeds[..0]);
        if own {
            let changed = self
                .own_feeds
                .iter()
                .filter(|(_, version)| **version > since);
            owned.extend(changed.map(|(worker, version)| (*version, worker)));
            owned.sort_unstable_by_key(|(version, _)| *version);
        } else {
            let first = self
                .changed_feeds
                .partition_point(|(version, _)| *version <= since);
            all = &self.changed_feeds[first..];
        }
        let all = all.iter().map(|(version, worker)| (*version, worker));
        let mut changed = owned
            .into_iter()
            .chain(all)
            .filter_map(|(version, worker)| {
                let entry = self
                    .feeds
                    .get(worker)
                    .filter(|entry| entry.version == version)?;
                Some((version, (worker, &entry.position.0, entry.position.1)))
            });
        let entries = changed
            .by_ref()
            .take(most)
            .map(|(_, entry)| entry)
            .collect();
        let last = changed.next().map_or(self.version, |(next, _)| next - 1);
        (entries, last)
    }
}

/// Packs entries of replica IDs: 24-byte rows.
pub(crate) fn encode_replica_ids(entries: impl IntoIterator<Item = (ReplicaId, u64)>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (replica_id, seq) in entries {
        bytes.extend_from_slice(&replica_id.0.to_le_bytes());
        bytes.extend_from_slice(&seq.to_le_bytes());
    }
    bytes
}

/// Unpacks entries of replica IDs; `None` if the bytes are invalid.
pub(crate) fn decode_replica_ids(bytes: &[u8]) -> Option<Vec<(ReplicaId, u64)>> {
    let rows = rows::<24>(bytes, REPLICA_IDS_MAX)?.map(|row| {
        let mut row = Row(row);
        let (replica_id, seq) = (ReplicaId(row.u128()), row.u64());
        (seq <= SEQ_MAX).then_some((replica_id, seq))
    });
    rows.collect()
}

fn replica_id_element(replica_id: ReplicaId, seq: u64) -> Digest {
    let mut bytes = [0; 24];
    bytes[..16].copy_from_slice(&replica_id.0.to_be_bytes());
    bytes[16..].copy_from_slice(&seq.to_be_bytes());
    Digest::of(&bytes)
}

fn watermark_element(watermark: ReplicaId) -> Digest {
    if watermark == ReplicaId(0) {
        Digest::default()
    } else {
        Digest::of(&watermark.0.to_be_bytes())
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
            decode_replica_ids(&encode_replica_ids([(ReplicaId(3), 2)])),
            Some(vec![(ReplicaId(3), 2)])
        );
        assert!(decode_replica_ids(&[0; 25]).is_none());
    }

    /// Hazard P14: gateways that cut different entries would fetch them from each other again and again.
    #[test]
    fn vectors_that_are_cut_converge_with_their_watermarks() {
        let (mut one, mut other) = (VersionVector::default(), VersionVector::default());
        (1..=6).for_each(|replica_id| one.advance(ReplicaId(replica_id), 1));
        (4..=9).for_each(|replica_id| other.advance(ReplicaId(replica_id), 1));
        assert_eq!(
            (one.cut(4), other.cut(4)),
            (
                vec![ReplicaId(1), ReplicaId(2)],
                vec![ReplicaId(4), ReplicaId(5)]
            )
        );
        for (replica_id, seq) in other.replica_ids().collect::<Vec<_>>() {
            one.advance(replica_id, seq);
        }
        let _ = one.cut(4);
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
