//! Queries, status and view while the mesh thread works, and while it has stalled.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use covey_crdt::hash::HashKey;
use covey_mesh::inspection::{Page, Query};
use covey_mesh::net::{Mesh, QUERY_TIMEOUT, QueryError, start};
use covey_mesh::status::Phase;

use crate::support::{SOON, config, wait_for};

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("a runtime")
}

async fn state(mesh: &Mesh) -> Result<Page, QueryError> {
    mesh.inspect(Query::State { after: None }).await
}

#[test]
fn queries_do_not_stop_the_mesh_thread() {
    const READERS: u64 = 4;
    const PAGES: u64 = 50;
    let (config, seen) = config("a", &HashKey::ZERO, None);
    let mesh = start(config).expect("starts");
    wait_for("clean", SOON, || mesh.condition().phase == Phase::Clean);
    let turns = || seen.publishes.load(Ordering::SeqCst);
    let turns_before = turns();
    let replica_id = mesh.replica_id();
    runtime().block_on(async {
        let mut readers = tokio::task::JoinSet::new();
        for _ in 0..READERS {
            let mesh = mesh.clone();
            readers.spawn(async move {
                for _ in 0..PAGES {
                    let Ok(Page::State(page)) = state(&mesh).await else {
                        panic!("no page")
                    };
                    assert_eq!(
                        (page.at.name.as_str(), page.at.phase, page.more),
                        ("a", Phase::Clean, false)
                    );
                }
            });
        }
        // The timers of an idle mesh cause too few turns for this.
        let read = tokio::time::timeout(SOON, readers.join_all()).await;
        read.expect("queries do not wait for a timer");
    });
    // The first page can be from a turn that has already published.
    let turns = turns() - turns_before + 1;
    assert!(turns >= READERS * PAGES, "one page per turn: {turns}");
    assert_eq!(mesh.replica_id(), replica_id);
}

#[test]
fn queries_to_a_stalled_thread_fail_in_time() {
    let (mut config, seen) = config("a", &HashKey::ZERO, None);
    config.stall_after = Duration::from_secs(30);
    let mesh = start(config).expect("starts");
    wait_for("running", SOON, || {
        seen.publishes.load(Ordering::SeqCst) > 0
    });
    seen.stall_ms.store(3_000, Ordering::SeqCst);
    wait_for("stalled", SOON, || {
        mesh.silent_for() > Duration::from_millis(100)
    });
    runtime().block_on(async {
        let started = Instant::now();
        let mut readers = tokio::task::JoinSet::new();
        for _ in 0..20 {
            let mesh = mesh.clone();
            readers.spawn(async move { state(&mesh).await.map(|_| ()) });
        }
        let results = readers.join_all().await;
        assert!(started.elapsed() < QUERY_TIMEOUT + Duration::from_millis(500));
        let count = |error| {
            results
                .iter()
                .filter(|result| **result == Err(error))
                .count()
        };
        assert_eq!(
            (count(QueryError::TimedOut), count(QueryError::Busy)),
            (8, 12),
            "the queue is bounded"
        );
        let started = Instant::now();
        while state(&mesh).await.is_err() {
            assert!(started.elapsed() < SOON, "outdated queries block the queue");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
    assert!(QueryError::TimedOut.to_string().contains("covey status"));
}

#[test]
fn a_fresh_status_is_current_and_a_stalled_thread_yields_the_last_one() {
    let (mut config, seen) = config("a", &HashKey::ZERO, None);
    config.stall_after = Duration::from_secs(30);
    let mesh = start(config).expect("starts");
    wait_for("clean", SOON, || mesh.condition().phase == Phase::Clean);
    runtime().block_on(async {
        let status = mesh.fresh_status().await;
        assert_eq!(
            (status.phase, status.replica_id.clone()),
            (Phase::Clean, mesh.replica_id().to_string())
        );
        seen.stall_ms.store(4_000, Ordering::SeqCst);
        while mesh.silent_for() < Duration::from_millis(100) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let started = Instant::now();
        assert_eq!(mesh.fresh_status().await.replica_id, status.replica_id);
        assert!(started.elapsed() < QUERY_TIMEOUT + Duration::from_millis(500));
    });
}
