//! Hazards by name: short histories that violated an invariant in a model of the protocol, and a long one for memory.

use std::sync::Arc;

use covey_crdt::hash::BlockHash;
use covey_crdt::op::{Op, Placement, WatermarkRaise, WorkerUpdate};
use covey_crdt::replica::Replica;
use covey_crdt::timestamp::{LruRank, Timestamp, Watermark};

use crate::changes::Mirror;
use crate::generate::{incarnation, keyspace, replica_id, timestamp, tip, worker};
use crate::reference::{Entry, expected};

pub(crate) fn placement_of(incarnation_nth: usize, blocks: &[u64], at: Timestamp) -> Entry {
    let chain: Arc<[BlockHash]> = blocks.iter().map(|block| BlockHash(*block)).collect();
    let op = Op::Placement(Placement {
        worker: worker(0),
        keyspace: keyspace(0),
        incarnation: incarnation(incarnation_nth),
        tip: tip(&chain),
        prompt_blocks: 0,
        timestamp: at,
    });
    Entry { op, chain }
}

pub(crate) fn placement(blocks: &[u64], at: Timestamp) -> Entry {
    placement_of(1, blocks, at)
}

fn watermark_of(incarnation_nth: usize, watermark: Watermark, at: Timestamp) -> Entry {
    let (worker, keyspace, incarnation) = (worker(0), keyspace(0), incarnation(incarnation_nth));
    let op = Op::Watermark(WatermarkRaise {
        worker,
        keyspace,
        incarnation,
        watermark,
        timestamp: at,
    });
    Entry {
        op,
        chain: Arc::from([]),
    }
}

pub(crate) fn capacity_of(incarnation_nth: usize, blocks: u64, at: Timestamp) -> Entry {
    let op = Op::Worker(WorkerUpdate {
        worker: worker(0),
        incarnation: incarnation(incarnation_nth),
        capacity_tokens: Some(blocks * 16),
        meta: None,
        timestamp: at,
    });
    Entry {
        op,
        chain: Arc::from([]),
    }
}

pub(crate) fn apply(replica: &mut Replica, entry: &Entry) {
    let (end, _) = replica.insert_chain(&entry.chain).expect("short enough");
    let _ = replica.apply(&entry.op).expect("its content is stored");
    replica.release(end);
}

fn permutations(entries: &[Entry]) -> Vec<Vec<Entry>> {
    if entries.is_empty() {
        return vec![vec![]];
    }
    let mut all = Vec::new();
    for nth in 0..entries.len() {
        let mut rest = entries.to_vec();
        let first = rest.remove(nth);
        all.extend(
            permutations(&rest)
                .into_iter()
                .map(|tail| [vec![first.clone()], tail].concat()),
        );
    }
    all
}

/// Checks that all orders produce the state of the reference. Returns the depths of the covered blocks, sorted.
fn agree(entries: &[Entry]) -> Vec<u32> {
    let all: Vec<_> = permutations(entries)
        .into_iter()
        .map(|order| {
            let mut replica = Replica::default();
            order.iter().for_each(|entry| apply(&mut replica, entry));
            assert!(replica.is_consistent());
            (replica.expand(), replica.digest())
        })
        .collect();
    assert!(
        all.iter().all(|one| *one == all[0]),
        "the state depends on the order"
    );
    assert_eq!(all[0].0, expected(entries));
    let mut depths: Vec<_> = all[0]
        .0
        .coverage
        .values()
        .flat_map(|(_, blocks)| blocks.values().map(|(_, depth)| *depth))
        .collect();
    depths.sort_unstable();
    depths
}

#[test]
fn p1_a_watermark_belongs_to_its_incarnation() {
    // The watermark of the first incarnation is above the placement of the second one, because a clock is behind.
    let old = watermark_of(
        1,
        LruRank::through(timestamp(90, 0, 0)),
        timestamp(90, 0, 0),
    );
    let new = placement_of(3, &[1, 2], timestamp(50, 0, 1));
    assert_eq!(agree(&[old, new]), [1, 2]);
}

#[test]
fn p1_a_capacity_belongs_to_its_incarnation() {
    let small = capacity_of(1, 1, timestamp(10, 0, 0));
    let new = placement_of(3, &[1, 2, 3], timestamp(50, 0, 1));
    let room = capacity_of(3, 2, timestamp(60, 0, 1));
    assert_eq!(agree(&[small.clone(), new.clone()]), [1, 2, 3]);
    assert_eq!(agree(&[small, new, room]), [1, 2]);
}

#[test]
fn p1_of_two_tokens_with_one_counter_all_replicas_select_the_same() {
    let all = [
        placement_of(1, &[1], timestamp(50, 0, 0)),
        placement_of(2, &[2, 3], timestamp(40, 0, 1)),
        watermark_of(
            1,
            LruRank::through(timestamp(60, 0, 0)),
            timestamp(60, 0, 0),
        ),
        capacity_of(1, 1, timestamp(61, 0, 0)),
    ];
    assert_eq!(agree(&all), [1, 2]);
}

/// The old incarnation has the last reference to the chain. Adopting the new one removes it while the placement needs it.
#[test]
fn p1_a_placement_of_a_new_incarnation_survives_the_end_of_the_old_one() {
    let (old, new) = (
        placement_of(1, &[1, 2], timestamp(10, 0, 0)),
        placement_of(3, &[1, 2], timestamp(20, 0, 0)),
    );
    let mut replica = Replica::default();
    apply(&mut replica, &old);
    let _ = replica
        .apply(&new.op)
        .expect("the old incarnation refers to the chain");
    assert_eq!(replica.expand(), expected(&[old, new]));
}

#[test]
fn p2_two_chains_that_share_a_64_bit_hash_are_two_blocks() {
    let all = [
        placement(&[1, 7], timestamp(10, 0, 0)),
        placement(&[2, 7], timestamp(20, 0, 1)),
        placement(&[2, 7, 7], timestamp(15, 0, 0)),
        watermark_of(
            1,
            LruRank {
                timestamp: timestamp(10, 0, 0),
                depth: 2,
            },
            timestamp(30, 0, 0),
        ),
    ];
    assert_eq!(
        agree(&all),
        [1, 1, 2, 3],
        "[1, 7] is removed, [2, 7] is not"
    );
}

#[test]
fn p2_a_cut_takes_one_of_two_aliases() {
    let all = [
        placement(&[1, 7], timestamp(10, 0, 0)),
        placement(&[2, 7], timestamp(20, 0, 1)),
        capacity_of(1, 3, timestamp(30, 0, 0)),
    ];
    assert_eq!(agree(&all), [1, 1, 2]);
}

#[test]
fn capacity_that_grows_in_place_has_no_effect() {
    let all = [
        placement(&[1, 2], timestamp(10, 0, 0)),
        placement(&[3], timestamp(20, 0, 0)),
        capacity_of(1, 1, timestamp(30, 0, 0)),
        capacity_of(1, 9, timestamp(40, 0, 0)),
        placement(&[4], timestamp(15, 0, 1)),
    ];
    assert_eq!(agree(&all), [1]);
}

#[test]
fn i5_a_late_placement_does_not_restore_blocks_below_the_watermark() {
    let all = [
        placement(&[1, 2, 3, 4], timestamp(10, 0, 0)),
        placement(&[1, 2, 8], timestamp(20, 0, 1)),
        watermark_of(
            1,
            LruRank {
                timestamp: timestamp(10, 0, 0),
                depth: 4,
            },
            timestamp(21, 0, 0),
        ),
        placement(&[1, 2, 3, 4], timestamp(10, 0, 0)),
        placement(&[1, 9], timestamp(9, 0, 1)),
    ];
    assert_eq!(agree(&all), [1, 2, 3, 3]);
}

#[test]
fn equal_clock_readings_are_ordered_by_replica_id() {
    let tied = [
        placement(&[1], timestamp(5, 3, 0)),
        placement(&[2], timestamp(5, 3, 1)),
        placement(&[3], timestamp(5, 3, 2)),
    ];
    let mut all = tied.to_vec();
    all.push(capacity_of(1, 2, timestamp(6, 0, 0)));
    agree(&all);
    let state = expected(&all);
    let (watermark, _) = state.coverage.values().next().expect("one holder");
    assert_eq!(
        watermark.timestamp.replica_id,
        replica_id(0),
        "the smallest replica ID is the least recent"
    );
}

/// Returns placements of chains that have several runs and branch inside one, and a capacity that cuts the longest chain.
pub(crate) fn several_long_chains() -> Vec<Entry> {
    let long: Vec<u64> = (0..9_000).collect();
    let branch: Vec<u64> = (0..5_000).chain(100_000..100_500).collect();
    vec![
        placement(&long, timestamp(10, 0, 0)),
        placement(&branch, timestamp(20, 0, 1)),
        placement(&long[..4_096], timestamp(30, 0, 0)),
        capacity_of(1, 6_000, timestamp(31, 0, 0)),
    ]
}

#[test]
fn chains_longer_than_a_run_are_cut_extended_and_placed_again() {
    let depths = agree(&several_long_chains());
    assert_eq!(depths.len(), 6_000);
    assert_eq!(depths.last(), Some(&5_500));
}

/// A cloned gateway uses one timestamp for two chains (P12).
#[test]
fn p12_two_paths_with_one_timestamp_both_survive() {
    let at = timestamp(10, 0, 0);
    let all = [
        placement(&[1, 2, 3], at),
        placement(&[1, 4], at),
        placement(&[1, 2], at),
    ];
    assert_eq!(agree(&all), [1, 2, 2, 3]);
    let newer = placement(&[1, 2], timestamp(20, 0, 1));
    assert_eq!(
        agree(&[&all[..], &[newer]].concat()),
        [1, 2, 2, 3],
        "the rest of both paths keeps its timestamp"
    );
}

#[test]
fn p12_blocks_with_one_timestamp_and_depth_are_cut_together() {
    let at = timestamp(10, 0, 0);
    let all = [
        placement(&[1, 2, 3], at),
        placement(&[1, 4, 5], at),
        capacity_of(1, 4, timestamp(20, 0, 0)),
    ];
    assert_eq!(
        agree(&all),
        [1, 2, 2],
        "both blocks at depth 3 have the rank of the watermark"
    );
    let watermark = watermark_of(
        1,
        LruRank {
            timestamp: at,
            depth: 2,
        },
        timestamp(21, 0, 0),
    );
    assert_eq!(agree(&[&all[..], &[watermark]].concat()), [1]);
}

#[cfg(feature = "mutants")]
#[test]
fn p12_without_the_rule_the_state_depends_on_the_order() {
    let at = timestamp(10, 0, 0);
    let all = [placement(&[1, 2, 3], at), placement(&[1, 4], at)];
    let with_mutant = || covey_crdt::mutant::with("timestamps-keyed-alone", || agree(&all));
    assert!(std::panic::catch_unwind(with_mutant).is_err());
}

struct Xorshift(u64);

impl Xorshift {
    fn below(&mut self, end: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % end
    }
}

/// The memory of a replica does not grow while conversations start, grow and end.
#[test]
fn memory_stays_flat_over_a_long_soak() {
    const ROUNDS: u64 = 40_000;
    let (mut replica, mut mirror, mut random) =
        (Replica::default(), Mirror::default(), Xorshift(0x9e37_79b9));
    let mut sessions: Vec<Vec<u64>> = vec![vec![]; 24];
    apply(&mut replica, &capacity_of(1, 600, timestamp(1, 0, 0)));
    let (mut early, mut late) = (0, 0);
    for round in 0..ROUNDS {
        let session = random.below(24) as usize;
        if sessions[session].len() > 150 || sessions[session].is_empty() {
            // One of three system prompts, then new text.
            sessions[session] = (0..40)
                .map(|block| block + 1_000 * random.below(3))
                .collect();
            sessions[session].truncate(5 + random.below(36) as usize);
        }
        let fresh = 1 + random.below(8);
        sessions[session].extend((0..fresh).map(|block| 1_000_000 + round * 10 + block));
        apply(
            &mut replica,
            &placement(
                &sessions[session],
                timestamp(10 + round, 0, (round % 3) as usize),
            ),
        );
        for change in replica.take_changes() {
            mirror.apply(change);
        }
        if round % 1_000 == 999 {
            // The debug output has every entry of every table, so its length is a measure of the memory.
            let printed = format!("{replica:?}").len();
            let half = if round < ROUNDS / 2 {
                &mut early
            } else {
                &mut late
            };
            *half = printed.max(*half);
            mirror.verify(&replica);
        }
    }
    assert!(
        late * 10 <= early * 11,
        "grew from {early} to {late} printed bytes"
    );
    assert!(
        u64::from(mirror.runs_numbered) <= 1_200,
        "run numbers are reused: {}",
        mirror.runs_numbered
    );
    assert_eq!(mirror.slots_numbered, 1);
    apply(&mut replica, &placement_of(3, &[1], timestamp(1, 0, 0)));
    replica.take_changes();
    assert_eq!((replica.chains().runs(), replica.chains().blocks()), (1, 1));
}
