//! Times and addresses of dials.

use super::*;

const ME: ReplicaId = ReplicaId(10);
const PEER: ReplicaId = ReplicaId(20);

fn address(port: u16) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 1], port))
}

fn at(ms: u64) -> MonoTime {
    MonoTime::from_ms(ms)
}

fn plan(seeds: &[&str]) -> DialPlan {
    let seeds: Vec<String> = seeds.iter().map(|s| (*s).to_owned()).collect();
    DialPlan::new(ME, &seeds, 7)
}

fn name(text: &str) -> GatewayName {
    GatewayName::new(text).expect("a name")
}

fn listing(addresses: &[SocketAddr]) -> Lookup {
    Lookup {
        own: Vec::new(),
        others: addresses.to_vec(),
    }
}

/// Returns a link to the gateway `peer` at `address(2)`.
fn link(replica_id: ReplicaId, dialer: ReplicaId) -> NewLink {
    NewLink {
        replica_id,
        name: name("peer"),
        dialer,
        remote: address(2),
        advertised: address(2),
    }
}

fn dialled_at(plan: &mut DialPlan, ms: u64) -> Vec<SocketAddr> {
    plan.due(at(ms))
        .dials
        .into_iter()
        .map(|(address, _)| address)
        .collect()
}

/// Runs a plan in which all dials fail. Returns the times of the dials.
fn dials_until(plan: &mut DialPlan, end_ms: u64) -> Vec<u64> {
    let mut dials = Vec::new();
    for ms in (0..end_ms).step_by(10) {
        let due = plan.due(at(ms));
        for (index, _) in due.seeds {
            plan.on_resolved(index, listing(&[address(2)]), at(ms));
        }
        for (address, _) in due.dials {
            dials.push(ms);
            plan.on_dialled(address, None, Err(LinkFailure::TimedOut), at(ms));
        }
    }
    dials
}

#[test]
fn seeds_are_dialled_forever_with_a_backoff_of_one_to_five_seconds() {
    let dials = dials_until(&mut plan(&["a:2"]), 120_000);
    let gaps: Vec<u64> = dials.windows(2).map(|pair| pair[1] - pair[0]).collect();
    assert!(
        dials[0] < 200 && (740..=1_270).contains(&gaps[0]),
        "{dials:?}"
    );
    assert!(
        gaps.iter().skip(4).all(|gap| (3_740..=6_270).contains(gap)),
        "{gaps:?}"
    );
    assert!(dials.last().is_some_and(|last| *last > 110_000));
}

#[test]
fn a_linked_peer_is_not_dialled_and_a_lost_one_is_dialled_soon() {
    let mut plan = plan(&["a:2"]);
    dials_until(&mut plan, 3_000);
    plan.on_link_up(link(PEER, PEER), at(3_000));
    for ms in (3_000..60_000).step_by(10) {
        assert_eq!(dialled_at(&mut plan, ms), []);
    }
    plan.on_link_down(PEER, LinkEnd::Lost, at(60_000));
    assert_eq!(dialled_at(&mut plan, 60_200), [address(2)]);
}

#[test]
fn a_member_that_is_reported_after_its_dial_is_dialled_only_if_its_link_is_lost() {
    let mut plan = plan(&[]);
    plan.on_link_up(link(PEER, PEER), at(0));
    plan.on_member_up(PEER, address(2), at(400));
    assert_eq!(dialled_at(&mut plan, 900), []);
    plan.on_link_down(PEER, LinkEnd::Lost, at(1_000));
    assert_eq!(dialled_at(&mut plan, 1_000), [address(2)]);
}

/// Runs a plan that loses a link at 60 s. All later dials time out. Returns the start times of the dials.
fn silent_dials_after_a_loss(plan: &mut DialPlan, link_ms: u64, end_ms: u64) -> Vec<u64> {
    dials_until(plan, 200);
    plan.on_link_up(link(PEER, PEER), at(60_000 - link_ms));
    plan.on_link_down(PEER, LinkEnd::Lost, at(60_000));
    let (mut began, mut ends) = (Vec::new(), None);
    for ms in (60_000..end_ms).step_by(10) {
        if ends.is_some_and(|ends| ms >= ends) {
            ends = None;
            plan.on_dialled(address(2), None, Err(LinkFailure::TimedOut), at(ms));
        }
        for (_, patience) in plan.due(at(ms)).dials {
            began.push(ms);
            ends = Some(ms + u64::try_from(patience.as_millis()).expect("seconds"));
        }
    }
    began
}

#[test]
fn the_end_of_a_partition_of_minutes_is_detected_quickly() {
    let began = silent_dials_after_a_loss(&mut plan(&["a:2"]), 10_000, 360_000);
    let gaps: Vec<u64> = began.windows(2).map(|pair| pair[1] - pair[0]).collect();
    assert!(gaps.iter().all(|gap| *gap <= 1_500 + 625 + 20), "{gaps:?}");
    assert!(
        gaps.iter().any(|gap| *gap < 1_500 + 500) && gaps.iter().any(|gap| *gap > 1_500 + 500),
        "no jitter"
    );
}

#[test]
fn a_peer_that_is_gone_for_long_is_dialled_with_the_normal_backoff() {
    let began = silent_dials_after_a_loss(&mut plan(&["a:2"]), 10_000, 500_000);
    let late: Vec<u64> = began.iter().copied().filter(|ms| *ms > 390_000).collect();
    let gaps: Vec<u64> = late.windows(2).map(|pair| pair[1] - pair[0]).collect();
    assert!(gaps.iter().all(|gap| *gap >= 3_000 + 3_740), "{gaps:?}");
}

#[test]
fn an_unstable_link_or_a_refusal_is_not_followed_by_quick_redials() {
    let mut short = plan(&["a:2"]);
    let began = silent_dials_after_a_loss(&mut short, 1_000, 90_000);
    assert!(
        began
            .windows(2)
            .all(|pair| pair[1] - pair[0] >= 3_000 + 740),
        "{began:?}"
    );
    let mut plan = plan(&["a:2"]);
    dials_until(&mut plan, 200);
    plan.on_link_up(link(PEER, PEER), at(200));
    plan.on_link_down(PEER, LinkEnd::Lost, at(10_000));
    assert_eq!(dialled_at(&mut plan, 10_200), [address(2)]);
    plan.on_dialled(address(2), None, Err(LinkFailure::Secret), at(10_200));
    assert_eq!(dialled_at(&mut plan, 10_900), []);
    assert_eq!(dialled_at(&mut plan, 11_500), [address(2)]);
}

#[test]
fn a_refused_peer_is_dialled_late() {
    let mut plan = plan(&["a:2"]);
    dials_until(&mut plan, 200);
    plan.on_link_up(link(PEER, PEER), at(200));
    plan.on_link_down(PEER, LinkEnd::Refused, at(10_000));
    assert_eq!(dialled_at(&mut plan, 13_000), []);
    assert_eq!(dialled_at(&mut plan, 16_500), [address(2)]);
}

#[test]
fn a_peer_that_returns_with_a_wrong_secret_is_dialled_early_but_only_once() {
    let mut plan = plan(&["a:2"]);
    dials_until(&mut plan, 200);
    plan.on_link_up(link(PEER, PEER), at(200));
    plan.on_link_down(PEER, LinkEnd::Refused, at(10_000));

    plan.on_incoming_refused(address(2), at(10_500));
    plan.on_incoming_refused(address(3), at(10_500));
    assert_eq!(dialled_at(&mut plan, 10_600), [address(2)]);

    plan.on_dialled(address(2), None, Err(LinkFailure::Secret), at(10_600));
    plan.on_incoming_refused(address(2), at(10_700));
    assert_eq!(dialled_at(&mut plan, 14_000), []);
}

#[test]
fn own_and_unusable_addresses_are_never_targets() {
    let mut plan = plan(&["a:1"]);
    plan.due(at(0));
    let lookup = Lookup {
        own: vec![address(1)],
        others: vec![address(0), SocketAddr::from(([0, 0, 0, 0], 5))],
    };
    plan.on_resolved(0, lookup, at(0));
    plan.on_member_up(ME, address(9), at(0));
    assert_eq!(dialled_at(&mut plan, 60_000), []);
}

#[test]
fn a_load_balanced_seed_is_dialled_again_whoever_has_answered() {
    let mut plan = plan(&["a:9"]);
    plan.on_resolved(0, listing(&[address(9)]), at(0));
    assert_eq!(dialled_at(&mut plan, 100), [address(9)]);

    plan.on_dialled(address(9), Some(ME), Err(LinkFailure::OwnAddress), at(100));
    let seeds = plan.seed_view(&name("me"), Some(address(1)));
    assert!(!seeds.expect("a lookup").lists_only_self);
    assert_eq!(dialled_at(&mut plan, 1_500), [address(9)]);

    plan.on_link_up(link(PEER, PEER), at(1_500));
    plan.on_dialled(
        address(9),
        Some(PEER),
        Err(LinkFailure::Duplicate),
        at(1_500),
    );
    assert_eq!(dialled_at(&mut plan, 20_000), []);
    assert_eq!(dialled_at(&mut plan, 40_000), [address(9)]);
}

#[test]
fn late_gossip_does_not_revive_a_peer_that_has_said_goodbye() {
    let mut plan = plan(&[]);
    plan.on_member_up(ReplicaId(19), address(2), at(0));
    plan.on_link_up(link(PEER, PEER), at(0));
    plan.on_link_down(PEER, LinkEnd::Goodbye, at(1_000));
    plan.on_member_up(PEER, address(2), at(2_000));
    assert_eq!(dialled_at(&mut plan, 30_000), []);
}

#[test]
fn while_a_lookup_fails_its_addresses_are_only_remembered() {
    let mut plan = plan(&["a:2"]);
    plan.on_resolved(0, listing(&[address(2)]), at(0));
    plan.on_link_up(link(PEER, PEER), at(0));
    plan.on_link_down(PEER, LinkEnd::Lost, at(1_000));
    assert!(plan.accepts(address(2), &name("stranger"), ReplicaId(30)));

    plan.on_resolved(0, Lookup::default(), at(2_000));
    assert!(!plan.accepts(address(2), &name("stranger"), ReplicaId(30)));
    assert!(plan.accepts(address(2), &name("peer"), ReplicaId(30)));
}

#[test]
fn targets_follow_the_addresses_of_a_name() {
    let mut plan = plan(&["a:2"]);
    plan.due(at(0));
    plan.on_resolved(0, listing(&[address(2), address(3)]), at(0));
    plan.on_resolved(0, listing(&[address(3), address(4)]), at(0));
    assert_eq!(dialled_at(&mut plan, 1_000), [address(3), address(4)]);
    // A failed resolution removes no target.
    plan.on_resolved(0, listing(&[]), at(1_000));
    assert_eq!(plan.targets.len(), 2);
}

#[test]
fn a_dead_member_is_dialled_for_a_limited_time() {
    let mut plan = plan(&[]);
    plan.on_member_up(PEER, address(5), at(0));
    assert_eq!(dialled_at(&mut plan, 100), [address(5)]);
    plan.on_dialled(address(5), None, Err(LinkFailure::TimedOut), at(100));
    plan.on_member_down(PEER, at(200));
    assert_eq!(dialled_at(&mut plan, 800_000), [address(5)]);
    plan.on_dialled(address(5), None, Err(LinkFailure::TimedOut), at(800_000));
    assert_eq!(plan.due(at(1_000_000)), DueActions::default());
    assert!(plan.targets.is_empty());
}

#[test]
fn targets_and_dials_in_progress_are_bounded() {
    let mut plan = plan(&["a:2"]);
    let many: Vec<SocketAddr> = (2..5_000).map(address).collect();
    plan.due(at(0));
    plan.on_resolved(0, listing(&many), at(0));
    assert_eq!(plan.targets.len(), TARGETS_MAX);
    assert_eq!(dialled_at(&mut plan, 1_000).len(), DIALS_MAX);
    assert_eq!(dialled_at(&mut plan, 2_000), []);
}

#[test]
fn a_dial_is_completed_only_if_it_can_replace_a_new_link() {
    let mut plan = plan(&[]);
    plan.on_link_up(link(PEER, PEER), at(0));
    assert!(!plan.keeps_link(PEER, at(500)));
    assert!(
        plan.keeps_link(PEER, at(0) + CONCURRENT_DIAL_WINDOW),
        "the dial is not simultaneous"
    );
    plan.on_link_up(link(PEER, ME), at(0));
    assert!(plan.keeps_link(PEER, at(0)));
    plan.on_link_up(link(ReplicaId(3), ReplicaId(3)), at(0));
    assert!(plan.keeps_link(ReplicaId(3), at(0)));
}

#[test]
fn a_second_address_is_attributed_to_its_gateway_until_its_name_has_long_been_deleted() {
    let mut plan = plan(&["a:9"]);
    let occupants = |plan: &DialPlan| {
        let view = plan.seed_view(&name("me"), None).expect("a lookup");
        Vec::from_iter(view.records.into_values())
    };
    plan.on_resolved(0, listing(&[address(9)]), at(0));
    plan.on_link_up(link(PEER, PEER), at(0));
    plan.on_dialled(address(9), Some(PEER), Err(LinkFailure::Duplicate), at(0));

    plan.on_resolved(0, Lookup::default(), at(0));
    assert_eq!(occupants(&plan), [Occupant::Answered(name("peer"))]);
    assert!(!plan.accepts(address(9), &name("stranger"), ReplicaId(30)));

    plan.on_resolved(0, Lookup::default(), at(0) + DOWN_MEMBER_TTL);
    assert_eq!(occupants(&plan), []);
}
