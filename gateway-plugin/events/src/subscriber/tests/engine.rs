//! A minimal fake engine. It records every batch that it publishes, and its true cache contents after each one.

use std::collections::{BTreeMap, BTreeSet};

use covey_crdt::hash::{BlockHash, BlockHasher, HashKey};
use covey_crdt::id::{BootId, ModelName};
use covey_crdt::keyspace::{Keyspace, Unit};

use super::super::Batch;
use crate::event::{Event, Removed, Stored};

/// Number of tokens in a block.
pub(super) const BLOCK: u32 = 2;

/// One engine process, from its start until it restarts.
pub(super) struct Process {
    pub(super) boot_id: BootId,
    pub(super) batches: Vec<Batch>,
    /// The mesh hashes of the cached blocks, indexed by the number of batches published so far.
    pub(super) contents: Vec<BTreeSet<BlockHash>>,
    /// The number of copies of each block, keyed by prompt and block index.
    pub(super) copies: BTreeMap<(usize, usize), u32>,
}

fn tokens(prompt: usize, block: usize) -> [u32; 2] {
    [prompt as u32 * 1_000 + block as u32, 7]
}

fn mesh_hash(prompt: usize, block: usize) -> BlockHash {
    let model = ModelName::new("m").expect("a name");
    let keyspace =
        Keyspace::new(model, Unit::Tokens, BLOCK, HashKey::ZERO.id()).expect("a block size");
    let mut chain = Vec::new();
    let prefix_tokens: Vec<u32> = (0..=block)
        .flat_map(|block| tokens(prompt, block))
        .collect();
    BlockHasher::new(&keyspace, &HashKey::ZERO, b"").tokens(&prefix_tokens, &mut chain);
    chain[block]
}

fn engine_hash(prompt: usize, block: usize) -> u64 {
    (prompt * 100 + block + 1) as u64
}

impl Process {
    pub(super) fn new(process_number: usize) -> Self {
        let boot_id = BootId::new(&format!("boot-{process_number}")).expect("a boot ID");
        Self {
            boot_id,
            batches: Vec::new(),
            contents: vec![BTreeSet::new()],
            copies: BTreeMap::new(),
        }
    }

    /// Computes the first `blocks` blocks of a prompt, and returns the events. If `keeps` is false and the prompt has
    /// cached blocks, evicts one copy of its last block instead.
    pub(super) fn step(&mut self, prompt: usize, blocks: usize, keeps: bool) -> Vec<Event> {
        let cached_blocks = (0..8)
            .take_while(|block| self.copies.contains_key(&(prompt, *block)))
            .count();

        if !keeps && cached_blocks > 0 {
            let last = cached_blocks - 1;
            let copies = self.copies.get_mut(&(prompt, last)).expect("held");
            *copies -= 1;
            if *copies == 0 {
                self.copies.remove(&(prompt, last));
            }
            return vec![Event::Removed(Removed {
                hashes: vec![engine_hash(prompt, last)],
                ..Removed::default()
            })];
        }

        // Even a fully cached prompt recomputes its last block, which creates a second copy.
        let first = cached_blocks.min(blocks.saturating_sub(1));
        let stored: Vec<usize> = (first..blocks.max(first + 1)).collect();
        for &block in &stored {
            *self.copies.entry((prompt, block)).or_default() += 1;
        }

        vec![Event::Stored(Box::new(Stored {
            hashes: stored
                .iter()
                .map(|block| engine_hash(prompt, *block))
                .collect(),
            parent: first
                .checked_sub(1)
                .map(|parent| engine_hash(prompt, parent)),
            tokens: stored
                .iter()
                .flat_map(|block| tokens(prompt, *block))
                .collect(),
            block_tokens: BLOCK,
            ..Stored::default()
        }))]
    }

    /// Wraps `events` in the next batch. `process_number` makes its fingerprint differ from those of other processes.
    pub(super) fn publish(&mut self, process_number: usize, events: Vec<Event>) -> Batch {
        let seq = self.batches.len() as u64;
        let batch = Batch {
            seq,
            fingerprint: process_number as u64 * 1_000_000 + seq,
            events,
            bytes: 10,
            ..Batch::default()
        };

        self.batches.push(batch.clone());
        self.contents.push(
            self.copies
                .keys()
                .map(|(prompt, block)| mesh_hash(*prompt, *block))
                .collect(),
        );
        batch
    }
}
