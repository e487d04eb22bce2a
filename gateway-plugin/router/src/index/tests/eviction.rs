//! The cost of evictions through a real replica, compared with the sum over all blocks.

use covey_crdt::replica::Replica;
use covey_crdt::timestamp::{Hlc, LruRank, Timestamp};
use covey_crdt::worker::WorkerRecord;

use super::*;
use crate::random::mix;

const BLOCK_TOKENS: u64 = 64;
const START_MS: u64 = 1_700_000_000_000;

/// A replica and its index.
struct Rig {
    replica: Replica,
    index: Arc<Index>,
    writer: IndexWriter,
    incarnation: Incarnation,
    profiles: usize,
}

fn at(ms: u64) -> Timestamp {
    Timestamp {
        hlc: Hlc::new(START_MS + ms, 0),
        replica_id: REPLICA_ID,
    }
}

/// Returns the first blocks of a conversation.
fn chain(conversation: u64, blocks: u64) -> impl Iterator<Item = u64> {
    (0..blocks).map(move |block| mix(conversation << 32 | block))
}

impl Rig {
    /// Creates worker 0 with a capacity in blocks. Worker 1 has room for one block, so each of its placements advances
    /// the time.
    fn new(capacity: Option<u64>) -> Self {
        let (index, writer) = index();
        let mut rig = Self {
            replica: Replica::default(),
            index,
            writer,
            incarnation: Incarnation::unknown(),
            profiles: 0,
        };
        rig.set_capacity(0, capacity);
        rig.set_capacity(1, Some(1));
        rig
    }

    fn set_capacity(&mut self, no: u64, blocks: Option<u64>) {
        let record = WorkerRecord {
            capacity_tokens: blocks.map(|blocks| blocks * BLOCK_TOKENS),
            ..WorkerRecord::new(self.incarnation.clone())
        };
        let _ = self.replica.merge_record(&worker(no), &record);
        self.publish();
    }

    fn place(&mut self, no: u64, chain: impl Iterator<Item = u64>, ms: u64) {
        let replica = &mut self.replica;
        let (end, _) = replica.insert_chain(&hashes(chain)).expect("a short chain");
        let _ = replica.place(&worker(no), &keyspace(0), &self.incarnation, end, at(ms));
        replica.release(end);
        self.publish();
    }

    fn advance_to(&mut self, ms: u64) {
        self.place(1, chain(u64::from(u32::MAX) - ms / 1_000, 1), ms);
    }

    fn publish(&mut self) {
        for change in self.replica.take_changes() {
            self.profiles += usize::from(matches!(change, Change::Ages { .. }));
            self.writer.changed(change);
        }
        assert_eq!(self.writer.publish(), None);
    }

    /// Returns the cost at worker 0. All numbers are blocks.
    fn evicted(&self, after: u64, blocks: u64) -> f64 {
        let tokens = after * BLOCK_TOKENS..(after + blocks) * BLOCK_TOKENS;
        crate::eviction_cost(&self.index.load(), WorkerNo(0), &keyspace(0), tokens, 1.0)
            / BLOCK_TOKENS as f64
    }

    /// Returns the weight of each position of worker 0 in the order of eviction: free room, then blocks, then new
    /// blocks.
    fn weights(&self, now_ms: u64, tau_ms: f64) -> impl Iterator<Item = f64> {
        let (_, _, placed) = self.replica.holders().next().expect("a holder");
        let free = (placed.blocks()..placed.capacity()).map(|_| 0.0);
        let held = placed.segments(None).flat_map(move |segment| {
            let age_ms = START_MS + now_ms - segment.timestamp.hlc.ms();
            (segment.start..=segment.tip.depth).map(move |_| (-(age_ms as f64) / tau_ms).exp())
        });
        free.chain(held).chain(std::iter::repeat(1.0))
    }

    /// Returns τ in seconds, from the cost of blocks with a known age.
    fn tau_s(&mut self, now_ms: u64) -> f64 {
        self.place(0, chain(999_999, 3_200), now_ms);
        self.advance_to(now_ms + 10_000);
        -10.0 / self.evicted(0, 1).ln()
    }
}

#[test]
fn the_cost_is_near_the_sum_over_all_evicted_blocks() {
    let mut rig = Rig::new(Some(3_200));
    // Each of 40 places has a turn once a minute, so τ stays at its prior. A conversation ends after four turns.
    for turn in 0..600u64 {
        let (now_ms, place) = (turn * 1_500, turn % 40);
        let round = turn / 40 + place;
        let blocks = (1 + round % 4) * (5 + mix(place) % 30);
        rig.place(0, chain(round / 4 * 40 + place, blocks), now_ms);
        rig.advance_to(now_ms);
        for (after, blocks) in [(0, 50), (0, 800), (700, 300), (2_000, 1_000), (3_000, 900)] {
            let exact = |shift: usize| -> f64 {
                let weights = std::iter::repeat_n(0.0, 200).chain(rig.weights(now_ms, 60_000.0));
                weights.skip(after + shift).take(blocks).sum()
            };
            // The profile is up to 100 blocks behind, and a block is up to 100 from the middle of its slice.
            let (least, most) = (exact(0), exact(400));
            let found = rig.evicted(after as u64, blocks as u64);
            assert!(
                (least - 1e-6..=most + 1e-6).contains(&found),
                "turn {turn}, {blocks} blocks after {after}: {found} is not in {least}..{most}"
            );
        }
    }
}

#[test]
fn dense_text_fills_a_cache_sooner() {
    let mut rig = Rig::new(Some(130));
    rig.place(0, chain(0, 100), 0);

    for (density, evicted_blocks) in [(0.5, 10.0), (1.0, 10.0), (1.25, 35.0), (2.0, 40.0)] {
        let tokens = 0..40 * BLOCK_TOKENS;
        let cost = crate::eviction_cost(
            &rig.index.load(),
            WorkerNo(0),
            &keyspace(0),
            tokens,
            density,
        );
        assert_eq!(cost / BLOCK_TOKENS as f64, evicted_blocks, "{density}");
    }
}

#[test]
fn capacities_watermarks_and_restarts_change_the_cost_at_once() {
    let mut rig = Rig::new(None);
    rig.place(0, chain(0, 100), 0);
    assert_eq!(rig.evicted(0, 1 << 30), 0.0, "the capacity is unknown");
    rig.set_capacity(0, Some(130));
    assert_eq!([rig.evicted(0, 30), rig.evicted(20, 30)], [0.0, 20.0]);
    let other = crate::eviction_cost(
        &rig.index.load(),
        WorkerNo(0),
        &keyspace(1),
        0..1 << 20,
        1.0,
    );
    assert_eq!(other, 0.0, "another keyspace");

    let (id, all) = (worker(0), LruRank::through(at(0)));
    let _ = (rig.replica).raise_watermark(&id, &keyspace(0), &rig.incarnation, all);
    rig.publish();
    assert_eq!(rig.evicted(0, 130), 0.0);

    rig.place(0, chain(1, 130), 1);
    assert_eq!(rig.evicted(0, 130), 130.0);
    rig.incarnation.counter += 1;
    rig.set_capacity(0, Some(130));
    assert_eq!(rig.evicted(0, 130), 0.0);
}

#[test]
fn system_prompts_second_placements_and_a_busy_client_do_not_hide_the_time_between_turns() {
    let mut rig = Rig::new(Some(3_200));
    for turn in 0..240 {
        let (now_ms, prompt) = (turn * 5_000, || {
            chain(0, 50).chain(chain(1 + turn % 24, 100))
        });
        rig.place(0, prompt(), now_ms);
        rig.place(0, prompt(), now_ms + 100);
        for repeat in 1..10 {
            rig.place(0, chain(99, 100), now_ms + repeat * 500);
        }
    }
    let tau_s = rig.tau_s(1_200_000);
    assert!((105.0..120.0).contains(&tau_s), "{tau_s}");
}

#[test]
fn extreme_ages_keep_tau_within_its_bounds() {
    for (step_ms, expected_s) in [(100, 10.0), (365 * 86_400_000, 300.0)] {
        let mut rig = Rig::new(Some(3_200));
        (0..200).for_each(|turn| rig.place(0, chain(0, 3_200), turn * step_ms));
        let (now_ms, same) = (200 * step_ms, chain(0, 3_200));
        rig.place(0, same, now_ms);
        rig.place(1, chain(1, 1), now_ms + 10_000);
        let tau_s = -10.0 / rig.evicted(0, 1).ln();
        assert!((tau_s - expected_s).abs() < 0.01, "{tau_s}");
    }
}

#[test]
fn a_long_prompt_does_not_make_each_placement_visit_thousands_of_segments() {
    let mut rig = Rig::new(Some(4_000));
    (0..3_200).for_each(|ms| rig.place(0, chain(1 + ms, 1), ms));
    rig.profiles = 0;
    (3_200..3_700).for_each(|ms| rig.place(0, chain(0, 500), ms));
    assert!((4..=6).contains(&rig.profiles), "{}", rig.profiles);
}
