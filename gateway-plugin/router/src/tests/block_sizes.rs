//! The block size of a pool, from events, settings or metrics.

use covey_crdt::change::FeedView;
use covey_crdt::digest::Digest;
use covey_crdt::id::Incarnation;
use covey_crdt::stored::{Generation, StoredKey};

use super::*;
use crate::engine::Report;

/// Returns a router with five workers of the model `m`, and one of another model.
fn router(setting: Option<u32>) -> Arc<Router> {
    let mut config = config(&["a", "b", "c", "d", "e"]);
    config.workers.push(WorkerSpec {
        models: vec![model("other")],
        ..spec("o")
    });
    config.tokens.block_tokens = setting;
    on_a_clock(config).0
}

/// Returns a feed. Without a size, it has no blocks.
fn feed(block_tokens: Option<u32>) -> FeedView {
    let keyspace =
        |size| Keyspace::new(model("m"), Unit::Tokens, size, HashKey::ZERO.id()).map(Arc::new);
    FeedView {
        key: StoredKey {
            incarnation: Incarnation::unknown(),
            generation: Generation::default(),
            position: 3,
            part: 0,
        },
        is_last: true,
        is_complete: true,
        blocks: block_tokens.is_some().into(),
        layout: None,
        contents: Digest::default(),
        keyspace: block_tokens.and_then(keyspace),
    }
}

fn used(router: &Router, name: &str) -> Option<u32> {
    router.tick();
    let roster = router.fleet_snapshot();
    roster
        .models()
        .pool(&model(name))
        .expect("a pool")
        .token_keyspace()
        .map(|keyspace| keyspace.block_units)
}

/// Records the feed of a worker, and returns the size that its pool uses then.
fn after_feed(router: &Router, name: &str, feed: Option<&FeedView>) -> Option<u32> {
    router
        .fleet
        .record_feed(&id(name), feed, router.config().tokens.block_tokens);
    used(router, "m")
}

fn after_events(router: &Router, name: &str, block_tokens: u32) -> Option<u32> {
    after_feed(router, name, Some(&feed(Some(block_tokens))))
}

#[test]
fn events_replace_the_configured_size() {
    let router = router(Some(16));
    assert_eq!(used(&router, "m"), Some(16));
    assert_eq!(after_events(&router, "a", 32), Some(32));
    assert_eq!(after_events(&router, "b", 32), Some(32));
    assert_eq!(
        used(&router, "other"),
        Some(16),
        "each pool has its own size"
    );
}

#[test]
fn events_replace_the_size_in_metrics() {
    let router = router(None);
    let report = Report {
        block_tokens: Some(16),
        ..Report::default()
    };
    let after_report = |name| {
        router
            .probes()
            .record_report(&worker(&router, name), &report, &Incarnation::unknown());
        used(&router, "m")
    };
    assert_eq!(after_report("a"), Some(16));
    assert_eq!(after_events(&router, "a", 32), Some(32));
    assert_eq!((after_report("a"), after_report("b")), (Some(32), Some(32)));
    assert_eq!(used(&router, "other"), None);
}

#[test]
fn the_most_common_size_is_used() {
    let router = router(None);
    assert_eq!(used(&router, "m"), None);
    for (name, size, expected) in [
        ("a", 32, 32),
        ("b", 32, 32),
        ("c", 64, 32),
        ("d", 64, 32),
        ("e", 64, 64),
    ] {
        assert_eq!(after_events(&router, name, size), Some(expected), "{name}");
    }
    assert_eq!(after_feed(&router, "e", None), Some(32));
}

#[test]
fn sizes_of_ended_feeds_are_removed() {
    let router = router(None);
    assert_eq!(after_events(&router, "a", 16), Some(16));
    assert_eq!(after_events(&router, "b", 32), Some(16));
    assert_eq!(
        after_feed(&router, "a", Some(&feed(None))),
        Some(16),
        "an empty cache is no other engine"
    );
    assert_eq!(after_feed(&router, "a", None), Some(32));
}
