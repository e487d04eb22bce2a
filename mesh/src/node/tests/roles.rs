//! Hazards of gateways that list different workers: feeds without a subscriber, roles that outlast a change of the
//! lists.

use super::feed_faults::named;
use super::feed_fixtures::with;
use super::*;
use crate::limits::{LINGER_TIME, SETTLE_TIME};
use crate::subscriber::Role;

/// Time within which roles follow a change of the lists, in milliseconds.
const FOLLOW_MS: u64 = 1_200;

/// Four gateways that can own feeds. None of them lists the test's worker.
fn mesh() -> Net {
    let mut net = Net::mesh(&["a", "b", "c", "d"]);
    (0..4).for_each(|nth| net.list_with_events(nth, named(nth), true));
    net.run(millis(SETTLE_TIME) + 1_000);
    net
}

/// Returns the publishers, followed by the standbys.
fn owners(net: &Net) -> Vec<usize> {
    [with(net, Role::Publisher), with(net, Role::Standby)].concat()
}

#[test]
fn the_only_gateway_that_lists_a_worker_publishes_its_feed() {
    let mut net = mesh();
    for only in 0..4 {
        (0..4).for_each(|nth| net.list_with_events(nth, worker(), nth == only));
        net.run(FOLLOW_MS);
        assert_eq!(with(&net, Role::Publisher), [only]);
        assert_eq!(with(&net, Role::Off).len(), 3);
    }
}

#[test]
fn roles_follow_gateways_that_stop_and_start_listing_a_worker() {
    let mut net = mesh();
    (0..4).for_each(|nth| net.list_with_events(nth, worker(), true));
    net.run(FOLLOW_MS);
    let first = owners(&net);
    assert_eq!(first.len(), 2);

    // The event endpoints stay, so the lists alone decide.
    let list = |net: &mut Net, is_listed| {
        for nth in &first {
            net.input(
                *nth,
                Input::Local(Local::Listed {
                    worker: worker(),
                    is_listed,
                }),
            );
        }
        net.run(FOLLOW_MS);
    };
    list(&mut net, false);
    let next = owners(&net);
    assert!(
        next.len() == 2 && next.iter().all(|nth| !first.contains(nth)),
        "{first:?}, then {next:?}"
    );
    assert_eq!(
        with(&net, Role::Leaving).len(),
        2,
        "the successors can fetch the subscribers' state"
    );

    list(&mut net, true);
    assert_eq!(owners(&net), first);
    net.run(millis(LINGER_TIME) + FOLLOW_MS);
    assert_eq!(with(&net, Role::Off).len(), 2);
}

#[test]
fn the_gateways_in_a_workers_zone_own_its_feed_as_far_as_there_are_any() {
    let mut net = mesh();
    (0..4).for_each(|nth| net.list_with_events(nth, worker(), true));

    for in_zone in [&[0, 1][..], &[2, 3], &[1], &[2]] {
        for nth in 0..4 {
            let remote = Local::Remote {
                worker: worker(),
                is_remote: !in_zone.contains(&nth),
            };
            net.input(nth, Input::Local(remote));
        }
        net.run(FOLLOW_MS);

        let owners = owners(&net);
        assert_eq!(owners.len(), 2);
        assert!(in_zone.contains(&owners[0]), "{in_zone:?}: {owners:?}");
        assert!(in_zone.iter().all(|nth| owners.contains(nth)));
    }
}

#[test]
fn a_gateway_without_the_event_endpoint_of_a_worker_does_not_own_its_feed() {
    let mut net = mesh();
    (0..4).for_each(|nth| net.list_with_events(nth, worker(), true));
    for only in 0..4 {
        for nth in 0..4 {
            let (worker, can) = (worker(), nth == only);
            net.input(
                nth,
                Input::Local(Local::CanReadEvents {
                    worker,
                    can_read: can,
                }),
            );
        }
        net.run(FOLLOW_MS);
        assert_eq!(with(&net, Role::Publisher), [only]);
    }
}
