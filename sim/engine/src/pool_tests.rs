//! Hazards of the pool: wrong order of eviction, lost copies, lost blocks.

use std::sync::Arc;

use proptest::prelude::*;

use super::tests::check_conservation;
use super::*;

#[test]
fn a_copy_remains_when_another_one_is_evicted() {
    let mut pool = BlockPool::new(3);
    let key = keys(&[7]);
    let first = pool.acquire(&[], 1).expect("free");
    let second = pool.acquire(&[], 1).expect("free");
    cache(&mut pool, &first, &key);
    cache(&mut pool, &second, &key);
    pool.release(&first);
    pool.release(&second);
    assert_eq!(lookup(&pool, &key, 9), first, "the oldest copy is returned");
    let _ = pool
        .acquire(&[], 2)
        .expect("the empty block and the first copy");
    assert_eq!(lookup(&pool, &key, 9), second);
}

#[test]
fn the_end_of_a_chain_is_evicted_first_and_chains_in_the_order_of_their_release() {
    let mut pool = BlockPool::new(6);
    let (one, two) = (
        pool.acquire(&[], 3).expect("free"),
        pool.acquire(&[], 3).expect("free"),
    );
    pool.release(&two);
    pool.release(&one);
    let order: Vec<_> = pool.eviction_order().map(|block| block.0).collect();
    assert_eq!(order, [5, 4, 3, 2, 1, 0]);
}

/// A simple reference for the pool.
#[derive(Clone, Debug, Default)]
struct ReferencePool {
    /// The next one to be evicted is first.
    free: Vec<BlockId>,
    /// Contents in the order in which they were stored.
    cached: Vec<(BlockKey, BlockId)>,
    refs: Vec<u32>,
}

impl ReferencePool {
    fn new(blocks: u32) -> Self {
        Self {
            free: (0..blocks).map(BlockId).collect(),
            cached: Vec::new(),
            refs: vec![0; blocks as usize],
        }
    }

    fn lookup(&self, chain: &[Arc<BlockContent>], blocks_max: u32) -> Vec<BlockId> {
        let mut hits = Vec::new();
        for wanted in chain.iter().take(blocks_max as usize) {
            let Some((_, block)) = self.cached.iter().find(|(key, _)| *key == wanted.key) else {
                break;
            };
            hits.push(*block);
        }
        hits
    }

    fn acquire(&mut self, hits: &[BlockId], fresh: u32) -> Option<Vec<BlockId>> {
        let mut free = self.free.clone();
        free.retain(|block| !hits.contains(block));
        if free.len() < fresh as usize {
            return None;
        }
        let taken: Vec<_> = free.drain(..fresh as usize).collect();
        self.cached.retain(|(_, block)| !taken.contains(block));
        self.free = free;
        let all: Vec<_> = hits.iter().copied().chain(taken).collect();
        all.iter()
            .for_each(|block| self.refs[block.0 as usize] += 1);
        Some(all)
    }

    fn cache(&mut self, block: BlockId, key: BlockKey) {
        self.cached.push((key, block));
    }

    fn release(&mut self, chain: &[BlockId]) {
        for &block in chain.iter().rev() {
            self.refs[block.0 as usize] -= 1;
            if self.refs[block.0 as usize] == 0 {
                self.free.push(block);
            }
        }
    }
}

/// An operation on a pool. `Begin` looks up, allocates and fills a chain. `End` releases it.
#[derive(Clone, Debug)]
enum Op {
    Begin { chain: Vec<u8>, fill: usize },
    End { which: usize },
}

fn op() -> impl Strategy<Value = Op> {
    let begin = (prop::collection::vec(0_u8..3, 1..8), 0_usize..8)
        .prop_map(|(chain, fill)| Op::Begin { chain, fill });
    prop_oneof![3 => begin, 2 => (0_usize..8).prop_map(|which| Op::End { which })]
}

fn cache(pool: &mut BlockPool, blocks: &[BlockId], contents: &[Arc<BlockContent>]) {
    let blocks = blocks.iter().copied().map(Some);
    pool.cache(0, blocks.zip(contents.iter().cloned()));
}

fn lookup(pool: &BlockPool, chain: &[Arc<BlockContent>], blocks_max: u32) -> Vec<BlockId> {
    let blocks = chain.iter().take(blocks_max as usize);
    blocks.map_while(|block| pool.find(0, block.key)).collect()
}

/// Returns a chain with one block for each number.
fn keys(chain: &[u8]) -> Vec<Arc<BlockContent>> {
    super::chain(
        "",
        &chain
            .iter()
            .flat_map(|&letter| [u32::from(letter); 16])
            .collect::<Vec<_>>(),
        16,
    )
}

proptest! {
    #[test]
    fn the_pool_equals_the_reference(ops in prop::collection::vec(op(), 1..60), blocks in 1_u32..12) {
        let (mut fast, mut slow) = (BlockPool::new(blocks), ReferencePool::new(blocks));
        let mut live: Vec<Vec<BlockId>> = Vec::new();
        for op in ops {
            match op {
                Op::Begin { chain, fill } => {
                    let chain = keys(&chain);
                    let limit = u32::try_from(chain.len()).expect("short") - 1;
                    let hits = lookup(&fast, &chain, limit);
                    prop_assert_eq!(&hits, &slow.lookup(&chain, limit));
                    let fresh = u32::try_from(chain.len() - hits.len()).expect("short");
                    let taken = fast.acquire(&hits, fresh);
                    prop_assert_eq!(&taken, &slow.acquire(&hits, fresh));
                    let Some(taken) = taken else { continue };
                    let filled = hits.len()..chain.len().min(fill).max(hits.len());
                    cache(&mut fast, &taken[filled.clone()], &chain[filled.clone()]);
                    filled.for_each(|index| slow.cache(taken[index], chain[index].key));
                    live.push(taken);
                }
                Op::End { which } if !live.is_empty() => {
                    let ended = live.remove(which % live.len());
                    fast.release(&ended);
                    slow.release(&ended);
                }
                Op::End { .. } => {}
            }
            prop_assert_eq!(fast.eviction_order().collect::<Vec<_>>(), slow.free.clone());
            check_conservation(&fast, &live);
        }
    }
}
