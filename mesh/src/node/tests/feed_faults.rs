//! Hazards of feeds with faulty peers and engines: wrong claims, extreme positions, endless conflicts, clock jumps.

use covey_crdt::codec::encode_stored;
use covey_crdt::id::ModelName;
use covey_crdt::limits::KEYSPACES_PER_WORKER_MAX;
use covey_crdt::stored::{Generation, StoredOp};
use serde_bytes::ByteBuf;

use super::feed_fixtures::{
    begun, ingest, mesh, op, position, prompt, read, removal, restarts, with,
};
use super::*;
use crate::limits::{HELD_AGE_MAX, SEQ_MAX, SETTLE_TIME};
use crate::subscriber::{FeedHealth, FeedReport, Role};
use crate::wire::Ops;

pub(super) fn named(nth: usize) -> WorkerId {
    WorkerId::new(&format!("w-{nth:05}"), 0).expect("a name")
}

pub(super) fn ops(ops: &[StoredOp]) -> Message {
    let feeds = ops
        .iter()
        .map(|op| ByteBuf::from(encode_stored(op)))
        .collect();
    Message::Ops(Box::new(Ops {
        feeds,
        ..Ops::default()
    }))
}

fn malformed(net: &Net, nth: usize) -> usize {
    net.count(nth, |event| matches!(event, MeshEvent::Malformed { .. }))
}

#[test]
fn feed_ops_that_never_fit_are_held_within_limits_and_valid_ones_still_arrive_i9() {
    let mut net = mesh(&["a", "b", "c"]);
    let (publisher, other) = (with(&net, Role::Publisher)[0], with(&net, Role::Off)[0]);
    let held_bytes = 200_000;
    net.nodes[other].set_sizes(Sizes {
        held_bytes,
        ..Sizes::default()
    });
    read(&mut net, 0);
    net.run(50);
    let mut far = op(&net, 9_000);
    far.lanes[0].added = prompt(0..4_000);
    for nth in 0..30 {
        far.worker = named(nth % 7);
        far.key.position = u64::MAX - nth as u64;
        net.deliver(publisher, other, &ops(std::slice::from_ref(&far)));
        assert!(net.nodes[other].held_bytes() <= held_bytes);
    }
    assert!(
        net.count(other, |event| matches!(
            event,
            MeshEvent::HeldOpsDropped { .. }
        )) > 0
    );
    let later = op(&net, 2);
    net.deliver(publisher, other, &ops(&[later]));
    (1..3).for_each(|position| read(&mut net, position));
    net.run(1_000);
    assert_eq!(position(&net, other), Some(2));
    net.run(millis(HELD_AGE_MAX) + 200);
    assert_eq!(
        (net.nodes[other].held_bytes(), malformed(&net, other)),
        (0, 0)
    );
}

#[test]
fn feeds_that_only_a_peer_names_are_forgotten_with_it_i9() {
    let mut net = mesh(&["a", "b", "c"]);
    let mut far = op(&net, 9_000);
    for nth in 0..500 {
        far.worker = named(nth);
        net.deliver(1, 0, &ops(std::slice::from_ref(&far)));
    }
    let named_by = |net: &Net| {
        net.nodes[0]
            .logs
            .feeds
            .claims_by(net.now(), net.replica_id(1))
            .count()
    };
    assert_eq!(named_by(&net), 500);
    net.cut(0, 1);
    net.run(millis(HELD_AGE_MAX) + 300);
    assert_eq!((named_by(&net), net.nodes[0].held_ops()), (0, 0));
}

#[test]
fn a_feed_that_has_used_many_keyspaces_keeps_a_bounded_number_of_lanes_i9() {
    let mut net = mesh(&["a"]);
    let mut last = keyspace();
    read(&mut net, 0);
    for nth in 1..200_u32 {
        let mut next = op(&net, u64::from(nth));
        let model = ModelName::new(&format!("m{nth}")).expect("a name");
        let other =
            Arc::new(Keyspace::new(model, Unit::Tokens, 16, HashKeyId(0)).expect("a block size"));
        let mut before = next.lanes[0].clone();
        (before.keyspace, before.added, before.removed) =
            (last, Vec::new(), vec![removal(999 + u64::from(nth))]);
        (next.lanes[0].keyspace, next.lanes[0].removed) = (Arc::clone(&other), Vec::new());
        next.lanes.insert(0, before);
        last = other;
        ingest(&mut net, 0, next);
        net.run(300);
    }
    let state = net.nodes[0].replica().feed(&worker()).expect("a state");
    assert_eq!(
        (
            state.key.position,
            state.lanes().len() <= KEYSPACES_PER_WORKER_MAX
        ),
        (199, true)
    );
    assert!(net.nodes[0].replica().is_consistent());
}

#[test]
fn a_peer_that_claims_a_state_it_does_not_have_does_not_prevent_pulls_from_others() {
    let mut net = mesh(&["a", "b", "c"]);
    let (publisher, other) = (with(&net, Role::Publisher)[0], with(&net, Role::Off)[0]);
    let faulty = 3 - other - publisher;
    read(&mut net, 0);
    net.run(50);
    // The faulty peer does not reply either.
    net.slow_ms.insert((faulty, other, Class::Control), 60_000);
    net.slow_ms.insert((faulty, other, Class::Push), 60_000);
    let mut claim = op(&net, 9_000);
    claim.key.generation = Generation {
        counter: u32::MAX,
        replica_id: u128::MAX,
    };
    net.deliver(faulty, other, &ops(&[claim]));
    net.cut(publisher, other);
    read(&mut net, 1);
    net.run(20);
    net.link(publisher, other);
    net.run(3_000);
    assert_eq!(position(&net, other), Some(1));
}

#[test]
fn counters_and_positions_at_their_limits_change_nothing_else() {
    let mut net = mesh(&["a", "b", "c"]);
    let mut last = begun(
        &net,
        worker(),
        Generation {
            counter: u32::MAX,
            replica_id: u128::MAX,
        },
        0..3,
    );
    last.key.position = u64::MAX;
    net.deliver(1, 0, &ops(std::slice::from_ref(&last)));
    let (mut after, mut part) = (last.clone(), last.clone());
    (after.resets_state, after.key.position) = (false, 0);
    (part.resets_state, part.key.part) = (false, u32::MAX);
    net.deliver(1, 0, &ops(&[after, part]));
    net.run(2_000);
    assert!((0..3).all(|nth| position(&net, nth) == Some(u64::MAX) && net.is_equal(0, nth)));
    // No op can follow. An operator discards the worker's coverage.
    net.input(
        2,
        Input::Local(Local::RaiseIncarnation { worker: worker() }),
    );
    net.run(500);
    assert_eq!(net.incarnation(0).counter, 2);
    let publisher = with(&net, Role::Publisher)[0];
    let again = begun(&net, worker(), Generation::default(), 5..9);
    ingest(&mut net, publisher, again);
    net.run(1_000);
    assert!((0..3).all(|nth| position(&net, nth) == Some(0) && net.is_equal(0, nth)));
}

#[test]
fn an_engine_with_unusual_numbers_does_not_make_peers_close_the_link() {
    let mut net = mesh(&["a", "b"]);
    let report = FeedReport {
        health: FeedHealth::Exact,
        position: u64::MAX - 1,
        ..FeedReport::default()
    };
    for nth in 0..2 {
        net.input(
            nth,
            Input::Local(Local::FeedReport {
                worker: worker(),
                report,
            }),
        );
    }
    net.run(2_500);
    assert_eq!((malformed(&net, 0), malformed(&net, 1)), (0, 0));
    assert_eq!(
        net.nodes[0].summary(net.now()).feeds[0].report.position,
        SEQ_MAX
    );
}

#[test]
fn a_conflict_is_resolved_in_every_incarnation() {
    let mut net = mesh(&["a", "b", "c"]);
    let publisher = with(&net, Role::Publisher)[0];
    let other = (publisher + 1) % 3;
    for (text, counter, expected) in [("boot", 3, 1), ("boot-2", 0, 2)] {
        net.probe(0, text);
        net.run(500);
        let good = begun(
            &net,
            worker(),
            Generation {
                counter,
                replica_id: 1,
            },
            0..3,
        );
        ingest(&mut net, publisher, good.clone());
        net.run(100);
        net.deliver(
            other,
            publisher,
            &ops(&[StoredOp {
                is_complete: false,
                ..good
            }]),
        );
        assert_eq!(restarts(&net, publisher), expected, "{text}");
    }
}

#[test]
fn a_peer_with_wrong_states_does_not_cause_generations_without_end() {
    let mut net = mesh(&["a", "b", "c"]);
    let publisher = with(&net, Role::Publisher)[0];
    let other = (publisher + 1) % 3;
    for nth in 0..400 {
        let good = begun(
            &net,
            worker(),
            Generation {
                counter: nth,
                replica_id: 1,
            },
            0..3,
        );
        ingest(&mut net, publisher, good.clone());
        net.run(100);
        net.deliver(
            other,
            publisher,
            &ops(&[StoredOp {
                is_complete: false,
                ..good
            }]),
        );
    }
    let conflicts = net.count(publisher, |event| {
        matches!(event, MeshEvent::FeedConflict { .. })
    });
    assert!(
        (3..=5).contains(&conflicts),
        "{conflicts}: at once, then after 5, 10 and 20 s"
    );
}

#[test]
fn generations_that_both_sides_of_a_partition_opened_converge() {
    let mut net = mesh(&["a", "b", "c", "d"]);
    read(&mut net, 0);
    net.run(100);
    let across = [(0, 2), (0, 3), (1, 2), (1, 3)];
    across.iter().for_each(|(one, other)| net.cut(*one, *other));
    net.run(millis(SETTLE_TIME) + 500);
    for (side, blocks) in [([0, 1], 10..14), ([2, 3], 20..23)] {
        let publisher = side
            .into_iter()
            .find(|nth| net.nodes[*nth].feed_role(&worker()) == Role::Publisher);
        let opened = begun(
            &net,
            worker(),
            Generation::default().next(net.replica_id(side[0])),
            blocks,
        );
        ingest(&mut net, publisher.expect("each side has one"), opened);
    }
    net.run(200);
    across
        .iter()
        .for_each(|(one, other)| net.link(*one, *other));
    net.run(2_000);
    assert!((0..4).all(|nth| net.is_equal(0, nth)));
    let state = net.nodes[0].replica().feed(&worker()).expect("a state");
    assert_eq!(
        (state.key.generation.replica_id, state.blocks()),
        (net.replica_id(2).0, 3),
        "the one of the larger replica ID"
    );
}

#[test]
fn clocks_that_stand_still_or_jump_lose_no_ops_and_cause_no_conflict() {
    let mut net = mesh(&["a", "b", "c"]);
    let (publisher, standby) = (with(&net, Role::Publisher)[0], with(&net, Role::Standby)[0]);
    read(&mut net, 0);
    net.run(100);
    // The publisher stops for 12 s with ops that it has not pushed.
    net.freeze(publisher);
    read(&mut net, 1);
    for position in 2..40 {
        let late = op(&net, position);
        ingest(&mut net, standby, late);
        net.run(300);
    }
    for other in (0..3).filter(|nth| *nth != publisher) {
        net.cut(publisher, other);
        net.link(publisher, other);
    }
    // All clocks jump by a month.
    net.now_ms += 30 * 86_400_000;
    net.run(millis(SETTLE_TIME) + 2_000);
    assert!((0..3).all(|nth| position(&net, nth) == Some(39) && net.is_equal(0, nth)));
    assert_eq!(
        net.count(publisher, |event| matches!(
            event,
            MeshEvent::FeedConflict { .. }
        )),
        0
    );
}

/// Hazard: a subscriber replays the events of a new engine process before a probe has found the restart. Its next op is
/// added to the blocks of the old process.
#[test]
fn a_replay_that_cannot_be_compared_with_the_feed_starts_a_generation() {
    let after_replay = |log_age_ms| {
        let mut net = mesh(&["a", "b"]);
        let publisher = with(&net, Role::Publisher)[0];
        let sizes = Sizes {
            log_age_ms,
            ..Sizes::default()
        };
        net.nodes[publisher].set_sizes(sizes);
        for last in [3, 4] {
            for position in 0..=last {
                let op = op(&net, position);
                ingest(&mut net, publisher, op);
            }
            net.run(500);
        }
        (position(&net, 1 - publisher), restarts(&net, publisher))
    };
    assert_eq!(after_replay(60_000), (Some(4), 0));
    assert_eq!(after_replay(1), (Some(3), 1));
}
