//! Order and reliability of links, and the directions that partitions stop.

use bytes::Bytes;
use covey_crdt::id::ReplicaId;

use super::*;
use crate::scenario::SendQueuePlan;

fn frame(number: u8) -> Frame {
    Frame {
        sender: ReplicaId(1),
        bytes: Bytes::from(vec![number]),
        sent_us: 0,
        cause: 0,
        wire_bytes: 100,
        departure_us: 0,
        due_us: 0,
    }
}

fn new_network(seed: u64, nodes: usize, plan: NetworkPlan) -> Network {
    Network::new(seed, nodes, plan, 3_000)
}

fn route(class: Class) -> Route {
    Route {
        from: 0,
        to: 1,
        class,
    }
}

#[test]
fn a_cut_between_two_leaves_other_paths_and_ends_separately() {
    let mut network = new_network(1, 3, NetworkPlan::default());
    let cut = network.cut(Cut::Pair { one: 0, other: 2 });
    let other = network.cut(Cut::OneWay { from: 0, to: 2 });
    assert!(!network.is_reachable(0, 2) && !network.is_reachable(2, 0));
    assert!(network.are_mutually_reachable(0, 1) && network.are_mutually_reachable(1, 2));
    assert!(network.end_cut(cut) && !network.end_cut(cut));
    assert!(!network.is_reachable(0, 2) && network.is_reachable(2, 0));
    assert!(network.end_cut(other) && network.are_mutually_reachable(0, 2));
}

#[test]
fn inbound_and_outbound_cuts_stop_one_direction() {
    let mut network = new_network(1, 3, NetworkPlan::default());
    let _ = network.cut(Cut::Inbound { node: 0 });
    let _ = network.cut(Cut::Outbound { node: 1 });
    assert!(!network.is_reachable(2, 0) && network.is_reachable(0, 2));
    assert!(!network.is_reachable(1, 2) && network.is_reachable(2, 1));
}

#[test]
fn frames_of_a_class_stay_in_order_and_classes_overtake_each_other() {
    let plan = NetworkPlan {
        delay_ms: 1,
        jitter_ms: 50,
        ..NetworkPlan::default()
    };
    let mut network = new_network(3, 2, plan);
    assert!(network.connect(0, 1, 0));
    let mut overtaken = false;
    for number in 0..100 {
        for class in [Class::Push, Class::Control] {
            let sent = network.send(route(class), u64::from(number), frame(number));
            assert!(
                matches!(sent, Sent::Queued { deliver_us, .. } if deliver_us.is_some() == (number == 0))
            );
        }
        let due = |class| network.streams[network.stream(route(class))].last_us();
        overtaken |= due(Class::Control) < due(Class::Push);
    }
    assert!(overtaken);
    for class in [Class::Push, Class::Control] {
        let mut before_us = 0;
        for number in 0..100 {
            let (taken, _) = network.take(route(class), 0).expect("no frame is lost");
            assert!(taken.bytes[0] == number && taken.due_us > before_us);
            before_us = taken.due_us;
        }
        assert!(
            network.take(route(class), 0).is_none(),
            "no frame is duplicated"
        );
    }
}

#[test]
fn a_broken_link_loses_the_frames_in_transit() {
    let mut network = new_network(3, 2, NetworkPlan::default());
    assert!(network.connect(0, 1, 0) && !network.connect(1, 0, 0));
    let _ = network.send(route(Class::Push), 0, frame(1));
    let before = network.connection(0, 1);
    assert!(network.disconnect(1, 0) && !network.disconnect(1, 0));
    assert!(network.connect(0, 1, 0) && network.connection(0, 1) > before);
    assert!(network.next(route(Class::Push)).is_none());
}

#[test]
fn a_lost_frame_and_an_overflow_are_reported() {
    let always = NetworkPlan {
        break_chance: 1.0,
        ..NetworkPlan::default()
    };
    assert_eq!(
        new_network(3, 2, always).send(route(Class::Push), 0, frame(1)),
        Sent::Lost
    );
    let queues = Some(SendQueuePlan {
        nodes: vec![0],
        bytes: 1,
        bytes_per_s: 1,
    });
    let mut network = new_network(
        3,
        2,
        NetworkPlan {
            queues,
            ..NetworkPlan::default()
        },
    );
    assert!(matches!(
        network.send(route(Class::Push), 0, frame(1)),
        Sent::Queued { .. }
    ));
    assert_eq!(
        network.send(route(Class::Push), 0, frame(1)),
        Sent::Overflow
    );
    network.recover();
    assert!(
        matches!(
            network.send(route(Class::Push), 0, frame(1)),
            Sent::Queued { .. }
        ),
        "recovered"
    );
}

#[test]
fn a_closed_link_delivers_the_last_frames_of_the_gateway_that_closed_it() {
    let mut network = new_network(3, 2, NetworkPlan::default());
    assert!(network.connect(0, 1, 0));
    let back = Route {
        from: 1,
        to: 0,
        class: Class::Push,
    };
    let _ = (
        network.send(route(Class::Push), 0, frame(1)),
        network.send(back, 0, frame(2)),
    );
    assert!(network.close(0, 1).is_some());
    let _ = network.send(back, 0, frame(3));
    assert!(network.next(route(Class::Push)).is_some() && network.next(back).is_none());
}

/// Sends a frame, and returns how long it takes in milliseconds.
fn transit_ms(network: &mut Network, route: Route, now_ms: u64) -> u64 {
    let _ = network.send(route, now_ms * 1_000, frame(0));
    let arrival_us = network.streams[network.stream(route)].last_us();
    arrival_us.expect("a frame in transit") / 1_000 - now_ms
}

#[test]
fn a_lost_packet_costs_a_round_trip_and_blocks_the_frames_behind_it() {
    let plan = NetworkPlan {
        delay_ms: 40,
        loss_ppm: 50_000,
        ..NetworkPlan::default()
    };
    let delays_with_gap = |gap_ms: u64| {
        let mut network = new_network(1, 2, plan.clone());
        let delays =
            (0..2_000).map(|number| transit_ms(&mut network, route(Class::Push), number * gap_ms));
        Vec::from_iter(delays.filter(|delay_ms| *delay_ms != 40))
    };

    let sparse = delays_with_gap(1_000);
    assert!(
        (70..130).contains(&sparse.len()) && sparse.iter().all(|delay_ms| *delay_ms > 120),
        "{sparse:?}"
    );
    assert!(delays_with_gap(10).len() > 5 * sparse.len());
}

#[test]
fn all_peers_share_a_senders_bandwidth_and_bulk_data_goes_last() {
    let plan = NetworkPlan {
        bytes_per_s: Some(1_000),
        ..NetworkPlan::default()
    };
    let mut network = new_network(1, 3, plan);
    let repair = route(Class::Repair);

    assert_eq!(transit_ms(&mut network, repair, 0), 100);
    assert_eq!(transit_ms(&mut network, Route { to: 2, ..repair }, 0), 200);
    assert_eq!(
        transit_ms(&mut network, Route { from: 2, ..repair }, 0),
        100
    );
    assert_eq!(transit_ms(&mut network, route(Class::Control), 0), 100);
    assert_eq!(
        network.next(repair).map(|frame| frame.departure_us),
        Some(200_000)
    );
    assert_eq!(transit_ms(&mut network, repair, 0), 400);
}

#[test]
fn the_configured_paths_remain_after_the_faults() {
    let delay = |links, delay_us| PathOverride {
        delay_us: Some(delay_us),
        ..PathOverride::new(links)
    };
    let plan = NetworkPlan {
        delay_ms: 200,
        overrides: vec![delay(Cut::Isolate { node: 2 }, 300_000)],
        ..NetworkPlan::default()
    };
    let mut network = new_network(1, 3, plan);
    let push = route(Class::Push);

    let _ = network.degrade(delay(Cut::Outbound { node: 0 }, 900_000));
    let _ = network.degrade(delay(Cut::Outbound { node: 0 }, 1_000));
    assert_eq!(
        transit_ms(&mut network, push, 0),
        900,
        "the worst fault applies"
    );

    network.recover();
    assert_eq!(transit_ms(&mut network, push, 5_000), 200);
    assert_eq!(
        transit_ms(&mut network, Route { to: 2, ..push }, 5_000),
        300
    );
}
