//! Hazards of feeds: publishers that crash, lost links, subscribers that disagree, overtaken feeds (P11), silence.

use std::collections::BTreeSet;

use covey_crdt::stored::{Generation, StoredKey, StoredOp};

use super::feed_fixtures::{
    begun, ingest, mesh, op, position, prompt, read, report, restarts, with,
};
use super::*;
use crate::limits::{FEED_REPORT_TTL, LINGER_TIME, SETTLE_TIME};
use crate::subscriber::{FeedHealth, Role};

#[test]
fn two_gateways_read_the_events_of_a_worker_and_each_op_is_applied_once() {
    for names in [
        &["a"][..],
        &["a", "b", "c"],
        &["a", "b", "c", "d", "e", "f", "g", "h"],
    ] {
        let mut net = mesh(names);
        assert_eq!(with(&net, Role::Publisher).len(), 1);
        assert_eq!(
            with(&net, Role::Standby).len(),
            usize::from(names.len() > 1)
        );
        (0..5).for_each(|position| read(&mut net, position));
        net.run(600);
        assert!((0..names.len()).all(|nth| position(&net, nth) == Some(4) && net.is_equal(0, nth)));
        assert_eq!(
            net.count(0, |event| matches!(
                event,
                MeshEvent::TakenOver { .. } | MeshEvent::FeedConflict { .. }
            )),
            0
        );
        let blocks: BTreeSet<_> = (2..5).map(|position| BlockHash(1_000 + position)).collect();
        let state = net.nodes[0].replica().feed(&worker()).expect("a state");
        assert!(
            state
                .expand(net.nodes[0].replica().chains())
                .lanes
                .into_values()
                .eq([blocks])
        );
    }
}

#[test]
fn a_standby_publishes_what_its_publisher_did_not_and_no_op_is_lost_or_doubled_p3() {
    let mut net = mesh(&["a", "b", "c"]);
    let (publisher, standby) = (with(&net, Role::Publisher)[0], with(&net, Role::Standby)[0]);
    (0..3).for_each(|position| read(&mut net, position));
    net.run(50);
    net.freeze(publisher);
    (3..6).for_each(|position| read(&mut net, position));
    net.run(700);
    let third = 3 - publisher - standby;
    assert_eq!(
        (position(&net, standby), position(&net, third)),
        (Some(5), Some(5))
    );
    assert!(
        net.count(standby, |event| matches!(
            event,
            MeshEvent::TakenOver { .. }
        )) > 0
    );
    assert!(net.is_equal(standby, third));
}

#[test]
fn ops_of_a_feed_that_were_lost_with_a_link_are_pulled_and_later_ones_wait() {
    let mut net = mesh(&["a", "b", "c"]);
    let (publisher, other) = (with(&net, Role::Publisher)[0], with(&net, Role::Off)[0]);
    let standby = 3 - publisher - other;
    read(&mut net, 0);
    net.run(50);
    net.cut(publisher, other);
    net.cut(standby, other);
    read(&mut net, 1);
    net.run(20);
    net.link(publisher, other);
    net.run(5);
    read(&mut net, 2);
    net.run(5);
    assert_eq!(
        (position(&net, other), net.nodes[other].held_ops()),
        (Some(0), 1),
        "op 2 waits for op 1"
    );
    net.run(700);
    assert_eq!(position(&net, other), Some(2));
    assert!(net.count(other, |event| matches!(event, MeshEvent::Pulled { .. })) > 0);
}

/// Hazard: an op is published after the first exchange of a link and before the first push, and is found seconds later.
#[test]
fn ops_published_while_a_link_comes_up_arrive_soon() {
    let mut net = mesh(&["a", "b", "c"]);
    let (publisher, other) = (with(&net, Role::Publisher)[0], with(&net, Role::Off)[0]);
    let standby = 3 - publisher - other;
    read(&mut net, 0);
    net.run(50);
    net.cut(standby, other);
    for next in 1..6 {
        net.cut(publisher, other);
        net.link(publisher, other);
        net.run(next - 1);
        read(&mut net, next);
        net.place(publisher, [next]);
        net.run(700);
        assert_eq!(
            (position(&net, other), net.blocks(other)),
            (Some(next), next)
        );
    }
}

#[test]
fn two_states_for_one_position_are_reported_and_the_publisher_opens_a_generation() {
    let mut net = mesh(&["a", "b", "c"]);
    let (publisher, standby) = (with(&net, Role::Publisher)[0], with(&net, Role::Standby)[0]);
    read(&mut net, 0);
    net.run(50);
    (0..3)
        .filter(|nth| *nth != standby)
        .for_each(|nth| net.cut(standby, nth));
    let good = op(&net, 1);
    ingest(&mut net, publisher, good.clone());
    ingest(
        &mut net,
        standby,
        StoredOp {
            is_complete: false,
            ..good
        },
    );
    net.run(600);
    assert_eq!(
        (position(&net, publisher), position(&net, standby)),
        (Some(1), Some(1))
    );
    (0..3)
        .filter(|nth| *nth != standby)
        .for_each(|nth| net.link(standby, nth));
    net.run(1_000);
    assert_eq!(
        net.count(publisher, |event| matches!(
            event,
            MeshEvent::FeedConflict { .. }
        )),
        1
    );
    assert_eq!(restarts(&net, publisher), 1);
}

/// Hazard: two gateways read two processes of an engine with one boot ID. The ops of one process are appended to the
/// state of the other one.
#[test]
fn a_standby_with_other_ops_does_not_continue_the_feed() {
    let mut net = mesh(&["a", "b", "c"]);
    let (publisher, standby) = (with(&net, Role::Publisher)[0], with(&net, Role::Standby)[0]);
    for position in 0..3 {
        let good = op(&net, position);
        let mut other = good.clone();
        other.lanes[0].added = prompt([7_000 + position]);
        ingest(&mut net, publisher, good);
        ingest(&mut net, standby, other);
    }
    let next = op(&net, 3);
    ingest(&mut net, standby, next.clone());
    net.run(1_500);
    ingest(
        &mut net,
        standby,
        StoredOp {
            key: StoredKey {
                position: 4,
                ..next.key.clone()
            },
            ..next
        },
    );
    net.run(1_500);
    assert!((0..3).all(|nth| position(&net, nth) == Some(2)));
    assert_eq!((restarts(&net, publisher), restarts(&net, standby)), (0, 1));
    let opened = begun(
        &net,
        worker(),
        Generation::default().next(net.replica_id(standby)),
        20..22,
    );
    ingest(&mut net, standby, opened);
    net.run(1_500);
    assert!(
        (0..3).all(|nth| position(&net, nth) == Some(0) && net.is_equal(0, nth)),
        "it may open a generation"
    );
}

#[test]
fn an_op_whose_predecessors_were_lost_with_their_gateway_leads_to_a_new_generation() {
    let mut net = mesh(&["a", "b", "c"]);
    let publisher = with(&net, Role::Publisher)[0];
    read(&mut net, 0);
    net.run(50);
    // The previous publisher read up to batch 4, handed its state over, and crashed before it published the ops.
    let late = op(&net, 5);
    ingest(&mut net, publisher, late);
    net.run(1_900);
    assert_eq!(restarts(&net, publisher), 0, "the ops may still arrive");
    net.run(300);
    assert_eq!(restarts(&net, publisher), 1);
    let mut first = op(&net, 6);
    (first.resets_state, first.key.generation) =
        (true, Generation::default().next(net.replica_id(publisher)));
    first.lanes[0].removed.clear();
    ingest(&mut net, publisher, first);
    net.run(50);
    assert!((0..3).all(|nth| position(&net, nth) == Some(6)));
}

/// Hazard: after a partition, the generation that an isolated gateway opened replaces the live feed, and later events
/// are ignored.
#[test]
fn a_higher_generation_of_the_publisher_replaces_that_of_an_isolated_gateway_p11() {
    let mut net = mesh(&["a", "b", "c"]);
    let publisher = with(&net, Role::Publisher)[0];
    let isolated = with(&net, Role::Off)[0];
    read(&mut net, 0);
    net.run(50);
    (0..3)
        .filter(|nth| *nth != isolated)
        .for_each(|nth| net.cut(isolated, nth));
    net.run(millis(SETTLE_TIME) + 1_000);
    assert_eq!(
        net.nodes[isolated].feed_role(&worker()),
        Role::Publisher,
        "of its side"
    );
    let generation = Generation::default().next(net.replica_id(isolated));
    let opened = begun(&net, worker(), generation, 10..14);
    ingest(&mut net, isolated, opened);
    (0..3)
        .filter(|nth| *nth != isolated)
        .for_each(|nth| net.link(isolated, nth));
    net.run(1_500);
    let state = |net: &Net, nth: usize| {
        net.nodes[nth]
            .replica()
            .feed(&worker())
            .map(|state| (state.key.generation, state.blocks()))
    };
    assert_eq!(
        state(&net, publisher),
        Some((generation, 4)),
        "it is the highest"
    );
    read(&mut net, 1);
    assert_eq!(
        state(&net, publisher),
        Some((generation, 4)),
        "ops of a lower generation have no effect"
    );
    assert_eq!(
        restarts(&net, publisher),
        0,
        "the subscriber knows the replicated generation"
    );
    let above = begun(
        &net,
        worker(),
        generation.next(net.replica_id(publisher)),
        20..22,
    );
    ingest(&mut net, publisher, above);
    net.run(600);
    assert!((0..3).all(
        |nth| state(&net, nth).is_some_and(|(_, blocks)| blocks == 2) && net.is_equal(0, nth)
    ));
}

#[test]
fn a_gateway_that_loses_a_feed_continues_for_a_while_and_a_new_one_waits() {
    let mut net = mesh(&["a", "b"]);
    let joined = net.join("c");
    (0..2).for_each(|nth| net.link(joined, nth));
    net.list_with_events(joined, worker(), true);
    net.run(millis(SETTLE_TIME) - 500);
    assert_eq!(
        net.nodes[joined].feed_role(&worker()),
        Role::Off,
        "it may be gone again soon"
    );
    net.run(2_000);
    let roles: Vec<Role> = net
        .nodes
        .iter()
        .map(|node| node.feed_role(&worker()))
        .collect();
    assert_eq!(
        roles
            .iter()
            .filter(|role| matches!(role, Role::Publisher | Role::Standby))
            .count(),
        2,
        "{roles:?}"
    );
    net.run(millis(LINGER_TIME));
    assert!(with(&net, Role::Leaving).is_empty());
}

#[test]
fn a_subscriber_without_reports_is_stale_i12() {
    let mut net = mesh(&["a", "b"]);
    let publisher = with(&net, Role::Publisher)[0];
    report(&mut net, publisher, FeedHealth::Exact);
    let health = |net: &Net| {
        net.nodes[publisher].summary(net.now()).feeds[0]
            .report
            .health
    };
    assert_eq!(health(&net), FeedHealth::Exact);
    net.run(millis(FEED_REPORT_TTL) + 200);
    assert_eq!(health(&net), FeedHealth::Stale);
}
