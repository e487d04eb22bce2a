//! The feed of a worker by the reports of several gateways.

use std::sync::Arc;

use covey_crdt::id::{GatewayName, ReplicaId, WorkerId};
use covey_mesh::subscriber::FeedReport;
use covey_mesh::summary::{GatewayReport, Reported, Summary, WorkerSummary};

use super::*;
use crate::{FeedCounts, worker_reports};

fn feed_in(
    id: &WorkerId,
    gateways: &[GatewayView],
    reports: &[Option<&GatewayReport>],
    silent_ms: u64,
) -> Option<FeedView> {
    let workers = worker_reports::collect([id].into_iter(), reports);
    feed(&workers[0], gateways, silent_ms)
}

fn id() -> WorkerId {
    WorkerId::new("w", 0).expect("a name")
}

/// Returns the report of a gateway about the feed.
fn report(name: &str, feed: Option<(Role, FeedHealth)>, age_ms: u64) -> GatewayReport {
    let row = |(role, state)| {
        let report = FeedReport {
            health: state,
            since_ms: 70,
            silence_ms: Some(1),
            lag_ms: Some(3),
            position: 9,
        };
        FeedSummary {
            worker: "w".into(),
            rank: 0,
            role,
            report,
        }
    };
    GatewayReport {
        replica_id: ReplicaId(1),
        name: GatewayName::new(name).expect("a name"),
        summary: Arc::new(Summary::default()),
        age_ms: 0,
        workers: Reported::default(),
        feeds: Reported::new(feed.map(row).into_iter().collect(), age_ms),
    }
}

fn stores(report: &mut GatewayReport, stored: Option<u64>, is_complete: bool, age_ms: u64) {
    let of = WorkerSummary {
        worker: "w".into(),
        stored,
        is_complete,
        ..WorkerSummary::default()
    };
    report.workers.push(vec![of], age_ms);
}

fn rows(reports: &[GatewayReport]) -> Vec<GatewayView> {
    reports
        .iter()
        .map(|report| GatewayView {
            name: report.name.to_string(),
            ..GatewayView::default()
        })
        .collect()
}

fn of(reports: &[GatewayReport]) -> Option<FeedView> {
    feed_in(
        &id(),
        &rows(reports),
        &reports.iter().map(Some).collect::<Vec<_>>(),
        0,
    )
}

#[test]
fn the_state_is_that_of_the_publisher() {
    let feed = of(&[
        report("a", Some((Role::Standby, FeedHealth::Gap)), 0),
        report("b", Some((Role::Publisher, FeedHealth::Exact)), 900),
        report("c", None, 0),
    ]);
    let feed = feed.expect("it is read");
    assert_eq!(
        (feed.publishers, feed.standbys),
        (vec!["b".to_owned()], vec!["a".to_owned()])
    );
    assert_eq!(
        (feed.state, feed.for_ms, feed.lag_ms),
        (FeedHealth::Exact, Some(70), Some(3))
    );
    assert_eq!(
        (feed.position, feed.age_ms, feed.is_complete),
        (Some(9), Some(900), None)
    );
}

#[test]
fn an_old_report_is_stale() {
    let at = |age_ms| {
        of(&[report(
            "b",
            Some((Role::Publisher, FeedHealth::Exact)),
            age_ms,
        )])
        .expect("it is read")
    };
    assert_eq!(at(FEED_MS_MAX).state, FeedHealth::Exact);
    let old = at(FEED_MS_MAX + 1);
    assert_eq!(
        (old.state, old.for_ms, old.lag_ms, old.position),
        (FeedHealth::Stale, None, None, None)
    );
    assert_eq!(
        (old.publishers, old.age_ms),
        (vec!["b".to_owned()], Some(FEED_MS_MAX + 1))
    );
    // A silent gateway and a silent mesh thread of the viewer have the same effect.
    let mut reports = [report("b", Some((Role::Publisher, FeedHealth::Exact)), 0)];
    let silent = |reports: &[GatewayReport; 1], ms| {
        feed_in(&id(), &rows(reports), &[Some(&reports[0])], ms).expect("it is read")
    };
    assert_eq!(silent(&reports, FEED_MS_MAX + 1).state, FeedHealth::Stale);
    reports[0].age_ms = FEED_MS_MAX;
    assert_eq!(silent(&reports, 0).state, FeedHealth::Exact);
    assert_eq!(silent(&reports, 1).state, FeedHealth::Stale);
}

#[test]
fn a_recent_standby_replaces_a_silent_publisher() {
    let feed = of(&[
        report("a", Some((Role::Publisher, FeedHealth::Exact)), 5_000),
        report("b", Some((Role::Standby, FeedHealth::Bootstrapping)), 10),
    ]);
    let feed = feed.expect("it is read");
    assert_eq!(
        (feed.publishers.len(), feed.standbys, feed.state),
        (0, vec!["b".to_owned()], FeedHealth::Bootstrapping)
    );
}

#[test]
fn two_publishers_are_listed_and_the_most_recent_report_is_used() {
    let feed = of(&[
        report("gw-10", Some((Role::Publisher, FeedHealth::Gap)), 10),
        report("gw-9", Some((Role::Publisher, FeedHealth::Exact)), 20),
    ]);
    let feed = feed.expect("it is read");
    assert_eq!(
        (feed.publishers, feed.state),
        (vec!["gw-9".to_owned(), "gw-10".to_owned()], FeedHealth::Gap)
    );
}

#[test]
fn a_worker_without_subscribers_has_no_feed_or_a_stale_one() {
    assert_eq!(
        of(&[
            report("a", None, 0),
            report("b", Some((Role::Leaving, FeedHealth::Exact)), 0)
        ]),
        None
    );
    let mut reports = [report("a", None, 0), report("b", None, 0)];
    stores(&mut reports[0], Some(7), true, 400);
    stores(&mut reports[1], Some(8), false, 100);
    let feed = of(&reports).expect("events are known");
    assert_eq!(
        (feed.state, feed.age_ms, feed.publishers.len()),
        (FeedHealth::Stale, None, 0)
    );
    assert_eq!(
        (feed.stored_blocks, feed.is_complete),
        (Some(8), Some(false)),
        "the most recent report"
    );
    let mut gateways = rows(&reports);
    gateways[0].me = true;
    let both = [Some(&reports[0]), Some(&reports[1])];
    let own = feed_in(&id(), &gateways, &both, 0).expect("events are known");
    assert_eq!(
        (own.stored_blocks, own.is_complete),
        (Some(7), Some(true)),
        "the replica of the viewer is preferred"
    );
    gateways[1].left = true;
    gateways[0].left = true;
    assert_eq!(
        feed_in(&id(), &gateways, &both, 0),
        None,
        "reports of gateways that left are ignored"
    );
}

#[test]
fn feeds_are_counted_by_state() {
    let mut counts = FeedCounts::default();
    let of = |state| FeedView {
        state,
        ..FeedView::default()
    };
    counts.add(None);
    for state in [
        FeedHealth::Exact,
        FeedHealth::Exact,
        FeedHealth::Gap,
        FeedHealth::Bootstrapping,
        FeedHealth::Stale,
    ] {
        counts.add(Some(&of(state)));
    }
    assert_eq!(
        counts,
        FeedCounts {
            exact: 2,
            gap: 1,
            bootstrapping: 1,
            stale: 1,
            unread: 1
        }
    );
}
