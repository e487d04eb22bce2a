//! The vector: for each log, the position up to which its ops are applied.
//!
//! Entries of gateway lives are limited to the newest ones by a shared, grow-only floor (P14). Every change has a version, so
//! that an exchange contains only the entries that changed since the last one.
//!
//! Not here: the ops (`log`). Upholds I4 (positions never regress) and I9.

use std::collections::{BTreeMap, BTreeSet};

use covey_crdt::digest::Digest;
use covey_crdt::id::{LifeId, WorkerId};
use covey_crdt::limits::WORKERS_MAX;
use covey_crdt::plant::{Plant, planted};
use covey_crdt::stored::{FeedState, StoredKey};
use covey_crdt::table::SortedTable;

use crate::limits::{LIVES_MAX, SEQ_MAX};
use crate::wire::{Row, rows};

/// Positions of all logs.
#[derive(Clone, Debug, Default)]
pub struct Vector {
    /// Number of ops applied from the log of each life.
    lives: BTreeMap<LifeId, Entry<u64>>,
    feeds: SortedTable<WorkerId, Entry<StoredKey>>,
    /// The lives by the versions of their last changes. Those that still change are at the end, so an op moves few of them.
    changed_lives: Vec<(u64, LifeId)>,
    /// Feeds that this gateway reads.
    own_feeds: BTreeSet<WorkerId>,
    /// Entries at or below the floor are neither stored nor compared.
    floor: LifeId,
    version: u64,
    hash: Digest,
}

/// Position of one log.
#[derive(Clone, Copy, Debug)]
struct Entry<P> {
    position: P,
    /// Version of the last change.
    version: u64,
    /// Its part of the hash of the vector.
    element: Digest,
}

impl Vector {
    /// Returns the number of ops applied from the log of `life`.
    #[must_use]
    pub fn seq(&self, life: LifeId) -> u64 {
        self.lives.get(&life).map_or(0, |entry| entry.position)
    }

    /// Returns the entries of gateway lives.
    pub fn lives(&self) -> impl ExactSizeIterator<Item = (LifeId, u64)> + '_ {
        self.lives.iter().map(|(life, entry)| (*life, entry.position))
    }

    /// Returns the entries of feeds.
    pub fn feeds(&self) -> impl ExactSizeIterator<Item = (&WorkerId, &StoredKey)> {
        self.feeds.iter().map(|(worker, entry)| (worker, &entry.position))
    }

    /// Returns the floor: lives at or below it are not counted.
    #[must_use]
    pub const fn floor(&self) -> LifeId {
        self.floor
    }

    /// Returns the hash of all entries and the floor. Equal vectors have equal hashes.
    #[must_use]
    pub const fn hash(&self) -> u64 {
        self.hash.0 as u64
    }

    /// Returns the version of the last change.
    pub(crate) const fn version(&self) -> u64 {
        self.version
    }

    /// Raises the entry of `life` to `seq`.
    pub(crate) fn advance(&mut self, life: LifeId, seq: u64) {
        if life <= self.floor {
            return;
        }
        let entry = Entry { position: seq, version: self.version + 1, element: life_element(life, seq) };
        match self.lives.get_mut(&life) {
            Some(known) if known.position >= seq && !planted(Plant::VectorJumpsBack) => return,
            Some(known) => {
                let before = std::mem::replace(known, entry);
                self.unlist(&before);
            }
            None => _ = self.lives.insert(life, entry),
        }
        self.version = entry.version;
        self.hash.add(entry.element);
        self.changed_lives.push((entry.version, life));
    }

    /// Raises the floor and returns the lives that were removed.
    pub(crate) fn raise_floor(&mut self, floor: LifeId) -> Vec<LifeId> {
        if floor <= self.floor {
            return Vec::new();
        }
        self.hash.remove(floor_element(self.floor));
        self.hash.add(floor_element(floor));
        self.floor = floor;
        self.version += 1;
        let removed: Vec<LifeId> = self.lives.range(..=floor).map(|(life, _)| *life).collect();
        for life in &removed {
            self.remove(*life);
        }
        removed
    }

    /// Returns the oldest life if a vector of `most` lives has no space for `life`, because all others are newer.
    pub(crate) fn exceeded_by(&self, life: LifeId, most: usize) -> Option<LifeId> {
        if self.lives.len() < most.min(LIVES_MAX) {
            return None;
        }
        self.lives.keys().next().copied().filter(|oldest| life < *oldest)
    }

    /// Keeps the `most` newest lives and returns the others. The floor rises to the newest life that does not fit.
    pub(crate) fn cut(&mut self, most: usize) -> Vec<LifeId> {
        let excess = self.lives.len().saturating_sub(most.min(LIVES_MAX));
        if excess == 0 {
            return Vec::new();
        }
        if planted(Plant::VectorCutLocally) {
            let least = self.changed_lives.first().map(|(_, life)| *life);
            least.into_iter().for_each(|life| self.remove(life));
            return least.into_iter().collect();
        }
        let floor = self.lives.keys().nth(excess - 1).copied().expect("there are more lives than fit");
        self.raise_floor(floor)
    }

    fn remove(&mut self, life: LifeId) {
        if let Some(entry) = self.lives.remove(&life) {
            self.unlist(&entry);
        }
    }

    /// Removes the entry of a life from the hash and from the list of changes.
    fn unlist(&mut self, entry: &Entry<u64>) {
        self.hash.remove(entry.element);
        let nth = self.changed_lives.binary_search_by_key(&entry.version, |(version, _)| *version);
        self.changed_lives.remove(nth.expect("each life is listed"));
    }

    /// Sets the entry of a feed to the key of its replicated state. `None` removes it: the worker has a new incarnation.
    pub(crate) fn set_feed(&mut self, worker: &WorkerId, state: Option<&FeedState>) {
        let (version, is_full) = (self.version + 1, self.feeds.keys().len() >= WORKERS_MAX);
        let entry = state.map(|state| Entry { position: state.key.clone(), version, element: state.key_digest() });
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
    }

    /// Records whether this gateway reads a feed. Exchanges contain every change of such feeds.
    pub(crate) fn set_own_feed(&mut self, worker: &WorkerId, is_own: bool) {
        if is_own {
            self.own_feeds.insert(worker.clone());
        } else {
            self.own_feeds.remove(worker);
        }
    }

    /// Returns up to `most` entries of lives that changed after version `since`, and the version up to which they are
    /// complete.
    pub(crate) fn lives_since(&self, since: u64, most: usize) -> (Vec<(LifeId, u64)>, u64) {
        let changed = &self.changed_lives[self.changed_lives.partition_point(|(version, _)| *version <= since)..];
        let some = &changed[..most.min(changed.len())];
        let last =
            if changed.len() <= most { self.version } else { some.last().map_or(since, |(version, _)| *version) };
        (some.iter().map(|(_, life)| (*life, self.seq(*life))).collect(), last)
    }

    /// Returns up to `most` entries of feeds that changed after version `since`, and the version up to which they are
    /// complete. With `own`, only feeds that this gateway reads.
    pub(crate) fn feeds_since(&self, since: u64, most: usize, own: bool) -> (Vec<(&WorkerId, &StoredKey)>, u64) {
        // Ops are far more frequent than exchanges, so the entries are sorted here.
        let entry = |worker| self.feeds.get(worker).map(|entry| (worker, entry));
        let mut changed: Vec<_> =
            if own { self.own_feeds.iter().filter_map(entry).collect() } else { self.feeds.iter().collect() };
        changed.retain(|(_, entry)| entry.version > since);
        changed.sort_unstable_by_key(|(_, entry)| entry.version);
        let last = changed.get(most).map_or(self.version, |(_, next)| next.version - 1);
        (changed.into_iter().take(most).map(|(worker, entry)| (worker, &entry.position)).collect(), last)
    }
}

/// Packs entries of lives: 24-byte rows.
pub(crate) fn encode_lives(entries: impl IntoIterator<Item = (LifeId, u64)>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (life, seq) in entries {
        bytes.extend_from_slice(&life.0.to_le_bytes());
        bytes.extend_from_slice(&seq.to_le_bytes());
    }
    bytes
}

/// Unpacks entries of lives; `None` if the bytes are invalid.
pub(crate) fn decode_lives(bytes: &[u8]) -> Option<Vec<(LifeId, u64)>> {
    let rows = rows::<24>(bytes, LIVES_MAX)?.map(|row| {
        let mut row = Row(row);
        let (life, seq) = (LifeId(row.u128()), row.u64());
        (seq <= SEQ_MAX).then_some((life, seq))
    });
    rows.collect()
}

fn life_element(life: LifeId, seq: u64) -> Digest {
    let mut bytes = [0; 24];
    bytes[..16].copy_from_slice(&life.0.to_be_bytes());
    bytes[16..].copy_from_slice(&seq.to_be_bytes());
    Digest::of(&bytes)
}

fn floor_element(floor: LifeId) -> Digest {
    if floor == LifeId(0) { Digest::default() } else { Digest::of(&floor.0.to_be_bytes()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_vectors_have_equal_hashes_in_any_order_of_changes() {
        let (mut one, mut other) = (Vector::default(), Vector::default());
        (1..=5).for_each(|seq| one.advance(LifeId(1), seq));
        one.advance(LifeId(2), 3);
        other.advance(LifeId(2), 3);
        assert_ne!(one.hash(), other.hash());
        other.advance(LifeId(1), 5);
        assert_eq!(one.hash(), other.hash());
        other.advance(LifeId(1), 4);
        assert_eq!(other.seq(LifeId(1)), 5, "an entry never regresses");
    }

    #[test]
    fn an_exchange_contains_only_changes_and_a_long_vector_takes_several() {
        let mut vector = Vector::default();
        (1..=10).for_each(|life| vector.advance(LifeId(life), 1));
        let (first, sent) = vector.lives_since(0, 6);
        let (rest, sent) = vector.lives_since(sent, 6);
        assert_eq!((first.len(), rest.len(), sent), (6, 4, vector.version()));
        vector.advance(LifeId(3), 2);
        assert_eq!(vector.lives_since(sent, 6).0, [(LifeId(3), 2)]);
        assert_eq!(decode_lives(&encode_lives([(LifeId(3), 2)])), Some(vec![(LifeId(3), 2)]));
        assert!(decode_lives(&[0; 25]).is_none());
    }

    /// Hazard P14: gateways that cut different entries would fetch them from each other again and again.
    #[test]
    fn vectors_that_are_cut_converge_with_their_floors() {
        let (mut one, mut other) = (Vector::default(), Vector::default());
        (1..=6).for_each(|life| one.advance(LifeId(life), 1));
        (4..=9).for_each(|life| other.advance(LifeId(life), 1));
        assert_eq!((one.cut(4), other.cut(4)), (vec![LifeId(1), LifeId(2)], vec![LifeId(4), LifeId(5)]));
        for (life, seq) in other.lives().collect::<Vec<_>>() {
            one.advance(life, seq);
        }
        let _ = one.cut(4);
        let _ = one.raise_floor(other.floor());
        let _ = other.raise_floor(one.floor());
        assert_eq!((one.hash(), one.floor()), (other.hash(), LifeId(5)));
        one.advance(LifeId(2), 7);
        assert_eq!(one.seq(LifeId(2)), 0, "an entry below the floor does not return");
    }
}
