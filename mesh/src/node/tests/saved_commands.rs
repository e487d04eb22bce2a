//! Operators' commands outlive the coverage (I23): gateways restore them from files whose replica they cannot merge.

use super::*;
use crate::input::counted_boot_id;
use crate::node::Restore;

const ADDED: &str = "url=http://10.0.0.1";
const DRAINED: &str = "drained";

fn set_labels(net: &mut Net, node: usize, labels: &[&str]) {
    let labels = labels.iter().map(|label| (*label).into()).collect();
    let worker = worker();
    net.input(node, Input::Local(Local::Labelled { worker, labels }));
    net.run(100);
}

fn remove(net: &mut Net, node: usize) {
    net.input(node, Input::Local(Local::Removed { worker: worker() }));
    net.run(100);
}

/// Returns the test worker's labels, or `None` if the worker is unknown or removed.
fn labels(net: &Net, node: usize) -> Option<String> {
    let mut records = net.nodes[node].replica().records();
    let (_, record) = records.next()?;
    let meta = record.meta.as_ref();
    Some(meta.map(|meta| meta.labels.join(" ")).unwrap_or_default())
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
    set_labels(&mut net, 0, &[DRAINED]);
    let commands = net.nodes[0].save_commands();

    for (boot, expected) in [("first", DRAINED), ("second", "")] {
        let node = start_with(&mut net, &commands);
        net.probe(node, boot);
        net.run(10_000);
        assert_eq!(labels(&net, node).as_deref(), Some(expected));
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
        set_labels(&mut net, 0, &[ADDED, DRAINED]);
        net.probe(1, current_boot);
        net.place(1, [1, 2, 3]);

        let commands = net.nodes[0].save_commands();
        join_with(&mut net, &commands, 1);
        assert_eq!(labels(&net, 1), Some(expected), "{current_boot}");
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
            Some(labels) => set_labels(&mut net, 0, labels),
            None => remove(&mut net, 0),
        }
        history.push((net.nodes[0].save_commands(), labels(&net, 0)));
    }
    net.probe(0, "first");
    set_labels(&mut net, 0, &[ADDED]);
    history.push((net.nodes[0].save_commands(), labels(&net, 0)));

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
                    labels(&net, first),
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
    set_labels(&mut net, 1, &[DRAINED]);
    net.place(1, [1, 2, 3]);
    remove(&mut net, 0);

    let commands = net.nodes[0].save_commands();
    join_with(&mut net, &commands, 1);
    assert_eq!(labels(&net, 1).as_deref(), Some(DRAINED));
    assert_eq!(net.blocks(1), 3);
}

#[test]
fn a_merged_replica_keeps_its_drain_although_the_mesh_has_a_higher_incarnation() {
    let mut net = two_meshes("current");
    set_labels(&mut net, 0, &[DRAINED]);
    net.probe(1, "earlier");
    net.probe(1, "current");

    let node = net.add(config("restarted"), Sizes::default());
    let now = net.now();
    let wall = net.wall(node);
    let mut save = net.nodes[0].start_save().expect("it has joined");
    let section = net.nodes[0].save_section(&mut save).expect("a section");
    let result = net.nodes[node].restore_section(now, wall, &mut Restore::default(), &section);
    assert_eq!(result, Ok(()));

    net.link(node, 1);
    net.run(3_000);
    assert_eq!(labels(&net, 1).as_deref(), Some(DRAINED));
}

#[test]
fn a_drain_survives_an_older_file_that_still_has_the_previous_engine() {
    let mut net = two_meshes("previous");
    net.place(0, [1, 2, 3]);
    net.run(100);
    let mut save = net.nodes[0].start_save().expect("it has joined");
    let older_replica = net.nodes[0].save_section(&mut save).expect("a section");
    net.probe(1, "current");
    set_labels(&mut net, 1, &[DRAINED]);
    let commands = net.nodes[1].save_commands();

    for (boot, expected) in [("current", DRAINED), ("next", "")] {
        let node = start_with(&mut net, &commands);
        let now = net.now();
        let wall = net.wall(node);
        let mut restore = Restore::default();
        let result = net.nodes[node].restore_section(now, wall, &mut restore, &older_replica);
        assert_eq!(result, Ok(()));

        net.probe(node, boot);
        net.run(10_000);
        assert_eq!(labels(&net, node).as_deref(), Some(expected));
    }
}

#[test]
fn a_drain_survives_a_peer_that_has_missed_a_restart() {
    let mut net = two_meshes("previous");
    net.probe(1, "previous");
    net.probe(0, "current");
    set_labels(&mut net, 0, &[DRAINED]);

    let commands = net.nodes[0].save_commands();
    join_with(&mut net, &commands, 1);
    net.probe(1, "current");
    assert_eq!(labels(&net, 1).as_deref(), Some(DRAINED));
}
