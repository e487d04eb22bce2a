//! Hazards of the bound on vectors (P10).

use super::*;

/// Four replica IDs fit a vector.
fn small() -> Sizes {
    Sizes {
        replica_ids: 4,
        ..Sizes::default()
    }
}

fn mesh() -> Net {
    let mut net = Net::mesh(&["a", "b", "c"]);
    net.nodes
        .iter_mut()
        .for_each(|node| node.set_sizes(small()));
    net.probe(0, "t");
    net.run(50);
    net
}

/// The last gateway stops. A new one with the same name joins and publishes a placement.
fn restart(net: &mut Net, peers: &[usize], old: usize) -> usize {
    peers.iter().for_each(|peer| net.cut(*peer, old));
    let again = net.add(config("c"), small());
    peers.iter().for_each(|peer| net.link(*peer, again));
    net.run(1_500);
    net.place(again, [100 + again as u64]);
    for _ in 0..500 {
        net.run(1);
        let is_counted = |nth: &usize| net.nodes[*nth].vector().watermark() < net.replica_id(*nth);
        assert!(
            peers.iter().all(is_counted),
            "a replica ID at or below the watermark is over in the same turn"
        );
    }
    again
}

/// Hazard: ops of a live gateway below the watermark are ignored, because its entry can no longer be stored.
#[test]
fn a_live_gateway_below_the_watermark_takes_a_new_replica_id_and_its_ops_count_p10() {
    let mut net = mesh();
    let mut last = 2;
    for _ in 0..6 {
        last = restart(&mut net, &[0, 1], last);
    }
    assert!(
        net.new_replica_ids[0].contains(&NewReplicaId::BelowWatermark),
        "its replica ID was the oldest"
    );
    assert!(
        net.new_replica_ids[0]
            .iter()
            .chain(&net.new_replica_ids[1])
            .all(|why| *why == NewReplicaId::BelowWatermark)
    );
    for nth in [0, 1, last] {
        let vector = net.nodes[nth].vector();
        assert!(vector.replica_ids().len() <= 4 && vector.watermark() < net.replica_id(nth));
    }
    let before = net.blocks(1);
    net.place(0, [7]);
    net.run(1_000);
    assert!(
        net.is_equal(0, 1) && net.is_equal(1, last),
        "{:?}",
        net.mesh_events
    );
    assert_eq!(net.blocks(1), before + 1);
}

/// A gateway with a slow clock would draw a replica ID below the watermark again.
#[test]
fn a_replica_id_after_the_watermark_starts_above_it_whatever_the_clock_shows_p10() {
    let mut net = mesh();
    net.offsets_ms[0] = -200;
    let mut last = 2;
    while net.new_replica_ids[0].is_empty() {
        last = restart(&mut net, &[0, 1], last);
        assert!(net.nodes.len() < 12);
    }
    assert!(
        net.replica_id(0) > net.nodes[0].vector().watermark()
            && net.replica_id(0) > net.nodes[1].vector().watermark()
    );
    assert_eq!(net.new_replica_ids[0].len(), 1);
}

/// Hazard: two sides keep different replica IDs, fetch the missing entries from each other and cut them again, forever.
#[test]
fn sides_that_cut_different_replica_ids_agree_after_a_partition_and_exchange_nothing_more_p10() {
    let mut net = mesh();
    let d = net.add(config("d"), small());
    (0..3).for_each(|peer| net.link(peer, d));
    net.run(1_500);
    for (one, other) in [(0, 2), (0, d), (1, 2), (1, d)] {
        net.cut(one, other);
    }
    let (mut left, mut right) = (1, d);
    for _ in 0..4 {
        left = restart(&mut net, &[0], left);
        right = restart(&mut net, &[2], right);
    }
    for (one, other) in [(0, 2), (0, right), (left, 2), (left, right)] {
        net.link(one, other);
    }
    net.run(10_000);
    let all = [0, left, 2, right];
    assert!(
        all.iter().all(|nth| net.is_equal(0, *nth)),
        "{:?}",
        net.mesh_events
    );
    assert!(
        all.iter()
            .all(|nth| net.nodes[*nth].vector().watermark() == net.nodes[0].vector().watermark())
    );
    net.sent.clear();
    net.run(5_000);
    let is_traffic = |message: &Message| {
        !matches!(
            message,
            Message::Exchange(_) | Message::Summary(_) | Message::Ops(_)
        )
    };
    let traffic: Vec<_> = net
        .sent
        .iter()
        .filter(|(.., message)| is_traffic(message))
        .collect();
    assert!(traffic.is_empty(), "{traffic:?}");
}
