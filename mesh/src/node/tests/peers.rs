//! Hazards of names and settings: two gateways with one name, restarts, other clusters, other block sizes.

use super::*;
use crate::subscriber::Role;

/// Hazard R9: a gateway that a second one with the same name replaced stops working, or the other never starts.
#[test]
fn two_live_gateways_with_one_name_are_reported_and_both_continue_to_work_r9() {
    let mut net = Net::mesh(&["a", "b"]);
    net.probe(0, "t");
    let twin = net.join("b");
    net.link(0, twin);
    net.link(1, twin);
    net.run(2_000);
    for nth in 0..3 {
        net.place(nth, [nth as u64, 7]);
        net.run(10);
    }
    net.run(600);
    assert!(net.is_equal(0, 1) && net.is_equal(1, twin));
    assert_eq!(net.blocks(0), 6);
    for (nth, shares) in [(0, false), (1, true), (twin, true)] {
        assert_eq!(net.nodes[nth].status(net.now()).shares_name, shares);
        assert_eq!(
            net.count(nth, |event| matches!(event, MeshEvent::SameName { .. })),
            usize::from(shares)
        );
    }
    for nth in 0..3 {
        net.list_with_events(nth, worker(), true);
    }
    net.run(5_000);
    let publishers = net
        .nodes
        .iter()
        .filter(|node| node.feed_role(&worker()) == Role::Publisher);
    assert_eq!(
        publishers.count(),
        1,
        "the newer replica ID owns the feeds of the name"
    );
}

/// Hazard: the name stays with a replica ID that is gone, so the link to the remaining gateway is reported as cut.
#[test]
fn a_shared_name_returns_to_the_older_gateway_if_the_newer_one_ends() {
    for is_graceful in [true, false] {
        let mut net = Net::mesh(&["a", "b"]);
        let twin = net.join("b");
        net.link(0, twin);
        net.link(1, twin);
        net.run(2_000);
        let reported = |net: &Net| {
            let peer = net.nodes[0].status(net.now()).peers.remove(0);
            (peer.replica_id, peer.linked, peer.left)
        };
        let running = |net: &Net, nth| (net.replica_id(nth).to_string(), true, false);
        assert_eq!(reported(&net), running(&net, twin));
        if is_graceful {
            net.input(twin, Input::Local(Local::Leave));
            net.run(1_000);
            assert_eq!(reported(&net), running(&net, 1), "while it drains");
        }
        net.cut(0, twin);
        net.cut(1, twin);
        net.run(1_000);
        assert_eq!(reported(&net), running(&net, 1));
        assert_eq!(net.nodes[0].view(net.now()).gateways.len(), 2);
    }
}

#[test]
fn a_restarted_gateway_takes_part_within_a_second_although_its_old_link_is_still_up() {
    let mut net = Net::mesh(&["a", "b"]);
    net.probe(0, "t");
    net.run(300);
    net.freeze(1);
    let again = net.join("b");
    net.link(0, again);
    net.run(1_000);
    assert!(net.is_equal(0, again));
    let status = net.nodes[0].status(net.now());
    assert_eq!(status.peers.len(), 1);
    assert_eq!(
        (status.peers[0].linked, &status.peers[0].replica_id),
        (true, &net.replica_id(again).to_string())
    );
}

#[test]
fn a_gateway_of_another_cluster_is_refused_and_both_sides_report_it() {
    let mut net = Net::mesh(&["a", "b"]);
    let foreign = net.add(
        NodeConfig {
            cluster: "prod".to_owned(),
            ..config("c")
        },
        Sizes::default(),
    );
    net.link(0, foreign);
    net.run(500);
    assert_eq!(
        net.count(
            0,
            |event| matches!(event, MeshEvent::OtherCluster { peer_cluster: theirs, .. } if theirs == "prod")
        ),
        1
    );
    assert!(
        net.count(
            foreign,
            |event| matches!(event, MeshEvent::RefusedBy { peer_cluster: theirs, .. } if theirs == "test")
        ) > 0
    );
    assert_eq!(
        net.nodes[foreign].status(net.now()).refused.as_deref(),
        Some("test")
    );
    assert!(!net.is_linked(0, foreign));
    net.probe(foreign, "t");
    net.run(3_000);
    assert_eq!(net.nodes[0].replica().counts().workers, 0);
}

#[test]
fn a_peer_with_another_block_size_is_reported_and_takes_part() {
    let mut net = Net::mesh(&["a", "b"]);
    let other = net.add(
        NodeConfig {
            block_bytes: 512,
            ..config("c")
        },
        Sizes::default(),
    );
    net.link(0, other);
    net.run(500);
    assert_eq!(
        net.count(0, |event| matches!(
            event,
            MeshEvent::OtherBlockSize {
                peer_block_bytes: 512,
                ..
            }
        )),
        1
    );
    assert_eq!(
        net.count(other, |event| matches!(
            event,
            MeshEvent::OtherBlockSize {
                peer_block_bytes: 256,
                ..
            }
        )),
        1
    );
    assert!(net.is_equal(0, other));
}
