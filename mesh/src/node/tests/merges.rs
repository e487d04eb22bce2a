//! A merge never discards (I24). Hazard: a gateway returns with a state file after the rest of the mesh has lost its
//! state, and has counted the incarnations from 1 again.

use super::*;
use crate::input::counted_boot_id;

const OLD: usize = 0;
const SURVIVOR: usize = 1;

/// Returns two gateways that never meet. `OLD` saw the test worker boot with each of `boot_ids`. `SURVIVOR` later found
/// it running as `current`.
fn after_state_loss(boot_ids: &[&str], current: &str) -> Net {
    let mut net = Net::new(&["old", "survivor"]);
    net.run(4_000);
    boot_ids.iter().for_each(|boot| net.probe(OLD, boot));
    net.probe(SURVIVOR, current);
    net
}

/// Starts a gateway from `file`, lets it meet `SURVIVOR`, and then probes the worker.
fn meet(net: &mut Net, file: &[u8], starts_alone: bool, current: &str) {
    let node = net.join("restarted");
    net.restore(node, file);
    net.run(if starts_alone { 10_000 } else { 0 });

    net.link(node, SURVIVOR);
    net.run(3_000);
    net.probe(node, current);
    net.run(1_000);
    assert!(net.is_equal(node, SURVIVOR) && net.new_replica_ids[node].is_empty());
}

#[test]
fn a_saved_incarnation_erases_no_newer_drain_or_stored_response() {
    let [first, second] = [0, 1].map(counted_boot_id);

    // The same engine, an earlier one, one that wins the tie, and one whose restart only the file has counted.
    for (boot_ids, current) in [
        (&["a", "current"][..], "current"),
        (&["a", "b"], "current"),
        (&["z"], "current"),
        (&[&first, &second], &first),
    ] {
        for starts_alone in [false, true] {
            let mut net = after_state_loss(boot_ids, current);
            net.place(OLD, [1]);
            let file = net.save(OLD);
            net.run(100);
            net.set_labels(SURVIVOR, &["url=a", "drained"]);
            (0..3_000).for_each(|id| net.store_response(SURVIVOR, id));

            meet(&mut net, &file, starts_alone, current);
            assert_eq!(net.labels(SURVIVOR).as_deref(), Some("url=a drained"));
            assert!(
                net.blocks(SURVIVOR) >= 3_000,
                "{boot_ids:?}, {starts_alone}"
            );
        }
    }
}

#[test]
fn of_a_removal_and_a_drain_the_later_one_wins() {
    for (is_removal_later, expected) in [(false, Some("drained")), (true, None)] {
        let mut net = after_state_loss(&["current"], "current");
        if is_removal_later {
            net.set_labels(SURVIVOR, &["drained"]);
        }
        net.input(OLD, Input::Local(Local::Removed { worker: worker() }));
        net.run(100);
        if !is_removal_later {
            net.set_labels(SURVIVOR, &["drained"]);
        }

        net.link(OLD, SURVIVOR);
        net.run(3_000);
        assert_eq!(net.labels(OLD).as_deref(), expected);
    }
}

#[test]
fn a_saved_drain_and_its_responses_last_exactly_as_long_as_their_engine() {
    let [first, second] = [0, 1].map(counted_boot_id);
    for (saved, boot_ids, expected) in [
        ("current", ["earlier", "current"], ("drained", 2)),
        ("earlier", ["earlier", "current"], ("", 1)),
        // Nothing shows whether the response has outlived a counted restart.
        (&first, [&first, &second], ("", 2)),
    ] {
        let mut net = after_state_loss(&[saved], boot_ids[0]);
        net.set_labels(OLD, &["drained"]);
        net.store_response(OLD, 1);
        let file = net.save(OLD);
        net.run(100);
        net.probe(SURVIVOR, boot_ids[1]);
        net.place(SURVIVOR, [7]);

        meet(&mut net, &file, false, boot_ids[1]);
        let labels = net.labels(SURVIVOR).expect("a record");
        assert_eq!((labels.as_str(), net.blocks(SURVIVOR)), expected);
    }
}

#[test]
fn an_announced_restart_ends_drains_and_responses_whatever_a_slow_clock_suggests() {
    for [old, new] in [
        ["old".to_owned(), "new".to_owned()],
        [0, 1].map(counted_boot_id),
    ] {
        let mut net = Net::mesh(&["a", "b"]);
        net.probe(0, &old);
        net.store_response(0, 1);
        net.set_labels(0, &["drained"]);
        net.probe(1, &new);
        net.run(1_000);
        assert_eq!((net.labels(0), net.blocks(0)), (Some(String::new()), 0));

        if old == "old" {
            let slow = net.add_with_clock(config("slow"), Sizes::default(), -60_000);
            net.run(4_000);
            [old, new].iter().for_each(|boot| net.probe(slow, boot));
            net.place(slow, [1]);
            net.link(slow, 0);
            net.run(3_000);
            assert_eq!((net.labels(0), net.blocks(0)), (Some(String::new()), 1));
        }
    }
}

/// The older file's machine has no battery, so its clock continues from when it stopped.
#[test]
fn the_later_of_two_files_keeps_its_commands_and_within_a_minute_its_coverage() {
    const GAP_MS: u64 = 2 * 3_600_000;

    for (is_older_first, head_start_ms, blocks) in
        [(false, 15_000, 2), (true, 15_000, 2), (true, 63_000, 1)]
    {
        let mut net = after_state_loss(&["a"], "a");
        net.place(OLD, [1]);
        net.set_labels(OLD, &["drained"]);
        let later = net.add_with_clock(config("later"), Sizes::default(), GAP_MS as i64);
        net.run(4_000);
        net.probe(later, "a");
        net.place(later, [2, 3]);
        net.set_labels(later, &[]);

        let mut starts = [(net.save(later), GAP_MS + 600_000), (net.save(OLD), 0)];
        starts.rotate_left(is_older_first.into());
        let nodes = starts.map(|(file, offset_ms)| {
            let node = net.add_with_clock(config("restarted"), Sizes::default(), offset_ms as i64);
            net.restore(node, &file);
            net.run(if node == 3 { head_start_ms } else { 0 });
            node
        });
        net.link(nodes[0], nodes[1]);
        net.run(12_000);
        assert_eq!(
            (net.labels(3), net.blocks(3)),
            (Some(String::new()), blocks)
        );
    }
}
