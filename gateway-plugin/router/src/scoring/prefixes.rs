//! [`Prefixes`]: which part of a prompt many conversations share, and when the rest was last used.
//!
//! It needs no session IDs. The mesh thread records the placements of all gateways in two tables of a fixed size:
//!
//! - *Branches* count how often a prompt has left the cached blocks of its worker at a block. Each turn of a
//!   conversation does that at another block. New conversations all do it at the end of their system prompt.
//! - *Ends* have the last use of a few blocks near the end of each chain. Unlike coverage, they outlast an eviction.
//!
//! Entries overwrite each other. A conversation whose entries are lost counts as a new one.

use std::sync::atomic::{AtomicU64, Ordering};

use covey_crdt::change::Touched;
use covey_crdt::hash::BlockHash;

use crate::prediction::{LastHolders, grid};

const BRANCHES: usize = 1 << 13;
const ENDS: usize = 1 << 16;
/// Unit of the times in entries.
const TICK_US: u64 = 1 << 16;
/// Counts of branches are halved after `2^HALF_LIFE_BITS` ticks: 17 s.
const HALF_LIFE_BITS: u32 = 8;
/// Uses from which a prefix is shared. A conversation can send a turn again.
const SHARED_USES_MIN: u32 = 3;
/// Prompts that add no block and together count as one use. Very short turns of one conversation look like that.
const REPEATS_PER_USE: u32 = 4;
/// Ends are on a grid with `2^GRID_BITS` depths for each doubling, so that a lookup need not try each block.
const GRID_BITS: u32 = 4;
/// Recorded ends of a chain. The next turn can lack the last ones, such as reasoning.
const ENDS_PER_CHAIN: usize = 3;
/// Most ends that a lookup tries. They find a conversation that has grown to four times its length.
const PROBES_MAX: usize = 2 << GRID_BITS;

/// The past of a prompt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct History {
    /// Length of the prefix that many conversations share, and the number of recent ones.
    pub(crate) shared_blocks: u32,
    pub(crate) shared_uses: u32,
    /// Length of the prefix that an earlier request had, and the time since its last use.
    pub(crate) known_blocks: u32,
    pub(crate) pause_us: u64,
}

/// The tables. Only the mesh thread writes them.
#[derive(Debug)]
pub(crate) struct Prefixes {
    /// The value is the count.
    branches: Entries<BRANCHES>,
    /// The value is the length of the chain's shared prefix.
    ends: Entries<ENDS>,
    pub(crate) holders: LastHolders,
}

impl Prefixes {
    pub(crate) fn new() -> Self {
        Self {
            branches: Entries::new(),
            ends: Entries::new(),
            holders: LastHolders::new(),
        }
    }

    /// Records a placement.
    pub(crate) fn record(&self, touched: &Touched, now_us: u64) {
        let held = touched.held_blocks.min(touched.prompt_blocks);
        if let Some(branch) = touched.hash(held) {
            let weight = if touched.blocks() > held {
                REPEATS_PER_USE
            } else {
                1
            };
            self.count_branch(branch, weight, now_us);
        }
        let shared_blocks = self
            .history(|depth| touched.hash(depth), touched.blocks(), held, now_us)
            .shared_blocks;
        for hash in grid(touched.blocks(), GRID_BITS)
            .take(ENDS_PER_CHAIN)
            .filter_map(|depth| touched.hash(depth))
        {
            self.ends.set(hash, Entry::new(hash, now_us, shared_blocks));
        }
    }

    /// Returns the past of a prompt, of which the deepest holder has `held_blocks`.
    pub(crate) fn lookup(&self, chain: &[BlockHash], held_blocks: u32, now_us: u64) -> History {
        let hash = |depth: u32| chain.get(depth.checked_sub(1)? as usize).copied();
        self.history(hash, chain.len() as u32, held_blocks, now_us)
    }

    fn history(
        &self,
        hash: impl Fn(u32) -> Option<BlockHash>,
        blocks: u32,
        held_blocks: u32,
        now_us: u64,
    ) -> History {
        let uses = |depth| Some(self.branches.find(hash(depth)?)?.count(now_us) / REPEATS_PER_USE);
        let end = grid(blocks, GRID_BITS)
            .take(PROBES_MAX)
            .find_map(|depth| Some((depth, self.ends.find(hash(depth)?)?)));
        let shared_blocks = if uses(held_blocks) >= Some(SHARED_USES_MIN) {
            held_blocks
        } else {
            end.map_or(0, |(_, entry)| entry.value().min(blocks))
        };
        History {
            shared_blocks,
            shared_uses: uses(shared_blocks).unwrap_or(0),
            known_blocks: end.map_or(0, |(depth, _)| depth),
            pause_us: end.map_or(0, |(_, entry)| entry.age_ticks(now_us) * TICK_US),
        }
    }

    fn count_branch(&self, hash: BlockHash, weight: u32, now_us: u64) {
        let old = self.branches.at(hash);
        let new = match old.count(now_us) {
            count if old.is_of(hash) => Entry::new(hash, now_us, count + weight),
            ..=REPEATS_PER_USE => Entry::new(hash, now_us, weight),
            // The entry belongs to another prefix until that one is less popular.
            count => Entry::new(BlockHash(old.0), now_us, count - weight),
        };
        self.branches.set(hash, new);
    }
}

#[derive(Debug)]
struct Entries<const N: usize>(Box<[AtomicU64]>);

impl<const N: usize> Entries<N> {
    fn new() -> Self {
        Self((0..N).map(|_| AtomicU64::new(0)).collect())
    }

    fn at(&self, hash: BlockHash) -> Entry {
        Entry(self.0[hash.0 as usize % N].load(Ordering::Relaxed))
    }

    fn find(&self, hash: BlockHash) -> Option<Entry> {
        Some(self.at(hash)).filter(|entry| entry.is_of(hash))
    }

    fn set(&self, hash: BlockHash, entry: Entry) {
        self.0[hash.0 as usize % N].store(entry.0, Ordering::Relaxed);
    }
}

/// From the top: 24 bits of the hash, 24 bits of time, and 16 bits of value.
#[derive(Clone, Copy)]
struct Entry(u64);

impl Entry {
    const TICKS: u64 = (1 << 24) - 1;

    fn new(hash: BlockHash, now_us: u64, value: u32) -> Self {
        Self(
            hash.0 >> 40 << 40
                | ((now_us / TICK_US) & Self::TICKS) << 16
                | u64::from(value.min(0xffff)),
        )
    }

    const fn is_of(self, hash: BlockHash) -> bool {
        self.0 >> 40 == hash.0 >> 40
    }

    const fn value(self) -> u32 {
        self.0 as u16 as u32
    }

    /// The entry can be a tick newer than the time that a reader has taken.
    const fn age_ticks(self, now_us: u64) -> u64 {
        ((now_us / TICK_US + 1).wrapping_sub(self.0 >> 16) & Self::TICKS).saturating_sub(1)
    }

    /// Returns the value, halved for each period that has begun since it was written.
    const fn count(self, now_us: u64) -> u32 {
        let within_period = (self.0 >> 16) % (1 << HALF_LIFE_BITS);
        self.value()
            .unbounded_shr(((within_period + self.age_ticks(now_us)) >> HALF_LIFE_BITS) as u32)
    }
}
