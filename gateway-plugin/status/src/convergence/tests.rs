//! Differences for given states of peers.

use super::*;

fn peer(name: &str) -> PeerStatus {
    PeerStatus {
        name: name.to_owned(),
        replica_id: "aa".to_owned(),
        linked: true,
        member: Some(true),
        last_seen_ms: Some(100),
        phase: Some(Phase::Clean),
        digest: Some("d".to_owned()),
        vector: Some("v".to_owned()),
        ..PeerStatus::default()
    }
}

fn status(peers: Vec<PeerStatus>) -> Status {
    Status {
        name: "me".to_owned(),
        replica_id: "bb".to_owned(),
        phase: Phase::Clean,
        digest: Some("d".to_owned()),
        vector: "v".to_owned(),
        peers,
        ..Status::default()
    }
}

fn difference_to(peer: PeerStatus) -> Option<String> {
    out_of_sync_reason(&status(vec![peer]))
}

#[test]
fn equal_replicas_ops_in_flight_and_gateways_that_left_are_no_difference() {
    assert_eq!(out_of_sync_reason(&status(vec![])), None);
    assert_eq!(
        out_of_sync_reason(&status(vec![peer("a"), peer("b")])),
        None
    );
    let busy = PeerStatus {
        vector: Some("u".to_owned()),
        lag_ms: Some(5),
        their_lag_ms: Some(240),
        ..peer("a")
    };
    assert_eq!(difference_to(busy), None);
    let left = PeerStatus {
        left: true,
        linked: false,
        digest: Some("old".to_owned()),
        ..peer("a")
    };
    assert_eq!(difference_to(left), None);
}

#[test]
fn a_difference_names_the_gateway_and_the_reason() {
    let late = PeerStatus {
        vector: Some("u".to_owned()),
        lag_ms: Some(5),
        their_lag_ms: Some(1_500),
        their_lag_ops: Some(12),
        ..peer("a")
    };
    let joining = PeerStatus {
        phase: Some(Phase::Joining),
        ..peer("a")
    };
    let lost = PeerStatus {
        linked: false,
        ..peer("a")
    };
    let silent = PeerStatus {
        last_seen_ms: Some(2_000),
        ..peer("a")
    };
    for (peer, expected) in [
        (late, "a is missing 12 updates"),
        (joining, "a is joining"),
        (lost, "a is not connected"),
        (silent, "a has not replied for 2.0 s"),
    ] {
        assert_eq!(difference_to(peer).as_deref(), Some(expected));
    }
    let dirty = Status {
        phase: Phase::Dirty,
        ..status(vec![peer("a")])
    };
    assert_eq!(out_of_sync_reason(&dirty).as_deref(), Some("me is syncing"));
}
