//! Covey against the reference indexer of `kv-index`, after random stores and evictions at any position.

use std::collections::BTreeMap;

use covey_benches::gateway::Gateway;
use covey_benches::workload::Random;
use covey_crdt::change::Coverage;
use kv_index::reference::ReferenceIndexer;

use super::*;

const FEW_WORKERS: usize = 5;

fn depths(reference: &ReferenceIndexer, prompt: &Prompt) -> BTreeMap<u32, u32> {
    reference.find_matches(
        &prompt
            .contents
            .iter()
            .copied()
            .map(ContentHash)
            .collect::<Vec<_>>(),
    )
}

#[test]
fn lookups_equal_those_of_the_reference_indexer() {
    for seed in 0..50 {
        let (mut covey, mut reference) = (
            Gateway::new(Coverage::Stored, FEW_WORKERS),
            ReferenceIndexer::new(),
        );
        let (mut random, mut prompts) = (Random(seed), vec![Prompt::default().branch(0, 0, 40)]);
        for number in 1..1_000 {
            let (worker, prompt) = (
                random.below(FEW_WORKERS),
                prompts[random.below(prompts.len())].clone(),
            );
            let len = prompt.blocks.len();
            let at = random.below(len);
            match random.below(8) {
                0 => prompts.push(prompt.branch(at + 1, number, at + 2 + random.below(600))),
                1..=4 => {
                    let from = depths(&reference, &prompt)
                        .get(&(worker as u32))
                        .map_or(0, |depth| *depth as usize);
                    if from <= at {
                        let (blocks, parent) = stored(&prompt, from..at + 1);
                        reference
                            .apply_stored(worker as u32, &blocks, parent)
                            .expect("the worker has the parent");
                        covey.store(worker, &prompt, from..at + 1);
                    }
                }
                kind => {
                    // An op names a block that its feed has, so blocks that may be missing are removed one by one.
                    for nth in at..if kind == 5 { at + 1 } else { len } {
                        reference.apply_removed(worker as u32, &removed(&prompt, nth..nth + 1));
                        covey.remove(worker, &prompt, nth..nth + 1);
                    }
                }
            }
            for prompt in [&prompt, &prompts[random.below(prompts.len())]] {
                let mut pairs = Matches::new();
                covey.reader().list(prompt, &mut pairs);
                let ours: BTreeMap<u32, u32> = pairs
                    .into_iter()
                    .map(|(worker, depth)| (worker.0, depth))
                    .collect();
                assert_eq!(
                    ours,
                    depths(&reference, prompt),
                    "seed {seed}, step {number}"
                );
            }
        }
    }
}
