//! Workers that no linked gateway lists: which of them are removed (R5), and which must be kept (I22).

use super::*;
use crate::input::{Member, UNTRACKED};
use crate::limits::{EXPIRY_PERIOD, UNLISTED_GRACE, WORKERS_KEPT};

/// Long enough for any removal that is due.
const REMOVAL_MS: u64 = millis(UNLISTED_GRACE) + 2 * millis(EXPIRY_PERIOD);

fn list(net: &mut Net, nth: usize, is_listed: bool) {
    let worker = worker();
    net.input(nth, Input::Local(Local::Listed { worker, is_listed }));
}

/// Returns two gateways that both list a drained worker with two cached blocks and no start time.
fn with_drained_worker() -> Net {
    let mut net = Net::mesh(&["a", "b"]);
    net.probe(0, UNTRACKED);
    list(&mut net, 1, true);
    net.place(0, [1, 2]);
    let drain = Local::Labelled {
        worker: worker(),
        labels: vec!["drained".into()],
    };
    net.input(0, Input::Local(drain));
    net.run(1_000);
    net
}

/// Returns the worker's incarnation and cached blocks in a replica, and whether the worker is drained.
fn state(net: &Net, nth: usize) -> (u64, u64, bool) {
    let record = net.nodes[nth].replica().record(&worker());
    let meta = record.and_then(|record| record.meta.as_ref());
    let is_drained = meta.is_some_and(|meta| !meta.labels.is_empty());
    (net.incarnation(nth).counter, net.blocks(nth), is_drained)
}

const UNTOUCHED: (u64, u64, bool) = (1, 2, true);

/// Keeps the two gateways apart for longer than a removal takes, and asserts that the worker is unaffected.
fn assert_survives_the_cut(mut net: Net) {
    net.run(REMOVAL_MS);
    net.link(0, 1);
    net.run(REMOVAL_MS);
    assert_eq!([state(&net, 0), state(&net, 1)], [UNTOUCHED; 2]);
}

/// Hazard: a gap in the discovery of one gateway removes the coverage of a warm cache on all gateways.
#[test]
fn coverage_stays_until_no_gateway_has_listed_the_worker_for_a_minute() {
    let mut net = with_drained_worker();
    for nth in 0..2 {
        list(&mut net, 1 - nth, true);
        list(&mut net, nth, false);
        net.run(REMOVAL_MS);
        assert_eq!(state(&net, nth), UNTOUCHED);
    }

    list(&mut net, 0, false);
    net.run(millis(UNLISTED_GRACE) - 1_000);
    assert_eq!(state(&net, 0), UNTOUCHED);
    net.run(2 * millis(EXPIRY_PERIOD));
    assert!((0..2).all(|nth| net.incarnation(nth).is_removed()));
}

#[test]
fn a_worker_in_another_zone_survives_a_cut_in_which_discovery_drops_it() {
    let mut net = with_drained_worker();
    let remote = Local::Remote {
        worker: worker(),
        is_remote: true,
    };
    net.input(1, Input::Local(remote));

    net.cut(0, 1);
    list(&mut net, 1, false);
    assert_survives_the_cut(net);
}

#[test]
fn a_peer_that_kept_listing_the_worker_does_not_agree_by_falling_silent() {
    let mut net = with_drained_worker();
    list(&mut net, 1, false);
    net.run(2_000);

    net.cut(0, 1);
    assert_survives_the_cut(net);
}

#[test]
fn a_suspected_peer_still_counts_as_listing_the_worker() {
    let mut net = with_drained_worker();
    net.input(1, Input::Member(Member::Down(net.replica_id(0))));
    list(&mut net, 1, false);

    net.run(REMOVAL_MS);
    assert_eq!(state(&net, 1), UNTOUCHED);
}

#[test]
fn a_peer_that_crashed_before_a_departure_does_not_prevent_the_removal() {
    let mut net = with_drained_worker();
    net.freeze(0);
    net.run(1_000);
    list(&mut net, 1, false);
    net.run(2_000);
    net.cut(0, 1);

    net.run(REMOVAL_MS);
    assert!(net.incarnation(1).is_removed());
}

#[test]
fn the_grace_period_is_not_skipped_after_the_replica_was_dirty() {
    let mut net = with_drained_worker();
    list(&mut net, 1, false);
    net.slow_ms.insert((0, 1, Class::Repair), 2 * REMOVAL_MS);
    net.nodes[1].repair.is_partial = true;
    net.run(REMOVAL_MS);
    list(&mut net, 0, false);
    net.run(1_000);

    assert!(std::mem::take(&mut net.nodes[1].repair.is_partial));
    net.run(REMOVAL_MS / 2);
    assert_eq!(state(&net, 1), UNTOUCHED);
}

#[test]
fn the_feed_of_an_unlisted_worker_expires() {
    let mut net = feed_fixtures::mesh(&["a"]);
    let config = NodeConfig {
        placement_ttl: Duration::from_millis(2 * REMOVAL_MS),
        ..config("b")
    };
    let bystander = net.add(config, Sizes::default());
    net.link(0, bystander);
    (0..3).for_each(|position| feed_fixtures::read(&mut net, position));
    net.run(3_000);
    let stored_blocks = |net: &Net| net.nodes[bystander].replica().counts().stored_blocks;

    net.cut(0, bystander);
    net.run(REMOVAL_MS);
    assert_eq!(stored_blocks(&net), 3);
    net.run(2 * REMOVAL_MS);
    assert_eq!(stored_blocks(&net), 0);
    assert_eq!(net.incarnation(bystander).counter, 1);
}

/// Hazard: a gateway that cannot reach a worker's zone empties a feed that still arrives through a third gateway.
#[test]
fn a_feed_that_keeps_moving_does_not_expire() {
    let mut net = feed_fixtures::mesh(&["a"]);
    let relay = net.join("relay");
    net.link(0, relay);
    let config = NodeConfig {
        placement_ttl: Duration::from_millis(2 * REMOVAL_MS),
        ..config("b")
    };
    let bystander = net.add(config, Sizes::default());
    net.link(relay, bystander);

    for position in 0..4 {
        feed_fixtures::read(&mut net, position);
        net.run(REMOVAL_MS);
    }

    assert_eq!(feed_fixtures::position(&net, bystander), Some(3));
}

/// Hazard: a gateway that has just started cannot tell workers that left long ago from those that were just cut off.
#[test]
fn a_crowded_replica_removes_only_its_excess_and_keeps_recently_used_workers() {
    const EXCESS: usize = 5;

    let mut net = Net::mesh(&["a"]);
    let probe = |net: &mut Net, nth: usize, name: &str, rank: usize| {
        let probed = Local::Probed {
            worker: WorkerId::new(name, rank as u16).expect("a name"),
            started_at: Incarnation::unknown(),
            boot_id: boot_id("boot"),
            capacity_tokens: None,
        };
        net.input(nth, Input::Local(probed));
    };
    let join = |net: &mut Net, name: &str, donor: usize| {
        let nth = net.join(name);
        net.link(donor, nth);
        net.run(3_000);
        net.cut(donor, nth);
        nth
    };

    // The worker in use is the first by ID. Being cut off from this many workers is no reason to remove any.
    net.probe(0, "boot");
    net.place(0, [1, 2]);
    (1..WORKERS_KEPT).for_each(|rank| probe(&mut net, 0, "x", rank));
    let nth = join(&mut net, "b", 0);
    let workers = |net: &Net| net.nodes[nth].replica().counts().workers as usize;
    net.run(REMOVAL_MS);
    assert_eq!(workers(&net), WORKERS_KEPT);
    assert_eq!(net.nodes[nth].view(net.now()).unlisted.len(), WORKERS_KEPT);

    // These workers were never used, but they have been unlisted for less long.
    let other = join(&mut net, "c", nth);
    (0..EXCESS).for_each(|rank| probe(&mut net, other, "new", rank));
    net.link(other, nth);
    net.run_until(3_000, |net| net.is_equal(other, nth));
    net.cut(other, nth);
    net.run(REMOVAL_MS);

    let replica = net.nodes[nth].replica();
    let new = replica.records().filter(|(id, _)| id.name() == "new");
    assert_eq!((workers(&net), new.count()), (WORKERS_KEPT, EXCESS));
    assert_eq!(net.blocks(nth), 2);
}
