//! Hazard: a gateway returns with saved state after the rest of the mesh has lost its own and started over (P13).

use super::*;
use crate::node::Restore;

const OLD: usize = 0;
const SURVIVOR: usize = 1;

fn named(name: &str) -> WorkerId {
    WorkerId::new(name, 0).expect("a name")
}

fn register(net: &mut Net, node: usize, name: &str, boot: &str) {
    let probed = Local::Probed {
        worker: named(name),
        started_at: Incarnation::unknown(),
        boot_id: boot_id(boot),
        capacity_tokens: None,
    };
    net.input(node, Input::Local(probed));
}

fn set_label(net: &mut Net, node: usize, name: &str, label: &str) {
    let labelled = Local::Labelled {
        worker: named(name),
        labels: vec![label.into()],
    };
    net.input(node, Input::Local(labelled));
}

fn label(net: &Net, name: &str) -> Option<String> {
    let record = net.nodes[SURVIVOR].replica().record(&named(name))?;
    Some(record.meta.as_ref()?.labels.concat())
}

/// Returns two gateways that never met. `OLD` saw the test worker boot with each of `boot_ids`, and placed one block.
/// `SURVIVOR` later found it running as "current".
fn after_state_loss(boot_ids: &[&str]) -> Net {
    let mut net = Net::new(&["old", "survivor"]);
    net.run(4_000);
    for boot in boot_ids {
        net.probe(OLD, boot);
    }
    net.place(OLD, [1]);

    net.run(100);
    net.probe(SURVIVOR, "current");
    net
}

/// Starts an unlinked gateway with the saved state of `OLD`.
fn restart(net: &mut Net, expect_peers: bool) -> usize {
    let name = format!("restarted-{}", net.nodes.len());
    let node = net.add(
        NodeConfig {
            expect_peers,
            ..config(&name)
        },
        Sizes::default(),
    );
    let now = net.now();
    let wall = net.wall(node);

    let mut save = net.nodes[OLD].start_save().expect("it has joined");
    let mut restore = Restore::default();
    while !save.is_complete() {
        let section = net.nodes[OLD].save_section(&mut save).expect("a section");
        let result = net.nodes[node].restore_section(now, wall, &mut restore, &section);
        assert_eq!(result, Ok(()));
    }
    node
}

fn reconnect(net: &mut Net, node: usize) {
    net.link(node, SURVIVOR);
    net.run(3_000);
    assert!(net.is_equal(node, SURVIVOR));
}

#[test]
fn p13_a_saved_incarnation_does_not_erase_newer_placements() {
    // The same engine with a higher counter, an earlier engine with a higher counter, and one that wins the tie.
    for boot_ids in [&["a", "current"][..], &["a", "b"], &["z"]] {
        for expect_peers in [true, false] {
            let mut net = after_state_loss(boot_ids);
            net.place(SURVIVOR, [7, 8, 9]);

            let node = restart(&mut net, expect_peers);
            net.probe(node, "current");
            reconnect(&mut net, node);

            assert_eq!(net.blocks(SURVIVOR), 3, "{boot_ids:?}, {expect_peers}");
            assert_eq!(
                net.new_replica_ids[node],
                [NewReplicaId::SavedStateOutdated]
            );
        }
    }
}

#[test]
fn p13_a_saved_removal_does_not_erase_a_newer_drain() {
    let mut net = after_state_loss(&["current"]);
    net.input(OLD, Input::Local(Local::Removed { worker: worker() }));
    net.run(100);
    set_label(&mut net, SURVIVOR, "w", "drained");

    let node = restart(&mut net, true);
    reconnect(&mut net, node);
    assert_eq!(label(&net, "w").as_deref(), Some("drained"));
}

#[test]
fn p13_a_gateway_that_started_alone_shares_nothing_during_a_slow_comparison() {
    let mut net = after_state_loss(&["a", "current"]);
    net.place(SURVIVOR, [7, 8, 9]);
    let node = restart(&mut net, true);
    net.run(10_000);

    net.slow_ms.insert((SURVIVOR, node, Class::Repair), 800);
    net.link(node, SURVIVOR);
    net.run(50);
    net.place(node, [2]);

    net.run_until(10_000, |net| net.is_equal(node, SURVIVOR));
    assert_eq!(net.blocks(SURVIVOR), 3);
}

#[test]
fn p13_saved_labels_survive_unless_the_mesh_knows_better() {
    let mut net = after_state_loss(&["a", "current"]);
    let names = ["relabelled", "unchanged", "rebooted", "added"];
    for name in names {
        register(&mut net, OLD, name, "first");
        set_label(&mut net, OLD, name, "drained");
    }

    net.run(100);
    register(&mut net, SURVIVOR, "relabelled", "first");
    register(&mut net, SURVIVOR, "unchanged", "first");
    register(&mut net, SURVIVOR, "rebooted", "another");
    set_label(&mut net, SURVIVOR, "relabelled", "newer");

    let node = restart(&mut net, true);
    reconnect(&mut net, node);
    let labels = names.map(|name| label(&net, name).unwrap_or_default());
    assert_eq!(labels, ["newer", "drained", "", "drained"]);
}

#[test]
fn saved_state_that_erases_nothing_restores_the_mesh() {
    let mut same_incarnation = after_state_loss(&["current"]);
    same_incarnation.place(SURVIVOR, [7, 8, 9]);
    let unused_mesh = after_state_loss(&["a", "current"]);

    for (mut net, blocks) in [(same_incarnation, 4), (unused_mesh, 1)] {
        let node = restart(&mut net, false);
        reconnect(&mut net, node);
        assert_eq!(net.blocks(SURVIVOR), blocks);
    }
}

#[test]
fn two_gateways_with_unchecked_state_do_not_wait_for_each_other() {
    let mut net = after_state_loss(&["current"]);
    let one = restart(&mut net, false);
    let other = restart(&mut net, false);
    net.place(one, [2]);
    net.place(other, [3]);

    net.link(one, other);
    net.run_until(2_000, |net| net.is_equal(one, other));
    assert_eq!(net.blocks(one), 3);
}
