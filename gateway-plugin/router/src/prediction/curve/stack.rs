//! [`Stack`]: the LRU order of a sample of blocks, and the distance from its top at which each is used again.
//!
//! A block is in the sample if its hash is below a threshold, and then stands for all bytes between two samples. This
//! is SHARDS: <https://www.usenix.org/conference/fast15/technical-sessions/presentation/waldspurger>.
//!
//! The samples form a tree, like their chains. Therefore, a placement reads only the hashes after the deepest block
//! that is known. A tick is the number of a placement. A sample is never older than its descendants. Sizes are in bytes
//! of prompts, so that keyspaces can be mixed.

use covey_crdt::change::Touched;
use covey_crdt::hash::BlockHash;
use covey_crdt::table::Table;
use smallvec::SmallVec;

/// Number of samples and of ticks at which the oldest samples are removed and the ticks are renumbered.
pub(super) const SAMPLES_MAX: usize = 56_000;
const TICKS_MAX: usize = 16_384;
/// Samples that share a tick after the renumbering.
const SAMPLES_PER_TICK: u64 = 8;
/// Number of remembered ends of chains.
const ENDS: usize = 1 << 16;
/// Index of the root in the samples. It stands for no block.
const ROOT: u32 = 0;

#[derive(Clone, Copy, Debug, Default)]
struct Sample {
    /// The previous sample of its chain. It has a lower index.
    parent: u32,
    depth: u32,
    /// Number of the last placement that has used it; 0 for a new one.
    tick: u32,
    /// The bytes that it stands for.
    bytes: u32,
}

/// Samples of one placement that were last used together.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Reuse {
    /// Bytes of the distinct blocks that were used since then; `None` if the samples are new.
    pub(super) distance_bytes: Option<u64>,
    /// The bytes that belong to the prompt.
    pub(super) prompt_bytes: u64,
    /// The part of `prompt_bytes` that the worker had.
    pub(super) held_bytes: u64,
}

/// The sampled blocks in the order of their last use.
#[derive(Debug)]
pub(super) struct Stack {
    /// Mean number of bytes between two samples.
    gap_bytes: u32,
    samples: Vec<Sample>,
    /// Indexes of the samples by their tags. Equal tags are too rare to change the result.
    by_tag: Table<u32, u32>,
    /// For the last blocks of recent chains: the tag, then the deepest sample. The next turn continues such a block.
    ends: Vec<u64>,
    /// Fenwick tree of the bytes of each tick.
    sums: Vec<u64>,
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

    /// Returns the size of its allocations.
    pub(super) fn memory_bytes(&self) -> usize {
        self.samples.capacity() * size_of::<Sample>()
            + self.by_tag.allocation_size()
            + (self.ends.len() + self.sums.len()) * size_of::<u64>()
    }

    /// Moves the blocks of a placement to the top, and reports where they were. Blocks below `bytes_max` can be
    /// removed.
    pub(super) fn touch(
        &mut self,
        touched: &Touched,
        block_bytes: u32,
        bytes_max: u64,
        mut report: impl FnMut(Reuse),
    ) {
        if self.samples.len() >= SAMPLES_MAX || self.tick as usize == TICKS_MAX {
            self.compact(bytes_max);
        }
        let blocks = u64::from(touched.blocks()).min(bytes_max / u64::from(block_bytes));
        let mut at = self.insert(touched, blocks as u32, block_bytes);
        self.tick += u32::from(at != ROOT);
        let held_blocks = touched.held_blocks.min(touched.prompt_blocks);
        let mut moved = 0;
        // Older samples come first, so their removal does not change the distances of the others.
        while at != ROOT {
            let tick = self.samples[at as usize].tick;
            let (mut reuse, mut bytes) = (Reuse::default(), 0);
            while at != ROOT && self.samples[at as usize].tick == tick {
                let sample = &mut self.samples[at as usize];
                let up_to = |depth: u32| u64::from(sample.depth <= depth) * u64::from(sample.bytes);
                reuse.prompt_bytes += up_to(touched.prompt_blocks);
                reuse.held_bytes += up_to(held_blocks);
                bytes += u64::from(sample.bytes);
                (sample.tick, at) = (self.tick, sample.parent);
            }
            if tick != 0 {
                // On average, half of these samples are above each of them.
                reuse.distance_bytes = Some(self.bytes_after(tick) + bytes / 2);
                self.add(tick, bytes.wrapping_neg());
            }
            moved += bytes;
            report(reuse);
        }
        if moved > 0 {
            self.add(self.tick, moved);
        }
    }

    /// Adds the new samples among the first `blocks` blocks of a chain. Returns the deepest sample.
    fn insert(&mut self, touched: &Touched, blocks: u32, block_bytes: u32) -> u32 {
        let held = touched.held_blocks.min(blocks);
        let end = touched.hash(held).and_then(|hash| self.end(hash));
        let (after, mut parent) = end.map_or((0, ROOT), |sample| (held, sample));
        let bytes = self.gap_bytes.max(block_bytes);
        let threshold = (u64::from(u32::MAX) * u64::from(block_bytes) / u64::from(bytes)) as u32;
        let mut new = SmallVec::<[(u32, BlockHash); 32]>::new();
        'scan: for (before, hashes) in touched.slices(after..blocks) {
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
        if let Some(last) = touched.hash(blocks) {
            self.ends[end_index(last)] = u64::from(tag(last)) << 32 | u64::from(parent);
        }
        parent
    }

    /// Returns the deepest sample of a recent chain that has ended with this block.
    fn end(&self, hash: BlockHash) -> Option<u32> {
        let entry = self.ends[end_index(hash)];
        (entry >> 32 == u64::from(tag(hash))).then_some(entry as u32)
    }

    /// Adds bytes to a tick. The sums wrap, so this also subtracts.
    fn add(&mut self, tick: u32, bytes: u64) {
        self.bytes = self.bytes.wrapping_add(bytes);
        let mut at = tick as usize;
        while let Some(sum) = self.sums.get_mut(at) {
            *sum = sum.wrapping_add(bytes);
            at += at & at.wrapping_neg();
        }
    }

    /// Returns the bytes of all newer ticks.
    fn bytes_after(&self, tick: u32) -> u64 {
        let (mut at, mut bytes) = (tick as usize, self.bytes);
        while at > 0 {
            bytes -= self.sums[at];
            at &= at - 1;
        }
        bytes
    }

    /// Removes the samples below `bytes_max`, and gives the others fewer ticks in the same order.
    fn compact(&mut self, bytes_max: u64) {
        let mut sizes = vec![0; TICKS_MAX + 1];
        for sample in &self.samples {
            sizes[sample.tick as usize] += u64::from(sample.bytes);
        }
        let step = SAMPLES_PER_TICK * self.gap_bytes();
        let (mut ticks, mut above) = (vec![0; TICKS_MAX + 1], 0);
        for tick in (1..=TICKS_MAX).rev() {
            if above + sizes[tick] > bytes_max {
                break;
            }
            ticks[tick] = (1 + (bytes_max - above) / step) as u32;
            above += sizes[tick];
        }
        self.tick = (1 + bytes_max / step) as u32;
        (self.sums, self.bytes) = (vec![0; TICKS_MAX + 1], 0);
        let (mut indexes, mut kept) = (vec![ROOT; self.samples.len()], 1);
        for index in 1..self.samples.len() {
            let sample = self.samples[index];
            let tick = ticks[sample.tick as usize];
            if tick != 0 {
                self.samples[kept] = Sample {
                    parent: indexes[sample.parent as usize],
                    tick,
                    ..sample
                };
                self.add(tick, u64::from(sample.bytes));
                indexes[index] = kept as u32;
                kept += 1;
            }
        }
        self.samples.truncate(kept);
        self.by_tag.retain(|_, index| {
            *index = indexes[*index as usize];
            *index != ROOT
        });
        self.ends.fill(0);
    }
}

/// Returns the half of a hash that does not decide whether its block is sampled.
const fn tag(hash: BlockHash) -> u32 {
    (hash.0 >> 32) as u32
}

const fn end_index(hash: BlockHash) -> usize {
    hash.0 as usize % ENDS
}
