//! Hazards of repair sessions that end early (P4, P5, P6, R14), and of lost ops in a busy mesh (P9).

use covey_crdt::timestamp::{Hlc, Timestamp};

use super::*;
use crate::mesh_event::RepairReason;
use crate::version_vector::decode_positions;

const SMALL_REPLIES: usize = 1;

/// `b` missed placements that `a` no longer retains, and has merged a part of the session that transfers them.
fn interrupted() -> Net {
    let mut net = Net::mesh(&["a", "b"]);
    net.nodes[0].set_sizes(Sizes {
        reply_bytes: SMALL_REPLIES,
        log_bytes: 1,
        ..Sizes::default()
    });
    net.probe(0, "t");
    net.run(50);
    net.cut(0, 1);
    for chain in 0..8 {
        net.place(0, [chain, 100 + chain]);
    }
    net.run(400);
    net.link(0, 1);
    net.run_until(2_000, |net| net.blocks(1) >= 4);
    assert_eq!(
        net.nodes[1].phase(),
        Phase::Dirty,
        "from the first merged reply"
    );
    assert!(net.blocks(1) < 16);
    net.cut(0, 1);
    net
}

#[test]
fn a_replica_stays_dirty_after_an_aborted_session_until_it_has_caught_up_p4() {
    let mut net = interrupted();
    net.run(200);
    assert!(!net.nodes[1].status(net.now()).repairing);
    assert_eq!(net.nodes[1].phase(), Phase::Dirty);
    assert_eq!(net.nodes[1].status(net.now()).digest, None);
    net.link(0, 1);
    net.run(1_500);
    assert!(net.is_equal(0, 1));
    assert_eq!(
        net.count(1, |event| matches!(event, MeshEvent::TargetsDropped { .. })),
        0
    );
}

#[test]
fn a_dirty_replica_advertises_no_digest_r14() {
    let mut net = interrupted();
    let c = net.join("c");
    net.link(1, c);
    net.run(600);
    let sent = net
        .sent
        .iter()
        .filter(|(from, to, _)| (*from, *to) == (1, c));
    let exchanges = sent.filter_map(|(.., message)| {
        if let Message::Exchange(exchange) = message {
            Some(exchange)
        } else {
            None
        }
    });
    let phases: Vec<_> = exchanges
        .map(|exchange| (exchange.phase, exchange.digest.len()))
        .collect();
    assert!(
        phases.len() > 1 && phases.iter().all(|seen| *seen == (2, 0)),
        "{phases:?}"
    );
}

#[test]
fn a_dirty_donor_passes_its_targets_on_p5() {
    let mut net = interrupted();
    let c = net.join("c");
    net.link(1, c);
    net.run(1_000);
    let named = net.sent.iter().any(|(from, to, message)| {
        let Message::RepairReply(reply) = message else {
            return false;
        };
        let targets = decode_positions(&reply.targets).expect("rows");
        (*from, *to) == (1, c) && targets.contains(&(net.replica_id(0), 9))
    });
    assert!(named);
    assert_eq!(
        net.nodes[c].phase(),
        Phase::Dirty,
        "it contains state that its vector does not count"
    );
}

#[test]
fn replicas_whose_missing_ops_were_lost_with_their_writer_become_clean_and_equal_p6() {
    let mut net = interrupted();
    let c = net.join("c");
    net.link(1, c);
    net.run(4_000);
    assert_eq!(
        net.nodes[1].phase(),
        Phase::Dirty,
        "the ops may still arrive"
    );
    net.run(8_000);
    assert!(net.is_equal(1, c));
    assert!(
        net.count(1, |event| *event
            == MeshEvent::TargetsDropped { replica_ids: 1 })
            == 1
    );
    assert_eq!(
        net.nodes[1].replica().expand(),
        net.nodes[c].replica().expand()
    );
    // The writer was only unreachable.
    net.link(0, 1);
    net.link(0, c);
    net.run(3_000);
    assert!(net.is_equal(0, 1) && net.is_equal(1, c));
    assert_eq!(net.blocks(c), 16);
}

#[test]
fn a_joining_gateway_whose_only_donor_crashes_becomes_ready() {
    let mut net = Net::new(&["a"]);
    net.nodes[0].set_sizes(Sizes {
        reply_bytes: SMALL_REPLIES,
        ..Sizes::default()
    });
    net.run(3_200);
    net.probe(0, "t");
    for chain in 0..8 {
        net.place(0, [chain]);
    }
    net.run(100);
    let b = net.join("b");
    net.link(0, b);
    net.run_until(2_000, |net| net.blocks(b) >= 3);
    net.freeze(0);
    net.cut(0, b);
    assert_eq!(net.nodes[b].phase(), Phase::Joining);
    net.run(10_000);
    assert!(net.nodes[b].repair.has_joined());
}

/// Hazard: digests are compared at equal vectors only. In a busy mesh there are none, and a lost op is never found.
#[test]
fn a_lost_op_is_repaired_although_vectors_are_never_equal_p9() {
    let mut net = Net::mesh_of(
        &["a", "b"],
        Sizes {
            periodic_repair_ms: 4_000,
            ..Sizes::default()
        },
    );
    net.probe(0, "t");
    net.run(2);
    // The effect of an op that no vector counts.
    let chain = [BlockHash(77), BlockHash(78)];
    let (incarnation, logs) = (net.incarnation(0), &mut net.nodes[0].logs);
    let (end, _) = logs.replica.insert_chain(&chain).expect("a short chain");
    let timestamp = Timestamp {
        hlc: Hlc::new(EPOCH_MS, 0),
        replica_id: ReplicaId(9),
    };
    let _ = logs
        .replica
        .place(&worker(), &keyspace(), &incarnation, end, timestamp);
    logs.replica.release(end);
    let mut ms = 0;
    let has_lost_op = |net: &Net| {
        net.nodes[1].replica().holders().any(|(_, _, placed)| {
            placed
                .segments(None)
                .any(|segment| segment.timestamp == timestamp)
        })
    };
    while !has_lost_op(&net) {
        net.place(0, [ms % 5]);
        net.place(1, [ms % 5]);
        net.run(1);
        ms += 1;
        assert!(ms < 5_000);
    }
    let started = |why| move |event: &MeshEvent| matches!(event, MeshEvent::RepairStarted { reason: started, .. } if *started == why);
    assert!(net.count(1, started(RepairReason::Periodic)) > 0);
    assert_eq!(net.count(1, started(RepairReason::Mismatch)), 0);
}

/// Hazard: while peers cannot fetch what they miss, their digest causes a session with each exchange, or with each of
/// them.
#[test]
fn an_unchanged_state_of_peers_is_fetched_once() {
    let mut net = Net::mesh(&["a", "b", "c"]);
    net.probe(0, "t");
    net.run(50);
    net.nodes[1].lose_placements();
    net.nodes[2].lose_placements();
    let sessions = |net: &Net| {
        net.count(0, |event| {
            matches!(
                event,
                MeshEvent::RepairStarted {
                    reason: RepairReason::Mismatch,
                    ..
                }
            )
        })
    };
    net.place(0, [1, 2]);
    net.run(3_000);
    assert!(!net.is_equal(0, 1));
    assert_eq!(sessions(&net), 1);
    net.probe(0, "restarted");
    net.run(50);
    net.place(0, [3]);
    net.run(3_000);
    assert_eq!(sessions(&net), 2, "another state of the peer is fetched");
}

/// `a` has seen all workers restart, and retains no ops. `b` needs one slow round trip for each worker. Returns the
/// donors of its sessions.
fn donors_next_to_a_slow_writer(has_other_holder: bool) -> Vec<usize> {
    let sizes = Sizes {
        log_bytes: 1,
        window_workers: 1,
        ..Sizes::default()
    };
    let mut net = Net::mesh_of(&["a", "b", "c"], sizes);
    let probe_all = |net: &mut Net, started_at: Incarnation, boot| {
        for nth in 0..30 {
            let probed = Local::Probed {
                worker: WorkerId::new(&format!("w{nth}"), 0).expect("a name"),
                started_at: started_at.clone(),
                boot_id: boot_id(boot),
                capacity_tokens: None,
            };
            net.input(0, Input::Local(probed));
        }
        net.run(1_500);
    };
    probe_all(&mut net, Incarnation::unknown(), "t");
    net.cut(0, 1);
    net.cut(1, 2);
    if !has_other_holder {
        net.cut(0, 2);
    }
    probe_all(
        &mut net,
        Incarnation::unknown().next(boot_id("t")),
        "restarted",
    );
    let before = net.mesh_events[1].len();
    net.slow_ms.insert((1, 0, Class::Control), 800);
    net.link(0, 1);
    net.run_until(10_000, |net| net.nodes[1].phase() == Phase::Dirty);
    net.link(1, 2);
    net.run_until(40_000, |net| net.is_equal(0, 1));
    let a = net.replica_id(0);
    let mut donors = Vec::new();
    for event in &net.mesh_events[1][before..] {
        if let MeshEvent::RepairStarted { donor, .. } = event {
            donors.push(if *donor == a { 0 } else { 2 });
        }
    }
    donors
}

#[test]
fn a_slow_donor_is_given_up_only_if_another_peer_has_its_ops_i10() {
    assert_eq!(donors_next_to_a_slow_writer(false), [0]);
    assert_eq!(donors_next_to_a_slow_writer(true), [0, 2]);
}

/// `b` was cut off from `a` halfway through its initial copy, and has been alone for longer than P6 waits.
fn interrupted_bootstrap() -> Net {
    let mut net = Net::new(&["a"]);
    net.nodes[0].set_sizes(Sizes {
        reply_bytes: SMALL_REPLIES,
        ..Sizes::default()
    });
    net.run(4_000);
    net.probe(0, "t");
    net.run(50);
    for chain in 0..64 {
        net.place(0, [chain, 100 + chain]);
    }
    net.run(400);

    let joiner = net.join("b");
    net.link(0, joiner);
    net.run_until(2_000, |net| net.blocks(1) >= 4);
    net.cut(0, joiner);
    net.run(20_000);

    assert!(net.blocks(joiner) < net.blocks(0));
    assert_eq!(
        net.count(joiner, |event| matches!(
            event,
            MeshEvent::Joined { is_partial: true }
        )),
        1
    );
    assert_eq!(net.nodes[joiner].phase(), Phase::Dirty);
    net
}

#[test]
fn a_gateway_with_a_partial_copy_serves_but_is_not_in_sync_until_it_has_the_rest() {
    let mut net = interrupted_bootstrap();
    net.link(0, 1);
    net.run_until(2_000, |net| net.nodes[1].phase() == Phase::Clean);
    assert!(net.is_equal(0, 1));
}

#[test]
fn a_partial_copy_counts_as_complete_once_its_donors_are_forgotten() {
    let mut net = interrupted_bootstrap();
    net.run(millis(crate::limits::GONE_AFTER));
    assert_eq!(net.nodes[1].phase(), Phase::Clean);
}
