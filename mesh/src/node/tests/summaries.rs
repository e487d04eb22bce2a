//! Hazards of the data for operators: missing, outdated or unbounded reports about other gateways (I12).

use super::*;
use crate::input::{Batch, RoutingStats};
use crate::limits::SUMMARY_WORKERS;
use crate::reports::summary::{
    Counters, GatewayReport, MeshView, PeerSummary, Summary, WorkerSummary,
};

fn report<'a>(view: &'a MeshView, name: &str) -> &'a GatewayReport {
    view.gateways
        .iter()
        .find(|report| report.name.as_str() == name)
        .expect("a report")
}

fn view(net: &Net, nth: usize) -> MeshView {
    net.nodes[nth].view(net.now())
}

#[test]
fn every_gateway_can_report_the_state_of_all_others() {
    let mut net = Net::mesh(&["a", "b", "c"]);
    net.probe(0, "t");
    net.run(100);
    net.place(1, [1, 2, 3]);
    let routing = RoutingStats {
        measured: 7,
        outcomes: vec![("hit".to_owned(), 9)],
        ..RoutingStats::default()
    };
    net.input(
        2,
        Input::Local(Local::RoutingStats(Box::new(routing.clone()))),
    );
    net.run(1_300);
    let seen = view(&net, 0);
    let names: Vec<&str> = seen
        .gateways
        .iter()
        .map(|report| report.name.as_str())
        .collect();
    assert_eq!(names, ["a", "b", "c"]);
    let digest = Some(net.nodes[0].replica().digest().to_string());
    for report in &seen.gateways {
        assert_eq!(
            (&report.summary.digest, report.summary.replica.blocks),
            (&digest, 3),
            "{}",
            report.name
        );
        assert!(
            report.age_ms < 1_300
                && report.workers.get(&worker()).expect("a row").value.blocks == 3,
            "{}",
            report.name
        );
    }
    let digests = seen
        .gateways
        .iter()
        .map(|report| report.workers.get(&worker()).expect("a row").value.digest);
    assert_eq!(
        digests.collect::<std::collections::BTreeSet<_>>().len(),
        1,
        "equal coverage has equal digests"
    );
    assert_eq!(report(&seen, "c").summary.routing, Some(routing));
    let b = &report(&seen, "b").summary;
    let c = b
        .peers
        .iter()
        .find(|peer| peer.name == "c")
        .expect("a peer of b");
    assert!(c.linked && c.lag_ops == Some(0) && c.last_seen_ms.is_some_and(|ms| ms < 300));
    assert!(b.counters.delays.iter().sum::<u64>() > 0);
    assert!(b.counters.frames[Class::Control as usize] > 3);
}

#[test]
fn the_last_report_of_an_unreachable_gateway_stays_and_its_age_grows() {
    let mut net = Net::mesh(&["a", "b", "c"]);
    net.run(1_300);
    net.cut(0, 2);
    net.cut(1, 2);
    net.run(5_000);
    let seen = view(&net, 0);
    assert!(report(&seen, "c").age_ms >= 5_000);
    let b = report(&seen, "b");
    assert!(
        b.age_ms < 1_300
            && b.summary
                .peers
                .iter()
                .any(|peer| peer.name == "c" && !peer.linked)
    );
}

#[test]
fn a_changed_link_is_reported_at_once() {
    let mut net = Net::mesh(&["a", "b", "c"]);
    net.run(1_300);
    net.cut(1, 2);
    net.run(150);
    let seen = view(&net, 0);
    assert!(
        report(&seen, "b")
            .summary
            .peers
            .iter()
            .any(|peer| peer.name == "c" && !peer.linked)
    );
}

/// Hazard: operators see a crash, because only linked peers are informed about the shutdown. Or reports circulate, and
/// the gateway seems to be alive.
#[test]
fn a_graceful_shutdown_is_visible_to_gateways_without_a_direct_link() {
    for delay_ms in [0, 150] {
        let mut net = Net::new(&["a", "b", "c", "d"]);
        for (one, other) in [(0, 1), (1, 2), (1, 3), (2, 3)] {
            for path in [(one, other), (other, one)] {
                net.slow_ms
                    .insert((path.0, path.1, Class::Control), delay_ms);
            }
            net.link(one, other);
        }
        net.run(5_000);
        let a = |net: &Net, nth: usize| {
            let status = net.nodes[nth].status(net.now());
            status
                .peers
                .into_iter()
                .find(|peer| peer.name == "a")
                .expect("known by name")
        };
        assert!(!a(&net, 2).left && !a(&net, 2).linked);
        net.input(0, Input::Local(Local::Leave));
        net.run(delay_ms + 5);
        net.cut(0, 1);
        net.run(2_500);
        assert!((1..4).all(|nth| a(&net, nth).left), "delay {delay_ms}");
        net.run(30_000);
        for nth in 1..4 {
            let seen = a(&net, nth);
            assert!(
                seen.left && seen.last_seen_ms > Some(25_000),
                "delay {delay_ms}, {nth}: {seen:?}"
            );
        }
    }
}

#[test]
fn more_workers_than_fit_a_summary_are_reported_in_turn() {
    let mut net = Net::mesh(&["a", "b"]);
    let workers = 2 * SUMMARY_WORKERS + 5;
    for nth in 0..workers {
        let worker = WorkerId::new(&format!("w{nth}"), 0).expect("a name");
        let started_at = Incarnation::unknown();
        let probed = Local::Probed {
            worker,
            started_at,
            boot_id: boot_id("t"),
            capacity_tokens: Some(4_096),
        };
        net.input(0, Input::Local(probed));
    }
    net.run(100);
    let reported = |net: &Net| report(&view(net, 1), "a").workers.values().len();
    let before = reported(&net);
    net.run(1_300);
    assert!(reported(&net) > before && reported(&net) < workers);
    net.run(3_600);
    assert_eq!(reported(&net), workers);
}

#[test]
fn a_summary_beyond_its_limits_closes_the_link_and_is_not_stored() {
    let mut net = Net::mesh(&["a", "b"]);
    net.run(1_300);
    let good = view(&net, 0);
    let peer = |name: &str, last_seen_ms| PeerSummary {
        name: name.into(),
        last_seen_ms,
        ..PeerSummary::default()
    };
    let row = WorkerSummary {
        worker: "w".into(),
        ..WorkerSummary::default()
    };
    let outcomes = vec![("a b".to_owned(), 1)];
    let bad = [
        Summary {
            peers: vec![peer(&"x".repeat(300), None)],
            ..Summary::default()
        },
        Summary {
            workers: vec![row; SUMMARY_WORKERS + 1],
            ..Summary::default()
        },
        Summary {
            digest: Some("no digest".to_owned()),
            ..Summary::default()
        },
        Summary {
            counters: Counters {
                delays: [u64::MAX / 2; 21],
                ..Counters::default()
            },
            ..Summary::default()
        },
        Summary {
            clock_ahead_ms: Some(i64::MIN),
            ..Summary::default()
        },
        Summary {
            peers: vec![peer("c", Some(u64::MAX))],
            ..Summary::default()
        },
        Summary {
            routing: Some(RoutingStats {
                outcomes,
                ..RoutingStats::default()
            }),
            ..Summary::default()
        },
    ];
    for (nth, summary) in bad.into_iter().enumerate() {
        net.deliver(1, 0, &Message::Summary(Box::new(summary)));
        assert_eq!(
            net.count(0, |event| matches!(event, MeshEvent::Malformed { .. })),
            nth + 1
        );
    }
    assert_eq!(
        report(&view(&net, 0), "b").summary,
        report(&good, "b").summary
    );
}

#[test]
fn reports_of_earlier_replica_ids_are_discarded_i9() {
    let mut net = Net::mesh(&["a", "b"]);
    let mut last = 1;
    for _ in 0..3 {
        net.run(1_300);
        net.cut(0, last);
        last = net.join("b");
        net.link(0, last);
    }
    net.run(6_000);
    let seen = view(&net, 0);
    assert_eq!(
        (seen.gateways.len(), report(&seen, "b").replica_id),
        (2, net.replica_id(last))
    );
    assert_eq!(net.nodes[0].observer.received.len(), 1);
}

#[test]
fn each_batch_of_results_arrives_once_and_only_the_last_ones_stay() {
    let (mut net, mut routing) = (Net::mesh(&["a", "b"]), RoutingStats::default());
    for seq in 1..=20 {
        routing.batches.push(Batch {
            seq,
            bytes: "results".into(),
        });
        net.input(
            1,
            Input::Local(Local::RoutingStats(Box::new(routing.clone()))),
        );
        net.run(700);
    }
    net.run(2_000);
    let received = report(&view(&net, 0), "b").summary.routing.clone();
    assert_eq!(received.expect("a report").batches, routing.batches[14..]);
}
