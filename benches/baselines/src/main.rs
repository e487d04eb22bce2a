//! `make bench-baselines`: compares Covey's index with `ChainIndex` from the `kv-index` crate, the fastest other KV
//! event index that we know of. This file adapts `ChainIndex` to the benchmark's interface.

#[cfg(test)]
mod tests;

use std::ops::Range;
use std::process::ExitCode;
use std::sync::Arc;

use covey_benches::prompt::Prompt;
use covey_benches::subject::{Baseline, Matches, Reader, Subject};
use covey_benches::timing::timed;
use covey_benches::workload::WORKERS;
use covey_router::workers::{WorkerNo};
use kv_index::{ChainBlockMap, ChainIndex, ContentHash, SequenceHash, StoredBlock};

/// Returns the contents of a store event for a block range: the blocks, and the hash of the block before them.
fn stored(prompt: &Prompt, range: Range<usize>) -> (Vec<StoredBlock>, Option<SequenceHash>) {
    let parent = prompt.blocks[..range.start]
        .last()
        .map(|block| SequenceHash(block.0));
    let blocks = range.map(|index| StoredBlock {
        seq_hash: SequenceHash(prompt.blocks[index].0),
        content_hash: ContentHash(prompt.contents[index]),
    });

    (blocks.collect(), parent)
}

/// Returns the hashes in a remove event for a block range, last block first.
fn removed(prompt: &Prompt, blocks: Range<usize>) -> Vec<SequenceHash> {
    prompt.blocks[blocks]
        .iter()
        .rev()
        .map(|block| SequenceHash(block.0))
        .collect()
}

struct ChainSubject {
    index: Arc<ChainIndex>,
    workers: Vec<Worker>,
}

/// The per-worker state that `ChainIndex` leaves to its caller.
struct Worker {
    id: u32,
    blocks: ChainBlockMap,
}

/// Creates an empty index, and registers the workload's workers with it.
fn new_subject() -> Box<dyn Subject> {
    let index = Arc::new(ChainIndex::new());

    let mut workers = Vec::with_capacity(WORKERS);
    for number in 0..WORKERS {
        let url = format!("http://10.0.0.{number}:8000");
        workers.push(Worker {
            id: index
                .intern_worker(&url)
                .expect("the index should have room for another worker"),
            blocks: ChainBlockMap::new(),
        });
    }

    Box::new(ChainSubject { index, workers })
}

impl Subject for ChainSubject {
    fn store(&mut self, worker: usize, prompt: &Prompt, blocks: Range<usize>) -> f64 {
        let worker = &mut self.workers[worker];
        let (blocks, parent) = stored(prompt, blocks);

        timed(|| {
            self.index
                .apply_stored(worker.id, &blocks, parent, &mut worker.blocks)
                .expect("the worker should have the parent block")
        })
    }

    fn remove(&mut self, worker: usize, prompt: &Prompt, blocks: Range<usize>) -> f64 {
        let worker = &mut self.workers[worker];
        let hashes = removed(prompt, blocks);

        timed(|| {
            self.index
                .apply_removed(worker.id, &hashes, &mut worker.blocks)
        })
    }

    fn reader(&self) -> Box<dyn Reader> {
        Box::new(ChainReader(Arc::clone(&self.index)))
    }
}

struct ChainReader(Arc<ChainIndex>);

impl Reader for ChainReader {
    fn list(&self, prompt: &Prompt, matches: &mut Matches) {
        self.0.score_into(
            &prompt.contents,
            |content| *content,
            false,
            |worker, depth| matches.push((WorkerNo(worker), depth)),
        );
    }
}

fn main() -> ExitCode {
    covey_benches::main(Some(Baseline {
        name: "ChainIndex",
        new: new_subject,
    }))
}
