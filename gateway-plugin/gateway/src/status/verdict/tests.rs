//! Verdicts for given states of peers.

use super::*;

fn verdict(status: &Status, silent_ms: u64) -> Verdict {
    super::verdict(status, silent_ms).0
}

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
        clock: "good".to_owned(),
        peers,
        ..Status::default()
    }
}

fn gone(name: &str) -> PeerStatus {
    PeerStatus {
        linked: false,
        member: Some(false),
        last_seen_ms: Some(60_000),
        ..peer(name)
    }
}

#[test]
fn equal_clean_replicas_and_a_single_gateway_are_converged() {
    assert_eq!(
        verdict(&status(vec![peer("a"), peer("b")]), 0),
        Verdict::Converged
    );
    assert_eq!(verdict(&status(vec![]), 0), Verdict::Converged);
}

#[test]
fn ops_in_flight_do_not_change_the_verdict() {
    let busy = PeerStatus {
        vector: Some("u".to_owned()),
        lag_ms: Some(5),
        their_lag_ms: Some(240),
        ..peer("a")
    };
    assert_eq!(verdict(&status(vec![busy.clone()]), 0), Verdict::Converged);
    let late = PeerStatus {
        their_lag_ms: Some(1_500),
        ..busy
    };
    assert_eq!(verdict(&status(vec![late]), 0), Verdict::Converging);
}

#[test]
fn a_gateway_that_left_is_not_missing() {
    let left = PeerStatus {
        left: true,
        digest: Some("old".to_owned()),
        ..gone("a")
    };
    assert_eq!(
        verdict(&status(vec![left, peer("b")]), 0),
        Verdict::Converged
    );
}

#[test]
fn a_gateway_that_is_behind_dirty_joining_or_connecting_is_converging() {
    let behind = PeerStatus {
        vector: Some("u".to_owned()),
        digest: Some("e".to_owned()),
        ..peer("a")
    };
    assert_eq!(verdict(&status(vec![behind]), 0), Verdict::Converging);
    let joining = PeerStatus {
        phase: Some(Phase::Joining),
        digest: None,
        ..peer("a")
    };
    assert_eq!(verdict(&status(vec![joining]), 0), Verdict::Converging);
    let connecting = PeerStatus {
        name: "a".to_owned(),
        member: Some(true),
        ..PeerStatus::default()
    };
    assert_eq!(verdict(&status(vec![connecting]), 0), Verdict::Converging);
    let mut me = status(vec![peer("a")]);
    me.phase = Phase::Dirty;
    me.digest = None;
    assert_eq!(verdict(&me, 0), Verdict::Converging);
    assert_eq!(
        verdict(
            &Status {
                phase: Phase::Joining,
                ..status(vec![])
            },
            0
        ),
        Verdict::Converging
    );
}

#[test]
fn a_missing_minority_or_a_wrong_clock_is_degraded() {
    assert_eq!(
        verdict(&status(vec![gone("a"), peer("b")]), 0),
        Verdict::Degraded
    );
    assert_eq!(
        verdict(
            &Status {
                clock: "behind".to_owned(),
                ..status(vec![peer("a")])
            },
            0
        ),
        Verdict::Degraded
    );
}

#[test]
fn a_missing_half_or_an_unreachable_member_is_a_partition() {
    assert_eq!(verdict(&status(vec![gone("a")]), 0), Verdict::Partitioned);
    assert_eq!(
        verdict(&status(vec![gone("a"), gone("b"), peer("c")]), 0),
        Verdict::Partitioned
    );
    let alive = PeerStatus {
        member: Some(true),
        ..gone("a")
    };
    assert_eq!(
        verdict(&status(vec![alive, peer("b"), peer("c"), peer("d")]), 0),
        Verdict::Partitioned
    );
}

#[test]
fn equal_vectors_with_different_digests_are_diverged_also_with_other_problems() {
    let other = PeerStatus {
        digest: Some("e".to_owned()),
        ..peer("a")
    };
    assert_eq!(
        verdict(&status(vec![other.clone(), gone("b"), gone("c")]), 0),
        Verdict::Diverged
    );
    let dirty = PeerStatus {
        phase: Some(Phase::Dirty),
        ..other
    };
    assert_eq!(
        verdict(&status(vec![dirty]), 0),
        Verdict::Converging,
        "the vector of a dirty replica does not describe its state"
    );
}

#[test]
fn a_restart_is_no_partition_but_a_lasting_absence_is() {
    let lost = |ms| PeerStatus {
        linked: false,
        member: Some(true),
        last_seen_ms: Some(ms),
        ..peer("a")
    };
    assert_eq!(
        verdict(&status(vec![lost(300), peer("b")]), 0),
        Verdict::Converging
    );
    assert_eq!(
        verdict(&status(vec![lost(LAST_SEEN_MS_MAX + 1), peer("b")]), 0),
        Verdict::Partitioned
    );
}

#[test]
fn a_lonely_gateway_with_seeds_or_refusals_is_not_converged() {
    let lonely = Status {
        has_met_no_peer: true,
        ..status(vec![])
    };
    assert_eq!(verdict(&lonely, 0), Verdict::Degraded);
    assert_eq!(
        verdict(
            &Status {
                phase: Phase::Joining,
                digest: None,
                ..lonely.clone()
            },
            0
        ),
        Verdict::Converging
    );
    let refused = Status {
        phase: Phase::Joining,
        refused: Some("prod".to_owned()),
        ..lonely
    };
    let (word, why) = super::verdict(&refused, 0);
    assert!(word == Verdict::Degraded && why.contains("\"prod\""));
}

#[test]
fn a_shared_name_is_only_a_warning() {
    let shared = Status {
        shares_name: true,
        ..status(vec![peer("a")])
    };
    assert_eq!(verdict(&shared, 0), Verdict::Converged);
    assert!(warnings(&shared)[0].contains("--mesh-name"));
    assert!(warnings(&status(vec![peer("a")])).is_empty());
}

#[test]
fn an_old_status_or_an_unreachable_peer_is_unknown() {
    assert_eq!(verdict(&status(vec![peer("a")]), 10_000), Verdict::Unknown);
    assert_eq!(verdict(&Status::default(), 0), Verdict::Unknown);
    let unreachable = PeerStatus {
        last_seen_ms: Some(2_000),
        ..peer("a")
    };
    assert_eq!(verdict(&status(vec![unreachable]), 0), Verdict::Unknown);
}

#[test]
fn the_reason_names_the_gateway() {
    let why = |peers| super::verdict(&status(peers), 0).1;
    assert_eq!(why(vec![peer("a"), peer("b")]), "3 gateways agree");
    assert_eq!(why(vec![gone("a"), peer("b")]), "a cannot be reached");
    assert_eq!(
        why(vec![gone("a"), gone("b"), gone("c"), gone("d")]),
        "4 of 5 gateways cannot be reached: a, b, c and 1 more"
    );
    let behind = PeerStatus {
        vector: Some("u".to_owned()),
        their_lag_ops: Some(12),
        ..peer("a")
    };
    assert_eq!(why(vec![behind]), "a is missing 12 ops");
    let unreachable = PeerStatus {
        last_seen_ms: Some(2_000),
        ..peer("a")
    };
    assert_eq!(
        why(vec![unreachable]),
        "a is connected, but has not replied for 2.0 s"
    );
}

#[test]
fn exit_codes_are_as_documented() {
    let all = [
        (Verdict::Converged, 0),
        (Verdict::Converging, 1),
        (Verdict::Degraded, 1),
        (Verdict::Diverged, 2),
        (Verdict::Partitioned, 2),
        (Verdict::Unknown, 3),
    ];
    assert!(
        all.iter()
            .all(|(verdict, code)| verdict.exit_code() == *code)
    );
}
