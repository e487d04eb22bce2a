//! The ops of a cache, applied to a replica that removes unused blocks after each op.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use covey_crdt::codec::{decode_stored, encode_stored};
use covey_crdt::id::{BootId, Incarnation, ReplicaId, WorkerId};
use covey_crdt::lattice::Merged;
use covey_crdt::replica::Replica;
use covey_crdt::stored::{Generation, StoredKey, StoredOp};
use covey_router::ReuseSettings;
use covey_router::index::{Index, IndexWriter, Reuse};
use covey_router::workers::WorkerNo;

use super::*;

struct Feed {
    index: Arc<Index>,
    writer: IndexWriter,
    replica: Replica,
    generation: Generation,
    position: u64,
}

impl Feed {
    /// Starts a generation in an empty replica.
    fn begin(cache: &EngineCache) -> Self {
        let index = Arc::new(Index::new(Arc::default()));
        let mut feed = Self {
            writer: index.writer(ReplicaId(1)),
            index,
            replica: Replica::default(),
            generation: Generation::default().next(ReplicaId(1)),
            position: 0,
        };
        feed.publish(cache, &cache.contents());
        feed
    }

    /// Applies changes, and checks that the replica equals the cache. Returns the number of ops.
    fn publish(&mut self, cache: &EngineCache, changes: &[LaneChange]) -> usize {
        let worker = WorkerId::new("engine", 0).expect("a name");
        let parts = split_into_ops(changes, cache.keyspace());
        for (part, lanes) in (0..).zip(parts.clone()) {
            let incarnation = Incarnation {
                counter: 1,
                boot_id: BootId::new("boot").expect("a boot ID"),
            };
            let key = StoredKey {
                incarnation,
                generation: self.generation,
                position: self.position,
                part,
            };
            let (begins, is_last) = (
                self.position == 0 && part == 0,
                part as usize + 1 == parts.len(),
            );
            let op = StoredOp {
                worker: worker.clone(),
                key,
                resets_state: begins,
                is_last,
                is_complete: true,
                layout: cache.layout().cloned(),
                lanes,
            };
            let op = decode_stored(&encode_stored(&op)).expect("an op within the bounds");
            assert_eq!(self.replica.apply_feed(&op), Ok(Merged::Changed));
            for change in self.replica.take_changes() {
                self.writer.changed(change);
            }
        }
        self.position += 1;
        let mut expected: BTreeMap<LaneId, BTreeSet<BlockHash>> = BTreeMap::new();
        for block in cache
            .blocks
            .engine_hashes()
            .into_iter()
            .filter_map(|hash| cache.blocks.get(hash))
        {
            for (lane, name) in block
                .copies
                .lanes()
                .filter_map(|lane| Some((lane, block.node?)))
            {
                expected
                    .entry(lane)
                    .or_default()
                    .insert(cache.blocks.tree[name].mesh_hash);
            }
        }
        let lanes = self
            .replica
            .expand()
            .feeds
            .remove(&worker)
            .expect("a feed")
            .lanes;
        assert!(
            lanes
                .into_iter()
                .map(|((_, lane), blocks)| (lane, blocks))
                .eq(expected)
        );
        assert!(self.replica.is_consistent());
        parts.len()
    }

    /// Looks a whole prompt of [`event`] up.
    fn reuse(&mut self, cache: &EngineCache, prompt: u32) -> Option<Reuse> {
        assert_eq!(self.writer.publish(), None);
        let owner = |block| if block < 9 * prompt { 0 } else { prompt };
        let tokens: Vec<u32> = (0..80).flat_map(|block| [owner(block), block]).collect();
        let settings = ReuseSettings {
            chunk_tokens: 6.try_into().ok(),
            ..ReuseSettings::default()
        };
        let (reading, chain) = (self.index.load(), cache.chain(&tokens, None, None));
        let mut lookup = reading.reuse(cache.keyspace()?, &chain, 160, &settings);
        lookup.find_holders(1, |_| true, 0);
        Some(lookup.for_worker(WorkerNo(0)))
    }
}

/// Returns the store or removal of a part of a prompt. Prompt `n` shares `9 n` blocks with prompt 0. The engine has
/// other hashes for a `twin`.
fn event(is_store: bool, prompt: u32, twin: bool, blocks: Range<u32>, medium: Tier) -> Event {
    let owner = |block| if block < 9 * prompt { 0 } else { prompt };
    let hash = |block| u64::from(twin) << 60 | u64::from(owner(block)) << 32 | u64::from(block);
    let hashes = blocks.clone().map(hash).collect();
    if !is_store {
        return Event::Removed(Removed {
            hashes,
            medium,
            group: 0,
        });
    }
    let (parent, tokens) = (
        blocks.start.checked_sub(1).map(hash),
        blocks.flat_map(|block| [owner(block), block]).collect(),
    );
    Event::Stored(Box::new(Stored {
        hashes,
        parent,
        tokens,
        medium,
        block_tokens: BLOCK,
        ..Stored::default()
    }))
}

#[test]
fn a_gap_that_is_longer_than_an_op_is_crossed() {
    let mut cache = cache();
    let mut feed = Feed::begin(&cache);
    let part = |is_store, blocks| event(is_store, 0, false, blocks, Tier::Device);
    let changes = cache.apply(&[part(true, 0..10_000), part(false, 10..9_990)]);
    assert!(feed.publish(&cache, &changes) >= 3);
    Feed::begin(&cache);
    let changes = cache.apply(&[part(true, 10..9_990)]);
    feed.publish(&cache, &changes);
    let changes = cache.apply(&[Event::Cleared]);
    assert_eq!(
        (
            feed.publish(&cache, &changes),
            feed.replica.chains().blocks(),
            cache.blocks.tree.nodes().len()
        ),
        (1, 0, 1)
    );
}

fn any_event() -> impl Strategy<Value = Event> {
    let place = (
        0..4u32,
        prop::bool::weighted(0.2),
        prop_oneof![Just(0), 0..40u32],
        1..40u32,
    );
    let medium = prop::sample::select(vec![Tier::Device, Tier::Device, Tier::Host]);
    let change = (any::<bool>(), place, medium).prop_map(
        |(is_store, (prompt, twin, from, count), medium)| {
            event(is_store, prompt, twin, from..from + count, medium)
        },
    );
    prop_oneof![30 => change, 1 => Just(Event::Cleared)]
}

/// Returns an event of one of three groups, with any kind and block size. It can lack hashes or tokens.
fn any_hybrid_event() -> impl Strategy<Value = Event> {
    let shape = (
        0..3_u32,
        0..24_u8,
        prop::sample::select(vec![1, 2, 2, 2, 4, 6]),
        0..4_usize,
    );
    (any_event(), shape).prop_map(|(mut event, (group, kind, block_tokens, lacks))| {
        if let Event::Removed(removed) = &mut event {
            removed.group = group;
        } else if let Event::Stored(stored) = &mut event {
            let kind = if kind < 4 {
                kind
            } else {
                [0, 1, 3][group as usize]
            };
            (stored.group, stored.kind) = (group, Some(LaneKind::from_byte(kind)));
            (stored.block_tokens, stored.window_tokens) = (block_tokens, 5);
            let per_block = (block_tokens as usize / 2).max(1);
            stored.hashes = stored
                .hashes
                .chunks_exact(per_block)
                .map(|block| block[per_block - 1])
                .collect();
            match (lacks, stored.medium) {
                (0, _) => drop(stored.hashes.drain(..stored.hashes.len() / 2)),
                (1, Tier::Host) => (stored.tokens, stored.block_tokens) = (Vec::new(), 0),
                _ => {}
            }
        }
        event
    })
}

proptest! {
    /// I7, I8 and P3 for events of groups that no engine would send together.
    #[test]
    fn any_lanes_reach_the_replica_and_an_index_that_is_built_later_agrees(
        batches in prop::collection::vec(prop::collection::vec(any_hybrid_event(), 1..6), 1..15),
    ) {
        let mut cache = cache();
        let mut feed = Feed::begin(&cache);
        for events in batches {
            let mut successor = import(&cache, &export(&cache)).expect("a valid export");
            let (block_tokens, changes) = (cache.block_tokens(), cache.apply(&events));
            prop_assert_eq!(&successor.apply(&events), &changes);
            prop_assert_eq!(export(&successor), export(&cache));
            if block_tokens == cache.block_tokens() {
                feed.publish(&cache, &changes);
            } else {
                feed = Feed::begin(&cache);
            }
        }
        let mut later = Feed::begin(&cache);
        for prompt in 0..4 {
            prop_assert_eq!(feed.reuse(&cache, prompt), later.reuse(&cache, prompt));
        }
    }

    /// I7 and P3, with gaps, orphans, tiers, shared names and lost events.
    #[test]
    fn a_replica_equals_the_cache_and_a_successor_creates_the_same_ops(
        batches in prop::collection::vec((prop::collection::vec(any_event(), 1..5), prop::bool::weighted(0.05)), 1..25),
    ) {
        let mut cache = EngineCache::new(ModelName::new("m").expect("a name"), HashKey::ZERO, None);
        let mut feed = Feed::begin(&cache);
        for (events, follows_loss) in batches {
            if follows_loss {
                cache.remove_copies();
                feed = Feed::begin(&cache);
            }
            let mut successor = import(&cache, &export(&cache)).expect("a valid export");
            let changes = cache.apply(&events);
            prop_assert_eq!(&successor.apply(&events), &changes);
            prop_assert_eq!(export(&successor), export(&cache));
            feed.publish(&cache, &changes);
        }
        Feed::begin(&cache);
    }
}
