//! Hazards of hundreds and thousands of feeds: joining, takeovers, reports to operators.

use covey_crdt::limits::WORKERS_MAX;
use covey_crdt::stored::Generation;

use super::feed_faults::{named, ops};
use super::feed_fixtures::begun;
use super::*;
use crate::limits::SUMMARY_FEEDS;
use crate::reports::summary::{GatewayReport, MeshView};
use crate::subscriber::{FeedHealth, FeedReport, Role};

/// Two gateways with the state of many feeds.
fn wide(feeds: usize) -> Net {
    let mut net = Net::mesh(&["a", "b"]);
    net.probe(0, "boot");
    net.run(100);
    for nth in 0..feeds {
        let first = nth as u64 * 10;
        let message = ops(&[begun(
            &net,
            named(nth),
            Generation::default(),
            first..first + 8,
        )]);
        net.deliver(1, 0, &message);
        net.deliver(0, 1, &message);
    }
    net
}

#[test]
fn a_joining_gateway_has_a_thousand_feeds_within_seconds_although_no_log_reaches_back() {
    let mut net = wide(1_000);
    net.run(200);
    net.nodes.iter_mut().for_each(|node| {
        node.set_sizes(Sizes {
            log_age_ms: 1,
            ..Sizes::default()
        })
    });
    net.run(300);
    assert_eq!(net.nodes[0].replica().feeds().count(), 1_000);
    let joined = net.join("c");
    (0..2).for_each(|nth| net.link(joined, nth));
    net.run_until(10_000, |net| net.is_equal(0, joined));
}

fn reports(view: &MeshView, of: ReplicaId) -> &GatewayReport {
    view.gateways
        .iter()
        .find(|report| report.replica_id == of)
        .expect("a report")
}

#[test]
fn a_gateway_that_reads_hundreds_of_feeds_reports_each_every_second_i12() {
    let feeds = 4 * SUMMARY_FEEDS + 5;
    let mut net = Net::mesh(&["a", "b"]);
    for nth in 0..feeds {
        net.list_with_events(0, named(nth), true);
    }
    let report = FeedReport {
        health: FeedHealth::Exact,
        ..FeedReport::default()
    };
    for _ in 0..20 {
        net.run(500);
        for nth in 0..feeds {
            net.input(
                0,
                Input::Local(Local::FeedReport {
                    worker: named(nth),
                    report,
                }),
            );
        }
    }
    let view = net.nodes[1].view(net.now());
    let seen = &reports(&view, net.replica_id(0)).feeds;
    assert_eq!(seen.values().len(), feeds);
    assert!(
        seen.values()
            .all(|feed| feed.age_ms <= 1_500 && feed.value.report.health == FeedHealth::Exact)
    );
    net.list_with_events(0, named(7), false);
    net.run(5_000);
    let view = net.nodes[1].view(net.now());
    assert_eq!(
        reports(&view, net.replica_id(0)).feeds.values().len(),
        feeds - 1,
        "a feed that it no longer reads is removed"
    );
}

#[test]
fn a_gateway_that_takes_over_forty_feeds_receives_the_state_of_each_subscriber() {
    let mut net = Net::mesh(&["a", "b"]);
    let report = FeedReport {
        health: FeedHealth::Exact,
        ..FeedReport::default()
    };
    for nth in 0..40 {
        net.list_with_events(0, named(nth), true);
    }
    net.run(4_500);
    for nth in 0..40 {
        net.input(
            0,
            Input::Local(Local::FeedReport {
                worker: named(nth),
                report,
            }),
        );
    }
    net.run(1_200);
    for nth in 0..40 {
        net.input(
            1,
            Input::Local(Local::RequestHandOff { worker: named(nth) }),
        );
    }
    let mut handled = 0;
    for _ in 0..1_000 {
        net.run(1);
        let new: Vec<FeedCommand> = net.commands[0][handled..].to_vec();
        handled = net.commands[0].len();
        for command in new {
            if let FeedCommand::Export { to, worker } = command {
                let state = Some(Bytes::from(vec![9; 1_000]));
                net.input(0, Input::Local(Local::HandOff { to, worker, state }));
            }
        }
    }
    let has_state = |command: &FeedCommand| {
        if let FeedCommand::HandedOff { state, .. } = command {
            Some(state.is_some())
        } else {
            None
        }
    };
    let states = net.commands[1].iter().filter_map(has_state);
    assert_eq!(states.collect::<Vec<_>>(), [true; 40]);
}

mod slow {
    use super::*;

    /// Hazard: after many deployments, feeds of replaced workers leave no space for those of new workers.
    #[test]
    fn feeds_of_replaced_workers_leave_space_for_new_ones() {
        const FLEET: usize = WORKERS_MAX / 2;
        let mut net = Net::mesh(&["a"]);
        for deployment in 0..4 {
            for nth in deployment * FLEET..(deployment + 1) * FLEET {
                if let Some(replaced) = nth.checked_sub(FLEET) {
                    net.list_with_events(0, named(replaced), false);
                }
                net.list_with_events(0, named(nth), true);
            }
            let last = named((deployment + 1) * FLEET - 1);
            net.run_until(60_000, |net| {
                net.nodes[0].feed_role(&last) == Role::Publisher
            });
        }
    }
}
