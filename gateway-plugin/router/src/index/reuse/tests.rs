//! The joint rule through a real replica and index: the hazards by name.

mod generated;
mod literal;
mod rig;

use std::cell::Cell;

use covey_crdt::hash::BlockHash;
use covey_crdt::lane::LaneKind::{ChunkedLocal, Full, Recurrent, SlidingWindow};

use self::rig::{Rig, chain, lane, layout};
use super::*;

const DEVICE: &[Tier] = &[Tier::Device];

/// Returns workers with a window of 1,024 tokens in group 0, and full attention in group 1. A block has 64 tokens.
fn windowed(workers: u32) -> Rig {
    let mut rig = Rig::new(64);
    let layout = layout(64, &[(SlidingWindow, 64, 1_024), (Full, 64, 0)], DEVICE);
    (0..workers).for_each(|worker| rig.set_layout(worker, &layout));
    rig
}

/// Stores a prompt in both groups, as an engine does that has computed it.
fn compute(rig: &mut Rig, worker: u32, prompt: &[BlockHash], blocks: u32) {
    rig.set(
        (worker, lane(0, Tier::Device)),
        prompt,
        blocks - 15..=blocks,
        true,
    );
    rig.set((worker, lane(1, Tier::Device)), prompt, 1..=blocks, true);
}

fn limits(reuse: Reuse) -> Vec<String> {
    reuse.limits().map(|limit| limit.to_string()).collect()
}

/// Returns the best holder with its tokens, and the number of workers that were evaluated.
fn search(rig: &mut Rig, prompt: &[BlockHash]) -> (Option<(u32, u64)>, u32) {
    let probes = Cell::new(0);
    let best = rig.look_up(prompt, prompt.len() as u32 * 64, |mut lookup| {
        lookup.find_holders(3, |_| probes.replace(probes.get() + 1) < u32::MAX, 7);
        let best = lookup.holders().steps().first()?.iter().next()?;
        Some((best.0, lookup.for_worker(best).tokens))
    });
    (best, probes.get())
}

#[test]
fn a_window_counts_only_where_it_ends_and_is_named_as_the_limit() {
    let (mut rig, prompt) = (windowed(1), chain(1, 0, 200));
    compute(&mut rig, 0, &prompt, 16);
    compute(&mut rig, 0, &prompt, 128);
    let whole = rig.reuse(0, &prompt, 9_000);
    assert_eq!((whole.tokens, limits(whole)), (8_192, Vec::new()));
    rig.set((0, lane(0, Tier::Device)), &prompt, 113..=113, false);
    let cut = rig.reuse(0, &prompt, 9_000);
    assert_eq!(limits(cut), ["sliding window: 1,024 of 8,192 tokens"]);
    assert_eq!(cut.tokens, 1_024);
}

#[test]
fn a_lane_without_coverage_accepts_nothing() {
    let (mut rig, prompt) = (windowed(1), chain(1, 0, 200));
    rig.set((0, lane(1, Tier::Device)), &prompt, 1..=100, true);
    let reuse = rig.reuse(0, &prompt, 9_000);
    assert_eq!((reuse.tokens, reuse.prefix_tokens), (0, 6_400));
}

#[test]
fn a_checkpoint_is_one_position() {
    let (mut rig, prompt) = (Rig::new(16), chain(1, 0, 20));
    rig.set_layout(0, &layout(16, &[(Recurrent, 64, 0), (Full, 16, 0)], DEVICE));
    rig.set((0, lane(1, Tier::Device)), &prompt, 1..=12, true);
    rig.set((0, lane(0, Tier::Device)), &prompt, 8..=8, true);
    let tokens = [128, 129, 300].map(|tokens| rig.reuse(0, &prompt, tokens).tokens);
    assert_eq!(tokens, [0, 128, 128]);
}

#[test]
fn a_gateway_that_joins_gets_the_layout_with_the_blocks() {
    let (mut rig, prompt) = (windowed(1), chain(1, 0, 200));
    compute(&mut rig, 0, &prompt, 32);
    rig.set((0, lane(1, Tier::Device)), &prompt, 33..=50, true);
    let state = rig.replica.export_feed(&Rig::id(0)).expect("a feed");
    let state = covey_crdt::codec::decode_feed(&covey_crdt::codec::encode_stored(&state));
    let mut joined = Rig::new(64);
    let _ = joined.replica.install_feed(&state.expect("a valid state"));
    assert_eq!(joined.reuse(0, &prompt, 9_000).tokens, 2_048);
    assert_eq!(joined.replica.digest(), rig.replica.digest());
}

#[test]
fn few_workers_are_evaluated_although_all_have_the_system_prompt() {
    let (mut rig, system) = (windowed(240), chain(1, 100, 100));
    for worker in 0..240 {
        compute(&mut rig, worker, &system, 100);
        // Every worker has the whole conversation in full attention, but no window at its end.
        rig.set(
            (worker, lane(1, Tier::Device)),
            &chain(2, 100, 150),
            101..=150,
            true,
        );
    }
    let conversation = chain(2, 100, 160);
    compute(&mut rig, 177, &conversation, 130);
    let holder = rig.no(177).0;
    assert_eq!(
        search(&mut rig, &conversation),
        (Some((holder, 130 * 64)), 3)
    );
    // These prompts leave the system prompt before its window, and within it.
    assert_eq!(search(&mut rig, &chain(3, 40, 160)), (None, 0));
    assert_eq!(search(&mut rig, &chain(4, 95, 160)), (None, 0));
}

#[test]
fn workers_with_a_window_but_no_prefix_do_not_hide_a_holder_and_are_bounded() {
    let (mut rig, prompt) = (windowed(240), chain(1, 0, 160));
    for worker in 1..240 {
        rig.set((worker, lane(0, Tier::Device)), &prompt, 100..=150, true);
    }
    compute(&mut rig, 0, &prompt, 50);
    let holder = rig.no(0).0;
    assert_eq!(search(&mut rig, &prompt), (Some((holder, 50 * 64)), 33));
}

#[test]
fn a_chain_continues_through_the_tiers_at_their_costs() {
    let (mut rig, prompt) = (Rig::new(100), chain(1, 0, 50));
    // The worker has one cache until it offloads a block. The index then needs the blocks behind gaps, too.
    rig.apply(0, None, Vec::new());
    rig.set((0, lane(0, Tier::Device)), &prompt, 1..=10, true);
    assert_eq!(rig.reuse(0, &prompt, 5_000).saved_tokens, 1_000);
    rig.set_layout(0, &layout(100, &[(Full, 100, 0)], &Tier::ALL));
    rig.set((0, lane(0, Tier::Host)), &prompt, 8..=30, true);
    rig.set((0, lane(0, Tier::Storage)), &prompt, 31..=34, true);
    let reuse = rig.reuse(0, &prompt, 5_000);
    assert_eq!(
        (reuse.tokens, reuse.saved_tokens),
        (3_400, 1_000 + 1_500 + 100)
    );
    let shown = ["device memory: 1,000", "host memory: 2,000", "storage: 400"];
    assert_eq!(
        limits(reuse),
        shown.map(|part| format!("{part} of 3,400 tokens"))
    );
    rig.set((0, lane(0, Tier::Device)), &prompt, 7..=10, false);
    assert_eq!(
        rig.reuse(0, &prompt, 5_000).tokens,
        600,
        "no tier has block 7"
    );
}

#[test]
fn unknown_kinds_and_missing_sizes_give_no_prediction() {
    for (kind, window, unknown) in [
        (LaneKind::UNKNOWN, 0, UnknownRule::Kind),
        (SlidingWindow, 0, UnknownRule::Window),
        (ChunkedLocal, 0, UnknownRule::Chunk),
    ] {
        let (mut rig, prompt) = (Rig::new(64), chain(1, 0, 20));
        rig.set_layout(0, &layout(64, &[(kind, 64, window), (Full, 64, 0)], DEVICE));
        compute(&mut rig, 0, &prompt, 16);
        let reuse = rig.reuse(0, &prompt, 1_200);
        assert_eq!((reuse.tokens, reuse.unknown), (0, Some(unknown)));
    }
}

#[test]
fn nothing_stays_in_the_index_when_the_engine_restarts() {
    let (mut rig, prompt) = (windowed(1), chain(1, 0, 200));
    compute(&mut rig, 0, &prompt, 32);
    let mut state = rig.replica.export_feed(&Rig::id(0)).expect("a feed");
    state.key.incarnation.counter += 1;
    (state.layout, state.lanes) = (None, Vec::new());
    let _ = rig.replica.install_feed(&state);
    assert!(rig.look_up(&prompt, 9_000, |lookup| lookup.lanes.is_empty()
        && lookup.lanes.marks.is_empty()));
}
