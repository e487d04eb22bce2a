//! Hazards of many gateways: more than fit one word or one summary, and more than fit the mesh.

use super::*;
use crate::limits::SUMMARY_PEERS_SAMPLED;

#[test]
fn the_66th_gateway_receives_pushes_and_summaries_list_only_problems_and_a_sample() {
    let mut net = Net::new(&["hub"]);
    for nth in 1..=70 {
        net.join(&format!("g{nth}"));
        net.link(0, nth);
    }
    net.run(3_000);
    net.probe(0, "t");
    net.place(0, [1, 2]);
    net.run(5);
    assert!((1..=70).all(|nth| net.is_equal(0, nth) && net.blocks(nth) == 2));
    net.cut(0, 70);
    net.run(1_300);
    let summary = net.nodes[0].summary(net.now());
    assert_eq!(
        (summary.peers[0].name.as_str(), summary.peers[0].linked),
        ("g70", false)
    );
    assert_eq!(summary.peers.len(), 1 + SUMMARY_PEERS_SAMPLED);
    assert_eq!(
        summary.omitted.map(|it| usize::from(it.count)),
        Some(69 - SUMMARY_PEERS_SAMPLED)
    );
    for node in &net.nodes[1..70] {
        let hub = node.status(net.now()).peers.pop().expect("a peer");
        assert_eq!(hub.their_lag_ops, Some(0));
    }
}

#[test]
fn of_two_gateways_that_compete_for_the_last_place_one_joins_and_the_other_waits_for_room() {
    let sizes = Sizes {
        peers: 2,
        ..Sizes::default()
    };
    let mut net = Net::mesh_of(&["a", "b"], sizes);
    net.probe(0, "t");
    let [older, newer, newest] = ["c", "d", "e"].map(|name| net.add(config(name), sizes));
    net.link(0, older);
    net.link(1, newer);
    net.run(2_000);
    let dial = |net: &mut Net, running: &[usize]| {
        for &one in running {
            for &other in running {
                if one < other && !net.is_linked(one, other) {
                    net.link(one, other);
                    net.run(10);
                }
            }
        }
        net.run(4_000);
    };
    for _ in 0..2 {
        dial(&mut net, &[0, 1, older, newer, newest]);
        for (nth, node) in net.nodes.iter().enumerate() {
            let status = node.status(net.now());
            assert_eq!(
                (status.phase, status.is_mesh_full),
                (Phase::Clean, nth >= newer)
            );
            let is_undisturbed = status.peers.iter().all(|it| it.left || it.is_reachable());
            assert!(nth >= newer || is_undisturbed, "{status:?}");
        }
    }
    net.place(newer, [1, 2]);
    net.cut(0, 1);
    net.cut(0, older);
    dial(&mut net, &[1, older, newer, newest]);
    assert!(net.is_equal(1, newer) && net.blocks(1) == 2);
    let is_refused = |nth: usize| net.nodes[nth].status(net.now()).is_mesh_full;
    assert!(!is_refused(newer) && is_refused(newest));
}
