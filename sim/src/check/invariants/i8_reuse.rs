//! I8 for engines with KV events: the index predicts exactly how many tokens the engine would reuse from each memory
//! tier (device or host).
//!
//! The reference is the engine model's cache lookup with the engine's actual attention groups. It runs on the blocks in
//! the worker's *feed* (the replicated state of its KV events), which I7 compares with the real cache. The check
//! therefore also works for incomplete feeds, and verifies the feed's *layout*: its list of *lanes*, one for each
//! attention group and tier.

use std::collections::BTreeSet;

use covey_crdt::id::WorkerId;
use covey_crdt::lane::Tier;
use covey_crdt::replica::ExpandedFeed;
use covey_engine::Hit;
use covey_router::ReuseSettings;
use covey_router::index::{IndexSnapshot, Reuse};
use covey_router::workers::WorkerNo;

use super::Violation;
use super::i7_stored::{self, EngineStates};
use crate::caches::{BLOCK_TOKENS, Cache, LaneBlock, Prompt, keyspace};

/// A worker in a gateway's index, together with the worker's feed in that gateway's replica.
#[derive(Clone, Copy, Debug)]
pub struct IndexedFeed<'a> {
    /// The gateway's name.
    pub name: &'a str,
    /// The worker whose predictions are checked.
    pub worker: &'a WorkerId,
    /// The worker's feed.
    pub feed: &'a ExpandedFeed,
}

/// Compares the index's prediction for each prompt with the engine's cache hit. `number` identifies the worker in the
/// index, if the index knows it.
///
/// Returns the hits, or an empty list if the gateway cannot be expected to predict them yet.
///
/// # Errors
/// Returns an I7 violation if the feed matches no engine process, and an I8 violation if a prediction is wrong.
pub(super) fn check(
    snapshot: &IndexSnapshot,
    number: Option<WorkerNo>,
    indexed: IndexedFeed<'_>,
    engines: &EngineStates<'_>,
    prompts: &[Prompt],
) -> Result<Vec<Hit>, Violation> {
    let IndexedFeed { name, worker, feed } = indexed;
    let blocks = i7_stored::blocks(feed);

    // Only events that store blocks on the device list all groups, and a late subscriber may not have seen one.
    let knows_groups =
        feed.is_complete || blocks.iter().any(|(lane, _)| lane.tier() == Tier::Device);
    let is_mid_batch = !feed.is_last;
    if is_mid_batch || !knows_groups {
        return Ok(Vec::new());
    }

    // The feed can match several of the worker's past processes. The predictions must be right for one of them.
    let predictions = predict(snapshot, number, prompts);
    let mut mismatch = None;
    for cache in engines.matching(worker, &feed.key, &blocks, feed.is_complete) {
        if may_have_unseen_groups(feed, cache) {
            return Ok(Vec::new());
        }

        let hits: Vec<_> = prompts
            .iter()
            .map(|prompt| engine_hit(cache, &blocks, prompt))
            .collect();
        let first_wrong = predictions
            .iter()
            .zip(&hits)
            .position(|(prediction, hit)| !is_correct(prediction, *hit));
        let Some(index) = first_wrong else {
            return Ok(hits);
        };
        mismatch = Some((index, hits[index], cache));
    }

    Err(match mismatch {
        Some((index, hit, cache)) => {
            misprediction(indexed, &prompts[index], predictions[index], hit, cache)
        }
        None => i7_stored::violation(name, worker, feed, engines),
    })
}

fn is_correct(prediction: &Reuse, hit: Hit) -> bool {
    prediction.tokens == u64::from(hit.tokens())
        && prediction.host_tokens == u64::from(hit.host_tokens)
}

/// Looks up each prompt in the index. A worker that the index does not know is predicted to reuse nothing.
fn predict(snapshot: &IndexSnapshot, number: Option<WorkerNo>, prompts: &[Prompt]) -> Vec<Reuse> {
    let keyspace = keyspace();
    let settings = ReuseSettings::default();

    prompts
        .iter()
        .map(|prompt| {
            let lookup = snapshot.reuse(&keyspace, &prompt.chain, prompt.tokens.into(), &settings);
            number.map_or_else(Reuse::default, |number| lookup.for_worker(number))
        })
        .collect()
}

/// Returns whether the feed lacks an attention group that may not have appeared in any event. No gateway could know
/// about such a group.
fn may_have_unseen_groups(feed: &ExpandedFeed, cache: &Cache) -> bool {
    let known_groups = feed.layout.as_ref().map_or(1, |layout| {
        layout
            .lanes()
            .iter()
            .filter(|entry| entry.lane.tier() == Tier::Device)
            .count()
    });
    let has_all_batches = feed.is_complete && feed.key.generation.is_first();

    known_groups < cache.groups().len() && cache.can_hide_groups(feed.key.position, has_all_batches)
}

/// Builds the violation for a `prediction` that differs from the engine's `hit`.
fn misprediction(
    IndexedFeed { name, worker, feed }: IndexedFeed<'_>,
    prompt: &Prompt,
    prediction: Reuse,
    hit: Hit,
    cache: &Cache,
) -> Violation {
    let layout = feed
        .layout
        .as_ref()
        .map_or_else(|| "none".to_owned(), ToString::to_string);

    let message = format!(
        "{name}: for {} tokens at {worker}, the index predicts {} ({} from the host), \
         but the engine with {:?} has {hit:?}; the feed is at {:?} (complete: {}, layout: {layout})",
        prompt.tokens,
        prediction.tokens,
        prediction.host_tokens,
        cache.groups(),
        feed.key,
        feed.is_complete,
    );
    Violation::new("I8", message)
}

/// Returns the engine's cache hit for `prompt` if its cache held exactly `blocks`.
fn engine_hit(cache: &Cache, blocks: &BTreeSet<LaneBlock>, prompt: &Prompt) -> Hit {
    // A gateway never predicts a hit for the block with the last token, but vLLM can load that block from host memory
    // if the prompt ends on a block boundary. Dropping one token excludes that block and no other.
    let tokens = prompt.tokens - u32::from(prompt.tokens.is_multiple_of(BLOCK_TOKENS));
    cache.hit(blocks, &prompt.chain, tokens)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use covey_crdt::id::{BootId, Incarnation, ReplicaId};
    use covey_crdt::stored::{Generation, StoredKey};
    use covey_engine::Group;

    use super::*;
    use crate::caches::random_prompt;
    use crate::check::invariants::{ReadIndex, fixture};
    use crate::kernel::Random;
    use crate::scenario::CachePlan;

    fn feed(position: u64, blocks: &BTreeSet<LaneBlock>) -> ExpandedFeed {
        let mut lanes: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for (lane, block) in blocks {
            lanes.entry((keyspace(), *lane)).or_default().insert(*block);
        }
        let incarnation = Incarnation {
            counter: 1,
            boot_id: BootId::new("boot").expect("a valid boot ID"),
        };
        ExpandedFeed {
            key: StoredKey {
                incarnation,
                generation: Generation::default(),
                position,
                part: 0,
            },
            is_last: true,
            is_complete: true,
            layout: None,
            lanes,
        }
    }

    #[test]
    fn an_index_that_misses_the_hits_of_an_engine_is_found() {
        let plan = CachePlan {
            groups: vec![Group::Recurrent, Group::Full],
            ..CachePlan::default()
        };
        let mut random = Random::new(5, "engine");
        let mut processes = [Cache::new(1, &plan, 100, 0)];
        (0..20).for_each(|_| drop(processes[0].step(&mut random)));
        let prompts = [(); 20].map(|()| random_prompt(&mut random));
        let worker = fixture::worker(0);
        let engines = EngineStates::new([(worker.clone(), &processes[..])].into_iter());
        let violated = |position, blocks_at| {
            let indexed = IndexedFeed {
                name: "gw-0",
                worker: &worker,
                feed: &feed(position, &processes[0].at(blocks_at).expect("a state")),
            };
            let checked = ReadIndex::new(ReplicaId(1)).check_reuse(indexed, &engines, &prompts);
            checked.err().map(|violation| violation.invariant)
        };
        assert_eq!(violated(0, 0), None, "the cache is empty, too");
        assert_eq!(violated(20, 20), Some("I8"));
        assert_eq!(violated(20, 0), Some("I7"));
    }
}
