//! A source of events for a cache with one group of full attention. It also evicts blocks in the middle of a chain.
//!
//! Copies are reported as engines report them: if a block is stored twice and removed once, the cache still contains it. Not here: the
//! states after each batch (the parent module).

use std::collections::{BTreeMap, VecDeque};

use covey::kv_events::{Event, Medium, Removed, Stored};
use covey_crdt::hash::BlockHash;
use covey_crdt::lane::LaneId;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{BLOCK_TOKENS, DEPTH_MAX, LaneBlock, SESSIONS, block_tokens, chain};
use crate::kernel::Random;

/// The copies of blocks in the order of their use.
#[derive(Clone, Debug)]
pub(super) struct Plain {
    /// Seed of the engine's own block hashes.
    seed: u64,
    copies_max: usize,
    /// Engine hashes of the stored copies, least recent first.
    copies: VecDeque<u64>,
    /// Mesh hash of each engine hash.
    names: BTreeMap<u64, BlockHash>,
}

impl Plain {
    pub(super) const fn new(seed: u64, copies_max: usize) -> Self {
        Self {
            seed,
            copies_max,
            copies: VecDeque::new(),
            names: BTreeMap::new(),
        }
    }

    /// Stores and removes blocks. Returns the events and the blocks after them.
    pub(super) fn step(&mut self, random: &mut Random) -> (Vec<Event>, Vec<LaneBlock>) {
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
        let named = |hash| (LaneId::PLAIN, self.names[hash]);
        (events, self.copies.iter().map(named).collect())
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
