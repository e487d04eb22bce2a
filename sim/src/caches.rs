//! Caches of simulated engines: the blocks after each batch, and the events of each batch. Copies are reported as engines
//! report them: if a block is stored twice and removed once, the cache still contains it.
//!
//! The caches are small and change often. Not here: time and subscriptions (`world::feeds`), the engine model that serves
//! requests (`engine`).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use covey::kv_events::{Event, Medium, Removed, Stored};
use covey_crdt::hash::{BlockHash, BlockHasher, HashKey};
use covey_crdt::id::ModelName;
use covey_crdt::keyspace::{HashKeyId, Keyspace, Unit};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::plan::Random;

/// Tokens in a block.
const BLOCK_TOKENS: u32 = 4;
/// Number of conversations of an engine, and their largest length in blocks.
const SESSIONS: u64 = 6;
const DEPTH_MAX: u64 = 12;

/// Returns the keyspace of the events.
#[must_use]
pub fn keyspace() -> Arc<Keyspace> {
    let model = ModelName::new("large").expect("a valid name");
    Arc::new(
        Keyspace::new(model, Unit::Tokens, BLOCK_TOKENS, HashKeyId(0)).expect("a valid block size"),
    )
}

/// Returns the tokens of a block. Conversations share prefixes.
fn block_tokens(session: u64, at: u64) -> [u32; BLOCK_TOKENS as usize] {
    let branch = session % 4 + 1;
    let of = if session > 0 && at < branch {
        session / 2
    } else {
        session
    };
    if of != session {
        return block_tokens(of, at);
    }
    [of as u32, at as u32, 7, 9]
}

/// Returns the chain of a conversation in the block hashes of the mesh.
#[must_use]
pub fn chain(session: u64, depth: u64) -> Vec<BlockHash> {
    let mut hasher = BlockHasher::new(&keyspace(), &HashKey::ZERO, b"");
    let mut chain = Vec::new();
    (0..depth).for_each(|at| hasher.tokens(&block_tokens(session, at), &mut chain));
    chain
}

/// Returns a chain that an engine may hold.
#[must_use]
pub fn any_chain(random: &mut Random) -> Vec<BlockHash> {
    chain(random.below(SESSIONS), random.between(1, DEPTH_MAX))
}

/// Cache of one engine process.
#[derive(Clone, Debug)]
pub struct Cache {
    /// Number of the process's token.
    pub token: u64,
    /// Seed of the engine's own block hashes.
    seed: u64,
    copies_max: usize,
    /// Engine hashes of the stored copies, least recent first.
    copies: VecDeque<u64>,
    /// Mesh hash of each engine hash.
    names: BTreeMap<u64, BlockHash>,
    /// The last batches, for replays.
    kept: VecDeque<(u64, Arc<Vec<Event>>)>,
    kept_max: usize,
    /// Blocks before the first batch and after each batch.
    states: Vec<Arc<BTreeSet<BlockHash>>>,
}

impl Cache {
    /// Creates an empty cache.
    #[must_use]
    pub fn new(token: u64, seed: u64, copies_max: usize, kept_max: usize) -> Self {
        let states = vec![Arc::default()];
        let (copies, names, kept) = (VecDeque::new(), BTreeMap::new(), VecDeque::new());
        Self {
            token,
            seed,
            copies_max,
            copies,
            names,
            kept,
            kept_max,
            states,
        }
    }

    /// Returns the number of the next batch.
    #[must_use]
    pub fn position(&self) -> u64 {
        self.states.len() as u64 - 1
    }

    /// Returns the blocks after `position` batches.
    #[must_use]
    pub fn at(&self, position: u64) -> Option<&Arc<BTreeSet<BlockHash>>> {
        self.states.get(usize::try_from(position).ok()?)
    }

    /// Returns the retained batches from number `from` on.
    pub fn replay(&self, from: u64) -> impl Iterator<Item = &(u64, Arc<Vec<Event>>)> {
        self.kept.iter().filter(move |(seq, _)| *seq >= from)
    }

    /// Stores and removes blocks. Returns the number and the events of the batch.
    pub fn step(&mut self, random: &mut Random) -> (u64, Arc<Vec<Event>>) {
        let mut events = Vec::new();
        if random.chance(0.02) {
            self.copies.clear();
            events.push(Event::Cleared);
        }
        for _ in 0..random.between(1, 2) {
            self.store(random, &mut events);
        }
        let removed = self.copies.len().saturating_sub(self.copies_max);
        let removed: Vec<u64> = self.copies.drain(..removed).collect();
        if !removed.is_empty() {
            events.push(Event::Removed(Removed {
                hashes: removed,
                medium: Medium::Device,
                group: 0,
            }));
        }
        let held = self.copies.iter().map(|hash| self.names[hash]).collect();
        let seq = self.position();
        self.states.push(Arc::new(held));
        let events = Arc::new(events);
        self.kept.push_back((seq, Arc::clone(&events)));
        if self.kept.len() > self.kept_max {
            self.kept.pop_front();
        }
        (seq, events)
    }

    /// Stores a turn of a conversation. Cached blocks of its prefix are usually reused, and sometimes computed again.
    fn store(&mut self, random: &mut Random, events: &mut Vec<Event>) {
        let (session, depth) = (random.below(SESSIONS), random.between(1, DEPTH_MAX));
        let names = chain(session, depth);
        let hashes: Vec<u64> = names
            .iter()
            .map(|name| xxh3_64_with_seed(&name.0.to_le_bytes(), self.seed))
            .collect();
        let held = hashes
            .iter()
            .take_while(|hash| self.copies.contains(hash))
            .count();
        let from = if random.chance(0.1) {
            random.index(held + 1)
        } else {
            held
        };
        for hash in &hashes[..from] {
            if let Some(at) = self.copies.iter().position(|copy| copy == hash) {
                self.copies.remove(at);
                self.copies.push_back(*hash);
            }
        }
        if from == hashes.len() {
            return;
        }
        let tokens = (from as u64..depth)
            .flat_map(|at| block_tokens(session, at))
            .collect();
        self.names.extend(hashes.iter().copied().zip(names));
        self.copies.extend(&hashes[from..]);
        events.push(Event::Stored(Box::new(Stored {
            hashes: hashes[from..].to_vec(),
            parent: from.checked_sub(1).map(|before| hashes[before]),
            tokens,
            block_tokens: BLOCK_TOKENS,
            ..Stored::default()
        })));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conversations_share_prefixes() {
        assert_eq!(chain(0, 3)[..1], chain(1, 3)[..1]);
        assert_ne!(chain(0, 3)[2], chain(1, 3)[2]);
    }

    #[test]
    fn a_block_is_held_as_long_as_one_copy_is() {
        let mut random = Random::new(3, "caches");
        let mut cache = Cache::new(0, 1, 20, 5);
        let mut copies = 0;
        for _ in 0..300 {
            let (seq, _) = cache.step(&mut random);
            assert_eq!(cache.position(), seq + 1);
            let held: BTreeSet<BlockHash> =
                cache.copies.iter().map(|hash| cache.names[hash]).collect();
            assert_eq!(Some(&held), cache.at(seq + 1).map(|held| &**held));
            copies += cache.copies.len() - held.len();
        }
        assert!(copies > 50, "copies are common");
        assert_eq!(
            cache.replay(0).map(|(seq, _)| *seq).collect::<Vec<_>>(),
            [295, 296, 297, 298, 299]
        );
    }
}
