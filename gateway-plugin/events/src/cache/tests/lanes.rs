//! Groups and tiers: events that lack positions, sizes or tokens.

use super::*;

const PROMPT: [u32; 8] = [1, 2, 3, 4, 5, 6, 7, 8];

fn in_group(
    group: u32,
    kind: LaneKind,
    block_tokens: u32,
    hashes: &[u64],
    tokens: &[u32],
) -> Event {
    Event::Stored(Box::new(Stored {
        hashes: hashes.to_vec(),
        tokens: tokens.to_vec(),
        block_tokens,
        group,
        kind: Some(kind),
        window_tokens: if kind == LaneKind::SlidingWindow {
            4
        } else {
            0
        },
        ..Stored::default()
    }))
}

fn full(hashes: &[u64]) -> Event {
    in_group(
        0,
        LaneKind::Full,
        BLOCK,
        hashes,
        &PROMPT[..2 * hashes.len()],
    )
}

/// Returns vLLM's default event of an offloaded block.
fn offloaded(hash: u64) -> Event {
    Event::Stored(Box::new(Stored {
        hashes: vec![hash],
        medium: Tier::Host,
        ..Stored::default()
    }))
}

/// Returns the positions of [`PROMPT`] that a lane holds, after an export and an import.
fn ends(cache: &EngineCache, lane: LaneId) -> Vec<u32> {
    let imported = import(cache, &export(cache)).expect("a valid export");
    assert_eq!(imported.layout(), cache.layout());
    let contents = imported.contents();
    let of_lane = contents.iter().filter(|change| change.lane == lane);
    let held: Vec<_> = of_lane.flat_map(LaneChange::added_blocks).collect();
    let unit = cache.block_tokens().expect("a size");
    let chain = (1..).zip(cache.chain(&PROMPT, None, None));
    let chain = chain.filter(|(_, name)| held.contains(name));
    chain.map(|(depth, _)| depth * unit).collect()
}

#[test]
fn a_sparse_store_is_placed_by_the_hashes_of_full_attention() {
    let mut cache = cache();
    let window = in_group(1, LaneKind::SlidingWindow, BLOCK, &[11, 12], &PROMPT);
    cache.apply(&[window, full(&[10, 11, 12, 13])]);
    assert_eq!(ends(&cache, LaneId(1)), [4, 6]);
    let layout = cache.layout().expect("two groups").to_string();
    assert_eq!(layout, "full attention, sliding window of 4 tokens");
    assert!(cache.is_complete());
}

#[test]
fn smaller_blocks_of_a_window_precede_the_one_that_full_attention_has() {
    let mut cache = cache();
    let window = in_group(0, LaneKind::SlidingWindow, 1, &[26, 27, 28], &PROMPT);
    cache.apply(&[window, in_group(1, LaneKind::Full, 4, &[24, 28], &PROMPT)]);
    assert_eq!(ends(&cache, LaneId(0)), [6, 7, 8]);
    assert_eq!(ends(&cache, LaneId(1)), [4, 8]);
}

#[test]
fn an_orphan_does_not_get_the_position_before_the_next_window() {
    let mut cache = cache();
    cache.apply(&[full(&[10, 11, 12, 13])]);
    cache.apply(&[removed(10), removed(11)]);
    cache.remove_copies();
    // Block 10 was stored again during the gap, so block 11 has no parent. Blocks 12 and 13 have kept their names.
    let after_gap = |group, kind, hashes: &[u64]| {
        let mut event = in_group(group, kind, BLOCK, hashes, &PROMPT[2..]);
        if let Event::Stored(stored) = &mut event {
            stored.parent = Some(10);
        }
        event
    };
    let window = after_gap(1, LaneKind::SlidingWindow, &[11, 13]);
    cache.apply(&[after_gap(0, LaneKind::Full, &[11, 12, 13]), window]);
    assert_eq!(ends(&cache, LaneId(1)), [8]);
}

#[test]
fn without_full_attention_a_sparse_store_makes_the_state_incomplete() {
    let mut cache = cache();
    cache.apply(&[in_group(
        0,
        LaneKind::SlidingWindow,
        BLOCK,
        &[12, 13],
        &PROMPT,
    )]);
    assert!(!cache.is_complete());
}

#[test]
fn a_partial_first_block_does_not_determine_the_block_size() {
    let mut cache = cache();
    cache.apply(&[in_group(0, LaneKind::Full, 1, &[1], &PROMPT[..1])]);
    cache.apply(&[in_group(0, LaneKind::Full, 4, &[4, 8], &PROMPT)]);
    cache.apply(&[in_group(0, LaneKind::Full, 1, &[1], &PROMPT[..1])]);
    assert_eq!(ends(&cache, LaneId::PLAIN), [4, 8]);
    assert!(cache.is_complete() && cache.layout().is_none());
}

#[test]
fn groups_without_kinds_and_contradicting_kinds_are_unknown() {
    let unnamed = |group| {
        Event::Stored(Box::new(Stored {
            group,
            block_tokens: BLOCK,
            ..Stored::default()
        }))
    };
    let changing = [
        full(&[10]),
        in_group(0, LaneKind::Recurrent, BLOCK, &[], &[]),
        full(&[10]),
    ];
    for events in [&[unnamed(0), unnamed(1)][..], &changing] {
        let mut cache = cache();
        cache.apply(events);
        assert_eq!(
            cache.layout().expect("a layout").lanes()[0].kind,
            LaneKind::UNKNOWN
        );
    }
}

#[test]
fn an_offloaded_hash_names_a_block_of_the_device_even_if_the_batch_evicts_it() {
    let mut cache = cache();
    cache.apply(&[full(&[10, 11, 12, 13])]);
    cache.apply(&[removed(13), removed(12), offloaded(13), offloaded(11)]);
    assert_eq!(
        (ends(&cache, LaneId::PLAIN), ends(&cache, HOST)),
        (vec![2, 4], vec![4, 8])
    );
    let host_size =
        |cache: &EngineCache| cache.layout().expect("two tiers").lanes()[1].block_tokens;
    assert_eq!(host_size(&cache), 2, "two ends can be even by chance");
    cache.apply(&vec![
        offloaded(11);
        super::super::observed_lanes::ENDS_MIN.into()
    ]);
    assert_eq!(
        host_size(&cache),
        4,
        "the engine seems to offload two blocks as one"
    );
    cache.apply(&[offloaded(10)]);
    assert_eq!(host_size(&cache), 2);
}

#[test]
fn host_memory_of_vllm_outlives_a_clear_until_a_block_is_offloaded_again() {
    let mut cache = cache();
    cache.apply(&[
        full(&[10, 11, 12]),
        offloaded(10),
        offloaded(11),
        offloaded(12),
    ]);
    cache.apply(&[Event::Cleared]);
    assert_eq!(
        (ends(&cache, LaneId::PLAIN), ends(&cache, HOST)),
        (vec![], vec![2, 4, 6])
    );
    cache.apply(&[full(&[10]), offloaded(10)]);
    assert_eq!(ends(&cache, HOST), [2]);
}
