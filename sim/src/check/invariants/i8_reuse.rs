//! I8 for engines with events: the index predicts the tokens that the engine would reuse, in each tier, at the position
//! of its feed.
//!
//! The reference is the engine model's own lookup with the engine's real groups. It runs on the blocks of the feed,
//! which I7 compares with the cache. So the check also covers the layout, and feeds that lack some blocks.

use std::collections::BTreeSet;

use covey_crdt::id::WorkerId;
use covey_crdt::lane::Tier;
use covey_crdt::replica::ExpandedFeed;
use covey_crdt::stored::Generation;
use covey_engine::Hit;
use covey_router::fleet::WorkerNo;
use covey_router::index::{Reading, ReuseSettings};

use super::Violation;
use super::i7_stored::{self, EngineStates};
use crate::world::caches::{BLOCK_TOKENS, Cache, LaneBlock, Prompt, keyspace};

/// A worker in the index of a gateway, and its feed in the replica of this gateway.
#[derive(Clone, Copy, Debug)]
pub struct IndexedFeed<'a> {
    /// Name of the gateway.
    pub name: &'a str,
    /// The worker.
    pub worker: &'a WorkerId,
    /// The feed.
    pub feed: &'a ExpandedFeed,
}

/// Compares the predictions for a worker with the hits of its engine. Returns the hits; none if the state cannot be
/// compared.
///
/// # Errors
/// If the feed was never the cache of the engine (I7), or a prediction differs.
pub(super) fn check(
    reading: &Reading,
    number: Option<WorkerNo>,
    IndexedFeed { name, worker, feed }: IndexedFeed<'_>,
    engines: &EngineStates<'_>,
    prompts: &[Prompt],
) -> Result<Vec<Hit>, Violation> {
    let blocks = i7_stored::blocks(feed);
    // Only a store on the device lists all groups. A subscriber that has started late may not have seen one.
    let knows_groups =
        feed.is_complete || blocks.iter().any(|(lane, _)| lane.tier() == Tier::Device);
    if !feed.is_last || !knows_groups {
        return Ok(Vec::new());
    }
    let keyspace = keyspace();
    let predict = |prompt: &Prompt| {
        let lookup = reading.reuse(
            &keyspace,
            &prompt.chain,
            prompt.tokens.into(),
            &ReuseSettings::default(),
        );
        let reuse = number.map(|number| lookup.at(number)).unwrap_or_default();
        (reuse.tokens, reuse.host_tokens)
    };
    let predicted: Vec<_> = prompts.iter().map(predict).collect();
    let known_groups = feed.layout.as_ref().map_or(1, |layout| {
        let lanes = layout.lanes().iter();
        lanes.filter(|it| it.lane.tier() == Tier::Device).count()
    });
    let has_all_batches = feed.is_complete && feed.key.generation == Generation::default();
    let mut wrong = None;
    for cache in engines.matching(worker, &feed.key, &blocks, feed.is_complete) {
        // No gateway can know a group that no event has named.
        if known_groups < cache.groups().len()
            && cache.can_hide_groups(feed.key.position, has_all_batches)
        {
            return Ok(Vec::new());
        }
        let hits: Vec<_> = prompts
            .iter()
            .map(|prompt| hit(cache, &blocks, prompt))
            .collect();
        let differs = |nth: &usize| {
            let hit = hits[*nth];
            predicted[*nth] != (hit.tokens().into(), hit.host_tokens.into())
        };
        let Some(nth) = (0..prompts.len()).find(differs) else {
            return Ok(hits);
        };
        wrong = Some((nth, hits[nth], cache));
    }
    let Some((nth, hit, cache)) = wrong else {
        return Err(i7_stored::violation(name, worker, feed, engines));
    };
    let ((tokens, host_tokens), key) = (predicted[nth], &feed.key);
    let layout = feed
        .layout
        .as_ref()
        .map_or_else(|| "none".to_owned(), ToString::to_string);
    let what = format!(
        "{name}: for {} tokens at {worker}, the index predicts {tokens} ({host_tokens} from the host), but the engine with {:?} has {hit:?}; \
         the feed is at {key:?} (complete: {}, layout: {layout})",
        prompts[nth].tokens,
        cache.groups(),
        feed.is_complete,
    );
    Err(Violation::new("I8", what))
}

fn hit(cache: &Cache, blocks: &BTreeSet<LaneBlock>, prompt: &Prompt) -> Hit {
    // A gateway never predicts the block of the last token. vLLM can load it from host memory if the prompt ends with
    // this block. Without its last token, such a prompt has the same other blocks.
    let tokens = prompt.tokens - u32::from(prompt.tokens.is_multiple_of(BLOCK_TOKENS));
    cache.hit(blocks, &prompt.chain, tokens)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use covey_crdt::id::{BootId, Incarnation, ReplicaId};
    use covey_crdt::stored::StoredKey;
    use covey_engine::Group;

    use super::*;
    use crate::check::invariants::{ReadIndex, fixture};
    use crate::kernel::Random;
    use crate::scenario::CachePlan;
    use crate::world::caches::any_prompt;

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
        let mut processes = [Cache::new(0, 1, &plan, 100, 0)];
        (0..20).for_each(|_| drop(processes[0].step(&mut random)));
        let prompts = [(); 20].map(|()| any_prompt(&mut random));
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
