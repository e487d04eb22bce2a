//! Hazards of catching up: replies that pile up on a slow link, and timeouts that discard work in progress.

use super::content::hashes_sent_to;
use super::*;
use crate::limits::{BULK_FRAME_TIME_MAX, REPAIR_TIMEOUT};
use crate::mesh_event::RepairReason;

fn count_sent(net: &Net, from: usize, is_counted: impl Fn(&Message) -> bool) -> usize {
    let sent = net.sent.iter().filter(|(sender, ..)| *sender == from);
    sent.filter(|(.., message)| is_counted(message)).count()
}

fn pushed_ops(net: &Net, from: usize) -> usize {
    count_sent(
        net,
        from,
        |message| matches!(message, Message::Ops(frame) if !frame.ops.is_empty()),
    )
}

fn aborts(net: &Net, nth: usize) -> usize {
    net.count(nth, |event| {
        matches!(event, MeshEvent::RepairAborted { .. })
    })
}

/// Returns two nodes that have just reconnected. The second has missed 400 kB of ops, and bulk data takes `bulk_ms`.
fn with_backlog(bulk_ms: u64) -> Net {
    let mut net = Net::mesh(&["a", "b"]);
    net.probe(0, "t");
    net.run(50);

    net.cut(0, 1);
    for chain in 0..50 {
        net.place(0, chain * 1_000..(chain + 1) * 1_000);
    }
    net.run(2_000);

    net.sent.clear();
    net.slow_ms.insert((0, 1, Class::Repair), bulk_ms);
    net.link(0, 1);
    net
}

#[test]
fn a_pull_is_not_repeated_while_its_reply_is_on_its_way() {
    let mut net = with_backlog(10_000);

    net.run(9_000);
    let pulls = count_sent(&net, 1, |message| matches!(message, Message::Pull(_)));
    assert_eq!(pulls, 1);

    net.run_until(60_000, |net| net.is_equal(0, 1));
    assert_eq!(hashes_sent_to(&net, 1), 50_000);
}

#[test]
fn pushes_pause_while_a_peer_catches_up_and_resume_afterwards() {
    let mut net = with_backlog(500);
    net.run(400);

    net.place(0, [1 << 20]);
    net.run(100);
    assert_eq!(pushed_ops(&net, 0), 0);

    net.run_until(5_000, |net| net.is_equal(0, 1));
    net.place(0, [2 << 20]);
    net.run(5);
    assert!(net.is_equal(0, 1));
}

/// Hazard: each log's ops build on the other's, so that every op requests its whole chain.
#[test]
fn interleaved_logs_are_pulled_without_repeating_their_hashes() {
    let mut net = Net::mesh(&["a", "b", "behind"]);
    net.probe(0, "t");
    net.run(50);

    net.cut(0, 2);
    net.cut(1, 2);
    for turn in 1..=100 {
        net.place(turn as usize % 2, 0..turn * 500);
        net.run(10);
    }
    net.run(2_000);

    net.sent.clear();
    net.slow_ms.insert((0, 2, Class::Repair), 300);
    net.link(0, 2);
    net.link(1, 2);
    net.run_until(10_000, |net| net.is_equal(0, 2));
    assert_eq!(hashes_sent_to(&net, 2), 50_000);
}

#[test]
fn a_log_is_pulled_from_another_peer_if_its_writer_stalls() {
    let mut net = Net::mesh(&["a", "b", "behind"]);
    net.probe(0, "t");
    net.run(50);

    net.cut(0, 2);
    net.cut(1, 2);
    net.place(0, 0..100);
    net.run(50);

    net.link(0, 2);
    net.link(1, 2);
    net.run(10);
    net.pause(0, 1_500);
    assert!(net.is_equal(1, 2));
}

/// Returns a mesh of two, and a third gateway that has just started to join. Its bulk data takes `bulk_ms`.
fn with_slow_join(bulk_ms: [u64; 2]) -> Net {
    let sizes = Sizes {
        reply_bytes: 1_000,
        ..Sizes::default()
    };
    let mut net = Net::mesh_of(&["a", "b"], sizes);
    net.probe(0, "t");
    for chain in 0..10 {
        net.place(0, chain * 100..(chain + 1) * 100);
    }
    net.run(50);

    let joining = net.join("joining");
    for (donor, delay_ms) in bulk_ms.into_iter().enumerate() {
        net.slow_ms
            .insert((donor, joining, Class::Repair), delay_ms);
    }
    net.link(0, joining);
    net.run(200);
    net.link(1, joining);
    net
}

#[test]
fn a_repair_that_makes_progress_on_a_slow_link_finishes() {
    let mut net = with_slow_join([3 * millis(REPAIR_TIMEOUT); 2]);

    net.run_until(60_000, |net| net.is_equal(0, 2));

    assert_eq!((aborts(&net, 2), hashes_sent_to(&net, 2)), (0, 1_000));
}

#[test]
fn a_donor_whose_link_carries_no_bulk_data_at_all_is_replaced() {
    let mut net = with_slow_join([1_000_000, 0]);

    net.run_until(millis(BULK_FRAME_TIME_MAX) + 5_000, |net| {
        net.is_equal(1, 2)
    });
}

/// Hazard: a session only has to adopt the donor's version vector, but compares every worker first.
#[test]
fn a_session_between_identical_replicas_takes_one_request() {
    let sizes = Sizes {
        window_workers: 1,
        periodic_repair_ms: 1_000,
        ..Sizes::default()
    };
    let mut net = Net::mesh_of(&["a", "b"], sizes);
    for rank in 0..20 {
        let probed = Local::Probed {
            worker: worker().with_rank(rank),
            started_at: Incarnation::unknown(),
            boot_id: boot_id("t"),
            capacity_tokens: None,
        };
        net.input(0, Input::Local(probed));
    }
    net.run(100);

    net.sent.clear();
    net.run(5_000);

    let requests = count_sent(&net, 1, |message| {
        matches!(message, Message::RepairRequest(_))
    });
    let sessions = count_sent(&net, 1, |message| matches!(message, Message::RepairEnd(_)));
    assert!(sessions > 0 && requests == sessions, "{requests} requests");
}

#[test]
fn a_routine_session_does_not_repeat_the_hashes_of_placements_in_transit() {
    let sizes = Sizes {
        periodic_repair_ms: 1_000,
        ..Sizes::default()
    };
    let mut net = Net::mesh_of(&["a", "b"], sizes);
    net.probe(0, "t");
    for class in Class::ALL {
        net.slow_ms.insert((0, 1, class), 20);
    }

    for turn in 1..=500 {
        net.place(0, 0..turn * 10);
        net.run(10);
    }
    net.run(100);

    assert_eq!(hashes_sent_to(&net, 1), 5_000);
}

#[test]
fn ops_that_are_still_being_pushed_are_not_pulled() {
    let mut net = Net::mesh(&["a", "b", "far"]);
    net.probe(0, "t");
    net.run(50);
    net.slow_ms.insert((0, 2, Class::Push), 700);

    for turn in 1..=100 {
        net.place(0, 0..turn * 10);
        net.run(50);
    }
    net.run(1_000);

    assert_eq!((net.blocks(2), hashes_sent_to(&net, 2)), (1_000, 1_000));
}

/// Returns a mesh whose last gateway has been cut off for longer than the others retain their ops.
fn with_trimmed_logs(names: &[&str]) -> Net {
    let sizes = Sizes {
        log_age_ms: 3_000,
        ..Sizes::default()
    };
    let mut net = Net::mesh_of(names, sizes);
    net.probe(0, "t");
    net.run(50);

    let behind = names.len() - 1;
    for writer in 0..behind {
        net.cut(writer, behind);
    }
    for writer in 0..behind {
        let first_hash = writer as u64 * 100;
        net.place(writer, first_hash..first_hash + 100);
    }
    net.run(5_000);

    for writer in 0..behind {
        net.place(writer, [1 << 20]);
    }
    net.run(1_000);
    net
}

fn sessions_for_trimmed_logs(net: &Net, nth: usize) -> usize {
    net.count(nth, |event| {
        matches!(event, MeshEvent::RepairStarted { reason, .. } if *reason == RepairReason::Trimmed)
    })
}

/// Hazard: a peer's late report that it has trimmed the log starts another session, although the first closed the gap.
#[test]
fn a_gap_that_a_session_has_closed_starts_no_second_session() {
    let mut net = with_trimmed_logs(&["a", "b", "behind"]);

    // The donor lacks this op, so the report names a head that is still ahead after the session.
    net.cut(0, 1);
    net.place(1, [1 << 21]);
    net.run(50);

    net.slow_ms.insert((1, 2, Class::Repair), 2_000);
    net.link(0, 2);
    net.run(5);
    net.link(1, 2);

    for turn in 1..=50 {
        net.place(1, 1_000..1_000 + turn);
        net.run(100);
    }
    net.run_until(10_000, |net| net.is_equal(0, 2));

    assert_eq!(sessions_for_trimmed_logs(&net, 2), 1);
}

/// Hazard: the ops that are written during a slow session expire before it ends, so that it is followed by another.
#[test]
fn a_session_that_outlasts_the_logs_is_followed_by_a_pull() {
    let mut net = with_trimmed_logs(&["a", "behind"]);
    net.slow_ms.insert((0, 1, Class::Repair), 4_000);
    net.link(0, 1);

    for turn in 1..=300 {
        net.place(0, 1_000..1_000 + turn);
        net.run(100);
    }
    net.run_until(10_000, |net| net.is_equal(0, 1));

    assert_eq!(sessions_for_trimmed_logs(&net, 1), 1);
}
