//! Hazards of wrong clocks: P11, R8 and the rules (a) to (d).

use std::collections::BTreeSet;

use covey_crdt::hash::BlockHash;

use super::*;
use crate::observe::mesh_event::{AbortReason, ClockState, DropReason};

#[test]
fn one_slow_gateway_of_three_silences_no_other_p11() {
    let mut net = Net::mesh(&["a", "b", "c"]);
    net.offsets_ms[2] = -10_000;
    net.run(1_000);
    let clocks: Vec<_> = net.nodes.iter().map(Node::clock).collect();
    assert_eq!(
        clocks,
        [ClockState::Good, ClockState::Good, ClockState::Behind]
    );
}

#[test]
fn a_fast_gateway_publishes_nothing_until_its_clock_is_corrected_rule_a() {
    let mut net = Net::mesh(&["a", "b", "c"]);
    net.probe(0, "t");
    net.run(100);
    net.offsets_ms[2] = 10_000;
    net.place(2, [1]);
    assert_eq!(
        net.nodes[2].clock(),
        ClockState::Ahead,
        "a step is detected before the next exchange"
    );
    assert_eq!(net.seq(2, 2), 0);
    assert_eq!(
        net.count(2, |event| matches!(
            event,
            MeshEvent::Dropped {
                reason: DropReason::Clock
            }
        )),
        1
    );
    net.offsets_ms[2] = 0;
    net.place(2, [1]);
    net.run(100);
    assert_eq!(net.seq(0, 2), 1);
}

#[test]
fn a_pause_changes_the_clock_state_of_no_gateway() {
    for (offset_ms, pause_ms, expected) in [
        (0, 1_000, ClockState::Good),
        (0, 8_000, ClockState::Good),
        (400, 1_000, ClockState::Ahead),
        (-400, 1_000, ClockState::Behind),
    ] {
        let mut net = Net::mesh(&["a", "b", "c"]);
        net.offsets_ms[2] = offset_ms;
        net.run(1_000);
        net.mesh_events.iter_mut().for_each(Vec::clear);
        for nth in 0..3 {
            net.pause(nth, pause_ms);
            net.run(1_000);
        }
        let changes =
            [0, 1, 2].map(|nth| net.count(nth, |event| matches!(event, MeshEvent::Clock { .. })));
        assert_eq!(
            (changes, net.nodes[2].clock()),
            ([0; 3], expected),
            "{pause_ms} ms"
        );
    }
}

#[test]
fn a_small_step_back_is_absorbed_and_a_large_one_ends_the_replica_id_r8() {
    for (step_ms, expected) in [(-200, &[][..]), (-300, &[NewReplicaId::ClockStepped])] {
        let mut net = Net::mesh(&["a", "b"]);
        net.probe(0, "t");
        net.run(10);
        net.offsets_ms[0] = step_ms;
        net.place(0, [1]);
        assert_eq!(net.new_replica_ids[0], expected);
        net.run(2_000);
        assert!(net.is_equal(0, 1));
        assert_eq!(
            net.blocks(1),
            1,
            "under the next replica ID, if this one is over"
        );
    }
}

/// Runs, holders and workers that the read index of a node contains.
fn indexed(net: &Net, nth: usize) -> (usize, usize, usize) {
    let (mut runs, mut holders, mut workers) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    for change in &net.changes[nth] {
        match change {
            Change::Run { run, .. } => _ = runs.insert(*run),
            Change::RunFreed { run } => assert!(runs.remove(run)),
            Change::Holder { slot, .. } => assert!(holders.insert(*slot)),
            Change::HolderFreed { slot } => assert!(holders.remove(slot)),
            Change::Worker(view) => drop(workers.insert(view.worker.clone())),
            Change::WorkerFreed { worker } => assert!(workers.remove(worker)),
            Change::CoveredPrefix { .. }
            | Change::Ages { .. }
            | Change::Touched(_)
            | Change::Expired { .. }
            | Change::Span { .. }
            | Change::Layout { .. }
            | Change::Unused { .. }
            | Change::RunMerged { .. }
            | Change::Feed { .. } => {}
        }
    }
    (runs.len(), holders.len(), workers.len())
}

/// Hazard: the host routes by coverage that the node has discarded, or its index keeps chains that are never freed.
#[test]
fn a_clock_that_steps_back_empties_the_read_index_until_the_gateway_has_joined_again() {
    let mut net = Net::mesh(&["a", "b"]);
    net.probe(0, "t");
    net.run(10);
    for chain in 0..5 {
        net.place(0, [chain, 9]);
        net.place(1, [chain, 8]);
        net.run(20);
    }
    assert_eq!(indexed(&net, 0), (10, 1, 1));
    net.offsets_ms[0] = -400;
    net.input(0, Input::Elapsed);
    assert_eq!(net.new_replica_ids[0], [NewReplicaId::ClockStepped]);
    assert_eq!(
        (indexed(&net, 0), net.nodes[0].phase()),
        ((0, 0, 0), Phase::Joining)
    );
    assert_eq!(net.nodes[0].replica().chains().runs(), 0);
    net.run(2_000);
    assert!(net.is_equal(0, 1));
    assert_eq!((indexed(&net, 0).1, net.blocks(0)), (1, 15));
}

#[test]
fn a_state_from_the_future_is_not_merged_before_its_time_rule_c() {
    let mut net = Net::new(&["a"]);
    net.offsets_ms[0] = 5_000;
    net.run(3_200);
    net.probe(0, "t");
    net.place(0, [1]);
    net.join("b");
    net.link(0, 1);
    net.run(2_000);
    assert_eq!(net.nodes[1].phase(), Phase::Joining);
    let refused = net.count(1, |event| {
        matches!(
            event,
            MeshEvent::RepairAborted {
                reason: AbortReason::FutureTimestamp,
                ..
            }
        )
    });
    assert_eq!(refused, 1, "the donor is not asked again at once");
    assert!(net.nodes[1].replica().record(&worker()).is_none() && net.seq(1, 0) == 0);
    assert!(
        !net.sent
            .iter()
            .any(|(from, _, message)| *from == 1 && matches!(message, Message::Pull(_)))
    );
    net.run(8_000);
    assert!(net.is_equal(0, 1), "time has passed the timestamps");
}

#[test]
fn an_op_from_the_future_waits_uncounted_and_is_not_pulled_again_rule_b() {
    let mut net = Net::new(&["a", "b"]);
    net.offsets_ms[1] = -5_000;
    net.link(0, 1);
    net.run(3_000);
    // Of two gateways the faster is silent, so it publishes while the other is not linked.
    net.cut(0, 1);
    net.run(150);
    net.probe(0, "t");
    net.run(50);
    assert_eq!(net.seq(0, 0), 1);
    net.sent.clear();
    net.link(0, 1);
    net.run(2_000);
    assert_eq!(
        (net.seq(1, 0), net.nodes[1].held_ops()),
        (0, 1),
        "held, not counted"
    );
    assert!(net.nodes[1].waits_for_clock());
    let pulls = net
        .sent
        .iter()
        .filter(|(from, _, message)| *from == 1 && matches!(message, Message::Pull(_)));
    assert_eq!(pulls.count(), 1, "a held op is not requested again");
    net.run(5_000);
    assert_eq!((net.seq(1, 0), net.nodes[1].held_ops()), (1, 0));
}

#[test]
fn an_op_that_follows_another_has_a_later_timestamp_although_its_clock_is_slower() {
    let mut net = Net::mesh(&["a", "b"]);
    net.offsets_ms[0] = 200;
    net.probe(0, "t");
    net.place(0, [1]);
    net.run(10);
    net.place(1, [2]);
    let placed = net.nodes[1]
        .replica()
        .holders()
        .map(|(_, _, placed)| placed)
        .next()
        .expect("a holder");
    let replica_ids: Vec<_> = placed
        .segments(None)
        .map(|segment| segment.timestamp.replica_id)
        .collect();
    assert_eq!(
        replica_ids,
        [net.replica_id(0), net.replica_id(1)],
        "the second placement is the most recent one"
    );
    assert_eq!(
        BlockHash(2),
        net.nodes[1]
            .replica()
            .chains()
            .hashes_after(0, placed.segments(None).last().expect("two").end)[0]
    );
}
