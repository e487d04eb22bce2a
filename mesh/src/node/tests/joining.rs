//! Hazards of joining: R7.

use covey_crdt::codec::encode_request;
use covey_crdt::repair::DiffRequest;
use serde_bytes::ByteBuf;

use super::*;
use crate::limits::JOIN_ALONE_AFTER;
use crate::wire::RepairRequest;

#[test]
fn a_gateway_issues_no_timestamp_before_it_has_joined_rule_e() {
    let mut net = Net::new(&["a"]);
    net.run(100);
    net.probe(0, "t");
    net.place(0, [1]);
    net.run(1_000);
    assert_eq!((net.seq(0, 0), net.nodes[0].phase()), (0, Phase::Joining));
    net.run(millis(JOIN_ALONE_AFTER));
    assert_eq!(net.nodes[0].phase(), Phase::Clean);
    assert_eq!(
        net.seq(0, 0),
        1,
        "the events that waited are handled in order; the placement has an unknown incarnation"
    );
}

#[test]
fn gateways_that_all_join_are_ready_after_a_second_and_none_donates_before_r7() {
    let mut net = Net::new(&["a", "b", "c"]);
    for (one, other) in [(0, 1), (0, 2), (1, 2)] {
        net.link(one, other);
    }
    net.run(900);
    assert!(net.nodes.iter().all(|node| node.phase() == Phase::Joining));
    assert!(
        !net.sent
            .iter()
            .any(|(.., message)| matches!(message, Message::RepairReply(_)))
    );
    net.run(600);
    assert!(net.is_equal(0, 1) && net.is_equal(1, 2));
}

#[test]
fn a_joining_gateway_refuses_to_be_a_donor_r7() {
    let mut net = Net::new(&["a", "b"]);
    net.link(0, 1);
    net.run(300);
    net.sent.clear();
    let request = ByteBuf::from(encode_request(&DiffRequest::default()));
    net.deliver(
        0,
        1,
        &Message::RepairRequest(RepairRequest {
            session: 7,
            request,
            wants_content: true,
            resend_content: false,
        }),
    );
    let refused = net.sent.iter().any(|(from, _, message)| {
        *from == 1
            && matches!(message, Message::RepairDeferred(deferred) if deferred.retry_after_ms == 0)
    });
    assert!(
        refused
            && !net
                .sent
                .iter()
                .any(|(.., message)| matches!(message, Message::RepairReply(_)))
    );
}

/// Hazard: a gateway joins a mesh in which all peers but one are joining, and starts without the state of that one.
#[test]
fn a_gateway_takes_its_state_from_the_only_peer_that_is_ready() {
    let mut net = Net::new(&["a"]);
    net.run(3_200);
    net.probe(0, "t");
    net.place(0, [1, 2, 3]);
    net.run(50);
    let joined = ["b", "c", "d"].map(|name| net.join(name));
    net.link(joined[0], joined[1]);
    net.link(joined[1], joined[2]);
    net.run(500);
    net.link(0, joined[0]);
    net.run(3_000);
    assert!(
        joined.iter().all(|nth| net.is_equal(0, *nth)),
        "{:?}",
        net.mesh_events
    );
}

/// Hazard: the peer's side of the link is up later, so the peer drops the first exchange. It then ignores a repair
/// request, and the gateway waits 3 s for the reply.
#[test]
fn a_peer_that_has_not_accepted_the_gateway_is_no_donor() {
    let mut net = Net::new(&["a"]);
    net.run(3_200);
    let joined = net.join("b");
    net.link(0, joined);
    for _ in 0..150 {
        net.frames.retain(|_, (from, ..)| *from != joined);
        net.run(1);
    }
    let ready_ms = net.run_until(5_000, |net| net.nodes[joined].phase() == Phase::Clean);
    assert!(
        ready_ms < 1_000,
        "ready after {ready_ms} ms: {:?}",
        net.mesh_events[joined]
    );
}
