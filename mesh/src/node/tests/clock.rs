//! Mesh time under wrong wall clocks: P7, P14 and R8.

use std::collections::BTreeSet;

use covey_crdt::hash::BlockHash;

use super::*;
use crate::mesh_event::AbortReason;

const YEAR_MS: i64 = 365 * 24 * 3_600_000;

/// Returns how far a node's mesh time is ahead of the true time.
fn error_ms(net: &Net, nth: usize) -> i64 {
    net.nodes[nth].time(net.now()).0 as i64 - (EPOCH_MS + net.now_ms) as i64
}

/// Returns how often a node has adopted another side's time.
fn steps(net: &Net, nth: usize) -> usize {
    net.count(nth, |event| matches!(event, MeshEvent::TimeAdopted { .. }))
}

/// Adds `count` linked gateways whose wall clocks are `offset_ms` ahead.
fn add_side(net: &mut Net, count: usize, offset_ms: i64) -> Vec<usize> {
    let mut side = Vec::new();
    for _ in 0..count {
        let name = format!("g{}", net.nodes.len());
        let nth = net.add_with_clock(config(&name), Sizes::default(), offset_ms);
        link_sides(net, &[nth], &side);
        side.push(nth);
    }
    side
}

fn link_sides(net: &mut Net, side: &[usize], other_side: &[usize]) {
    for &one in side {
        for &other in other_side {
            net.link(one, other);
        }
    }
}

/// Makes each side's first gateway place one block, which is that gateway's index.
fn place_on_each(net: &mut Net, sides: &[&[usize]]) {
    for side in sides {
        net.probe(side[0], "t");
        net.place(side[0], [side[0] as u64]);
    }
    net.run(100);
}

#[test]
fn a_step_of_the_wall_clock_changes_nothing_but_is_reported() {
    for step_ms in [-YEAR_MS, -2_000, 300, YEAR_MS] {
        let mut net = Net::mesh(&["a", "b"]);
        net.probe(0, "t");
        net.offsets_ms[0] = step_ms;
        net.run(2_000);
        net.place(0, [1]);
        net.run(10);

        assert_eq!((net.blocks(1), error_ms(&net, 0)), (1, 0));
        assert!(net.new_replica_ids[0].is_empty());

        let ahead_ms = |nth: usize| net.nodes[nth].status(net.now()).clock_ahead_ms;
        assert!(ahead_ms(0).is_some_and(|ms| ms.abs_diff(step_ms) <= 3));
        assert_eq!(ahead_ms(1), Some(0));
    }
}

#[test]
fn a_gateway_with_a_wrong_clock_joins_as_soon_as_any_other() {
    let join_ms = |offset_ms| {
        let mut net = Net::new(&[]);
        let mesh = add_side(&mut net, 1, 0);
        net.run(4_000);
        place_on_each(&mut net, &[&mesh]);

        let new = add_side(&mut net, 1, offset_ms);
        link_sides(&mut net, &new, &mesh);
        let join_ms = net.run_until(5_000, |net| net.nodes[1].phase() == Phase::Clean);

        assert_eq!((error_ms(&net, 0), net.blocks(1)), (0, 1));
        assert!(error_ms(&net, 1).abs() <= 2);
        join_ms
    };

    assert_eq!([-YEAR_MS, -2_000, YEAR_MS].map(join_ms), [join_ms(0); 3]);
}

#[test]
fn the_younger_side_gives_way_however_large_it_is_and_keeps_its_stored_responses() {
    for (older, younger) in [(1, 2), (2, 3), (3, 1)] {
        for offset_ms in [-YEAR_MS, -20_000, 2_000, 20_000, YEAR_MS] {
            let mut net = Net::new(&[]);
            let older = add_side(&mut net, older, 0);
            net.run(10_000);
            let younger = add_side(&mut net, younger, offset_ms);
            net.run(4_000);
            place_on_each(&mut net, &[&older, &younger]);
            net.store_response(younger[0], 99);

            link_sides(&mut net, &younger, &older);
            net.run(10_000);

            for &nth in &older {
                assert_eq!((steps(&net, nth), error_ms(&net, nth)), (0, 0));
            }
            let is_lost = offset_ms > 3_000 || offset_ms == -YEAR_MS;
            for &nth in &younger {
                assert!(net.is_equal(nth, older[0]) && steps(&net, nth) == 1);
                assert_eq!(net.blocks(nth), 3 - u64::from(is_lost), "{offset_ms}");
                let reports = net.count(nth, |event| *event == MeshEvent::CoverageLost);
                assert_eq!(reports, usize::from(is_lost), "{offset_ms}");
            }
        }
    }
}

#[test]
fn of_two_equal_sides_the_older_keeps_its_time_and_otherwise_the_later() {
    for gateways in [1, 2] {
        for (head_start_ms, offset_ms, expected_ms) in [
            (50, YEAR_MS, 0),
            (50, -YEAR_MS, 0),
            (0, YEAR_MS, YEAR_MS),
            (0, -YEAR_MS, 0),
        ] {
            let mut net = Net::new(&[]);
            let first = add_side(&mut net, gateways, 0);
            net.run(head_start_ms);
            let second = add_side(&mut net, gateways, offset_ms);
            net.run(4_500);

            link_sides(&mut net, &first, &second);
            net.run(3_000);

            for nth in 0..2 * gateways {
                assert!(error_ms(&net, nth).abs_diff(expected_ms) <= 2);
                assert!(steps(&net, nth) <= 1);
            }
        }
    }
}

#[test]
fn an_older_lone_gateway_gives_way_to_any_member_of_a_mesh_even_with_a_newcomer_at_its_side() {
    let mut net = Net::new(&[]);
    let lone = add_side(&mut net, 1, YEAR_MS);
    net.run(10_000);
    let mesh = add_side(&mut net, 2, 0);
    net.run(62_000);
    net.cut(mesh[0], mesh[1]);
    let newcomer = add_side(&mut net, 1, 0);
    link_sides(&mut net, &newcomer, &lone);
    net.run(10_000);

    net.link(mesh[0], lone[0]);
    net.run(2_000);

    assert_eq!(steps(&net, mesh[0]), 0);
    assert!((0..4).all(|nth| error_ms(&net, nth).abs() <= 2));
}

#[test]
fn the_command_that_is_really_later_wins_and_keeps_its_deadline() {
    for offset_ms in [YEAR_MS, -YEAR_MS] {
        for (last, expected_ms) in [(0, 1_000), (2, 5_000)] {
            let mut net = Net::mesh(&["a", "b"]);
            let lone = add_side(&mut net, 1, offset_ms);
            net.run(4_000);
            place_on_each(&mut net, &[&[0], &lone]);
            for nth in [2 - last, last] {
                let deadline_ms = if nth == 0 { 1_000 } else { 5_000 + offset_ms };
                let deadline_ms = EPOCH_MS.saturating_add_signed(deadline_ms);
                net.set_labels(nth, &[&format!("until=@{deadline_ms}")]);
            }

            link_sides(&mut net, &lone, &[0, 1]);
            net.run(3_000);

            let label = net.labels(1).expect("a record");
            let deadline_ms: u64 = label["until=@".len()..].parse().expect("a time");
            assert!(deadline_ms.abs_diff(EPOCH_MS + expected_ms) <= 3, "{label}");
        }
    }
}

#[test]
fn one_state_file_sets_the_time_when_the_whole_mesh_restarts() {
    // The old mesh's time was far from the date.
    let mut net = Net::new(&[]);
    let old = add_side(&mut net, 1, YEAR_MS);
    net.run(4_000);
    net.offsets_ms[0] = 0;
    place_on_each(&mut net, &[&old]);
    let section = net.save(0);
    net.run(30_000);

    let new = add_side(&mut net, 3, 0);
    net.restore(new[0], &section);
    net.run(8_000);

    for nth in new {
        assert!(error_ms(&net, nth).abs_diff(YEAR_MS) <= 2);
        assert_eq!(net.blocks(nth), 1);
    }
}

#[test]
fn a_wrong_clock_that_starts_first_costs_no_coverage_when_the_whole_mesh_restarts() {
    const HOUR_MS: i64 = 3_600_000;

    for others in [1, 2] {
        for (offset_ms, has_file) in [
            (2 * HOUR_MS, true),
            (-HOUR_MS, true),
            (HOUR_MS, false),
            (-HOUR_MS, false),
        ] {
            let mut net = Net::mesh(&["a", "b"]);
            place_on_each(&mut net, &[&[0]]);
            let section = net.save(0);
            net.run(5_000);

            let wrong = add_side(&mut net, 1, offset_ms);
            if has_file {
                net.restore(wrong[0], &section);
            }
            net.run(10_000);

            // The others reach the first gateway before they find each other.
            let mut healthy = Vec::new();
            for _ in 0..others {
                let new = add_side(&mut net, 1, 0);
                net.restore(new[0], &section);
                link_sides(&mut net, &new, &wrong);
                net.run(500);
                link_sides(&mut net, &new, &healthy);
                healthy.extend(new);
            }
            net.run(10_000);

            for nth in healthy {
                assert_eq!(net.blocks(nth), 1, "{offset_ms}, {has_file}");
                assert!(error_ms(&net, nth) <= 2 && net.new_replica_ids[nth].is_empty());
            }
        }
    }
}

#[test]
fn a_pause_moves_no_gateways_time() {
    for pause_ms in [1_000, 8_000] {
        let mut net = Net::mesh(&["a", "b", "c"]);
        for nth in 0..3 {
            net.pause(nth, pause_ms);
            net.run(1_000);
        }

        assert_eq!([0, 1, 2].map(|nth| error_ms(&net, nth)), [0; 3]);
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
            | Change::Placement(_)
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
fn a_gateway_that_adopts_an_earlier_time_empties_the_read_index_until_it_has_joined_again() {
    let mut net = Net::mesh(&["a", "b"]);
    let lone = add_side(&mut net, 1, YEAR_MS);
    net.run(4_000);
    place_on_each(&mut net, &[&[0], &lone]);
    assert_eq!(indexed(&net, 2), (1, 1, 1));

    link_sides(&mut net, &lone, &[0, 1]);
    net.run_until(1_000, |net| net.nodes[2].phase() == Phase::Joining);
    assert_eq!(indexed(&net, 2), (0, 0, 0));
    assert_eq!(net.nodes[2].replica().chains().runs(), 0);

    net.run(2_000);
    assert!(net.is_equal(0, 2));
    assert_eq!(indexed(&net, 2), (1, 1, 1));
}

/// Returns two gateways with a slow link, which hides that node 1 is 5 s ahead. That node has published a placement.
fn sides_that_keep_their_times() -> Net {
    let mut net = Net::new(&["a"]);
    let later = add_side(&mut net, 1, 5_000);
    net.run(4_000);
    net.slow_ms.insert((1, 0, Class::Control), 5_000);
    net.link(0, 1);
    net.run(12_000);
    net.sent.clear();
    place_on_each(&mut net, &[&later]);
    net
}

#[test]
fn an_op_from_the_future_waits_uncounted_and_is_not_pulled_again_p14() {
    let mut net = sides_that_keep_their_times();
    net.run(2_000);

    assert_eq!((net.seq(0, 1), net.nodes[0].held_ops()), (0, 2));
    assert!(net.nodes[0].waits_for_clock());
    let mut messages = net.sent.iter().map(|(_, _, message)| message);
    assert!(!messages.any(|message| matches!(message, Message::Pull(_))));

    net.run(5_000);
    assert_eq!((net.seq(0, 1), net.nodes[0].held_ops()), (2, 0));
}

#[test]
fn state_from_the_future_is_not_merged_p14() {
    let mut net = sides_that_keep_their_times();
    net.run(100);

    let donor = net.replica_id(1);
    let node = &mut net.nodes[0];
    let reason = crate::mesh_event::RepairReason::Periodic;
    node.repair.start(&mut node.ctx, &node.logs, donor, reason);
    net.input(0, Input::Elapsed);
    net.run(100);

    let reason = AbortReason::FutureTimestamp;
    let refusal = MeshEvent::RepairAborted { donor, reason };
    assert_eq!(net.count(0, |event| *event == refusal), 1);
    assert_eq!(net.blocks(0), 0);
}

#[test]
fn an_op_that_follows_another_has_a_later_timestamp_although_its_clock_is_slower() {
    // A slow link hides the difference between the two times.
    let mut net = Net::new(&[]);
    net.add_with_clock(config("a"), Sizes::default(), 200);
    net.join("b");
    net.slow_ms.insert((0, 1, Class::Control), 300);
    net.link(0, 1);
    net.run(5_000);
    assert_eq!(error_ms(&net, 0) - error_ms(&net, 1), 200);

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
