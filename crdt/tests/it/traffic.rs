//! The traffic of a repair session depends on the difference between two replicas, not on the size of their state.

use covey_crdt::hash::BlockHash;
use covey_crdt::replica::Replica;

use crate::generate::{incarnation, keyspace, timestamp};
use crate::repair::{Cost, REPLY_BYTES, USUAL, join};

/// Returns a replica with `holders` holders and `segments` conversations of two blocks in each. `changed` selects the
/// conversations that have a later third block.
fn replica_with(
    holders: usize,
    segments: usize,
    changed: impl Fn(usize, usize) -> bool,
) -> Replica {
    let mut replica = Replica::default();
    let place = |replica: &mut Replica, holder: usize, chain: &[u64], ms: u64| {
        let chain: Vec<BlockHash> = chain.iter().map(|hash| BlockHash(*hash)).collect();
        let (end, _) = replica.insert_chain(&chain).expect("short enough");
        let worker = covey_crdt::id::WorkerId::new(
            &format!("http://10.0.{}.{}:8000", holder / 200, holder % 200),
            0,
        );
        let _ = replica.place(
            &worker.expect("a name"),
            &keyspace(0),
            &incarnation(1),
            end,
            timestamp(ms, 0, holder % 3),
        );
        replica.release(end);
    };
    for holder in 0..holders {
        for nth in 0..segments {
            let base = (holder * segments + nth) as u64 * 4;
            place(&mut replica, holder, &[base + 1, base + 2], 1_000 + base);
        }
    }
    for holder in 0..holders {
        for nth in (0..segments).filter(|nth| changed(holder, *nth)) {
            let base = (holder * segments + nth) as u64 * 4;
            place(
                &mut replica,
                holder,
                &[base + 1, base + 2, base + 3],
                100_000_000 + base,
            );
        }
    }
    let _ = replica.take_changes();
    replica
}

#[expect(clippy::print_stdout, reason = "the numbers are for developers")]
fn measure(name: &str, receiver: &Replica, donor: &Replica, differing: usize) -> Cost {
    let cost = join(&mut receiver.clone(), donor, USUAL);
    println!(
        "{name}: {differing} differ, {cost:?}, {} bytes without chains",
        cost.bytes()
    );
    cost
}

/// Bytes that depend on the number of workers, not on the difference.
const CONSTANT: usize = 16 * 240 + 1_024;

/// A difference between two replicas, and the limits for the session that repairs it.
struct Case {
    name: &'static str,
    changed: fn(usize, usize) -> bool,
    differing: usize,
    /// Bytes per differing segment.
    bytes_max: usize,
    round_trips_max: usize,
}

#[rustfmt::skip]
const CASES: [Case; 6] = [
    Case { name: "the latest quarter", changed: |_, nth| nth >= 300, differing: 24_000, bytes_max: 58, round_trips_max: 10 },
    Case { name: "a quarter in a tenth of the workers", changed: |holder, nth| holder % 10 == 0 && nth % 4 == 0,
        differing: 2_400, bytes_max: 78, round_trips_max: 4 },
    Case { name: "a tenth", changed: |_, nth| nth % 10 == 0, differing: 9_600, bytes_max: 118, round_trips_max: 8 },
    // A few segments in many workers: comparison costs more than the segments, but a twentieth of the whole state.
    Case { name: "the latest hundredth", changed: |_, nth| nth >= 396, differing: 960, bytes_max: 200, round_trips_max: 4 },
    Case { name: "one", changed: |holder, nth| holder == 100 && nth == 100, differing: 1, bytes_max: 1_000, round_trips_max: 2 },
    Case { name: "none", changed: |_, _| false, differing: 0, bytes_max: 0, round_trips_max: 1 },
];

#[test]
fn traffic_depends_on_the_difference_not_on_the_state() {
    let receiver = replica_with(240, 400, |_, _| false);
    for case in CASES {
        let cost = measure(
            case.name,
            &receiver,
            &replica_with(240, 400, case.changed),
            case.differing,
        );
        let most = case.bytes_max * case.differing + CONSTANT;
        assert!(
            cost.bytes() <= most,
            "{}: {} bytes, at most {most}",
            case.name,
            cost.bytes()
        );
        assert!(
            cost.round_trips <= case.round_trips_max,
            "{}: {} round trips",
            case.name,
            cost.round_trips
        );
    }
}

#[test]
fn one_segment_of_a_large_holder_takes_few_bytes() {
    let receiver = replica_with(1, 50_000, |_, _| false);
    let one = replica_with(1, 50_000, |_, nth| nth == 30_000);
    let cost = measure("one of 50,000", &receiver, &one, 1);
    assert!(
        cost.bytes() < 12_000 && cost.round_trips == 2 && cost.segments == 1,
        "{cost:?}"
    );
}

#[test]
fn a_new_replica_receives_the_state_without_overhead() {
    let donor = replica_with(240, 400, |_, _| false);
    let mut new = Replica::default();
    let cost = join(&mut new, &donor, USUAL);
    assert_eq!(new.digest(), donor.digest());
    let replies = (cost.reply_bytes + cost.chunk_bytes).div_ceil(REPLY_BYTES);
    assert!(
        cost.round_trips <= replies.div_ceil(USUAL.replies) + 2,
        "{cost:?}"
    );
    assert!(cost.reply_bytes <= 39 * 240 * 400 + 200 * 240, "{cost:?}");
    assert!(cost.request_bytes <= 200 * cost.round_trips, "{cost:?}");
}

#[test]
fn if_all_holders_differ_a_session_takes_few_more_round_trips() {
    let donor = replica_with(240, 400, |_, _| true);
    let receiver = replica_with(240, 400, |_, _| false);
    let new = join(&mut Replica::default(), &donor, USUAL);
    let cost = measure("all", &receiver, &donor, 240 * 400);
    assert!(
        cost.round_trips <= 29 && new.round_trips <= 23,
        "{cost:?} against {new:?}"
    );
    assert!(cost.bytes() <= 44 * 240 * 400, "{cost:?}");
}
