//! A simple engine: its batches, and the contents of its cache after each.

use std::collections::{BTreeMap, BTreeSet};

use covey_crdt::hash::{BlockHash, BlockHasher, HashKey};
use covey_crdt::id::{BootId, ModelName};
use covey_crdt::keyspace::{Keyspace, Unit};

use super::super::Batch;
use crate::event::{Event, Removed, Stored};

/// Number of tokens in a block.
pub(super) const BLOCK: u32 = 2;

/// A process of the engine.
pub(super) struct Process {
    pub(super) boot_id: BootId,
    pub(super) batches: Vec<Batch>,
    /// Names of the cached blocks after each batch.
    pub(super) contents: Vec<BTreeSet<BlockHash>>,
    /// Number of copies of each block (prompt, position).
    pub(super) copies: BTreeMap<(usize, usize), u32>,
}

fn tokens(prompt: usize, block: usize) -> [u32; 2] {
    [prompt as u32 * 1_000 + block as u32, 7]
}

fn name(prompt: usize, block: usize) -> BlockHash {
    let model = ModelName::new("m").expect("a name");
    let keyspace =
        Keyspace::new(model, Unit::Tokens, BLOCK, HashKey::ZERO.id()).expect("a block size");
    let mut chain = Vec::new();
    let all: Vec<u32> = (0..=block)
        .flat_map(|block| tokens(prompt, block))
        .collect();
    BlockHasher::new(&keyspace, &HashKey::ZERO, b"").tokens(&all, &mut chain);
    chain[block]
}

fn hash(prompt: usize, block: usize) -> u64 {
    (prompt * 100 + block + 1) as u64
}

impl Process {
    pub(super) fn new(nth: usize) -> Self {
        let boot_id = BootId::new(&format!("boot-{nth}")).expect("a boot ID");
        Self {
            boot_id,
            batches: Vec::new(),
            contents: vec![BTreeSet::new()],
            copies: BTreeMap::new(),
        }
    }

    /// Computes the first `blocks` blocks of a prompt, or removes its last one if `keeps` is false.
    pub(super) fn step(&mut self, prompt: usize, blocks: usize, keeps: bool) -> Vec<Event> {
        let held = (0..8)
            .take_while(|block| self.copies.contains_key(&(prompt, *block)))
            .count();
        if !keeps && held > 0 {
            let last = held - 1;
            let copies = self.copies.get_mut(&(prompt, last)).expect("held");
            *copies -= 1;
            if *copies == 0 {
                self.copies.remove(&(prompt, last));
            }
            return vec![Event::Removed(Removed {
                hashes: vec![hash(prompt, last)],
                ..Removed::default()
            })];
        }
        // The last block of a cached prompt is computed again, which creates a second copy.
        let first = held.min(blocks.saturating_sub(1));
        let stored: Vec<usize> = (first..blocks.max(first + 1)).collect();
        stored
            .iter()
            .for_each(|block| *self.copies.entry((prompt, *block)).or_default() += 1);
        vec![Event::Stored(Box::new(Stored {
            hashes: stored.iter().map(|block| hash(prompt, *block)).collect(),
            parent: first.checked_sub(1).map(|before| hash(prompt, before)),
            tokens: stored
                .iter()
                .flat_map(|block| tokens(prompt, *block))
                .collect(),
            block_tokens: BLOCK,
            ..Stored::default()
        }))]
    }

    pub(super) fn publish(&mut self, nth: usize, events: Vec<Event>) -> Batch {
        let seq = self.batches.len() as u64;
        let batch = Batch {
            seq,
            print: nth as u64 * 1_000_000 + seq,
            events,
            bytes: 10,
            ..Batch::default()
        };
        self.batches.push(batch.clone());
        self.contents.push(
            self.copies
                .keys()
                .map(|(prompt, block)| name(*prompt, *block))
                .collect(),
        );
        batch
    }
}
