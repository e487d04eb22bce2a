//! Sequences of observations that real gateways produce only with luck or long waits.

use std::sync::Arc;

use covey_crdt::id::ReplicaId;
use covey_mesh::input::RoutingStats;
use covey_mesh::summary::Summary;

use super::*;

const KEYS: &str = "1 key (#abcd)";

/// A gateway without keys in the zone `eu`, and the mesh that it sees.
struct Rig {
    check: KeyCheck,
    status: Status,
    view: MeshView,
    uptime: Duration,
}

impl Rig {
    fn new() -> Self {
        let status = Status {
            zone: Some("eu".to_owned()),
            ..Status::default()
        };
        Self {
            check: KeyCheck::default(),
            status,
            view: MeshView::default(),
            uptime: Duration::ZERO,
        }
    }

    /// Adds a connected peer that has sent no summary.
    fn connect(&mut self, name: &str) -> &mut PeerStatus {
        self.status.has_met_no_peer = false;
        self.status.peers.retain(|peer| peer.name != name);
        self.status.peers.push_mut(PeerStatus {
            name: name.to_owned(),
            linked: true,
            last_seen_ms: Some(0),
            ..PeerStatus::default()
        })
    }

    /// Adds or replaces the summary of a peer in the same zone, whose clock is decades behind.
    fn report(&mut self, name: &str, keys: &str, uptime_s: u64) -> &mut Summary {
        self.connect(name);
        let stats = RoutingStats {
            settings: vec![(KEYS_SETTING.into(), keys.into())],
            ..RoutingStats::default()
        };
        let summary = Summary {
            wall_ms: 7_000 + uptime_s * 1_000,
            routing: Some(stats),
            zone: Some("eu".into()),
            ..Summary::default()
        };

        let reports = &mut self.view.gateways;
        reports.retain(|report| report.name.as_str() != name);
        let report = reports.push_mut(GatewayReport {
            replica_id: ReplicaId::new(7_000, 0),
            name: GatewayName::new(name).expect("a name"),
            summary: Arc::new(summary),
            age_ms: 0,
            workers: Default::default(),
            feeds: Default::default(),
        });
        Arc::make_mut(&mut report.summary)
    }

    /// Lets time pass, and returns the decision.
    fn after(&mut self, seconds: u64) -> Access {
        self.uptime += Duration::from_secs(seconds);
        self.check.observe(&MeshObservation {
            status: &self.status,
            view: &self.view,
            uptime: self.uptime,
            has_joined: self.uptime >= JOIN_ALONE_AFTER,
        });
        self.check.access()
    }
}

#[test]
fn a_seed_without_keys_does_not_speak_for_the_other_peers() {
    let mut rig = Rig::new();
    rig.report("sidecar", NO_KEYS, 100);
    rig.connect("slow");
    assert_eq!(rig.after(0), Access::Undecided);
    assert_eq!(rig.after(10), Access::Undecided);

    rig.report("slow", KEYS, 1);
    assert_eq!(rig.after(0), Access::Closed);
}

#[test]
fn dead_peers_and_users_of_the_library_delay_the_start_only_briefly() {
    let mut rig = Rig::new();
    rig.connect("dead").linked = false;
    rig.report("library", NO_KEYS, 100).routing = None;

    assert_eq!(rig.after(0), Access::Undecided);
    assert_eq!(rig.after(3), Access::Open);
}

#[test]
fn a_gateway_whose_seeds_were_down_closes_even_if_they_have_restarted() {
    let mut rig = Rig::new();
    rig.status.has_met_no_peer = true;
    assert_eq!(rig.after(0), Access::Undecided);
    assert_eq!(rig.after(100), Access::Alone);

    rig.report("seed", KEYS, 1);
    assert_eq!(rig.after(0), Access::Closed);
}

#[test]
fn keys_on_a_known_or_younger_peer_are_an_introduction_but_not_on_an_older_stranger() {
    let mut rig = Rig::new();
    rig.report("reloaded", NO_KEYS, 1_000);
    assert_eq!(rig.after(0), Access::Open);
    assert_eq!(rig.check.problem(), None);

    rig.report("reloaded", KEYS, 1_100);
    rig.report("new-pod", KEYS, 1);
    assert_eq!(rig.after(100), Access::Open);
    assert!(rig.check.problem().is_some());

    rig.report("partitioned", KEYS, 1_100);
    assert_eq!(rig.after(0), Access::Closed);
}

#[test]
fn a_refusal_is_final_and_spreads_to_gateways_that_join() {
    let mut rig = Rig::new();
    rig.report("peer", KEYS, 100);
    assert_eq!(rig.after(0), Access::Closed);
    rig.report("peer", NO_KEYS, 0);
    assert_eq!(rig.after(1_000), Access::Closed);

    let mut next = Rig::new();
    let stats = next.report("refusing", NO_KEYS, 100).routing.as_mut();
    stats
        .expect("settings")
        .problems
        .extend(rig.check.problem());
    assert_eq!(next.after(0), Access::Closed);
}

#[test]
fn only_keys_in_a_different_named_zone_or_on_a_departed_peer_are_ignored() {
    for (own_zone, peer_zone, expected) in [
        (Some("eu"), Some("us"), Access::Open),
        (Some("eu"), None, Access::Closed),
        (None, Some("us"), Access::Closed),
        (None, None, Access::Closed),
    ] {
        let mut rig = Rig::new();
        rig.status.zone = own_zone.map(str::to_owned);
        rig.report("peer", KEYS, 100).zone = peer_zone.map(Into::into);
        assert_eq!(rig.after(0), expected, "{own_zone:?}, {peer_zone:?}");
    }

    let mut rig = Rig::new();
    rig.report("current", NO_KEYS, 100);
    rig.report("departed", KEYS, 100);
    rig.connect("departed").left = true;
    assert_eq!(rig.after(0), Access::Open);
}

#[test]
fn a_late_report_does_not_close_a_gateway_whose_reload_was_accepted() {
    let mut rig = Rig::new();
    rig.report("peer", NO_KEYS, 100);
    rig.check = KeyCheck::serving(&MeshObservation {
        status: &rig.status,
        view: &rig.view,
        uptime: rig.uptime,
        has_joined: true,
    });

    rig.report("peer", KEYS, 101);
    assert_eq!(rig.after(1), Access::Open);
    assert!(rig.check.problem().is_some());
}
