//! Contents of an engine's cache after events that were misread by other projects.

mod lanes;
mod ops;

use covey_crdt::stored::Added;
use proptest::prelude::*;

use super::super::Malformed;
use super::super::event::ExtraKey;
use super::*;

const BLOCK: u32 = 2;

fn cache_of(block_tokens: Option<u32>) -> EngineCache {
    EngineCache::new(
        ModelName::new("m").expect("a name"),
        HashKey::ZERO,
        block_tokens,
    )
}

fn cache() -> EngineCache {
    cache_of(None)
}

fn export(cache: &EngineCache) -> Vec<u8> {
    let mut bytes = Vec::new();
    cache.export(&mut bytes);
    bytes
}

fn import(cache: &EngineCache, mut bytes: &[u8]) -> Result<EngineCache, Malformed> {
    let imported = cache.import(&mut bytes)?;
    if bytes.is_empty() {
        Ok(imported)
    } else {
        Err(Malformed)
    }
}

fn blocks(cache: &EngineCache, lane: LaneId) -> usize {
    cache
        .contents()
        .iter()
        .find(|change| change.lane == lane)
        .map_or(0, |change| change.added_blocks().count())
}

fn net(added: usize, removed: usize) -> [(usize, usize); 1] {
    [(added, removed)]
}

fn sizes(nets: &[LaneChange]) -> Vec<(usize, usize)> {
    nets.iter()
        .map(|net| {
            (
                net.added_blocks().count(),
                net.removed.iter().map(|of| of.blocks as usize).sum(),
            )
        })
        .collect()
}

const HOST: LaneId = LaneId(0b0100_0000);

fn stored(hashes: &[u64], parent: Option<u64>, tokens: &[u32]) -> Event {
    let (hashes, tokens) = (hashes.to_vec(), tokens.to_vec());
    Event::Stored(Box::new(Stored {
        hashes,
        parent,
        tokens,
        block_tokens: BLOCK,
        ..Stored::default()
    }))
}

fn removed(hash: u64) -> Event {
    Event::Removed(Removed {
        hashes: vec![hash],
        ..Removed::default()
    })
}

fn prefix(cache: &EngineCache, tokens: &[u32]) -> u32 {
    cache.prefix(&cache.chain(tokens, None, None))
}

#[test]
fn the_stored_part_of_a_prompt_is_found() {
    let mut cache = cache();
    let changed = cache.apply(&[
        stored(&[10, 11], None, &[1, 2, 3, 4]),
        stored(&[12], Some(11), &[5, 6]),
    ]);
    assert_eq!(sizes(&changed), net(3, 0));
    let chain = cache.chain(&[1, 2, 3, 4, 5, 6], None, None);
    assert_eq!(
        changed[0].added,
        [Added::from_suffix(&chain, 0)],
        "names of the mesh, in their order"
    );
    assert_eq!(prefix(&cache, &[1, 2, 3, 4, 5, 6, 7]), 3);
    assert_eq!(prefix(&cache, &[1, 2, 9, 9]), 1);
    assert_eq!(prefix(&cache, &[9, 9]), 0);
}

#[test]
fn a_removal_leaves_the_second_copy() {
    let mut cache = cache();
    let _ = cache.apply(&[stored(&[10], None, &[1, 2]), stored(&[10], None, &[1, 2])]);
    assert_eq!(cache.apply(&[removed(10)]), [], "one copy is left");
    assert_eq!(prefix(&cache, &[1, 2]), 1);
    let gone = cache.apply(&[removed(10)]);
    assert_eq!(
        (sizes(&gone), prefix(&cache, &[1, 2])),
        (net(0, 1).to_vec(), 0)
    );
    assert_eq!(
        cache.apply(&[removed(10)]),
        [],
        "a removal without a copy has no effect"
    );
    let _ = cache.apply(&[stored(&[10], None, &[1, 2])]);
    assert_eq!(prefix(&cache, &[1, 2]), 1);
}

#[test]
fn a_block_is_named_when_its_parent_arrives() {
    let mut cache = cache();
    assert_eq!(
        cache.apply(&[
            stored(&[12], Some(11), &[5, 6]),
            stored(&[11], Some(10), &[3, 4])
        ]),
        []
    );
    assert_eq!(
        (prefix(&cache, &[1, 2, 3, 4, 5, 6]), cache.orphans.len()),
        (0, 2)
    );
    let came = cache.apply(&[stored(&[10], None, &[1, 2])]);
    assert_eq!(
        (
            sizes(&came),
            prefix(&cache, &[1, 2, 3, 4, 5, 6]),
            cache.orphans.len()
        ),
        (net(3, 0).to_vec(), 3, 0)
    );
}

#[test]
fn a_removed_orphan_is_forgotten() {
    let mut cache = cache();
    let _ = cache.apply(&[stored(&[12], Some(11), &[5, 6]), removed(12)]);
    assert_eq!(cache.orphans.len(), 0);
    let _ = cache.apply(&[stored(&[10, 11], None, &[1, 2, 3, 4])]);
    assert_eq!(prefix(&cache, &[1, 2, 3, 4, 5, 6]), 2);
}

#[test]
fn a_removed_block_ends_the_prefix() {
    let mut cache = cache();
    let _ = cache.apply(&[
        stored(&[10, 11, 12], None, &[1, 2, 3, 4, 5, 6]),
        removed(11),
    ]);
    assert_eq!(prefix(&cache, &[1, 2, 3, 4, 5, 6]), 1);
    let _ = cache.apply(&[stored(&[11], Some(10), &[3, 4])]);
    assert_eq!(prefix(&cache, &[1, 2, 3, 4, 5, 6]), 3);
}

#[test]
fn salts_and_adapters_separate_equal_prompts() {
    let mut cache = cache();
    let salted = |salt: &str| {
        let extra = vec![Some(ExtraKey::salt(salt)), None];
        let of = Stored {
            hashes: vec![20, 21],
            tokens: vec![1, 2, 3, 4],
            block_tokens: BLOCK,
            extra,
            ..Stored::default()
        };
        Event::Stored(Box::new(of))
    };
    let _ = cache.apply(&[salted("tenant-1")]);
    let of = |salt: Option<&str>| cache.prefix(&cache.chain(&[1, 2, 3, 4], None, salt));
    assert_eq!(
        [of(Some("tenant-1")), of(Some("tenant-2")), of(None)],
        [2, 0, 0]
    );
    assert_ne!(
        cache.chain(&[1, 2], Some("ad"), None),
        cache.chain(&[1, 2], None, None)
    );
}

#[test]
fn tiers_are_separate_lanes_and_a_clear_empties_all() {
    let mut cache = cache();
    let host = |event: Event| match event {
        Event::Stored(of) => Event::Stored(Box::new(Stored {
            medium: Tier::Host,
            ..*of
        })),
        Event::Removed(_) | Event::Cleared | Event::Unknown => panic!("a store"),
    };
    let _ = cache.apply(&[
        stored(&[10], None, &[1, 2]),
        host(stored(&[10], None, &[1, 2])),
    ]);
    let _ = cache.apply(&[removed(10)]);
    assert_eq!(
        (
            prefix(&cache, &[1, 2]),
            blocks(&cache, HOST),
            blocks(&cache, LaneId::PLAIN)
        ),
        (0, 1, 0)
    );
    let gone = cache.apply(&[Event::Cleared]);
    assert_eq!(
        (sizes(&gone), gone[0].lane, blocks(&cache, HOST)),
        (net(0, 1).to_vec(), HOST, 0)
    );
}

#[test]
fn stores_without_a_position_have_no_effect() {
    let mut cache = cache_of(Some(BLOCK));
    let sparse = stored(&[10], None, &[1, 2, 3, 4]);
    let partial = stored(&[11], None, &[1]);
    let empty = stored(&[], None, &[1, 2]);
    assert_eq!(cache.apply(&[sparse, partial, empty]), []);
    assert_eq!(prefix(&cache, &[1, 2, 3, 4]), 0);
}

/// A change of a cache with two prompts of four blocks: prompt and block of which a copy is stored or removed.
#[derive(Clone, Copy, Debug)]
enum Step {
    Store(usize, usize),
    Remove(usize, usize),
    Clear,
}

proptest! {
    /// A block is in the cache exactly as long as it has a copy, for any order of stores, removals and clears.
    #[test]
    fn blocks_with_copies_are_in_the_cache(steps in prop::collection::vec(prop_oneof![
        8 => (0..2_usize, 0..4_usize).prop_map(|(prompt, block)| Step::Store(prompt, block)),
        4 => (0..2_usize, 0..4_usize).prop_map(|(prompt, block)| Step::Remove(prompt, block)),
        1 => Just(Step::Clear),
    ], 0..60)) {
        let tokens = |prompt: usize| (0..8).map(|nth| (prompt * 100 + nth) as u32).collect::<Vec<u32>>();
        let hash = |prompt: usize, block: usize| (prompt * 10 + block + 1) as u64;
        let mut cache = cache();
        let mut copies = [[0_u32; 4]; 2];
        for step in steps {
            let event = match step {
                Step::Store(prompt, block) => {
                    copies[prompt][block] += 1;
                    let parent = block.checked_sub(1).map(|before| hash(prompt, before));
                    stored(&[hash(prompt, block)], parent, &tokens(prompt)[2 * block..2 * block + 2])
                }
                Step::Remove(prompt, block) => {
                    copies[prompt][block] = copies[prompt][block].saturating_sub(1);
                    removed(hash(prompt, block))
                }
                Step::Clear => {
                    copies = [[0; 4]; 2];
                    Event::Cleared
                }
            };
            cache.apply(&[event]);
            let other = import(&cache, &export(&cache)).expect("a valid export");
            prop_assert_eq!(export(&other), export(&cache));
            prop_assert_eq!(other.contents(), cache.contents());
            for prompt in 0..2 {
                let held = copies[prompt].iter().take_while(|copies| **copies > 0).count();
                prop_assert_eq!(prefix(&cache, &tokens(prompt)) as usize, held);
            }
        }
    }
}

#[test]
fn reported_reuse_adds_no_copies_once_it_was_detected() {
    let mut cache = cache();
    let prompt = &[1, 2, 3, 4, 5, 6];
    let (first, other) = (
        stored(&[10, 11], None, &prompt[..4]),
        stored(&[20, 21], None, &[8, 8, 9, 9]),
    );
    let _ = cache.apply(&[first.clone(), other.clone()]);
    // Repeated stores from the root can be second copies, and count as such.
    let _ = cache.apply(&[first.clone(), other.clone()]);
    let _ = cache.apply(&[removed(20), removed(21)]);
    assert_eq!(
        (prefix(&cache, prompt), prefix(&cache, &[8, 8, 9, 9])),
        (2, 2)
    );
    for nth in 1..super::REUSE_EVIDENCE_MIN {
        let more = stored(&[100 + u64::from(nth)], Some(11), &[50 + nth, 60]);
        let _ = cache.apply(&[first.clone(), more]);
        assert_eq!(prefix(&cache, &[8, 8, 9, 9]), 2);
    }
    let changed = cache.apply(&[first.clone(), stored(&[12], Some(11), &prompt[4..])]);
    assert_eq!(
        sizes(&changed),
        net(1, 2),
        "the uncertain copies of the other prompt are removed"
    );
    assert_eq!(prefix(&cache, prompt), 3);
    let _ = cache.apply(std::slice::from_ref(&first));
    let _ = cache.apply(&[first, removed(10)]);
    assert_eq!(prefix(&cache, prompt), 0, "repeated stores add no copies");
}

#[test]
fn a_store_restores_the_blocks_before_it() {
    let mut cache = cache();
    let first = stored(&[10, 11], None, &[1, 2, 3, 4]);
    let _ = cache.apply(&[first.clone(), first.clone(), removed(10), removed(11)]);
    assert_eq!(
        sizes(&cache.apply(&[first, stored(&[12], Some(11), &[5, 6])])),
        net(1, 0)
    );
    assert_eq!(prefix(&cache, &[1, 2, 3, 4, 5, 6]), 3);
}

#[test]
fn a_recomputed_block_is_no_sign_of_reuse() {
    let mut cache = cache();
    let _ = cache.apply(&[stored(&[10], None, &[1, 2])]);
    // Two requests in one batch: one recomputes the last block of a cached prompt, the other one continues the prompt.
    let _ = cache.apply(&[
        stored(&[10], None, &[1, 2]),
        stored(&[11], Some(10), &[3, 4]),
        removed(10),
    ]);
    assert_eq!(prefix(&cache, &[1, 2, 3, 4]), 2, "one copy is left");
}

#[test]
fn each_attention_group_has_its_own_lane() {
    let mut cache = cache();
    let Event::Stored(of) = stored(&[10], None, &[1, 2]) else {
        panic!("a store")
    };
    let in_group = |group: u32| {
        Event::Stored(Box::new(Stored {
            group,
            kind: Some(LaneKind::Full),
            ..(*of).clone()
        }))
    };
    let nets = cache.apply(&[in_group(5), in_group(70), in_group(3_000_000)]);
    assert_eq!(
        (nets.len(), nets[0].lane, prefix(&cache, &[1, 2])),
        (1, LaneId(5), 1)
    );
    let nets = cache.apply(&[in_group(0), removed(10)]);
    assert_eq!(
        (nets.len(), blocks(&cache, LaneId(5))),
        (0, 1),
        "the copy of the other group is left"
    );
}

#[test]
fn after_lost_events_only_parents_of_new_blocks_are_in_the_cache() {
    let mut cache = cache();
    let prompt = &[1, 2, 3, 4, 5, 6, 7, 8];
    let _ = cache.apply(&[stored(&[10, 11, 12], None, &prompt[..6])]);
    cache.remove_copies();
    assert_eq!(
        (
            prefix(&cache, prompt),
            cache.is_complete(),
            cache.contents()
        ),
        (0, false, vec![])
    );
    let came = cache.apply(&[stored(&[13], Some(11), &[9, 9])]);
    assert_eq!(
        (sizes(&came), prefix(&cache, prompt)),
        (net(3, 0).to_vec(), 2),
        "the parents of the block, but not its sibling"
    );
    let _ = cache.apply(&[removed(12), removed(11)]);
    assert_eq!(prefix(&cache, prompt), 1);
    let _ = cache.apply(&[stored(&[14], Some(12), &prompt[6..])]);
    assert_eq!(
        (prefix(&cache, prompt), cache.orphans.len()),
        (1, 1),
        "the name of the parent was removed"
    );
    let _ = cache.apply(&[Event::Cleared]);
    assert!(cache.is_complete());
}

#[test]
fn too_many_orphans_make_the_state_incomplete() {
    let mut cache = cache_of(Some(BLOCK));
    let most = orphans::ORPHANS_MAX as u64;
    let events: Vec<Event> = (0..most + 5)
        .map(|nth| stored(&[1 + nth], Some(u64::MAX - nth), &[1, 2]))
        .collect();
    assert_eq!(cache.apply(&events), []);
    assert_eq!(
        (cache.orphans.len() as u64, cache.is_complete()),
        (most, false)
    );
}

#[test]
fn blocks_that_share_a_name_are_restored_and_removed_separately() {
    let mut cache = cache();
    let _ = cache.apply(&[
        stored(&[10, 11], None, &[1, 2, 3, 4]),
        stored(&[20, 21], None, &[1, 2, 3, 4]),
    ]);
    cache.remove_copies();
    assert_eq!(
        sizes(&cache.apply(&[stored(&[22], Some(21), &[5, 6])])),
        net(3, 0)
    );
    assert_eq!(
        cache.apply(&[stored(&[10], None, &[1, 2]), removed(20)]),
        []
    );
    assert_eq!(sizes(&cache.apply(&[removed(10)])), net(0, 1));
}

#[test]
fn exports_of_other_caches_and_incomplete_ones_are_rejected() {
    let mut cache = cache();
    let _ = cache.apply(&[
        stored(&[10, 11], None, &[1, 2, 3, 4]),
        stored(&[12], Some(9), &[5, 6]),
    ]);
    let good = export(&cache);
    for cut in 0..good.len() {
        assert!(import(&cache, &good[..cut]).is_err(), "{cut}");
    }
    assert!(import(&cache, &good).is_ok() && import(&cache, &[&good[..], &[0]].concat()).is_err());
    let (model, other) = (
        ModelName::new("m").expect("a name"),
        ModelName::new("n").expect("a name"),
    );
    for (model, key) in [(model, HashKey::new([1; 32])), (other, HashKey::ZERO)] {
        assert!(import(&EngineCache::new(model, key, None), &good).is_err());
    }
}

proptest! {
    /// A damaged export is rejected, or it is the export of another state.
    #[test]
    fn damaged_exports_never_panic(flips in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..6)) {
        let mut cache = cache();
        let _ = cache.apply(&[stored(&[10, 11], None, &[1, 2, 3, 4]), stored(&[12], Some(9), &[5, 6]), removed(11)]);
        let mut bytes = export(&cache);
        for (at, byte) in flips {
            let at = at.index(bytes.len());
            bytes[at] = byte;
        }
        if let Ok(other) = import(&cache, &bytes) {
            prop_assert_eq!(export(&other), bytes);
        }
    }
}
