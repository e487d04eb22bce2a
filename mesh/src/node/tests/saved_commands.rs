//! Operators' commands outlive the coverage (I23): gateways restore them from files whose replica they cannot merge.

use super::*;
use crate::input::counted_boot_id;

const ADDED: &str = "url=http://10.0.0.1";
const DRAINED: &str = "drained";

fn remove(net: &mut Net, node: usize) {
    net.input(node, Input::Local(Local::Removed { worker: worker() }));
    net.run(100);
}

/// Returns two gateways that never meet. The first has found the test worker running as `boot`.
fn two_meshes(boot: &str) -> Net {
    let mut net = Net::new(&["old", "new"]);
    net.run(4_000);
    net.probe(0, boot);
    net
}

/// Starts a gateway that has only these commands.
fn start_with(net: &mut Net, commands: &[u8]) -> usize {
    let config = NodeConfig {
        expect_peers: true,
        ..config(&format!("restarted-{}", net.nodes.len()))
    };
    let node = net.add(config, Sizes::default());
    let now = net.now();
    let wall = net.wall(node);
    let result = net.nodes[node].restore_commands(now, wall, commands);
    assert_eq!(result, Ok(()));
    node
}

fn join_with(net: &mut Net, commands: &[u8], peer: usize) {
    let node = start_with(net, commands);
    net.link(node, peer);
    net.run(3_000);
    assert!(net.is_equal(node, peer));
}

#[test]
fn a_lone_gateway_keeps_a_drain_until_the_engine_restarts() {
    let mut net = two_meshes("first");
    net.set_labels(0, &[DRAINED]);
    let commands = net.nodes[0].save_commands();

    for (boot, expected) in [("first", DRAINED), ("second", "")] {
        let node = start_with(&mut net, &commands);
        net.probe(node, boot);
        net.run(10_000);
        assert_eq!(net.labels(node).as_deref(), Some(expected));
    }
}

#[test]
fn a_command_is_restored_without_erasing_the_coverage_of_a_mesh_that_started_over() {
    let counted = [0, 2, 3].map(counted_boot_id);
    for (saved_boot, current_boot, expected) in [
        ("first", "first", format!("{ADDED} {DRAINED}")),
        ("first", "second", ADDED.to_owned()),
        (&counted[1], &counted[0], format!("{ADDED} {DRAINED}")),
        (&counted[1], &counted[2], ADDED.to_owned()),
    ] {
        let mut net = two_meshes("earlier");
        net.probe(0, saved_boot);
        net.set_labels(0, &[ADDED, DRAINED]);
        net.probe(1, current_boot);
        net.place(1, [1, 2, 3]);

        let commands = net.nodes[0].save_commands();
        join_with(&mut net, &commands, 1);
        assert_eq!(net.labels(1), Some(expected), "{current_boot}");
        assert_eq!(net.blocks(1), 3);
    }
}

#[test]
fn the_latest_command_wins_in_whichever_order_gateways_start() {
    let mut net = two_meshes("first");
    let mut history = Vec::new();
    for step in [
        Some(&[ADDED][..]),
        Some(&[ADDED, DRAINED]),
        Some(&[ADDED]),
        None,
    ] {
        match step {
            Some(labels) => net.set_labels(0, labels),
            None => remove(&mut net, 0),
        }
        history.push((net.nodes[0].save_commands(), net.labels(0)));
    }
    net.probe(0, "first");
    net.set_labels(0, &[ADDED]);
    history.push((net.nodes[0].save_commands(), net.labels(0)));

    for (one, (one_file, _)) in history.iter().enumerate() {
        for (other, (other_file, _)) in history.iter().enumerate() {
            for head_start_ms in [0, 5_000] {
                let mut net = Net::new(&[]);
                net.run(10_000);
                let first = start_with(&mut net, one_file);
                net.run(head_start_ms);
                let second = start_with(&mut net, other_file);
                net.link(first, second);
                net.run(5_000);

                let (_, expected) = &history[one.max(other)];
                assert!(net.is_equal(first, second));
                assert_eq!(
                    net.labels(first),
                    *expected,
                    "{one}, {other}, {head_start_ms}"
                );
            }
        }
    }
}

#[test]
fn an_old_removal_leaves_a_configured_worker_alone() {
    let mut net = two_meshes("first");
    net.probe(1, "first");
    net.set_labels(1, &[DRAINED]);
    net.place(1, [1, 2, 3]);
    remove(&mut net, 0);

    let commands = net.nodes[0].save_commands();
    join_with(&mut net, &commands, 1);
    assert_eq!(net.labels(1).as_deref(), Some(DRAINED));
    assert_eq!(net.blocks(1), 3);
}

#[test]
fn a_drain_survives_an_older_file_that_still_has_the_previous_engine() {
    let mut net = two_meshes("previous");
    net.place(0, [1, 2, 3]);
    net.run(100);
    let older_replica = net.save(0);
    net.probe(1, "current");
    net.set_labels(1, &[DRAINED]);
    let commands = net.nodes[1].save_commands();

    for (boot, expected) in [("current", DRAINED), ("next", "")] {
        let node = start_with(&mut net, &commands);
        net.restore(node, &older_replica);
        net.probe(node, boot);
        net.run(10_000);
        assert_eq!(net.labels(node).as_deref(), Some(expected));
    }
}

#[test]
fn a_drain_survives_a_peer_that_has_missed_a_restart() {
    let mut net = two_meshes("previous");
    net.probe(1, "previous");
    net.probe(0, "current");
    net.set_labels(0, &[DRAINED]);

    let commands = net.nodes[0].save_commands();
    join_with(&mut net, &commands, 1);
    net.probe(1, "current");
    net.run(10);
    assert_eq!(net.labels(1).as_deref(), Some(DRAINED));
}
