//! Events about feeds.

use super::*;
use crate::{FeedView, WorkerView};

fn feed(publishers: &[&str], state: FeedHealth) -> Option<FeedView> {
    let publishers = publishers.iter().map(|name| (*name).to_owned()).collect();
    Some(FeedView {
        publishers,
        state,
        ..FeedView::default()
    })
}

fn snapshot(feeds: &[Option<FeedView>]) -> MeshSnapshot {
    let row = |(nth, feed): (usize, &Option<FeedView>)| ListedWorker {
        view: WorkerView {
            id: format!("w{nth}"),
            ..WorkerView::default()
        },
        feed: feed.clone(),
        ..ListedWorker::default()
    };
    MeshSnapshot {
        workers: feeds.iter().enumerate().map(row).collect(),
        ..MeshSnapshot::default()
    }
}

fn events(was: Option<FeedView>, is: Option<FeedView>) -> Vec<(Option<String>, String, String)> {
    let all = between(&snapshot(&[was]), &snapshot(&[is]), &[]);
    all.into_iter()
        .map(|event| (event.gateway, event.level, event.text))
        .collect()
}

#[test]
fn changes_of_state_and_publisher_of_a_feed_are_events() {
    let exact = || feed(&["a"], FeedHealth::Exact);
    let line = |gateway: Option<&str>, level: &str, text: &str| {
        vec![(
            gateway.map(str::to_owned),
            level.to_owned(),
            text.to_owned(),
        )]
    };
    assert_eq!(events(exact(), exact()), []);
    assert_eq!(
        events(exact(), feed(&["a"], FeedHealth::Gap)),
        line(Some("a"), "warn", "w0's feed changed from exact to gap")
    );
    assert_eq!(
        events(feed(&["a"], FeedHealth::Gap), exact()),
        line(Some("a"), "info", "w0's feed is exact")
    );
    assert_eq!(
        events(exact(), None),
        line(None, "warn", "no gateway is subscribed to w0's KV events")
    );
    assert_eq!(
        events(exact(), feed(&["b"], FeedHealth::Exact)),
        line(Some("b"), "info", "b publishes w0's feed")
    );
    assert_eq!(
        events(exact(), feed(&[], FeedHealth::Exact)),
        line(None, "warn", "no gateway publishes w0's feed")
    );
    assert_eq!(
        events(exact(), feed(&["a", "b"], FeedHealth::Exact)),
        line(None, "warn", "a, b publish w0's feed at the same time")
    );
}

#[test]
fn many_changes_at_once_are_bounded() {
    let all = |state| snapshot(&vec![feed(&["a"], state); 60]);
    let events = between(&all(FeedHealth::Exact), &all(FeedHealth::Stale), &[]);
    assert_eq!(events.len(), FEED_EVENTS_MAX + 1);
    assert!(events.iter().all(|event| event.kind == "feed"));
    assert_eq!(events[FEED_EVENTS_MAX].text, "52 more feed changes");
}

#[test]
fn a_repair_session_is_an_event_only_if_it_changes_the_replica() {
    let with = |phase, segments_new| {
        let repair = crate::RepairView {
            segments_new,
            ..Default::default()
        };
        let gateway = GatewayView {
            phase: Some(phase),
            repair: Some(repair),
            ..GatewayView::default()
        };
        MeshSnapshot {
            gateways: vec![gateway],
            ..MeshSnapshot::default()
        }
    };
    let before = with(Phase::Clean, 0);
    assert_eq!(between(&before, &with(Phase::Dirty, 0), &[]), []);
    assert_eq!(between(&before, &with(Phase::Clean, 7), &[]).len(), 1);
}
