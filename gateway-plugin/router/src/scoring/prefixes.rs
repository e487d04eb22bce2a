//! [`Prefixes`] finds the part of a prompt that many conversations share, and when the rest was last used.
//!
//! No session IDs are needed. The mesh thread records the placements of all gateways in two fixed-size tables:
//!
//! - *Branches* counts how often a prompt's cache hit ended at each block. Every turn of a conversation branches at a
//!   different block, whereas all new conversations branch at the end of their system prompt.
//! - *Ends* holds the last use of a few blocks near the end of each chain. Unlike coverage, it survives evictions.
//!
//! Colliding entries overwrite each other. A conversation whose entries are lost counts as a new one.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use covey_crdt::change::AppliedPlacement;
use covey_crdt::hash::BlockHash;
use covey_prompt::Request;

use crate::accuracy::{LastHolders, grid};
use crate::clock::{Instant, micros};

/// The size of the table of branches.
const BRANCHES: usize = 1 << 13;
/// The size of the table of ends.
const ENDS: usize = 1 << 16;
/// The time resolution of an entry, about 66 ms.
const TICK: Duration = Duration::from_micros(1 << 16);
/// The time that a placement may take to reach the other gateways.
const PLACEMENT_DELAY_MAX: Duration = Duration::from_millis(250);
/// Branch counts are halved every `2^HALF_LIFE_BITS` ticks, which is about 17 s.
const HALF_LIFE_BITS: u32 = 8;
/// A prefix with this many recent uses is shared. Fewer uses may come from one conversation that resends a turn.
const SHARED_USES_MIN: u32 = 3;
/// This many prompts that add no block count as one use, because they may be very short turns of one conversation.
const REPEATS_PER_USE: u32 = 4;
/// Ends are on a grid with `2^GRID_BITS` depths for each doubling, so that a lookup need not try each block.
const GRID_BITS: u32 = 4;
/// The number of grid points recorded per chain. The next turn may omit the last blocks, such as reasoning output.
const ENDS_PER_CHAIN: usize = 3;
/// The most grid points that a lookup tries, which is enough for a conversation that has quadrupled in length.
const PROBES_MAX: usize = 2 << GRID_BITS;

/// What earlier requests reveal about a prompt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct History {
    /// The length of the prefix that many conversations share.
    pub(crate) shared_blocks: u32,
    /// The number of conversations that have recently used the shared prefix.
    pub(crate) shared_uses: u32,
    /// The length of the prefix that an earlier request contained, or 0 if none is remembered.
    pub(crate) known_blocks: u32,
    /// The time since the known prefix was last used.
    pub(crate) pause: Duration,
    /// Whether that use was certainly the end of a response, rather than its first token.
    is_after_response: bool,
}

/// The recent history of all prompts in the mesh. Only the mesh thread writes to it.
#[derive(Debug)]
pub(crate) struct Prefixes {
    /// Each value is a decaying count, to which one use adds [`REPEATS_PER_USE`].
    branches: Entries<BRANCHES>,
    /// Each value is a packed [`End`].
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

    /// Records where a placement branched from its worker's cache, and where it ends. Returns its history until now.
    pub(crate) fn record(&self, placement: &AppliedPlacement, now: Instant) -> History {
        let held = placement.held_blocks.min(placement.prompt_blocks);
        if let Some(branch) = placement.hash(held) {
            let weight = if placement.blocks() > held {
                REPEATS_PER_USE
            } else {
                1
            };
            self.count_branch(branch, weight, now);
        }

        let history = self.history(|depth| placement.hash(depth), placement.blocks(), held, now);
        let end = End {
            shared_blocks: history.shared_blocks,
            is_after_response: placement.prompt_blocks < placement.blocks(),
        };
        for hash in grid(placement.blocks(), GRID_BITS)
            .take(ENDS_PER_CHAIN)
            .filter_map(|depth| placement.hash(depth))
        {
            self.ends.set(hash, Entry::new(hash, now, end.pack()));
        }
        history
    }

    /// Returns the history of a prompt. `held_blocks` is the longest prefix that any worker has cached.
    pub(crate) fn lookup(&self, chain: &[BlockHash], held_blocks: u32, now: Instant) -> History {
        self.history(
            |depth| chain.get(depth.checked_sub(1)? as usize).copied(),
            chain.len() as u32,
            held_blocks,
            now,
        )
    }

    /// Returns whether the previous turn of a request ended at about `time`. Call this before placing its prompt.
    pub(crate) fn previous_turn_ended_at(
        &self,
        request: &Request,
        time: Instant,
        now: Instant,
    ) -> bool {
        let history = self.lookup(request.prompt.key.chain(), 0, now);

        // The placement may be the first token of a parallel stream with the same history.
        if history.known_blocks == 0 || (request.is_stream && !history.is_after_response) {
            return false;
        }

        let recorded_at = now - history.pause;
        let period = (time - TICK)..(time + PLACEMENT_DELAY_MAX);
        period.contains(&recorded_at)
    }

    /// Returns the history of a chain of `blocks` blocks. `hash_at` returns the block at a depth, counted from 1.
    fn history(
        &self,
        hash_at: impl Fn(u32) -> Option<BlockHash>,
        blocks: u32,
        held_blocks: u32,
        now: Instant,
    ) -> History {
        let mut history = History::default();

        // A conversation inherits the shared prefix that was recorded with its previous turn.
        let previous_end = grid(blocks, GRID_BITS)
            .take(PROBES_MAX)
            .find_map(|depth| Some((depth, self.ends.find(hash_at(depth)?)?)));
        if let Some((depth, entry)) = previous_end {
            let end = End::unpack(entry.value());
            history.known_blocks = depth;
            history.pause = entry.age(now);
            history.shared_blocks = end.shared_blocks.min(blocks);
            history.is_after_response = end.is_after_response;
        }

        // If many prompts branch where this cache hit ends, the whole hit is a shared prefix.
        if self.recent_uses(hash_at(held_blocks), now) >= SHARED_USES_MIN {
            history.shared_blocks = held_blocks;
        }

        history.shared_uses = self.recent_uses(hash_at(history.shared_blocks), now);
        history
    }

    /// Returns how many prompts have recently branched at `block`.
    fn recent_uses(&self, block: Option<BlockHash>, now: Instant) -> u32 {
        block
            .and_then(|hash| self.branches.find(hash))
            .map_or(0, |entry| entry.decayed_count(now) / REPEATS_PER_USE)
    }

    /// Adds `weight` to the count of prompts that branch at `hash`.
    fn count_branch(&self, hash: BlockHash, weight: u32, now: Instant) {
        let old = self.branches.occupant(hash);
        let count = old.decayed_count(now);

        let new = if old.matches(hash) {
            Entry::new(hash, now, count + weight)
        } else if count <= REPEATS_PER_USE {
            Entry::new(hash, now, weight)
        } else {
            // As in a majority vote, a popular prefix keeps its slot until collisions have worn down its count.
            Entry::new(BlockHash(old.0), now, count - weight)
        };
        self.branches.set(hash, new);
    }
}

/// What the table of ends remembers about a chain.
#[derive(Clone, Copy)]
struct End {
    /// The length of the chain's shared prefix.
    shared_blocks: u32,
    is_after_response: bool,
}

impl End {
    /// Packs the fields into the 16-bit value of an [`Entry`].
    fn pack(self) -> u32 {
        self.shared_blocks.min(0x7fff) << 1 | u32::from(self.is_after_response)
    }

    const fn unpack(value: u32) -> Self {
        Self {
            shared_blocks: value >> 1,
            is_after_response: value & 1 == 1,
        }
    }
}

/// A lock-free, direct-mapped hash table with `N` slots.
#[derive(Debug)]
struct Entries<const N: usize>(Box<[AtomicU64]>);

impl<const N: usize> Entries<N> {
    fn new() -> Self {
        Self((0..N).map(|_| AtomicU64::new(0)).collect())
    }

    /// Returns the entry in the slot for `hash`, which may belong to another block.
    fn occupant(&self, hash: BlockHash) -> Entry {
        Entry(self.0[hash.0 as usize % N].load(Ordering::Relaxed))
    }

    fn find(&self, hash: BlockHash) -> Option<Entry> {
        let entry = self.occupant(hash);
        entry.matches(hash).then_some(entry)
    }

    fn set(&self, hash: BlockHash, entry: Entry) {
        self.0[hash.0 as usize % N].store(entry.0, Ordering::Relaxed);
    }
}

/// From the most significant bit, an entry packs 24 bits of the block hash, a 24-bit time in ticks, and a 16-bit value.
#[derive(Clone, Copy)]
struct Entry(u64);

impl Entry {
    const TICK_MASK: u64 = (1 << 24) - 1;

    fn new(hash: BlockHash, now: Instant, value: u32) -> Self {
        let tag = hash.0 >> 40;
        let tick = ticks(now) & Self::TICK_MASK;
        let value = u64::from(value.min(0xffff));
        Self(tag << 40 | tick << 16 | value)
    }

    const fn matches(self, hash: BlockHash) -> bool {
        self.0 >> 40 == hash.0 >> 40
    }

    const fn value(self) -> u32 {
        self.0 as u16 as u32
    }

    /// Returns the time since the entry was written.
    fn age(self, now: Instant) -> Duration {
        TICK * self.age_ticks(now) as u32
    }

    fn age_ticks(self, now: Instant) -> u64 {
        // The entry can be one tick newer than a reader's `now`. Measuring from the next tick avoids a wraparound.
        let next_tick = ticks(now) + 1;
        let age_at_next_tick = next_tick.wrapping_sub(self.0 >> 16) & Self::TICK_MASK;
        age_at_next_tick.saturating_sub(1)
    }

    /// Returns the value, halved for each half-life period that has begun since the entry was written.
    fn decayed_count(self, now: Instant) -> u32 {
        let ticks_into_period = (self.0 >> 16) % (1 << HALF_LIFE_BITS);
        let halvings = (ticks_into_period + self.age_ticks(now)) >> HALF_LIFE_BITS;
        self.value().unbounded_shr(halvings as u32)
    }
}

/// Returns the number of whole ticks between the clock's start and `time`.
fn ticks(time: Instant) -> u64 {
    time.as_micros() / micros(TICK)
}
