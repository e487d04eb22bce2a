//! Hazards of donors: too many receivers, receivers that vanish, a used budget; and the cost of a session.

use std::collections::BTreeSet;

use covey_crdt::id::ZoneName;
use covey_crdt::timestamp::{Hlc, Timestamp};

use super::*;
use crate::limits::{BUCKETS_MAX, PERMIT_IDLE_TIMEOUT, PERMIT_RETRY_DELAY, PERMITS_MAX};
use crate::mesh_event::RepairCost;

const CHAINS: u64 = 12;

/// A gateway with a state that takes many replies.
fn donor(sizes: Sizes) -> Net {
    let mut net = Net::new(&[]);
    net.add(config("a"), sizes);
    net.run(3_200);
    net.probe(0, "t");
    for chain in 0..CHAINS {
        net.place(0, [chain, 100 + chain]);
    }
    net.run(100);
    net
}

fn small() -> Sizes {
    Sizes {
        reply_bytes: 1,
        log_bytes: 1,
        ..Sizes::default()
    }
}

fn costs(net: &Net, nth: usize) -> Vec<RepairCost> {
    let done = |event: &MeshEvent| {
        if let MeshEvent::RepairDone { cost, .. } = event {
            Some(*cost)
        } else {
            None
        }
    };
    net.mesh_events[nth].iter().filter_map(done).collect()
}

fn deferrals(net: &Net, nth: usize) -> usize {
    net.count(nth, |event| {
        matches!(event, MeshEvent::RepairDeferred { .. })
    })
}

fn aborts(net: &Net, nth: usize) -> usize {
    net.count(nth, |event| {
        matches!(event, MeshEvent::RepairAborted { .. })
    })
}

#[test]
fn a_new_gateway_bootstraps_from_its_own_zone() {
    const ZONES: [&str; 4] = ["a", "b", "c", "d"];
    let in_zone = |name: &str, zone: &str| NodeConfig {
        zone: ZoneName::new(zone).ok(),
        ..config(name)
    };

    for (donor, zone) in ZONES.into_iter().enumerate() {
        let mut net = Net::new(&[]);
        for zone in ZONES {
            net.add(in_zone(zone, zone), Sizes::default());
        }
        net.run(3_200);

        let joined = net.add(in_zone("new", zone), Sizes::default());
        (0..ZONES.len()).for_each(|nth| net.link(nth, joined));
        net.run(1_000);

        let first_donor = net.mesh_events[joined].iter().find_map(|event| {
            let MeshEvent::RepairStarted { donor, .. } = event else {
                return None;
            };
            Some(*donor)
        });
        assert_eq!(first_donor, Some(net.replica_id(donor)), "{zone}");
    }
}

#[test]
fn the_third_receiver_at_the_same_time_is_deferred_and_returns() {
    let mut net = donor(small());
    for name in ["b", "c", "d"] {
        let joined = net.join(name);
        net.link(0, joined);
    }
    net.run(3_000);
    let (mut open, mut most) = (BTreeSet::new(), 0);
    for (from, to, message) in &net.sent {
        if matches!(message, Message::RepairReply(_)) {
            open.insert(*to);
        } else if matches!(message, Message::RepairEnd(_)) {
            open.remove(from);
        }
        most = most.max(open.len());
    }
    assert_eq!((most, open.len()), (PERMITS_MAX, 0));
    assert!((1..4).map(|nth| deferrals(&net, nth)).sum::<usize>() > 0);
    assert!((1..4).all(|nth| net.is_equal(0, nth) && aborts(&net, nth) == 0));
    assert!(
        (1..4).all(|nth| costs(&net, nth).len() == 1),
        "one session each"
    );
}

#[test]
fn a_deferred_receiver_waits_as_long_as_the_donor_requests() {
    let mut net = donor(Sizes {
        permits: 1,
        ..small()
    });
    let b = net.join("b");
    net.link(0, b);
    net.run_until(1_000, |net| net.blocks(b) > 0);
    // The first receiver keeps its permit and sends no further request.
    net.freeze(b);
    let c = net.join("c");
    net.link(0, c);
    let (mut deferred_at, mut requested_at) = (Vec::new(), Vec::new());
    for ms in 0..900 {
        net.sent.clear();
        net.run(1);
        for (from, to, message) in &net.sent {
            if let Message::RepairDeferred(deferred) = message
                && *to == c
            {
                assert_eq!(deferred.retry_after_ms, millis(PERMIT_RETRY_DELAY));
                deferred_at.push(ms);
            }
            if matches!(message, Message::RepairRequest(_)) && *from == c {
                requested_at.push(ms);
            }
        }
    }
    assert!(deferred_at.len() > 1, "{deferred_at:?}");
    let is_early = |request: &u64| {
        deferred_at
            .iter()
            .any(|at| at < request && request - at < millis(PERMIT_RETRY_DELAY))
    };
    assert!(
        !requested_at.iter().any(is_early),
        "deferred at {deferred_at:?}, requested at {requested_at:?}"
    );
}

#[test]
fn the_permit_of_a_receiver_that_vanished_is_given_to_another() {
    let mut net = donor(Sizes {
        permits: 1,
        ..small()
    });
    let b = net.join("b");
    net.link(0, b);
    net.run_until(1_000, |net| net.blocks(b) > 0);
    net.freeze(b);
    let c = net.join("c");
    net.link(0, c);
    net.run(millis(PERMIT_IDLE_TIMEOUT) + 1_500);
    assert!(deferrals(&net, c) > 0);
    assert!(
        net.is_equal(0, c),
        "although the link with the first receiver is still up"
    );
}

/// Hazard: gateways that miss trimmed ops all wait for the writer, although other peers have the same state.
#[test]
fn a_receiver_that_the_writer_defers_turns_to_a_peer_with_the_missing_ops_i10() {
    let mut net = Net::mesh_of(
        &["writer", "complete", "slow", "late", "behind"],
        Sizes {
            permits: 1,
            ..small()
        },
    );
    let (writer, complete, slow, late, behind) = (0, 1, 2, 3, 4);
    net.probe(writer, "t");
    net.run(50);
    for nth in [slow, late, behind] {
        (0..nth).for_each(|other| net.cut(other, nth));
    }
    for chain in 0..CHAINS {
        net.place(writer, [chain, 100 + chain]);
    }
    net.run(400);
    // This session occupies the writer's only permit for the rest of the test.
    net.slow_ms.insert((writer, slow, Class::Repair), 1_000);
    net.link(writer, slow);
    net.run_until(2_000, |net| net.nodes[slow].status(net.now()).repairing);
    [writer, complete, behind]
        .into_iter()
        .for_each(|other| net.link(late, other));
    net.run_until(1_000, |net| net.is_equal(writer, late));
    let is_done_by_complete = |event: &MeshEvent| matches!(event, MeshEvent::RepairDone { donor, .. } if *donor == net.replica_id(complete));
    assert_eq!(
        (deferrals(&net, late), net.count(late, is_done_by_complete)),
        (1, 1)
    );
}

#[test]
fn a_donor_that_crashes_during_a_session_is_replaced_and_nothing_is_sent_twice() {
    let mut net = donor(small());
    let b = net.add(config("b"), small());
    net.link(0, b);
    net.run(1_500);
    assert!(net.is_equal(0, b));
    let c = net.join("c");
    net.link(0, c);
    net.run_until(2_000, |net| net.blocks(c) >= CHAINS);
    net.link(b, c);
    net.freeze(0);
    net.cut(0, c);
    net.cut(0, b);
    net.run(1_500);
    assert!(net.is_equal(b, c));
    let last = costs(&net, c).last().copied().expect("the second session");
    assert!(last.segments < CHAINS, "{last:?}");
}

#[test]
fn a_session_continues_at_the_rate_of_the_donors_budget() {
    let rate = 2_000;
    let mut net = donor(Sizes {
        repair_bytes_per_s: rate,
        ..small()
    });
    let b = net.join("b");
    net.link(0, b);
    let ms = net.run_until(20_000, |net| !costs(net, b).is_empty());
    let cost = costs(&net, b)[0];
    let sent = cost.reply_bytes + cost.content_bytes;
    assert!(deferrals(&net, b) > 0 && aborts(&net, b) == 0);
    // A second's bytes are available at once. Each request that is answered can exceed the budget by its replies.
    assert!(
        ms >= 200 && ms * rate / 1_000 + rate + 1_000 >= sent / 2,
        "{sent} bytes in {ms} ms"
    );
    net.run(1_000);
    assert!(net.is_equal(0, b));
}

/// `a` and `b` published placements during a partition that was longer than their logs reach back.
fn parted(sizes: Sizes) -> Net {
    let mut net = Net::mesh_of(&["a", "b"], sizes);
    net.probe(0, "t");
    for chain in 0..40 {
        net.place(0, [chain]);
        net.run(3);
    }
    net.run(600);
    assert!(net.is_equal(0, 1));
    net.mesh_events.iter_mut().for_each(Vec::clear);
    net.cut(0, 1);
    for chain in 0..10 {
        net.place(0, [chain, 100]);
        net.place(1, [10 + chain, 200]);
        net.run(50);
    }
    net.run(400);
    net.link(0, 1);
    net.run(3_000);
    net
}

#[test]
fn both_sides_of_a_partition_receive_what_they_lack_and_little_else() {
    for buckets in [1, 4, BUCKETS_MAX] {
        let net = parted(Sizes {
            log_bytes: 1,
            buckets,
            bucket_segments: 4,
            ..Sizes::default()
        });
        assert!(net.is_equal(0, 1), "{buckets} buckets");
        for nth in 0..2 {
            let costs = costs(&net, nth);
            let new: u64 = costs.iter().map(|cost| cost.segments_new).sum();
            let sent: u64 = costs.iter().map(|cost| cost.segments).sum();
            assert!(new >= 10 && sent <= 30, "{buckets} buckets: {costs:?}");
        }
    }
}

#[test]
fn one_segment_of_50_000_takes_few_bytes() {
    let mut net = Net::mesh(&["a", "b"]);
    net.probe(0, "t");
    net.run(100);
    let incarnation = net.incarnation(0);
    for nth in 0..50_001_u64 {
        let timestamp = Timestamp {
            hlc: Hlc::new(EPOCH_MS - 100_000 + nth, 0),
            replica_id: ReplicaId(9),
        };
        for node in &mut net.nodes[usize::from(nth == 30_000)..] {
            let replica = &mut node.logs.replica;
            let (end, _) = replica.insert_chain(&[BlockHash(nth)]).expect("one block");
            let _ = replica.place(&worker(), &keyspace(), &incarnation, end, timestamp);
            replica.release(end);
        }
    }
    net.run(1_000);
    assert!(net.is_equal(0, 1));
    let cost = costs(&net, 0)
        .into_iter()
        .find(|cost| cost.segments > 0)
        .expect("a session for the missing one");
    assert_eq!(
        (cost.segments_new, cost.segments <= 2),
        (1, true),
        "{cost:?}"
    );
    assert!(
        cost.request_bytes + cost.reply_bytes < 12_000 && cost.requests <= 4,
        "{cost:?}"
    );
}
