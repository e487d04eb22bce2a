//! `make bench-rivals`: Covey's index against ChainIndex, the fastest other index for KV events (crate `kv-index`).

#[cfg(test)]
mod differential;

use std::ops::Range;
use std::process::ExitCode;
use std::sync::Arc;

use covey_benches::prompt::Prompt;
use covey_benches::subject::{Pairs, Reader, Rival, Subject};
use covey_benches::timing::timed;
use covey_benches::workload::WORKERS;
use covey_router::fleet::WorkerNo;
use kv_index::{ChainBlockMap, ChainIndex, ContentHash, SequenceHash, StoredBlock};

/// Returns the blocks of a store event, and their parent.
fn stored(prompt: &Prompt, blocks: Range<usize>) -> (Vec<StoredBlock>, Option<SequenceHash>) {
    let hash = |nth: usize| SequenceHash(prompt.blocks[nth].0);
    let block = |nth| StoredBlock {
        seq_hash: hash(nth),
        content_hash: ContentHash(prompt.contents[nth]),
    };
    (
        blocks.clone().map(block).collect(),
        blocks.start.checked_sub(1).map(hash),
    )
}

/// Returns the hashes of a remove event, the deepest first.
fn removed(prompt: &Prompt, blocks: Range<usize>) -> Vec<SequenceHash> {
    prompt.blocks[blocks]
        .iter()
        .rev()
        .map(|block| SequenceHash(block.0))
        .collect()
}

struct Chain {
    index: Arc<ChainIndex>,
    workers: Vec<(u32, ChainBlockMap)>,
}

fn new_chain() -> Box<dyn Subject> {
    let index = Arc::new(ChainIndex::new());
    let worker = |no| {
        (
            index
                .intern_worker(&format!("http://10.0.0.{no}:8000"))
                .expect("room"),
            ChainBlockMap::new(),
        )
    };
    Box::new(Chain {
        workers: (0..WORKERS).map(worker).collect(),
        index,
    })
}

impl Subject for Chain {
    fn store(&mut self, worker: usize, prompt: &Prompt, blocks: Range<usize>) -> f64 {
        let ((number, map), (blocks, parent)) = (&mut self.workers[worker], stored(prompt, blocks));
        timed(|| {
            self.index
                .apply_stored(*number, &blocks, parent, map)
                .expect("the worker has the parent")
        })
    }

    fn remove(&mut self, worker: usize, prompt: &Prompt, blocks: Range<usize>) -> f64 {
        let ((number, map), hashes) = (&mut self.workers[worker], removed(prompt, blocks));
        timed(|| self.index.apply_removed(*number, &hashes, map))
    }

    fn reader(&self) -> Box<dyn Reader> {
        Box::new(ChainReader(Arc::clone(&self.index)))
    }
}

struct ChainReader(Arc<ChainIndex>);

impl Reader for ChainReader {
    fn list(&self, prompt: &Prompt, pairs: &mut Pairs) {
        self.0.score_into(
            &prompt.contents,
            |content| *content,
            false,
            |worker, depth| pairs.push((WorkerNo(worker), depth)),
        );
    }
}

fn main() -> ExitCode {
    covey_benches::main(Some(Rival {
        name: "ChainIndex",
        new: new_chain,
    }))
}
