//! [`Stack`] is an LRU stack of sampled blocks. It measures *reuse distances*: how much other data was used between two
//! uses of a block. A reuse is a hit in every LRU cache that is larger than its distance.
//!
//! A block is sampled if its hash is below a threshold, and then represents all the bytes between two samples. This
//! technique is [SHARDS](https://www.usenix.org/conference/fast15/technical-sessions/presentation/waldspurger).
//!
//! The samples form a prefix tree, so a placement only has to scan the hashes after its deepest known block. Time is
//! counted in *ticks*, one per placement, and a sample is never older than its descendants. Sizes are in prompt bytes,
//! so that keyspaces can be mixed.

use covey_crdt::change::AppliedPlacement;
use covey_crdt::hash::BlockHash;
use covey_crdt::table::Table;
use smallvec::SmallVec;

/// The number of samples at which the stack is compacted.
pub(super) const SAMPLES_MAX: usize = 56_000;
/// The tick at which the stack is compacted.
const TICKS_MAX: usize = 16_384;
/// Roughly this many samples share a tick after a compaction.
const SAMPLES_PER_TICK: u64 = 8;
/// The size of the table of recent chain ends.
const ENDS: usize = 1 << 16;
/// The index of the tree's root, which represents no block.
const ROOT: u32 = 0;

/// A sampled block.
#[derive(Clone, Copy, Debug, Default)]
struct Sample {
    /// The index of the previous sample in the chain, which is always lower than this sample's index.
    parent: u32,
    /// The block's position in its chain, starting at 1.
    depth: u32,
    /// The tick of the last use, or 0 for a new sample.
    tick: u32,
    /// The number of bytes that the sample represents.
    bytes: u32,
}

/// Samples of one placement that were last used together.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Reuse {
    /// The reuse distance, or `None` if the samples are new.
    pub(super) distance_bytes: Option<u64>,
    /// The bytes that belong to the prompt rather than to the output.
    pub(super) prompt_bytes: u64,
    /// The part of `prompt_bytes` that the worker had cached.
    pub(super) held_bytes: u64,
}

/// The sampled blocks in the order of their last use.
#[derive(Debug)]
pub(super) struct Stack {
    /// The mean number of bytes between two samples.
    gap_bytes: u32,
    samples: Vec<Sample>,
    /// The index of each sample by its [`tag`]. Collisions are too rare to affect the result.
    by_tag: Table<u32, u32>,
    /// A direct-mapped table of the last blocks of recent chains, where the next turn of a conversation continues. An
    /// entry has the block's tag in its upper half, and the index of the chain's deepest sample in its lower half.
    ends: Vec<u64>,
    /// A Fenwick tree of the bytes that were last used at each tick.
    sums: Vec<u64>,
    /// The tick of the latest placement.
    tick: u32,
    bytes: u64,
}

impl Stack {
    pub(super) fn new(gap_bytes: u32) -> Self {
        Self {
            gap_bytes,
            samples: vec![Sample::default()],
            by_tag: Table::default(),
            ends: vec![0; ENDS],
            sums: vec![0; TICKS_MAX + 1],
            tick: 0,
            bytes: 0,
        }
    }

    pub(super) const fn gap_bytes(&self) -> u64 {
        self.gap_bytes as u64
    }

    /// Returns the estimated size of all blocks in the stack.
    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the heap memory that the stack uses.
    pub(super) fn memory_bytes(&self) -> usize {
        self.samples.capacity() * size_of::<Sample>()
            + self.by_tag.allocation_size()
            + (self.ends.len() + self.sums.len()) * size_of::<u64>()
    }

    /// Moves a placement's blocks to the top of the stack, and calls `report` for each run of samples that were last
    /// used together. Blocks more than `bytes_max` from the top may be dropped.
    pub(super) fn touch(
        &mut self,
        placement: &AppliedPlacement,
        block_bytes: u32,
        bytes_max: u64,
        mut report: impl FnMut(Reuse),
    ) {
        if self.samples.len() >= SAMPLES_MAX || self.tick as usize == TICKS_MAX {
            self.compact(bytes_max);
        }

        let blocks = u64::from(placement.blocks()).min(bytes_max / u64::from(block_bytes));
        let mut cursor = self.insert(placement, blocks as u32, block_bytes);
        if cursor == ROOT {
            return;
        }
        self.tick += 1;

        // The walk to the root visits older samples first, so moving them does not change the remaining distances.
        let held_blocks = placement.held_blocks.min(placement.prompt_blocks);
        let mut moved_bytes = 0;
        while cursor != ROOT {
            let run_tick = self.samples[cursor as usize].tick;
            let mut run_bytes = 0;
            let mut reuse = Reuse::default();

            while cursor != ROOT && self.samples[cursor as usize].tick == run_tick {
                let sample = &mut self.samples[cursor as usize];
                let bytes = u64::from(sample.bytes);
                run_bytes += bytes;
                if sample.depth <= placement.prompt_blocks {
                    reuse.prompt_bytes += bytes;
                }
                if sample.depth <= held_blocks {
                    reuse.held_bytes += bytes;
                }

                sample.tick = self.tick;
                cursor = sample.parent;
            }

            if run_tick != 0 {
                // On average, a sample has half of its own run above it.
                reuse.distance_bytes = Some(self.bytes_after(run_tick) + run_bytes / 2);
                self.add(run_tick, run_bytes.wrapping_neg());
            }
            moved_bytes += run_bytes;
            report(reuse);
        }

        self.add(self.tick, moved_bytes);
    }

    /// Adds the new samples among a chain's first `blocks` blocks, and returns the index of its deepest sample.
    fn insert(&mut self, placement: &AppliedPlacement, blocks: u32, block_bytes: u32) -> u32 {
        // If the chain continues a recent one, only the added blocks have to be scanned.
        let held = placement.held_blocks.min(blocks);
        let end = placement.hash(held).and_then(|hash| self.end(hash));
        let known_blocks = if end.is_some() { held } else { 0 };
        let mut parent = end.unwrap_or(ROOT);

        // Scan backwards for sampled blocks, until one is already in the tree.
        let bytes = self.gap_bytes.max(block_bytes);
        let threshold = (u64::from(u32::MAX) * u64::from(block_bytes) / u64::from(bytes)) as u32;
        let mut new = SmallVec::<[(u32, BlockHash); 32]>::new();
        'scan: for (before, hashes) in placement.slices(known_blocks..blocks) {
            let mut rest = hashes;
            while let Some(nth) = rest.iter().rposition(|hash| hash.0 as u32 <= threshold) {
                if let Some(known) = self.by_tag.get(&tag(rest[nth])) {
                    parent = *known;
                    break 'scan;
                }
                new.push((before + nth as u32 + 1, rest[nth]));
                rest = &rest[..nth];
            }
        }

        for (depth, hash) in new.into_iter().rev() {
            self.samples.push(Sample {
                parent,
                depth,
                tick: 0,
                bytes,
            });
            parent = self.samples.len() as u32 - 1;
            self.by_tag.insert(tag(hash), parent);
        }

        if let Some(last) = placement.hash(blocks) {
            self.ends[end_index(last)] = u64::from(tag(last)) << 32 | u64::from(parent);
        }
        parent
    }

    /// Returns the deepest sample of a recent chain whose last block was `hash`.
    fn end(&self, hash: BlockHash) -> Option<u32> {
        let entry = self.ends[end_index(hash)];
        (entry >> 32 == u64::from(tag(hash))).then_some(entry as u32)
    }

    /// Adds bytes to a tick in the Fenwick tree. To subtract, pass the two's complement.
    fn add(&mut self, tick: u32, bytes: u64) {
        self.bytes = self.bytes.wrapping_add(bytes);

        let mut node = tick as usize;
        while let Some(sum) = self.sums.get_mut(node) {
            *sum = sum.wrapping_add(bytes);
            let lowest_bit = node & node.wrapping_neg();
            node += lowest_bit;
        }
    }

    /// Returns the bytes that were last used after `tick`: the total minus a prefix sum of the Fenwick tree.
    fn bytes_after(&self, tick: u32) -> u64 {
        let mut bytes = self.bytes;
        let mut node = tick as usize;
        while node > 0 {
            bytes -= self.sums[node];
            node &= node - 1;
        }
        bytes
    }

    /// Maps each tick to its number after a compaction, or to 0 if it is more than `bytes_max` from the top.
    fn renumber_ticks(&self, bytes_max: u64, bytes_per_tick: u64) -> Vec<u32> {
        let mut bytes_by_tick = vec![0; TICKS_MAX + 1];
        for sample in &self.samples {
            bytes_by_tick[sample.tick as usize] += u64::from(sample.bytes);
        }

        let mut new_ticks = vec![0; TICKS_MAX + 1];
        let mut bytes_above = 0;
        for tick in (1..=TICKS_MAX).rev() {
            if bytes_above + bytes_by_tick[tick] > bytes_max {
                break;
            }
            new_ticks[tick] = (1 + (bytes_max - bytes_above) / bytes_per_tick) as u32;
            bytes_above += bytes_by_tick[tick];
        }
        new_ticks
    }

    /// Drops the samples more than `bytes_max` from the top, and packs the rest into fewer ticks in the same order.
    fn compact(&mut self, bytes_max: u64) {
        let bytes_per_tick = SAMPLES_PER_TICK * self.gap_bytes();
        let new_ticks = self.renumber_ticks(bytes_max, bytes_per_tick);
        self.tick = (1 + bytes_max / bytes_per_tick) as u32;
        self.sums = vec![0; TICKS_MAX + 1];
        self.bytes = 0;

        // Parents precede their children, so a parent's new index is known by the time that it is needed.
        let mut new_indexes = vec![ROOT; self.samples.len()];
        let mut kept = 1;
        for index in 1..self.samples.len() {
            let sample = self.samples[index];
            let tick = new_ticks[sample.tick as usize];
            if tick != 0 {
                self.samples[kept] = Sample {
                    parent: new_indexes[sample.parent as usize],
                    tick,
                    ..sample
                };
                self.add(tick, u64::from(sample.bytes));
                new_indexes[index] = kept as u32;
                kept += 1;
            }
        }
        self.samples.truncate(kept);

        self.by_tag.retain(|_, index| {
            *index = new_indexes[*index as usize];
            *index != ROOT
        });
        self.ends.fill(0);
    }
}

/// Returns the upper half of a hash, which identifies a sample. The lower half decides whether a block is sampled.
const fn tag(hash: BlockHash) -> u32 {
    (hash.0 >> 32) as u32
}

const fn end_index(hash: BlockHash) -> usize {
    hash.0 as usize % ENDS
}
