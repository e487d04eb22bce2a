//! Queries, status and view while the mesh thread works, and while it has stalled.

use std::time::Duration;

use covey_mesh::inspection::{Page, Query};
use covey_mesh::status::Phase;
use covey_mesh_net::{Mesh, QUERY_TIMEOUT, QueryError};
use tokio::task::JoinSet;
use tokio::time::{Instant, pause, resume, sleep, timeout};

use crate::support::{DEADLINE, lone_gateway};

/// Timers of the paused clock are rounded up to milliseconds.
const ROUNDING: Duration = Duration::from_millis(2);

async fn state(mesh: Mesh) -> Result<Page, QueryError> {
    mesh.inspect(Query::State { after: None }).await
}

/// Repeats a query until the mesh thread answers it.
async fn answered(mesh: &Mesh) -> Page {
    let repeating = async {
        loop {
            match state(mesh.clone()).await {
                Ok(page) => return page,
                Err(_) => sleep(Duration::from_millis(5)).await,
            }
        }
    };
    timeout(DEADLINE, repeating).await.expect("a page")
}

#[tokio::test]
async fn queries_do_not_stop_the_mesh_thread() {
    const READERS: usize = 4;
    const PAGES: usize = 50;
    let a = lone_gateway();
    let (turns_before, replica_id) = (a.turns(), a.mesh.replica_id());
    let read = |mesh| async move {
        for _ in 0..PAGES {
            let Page::State(page) = answered(&mesh).await else {
                panic!("another kind of page")
            };
            assert_eq!(
                (page.at.name.as_str(), page.at.phase, page.has_more),
                ("a", Phase::Clean, false)
            );
        }
    };
    let readers: JoinSet<_> = (0..READERS).map(|_| read(a.mesh.clone())).collect();
    readers.join_all().await;
    // The first page can be from a turn that has already published.
    let turns = a.turns() - turns_before + 1;
    assert!(turns >= READERS * PAGES, "one page per turn: {turns}");
    assert_eq!(a.mesh.replica_id(), replica_id);
}

#[tokio::test]
async fn queries_to_a_stalled_thread_fail_in_time() {
    let a = lone_gateway();
    let stall = a.stall();
    pause();
    let started = Instant::now();
    let readers: JoinSet<_> = (0..20).map(|_| state(a.mesh.clone())).collect();
    let results = readers.join_all().await;
    assert!(started.elapsed() <= QUERY_TIMEOUT + ROUNDING);
    let count = |error| {
        results
            .iter()
            .filter(|result| result.as_ref().err() == Some(&error))
            .count()
    };
    assert_eq!(
        (count(QueryError::TimedOut), count(QueryError::Busy)),
        (8, 12),
        "the queue is bounded"
    );
    resume();
    drop(stall);
    // Outdated queries do not block the queue.
    answered(&a.mesh).await;
    assert!(QueryError::TimedOut.to_string().contains("covey status"));
}

#[tokio::test]
async fn a_fresh_status_is_current_and_a_stalled_thread_yields_the_last_one() {
    let a = lone_gateway();
    pause();
    // The paused clock does not advance during a blocking task, so the call cannot time out.
    let (hold, released) = std::sync::mpsc::channel::<()>();
    tokio::task::spawn_blocking(move || released.recv_timeout(DEADLINE));
    let status = a.mesh.fresh_status().await;
    drop(hold);
    assert_eq!(
        (status.phase, status.replica_id.clone()),
        (Phase::Clean, a.mesh.replica_id().to_string())
    );
    let _stall = a.stall();
    let started = Instant::now();
    assert_eq!(a.mesh.fresh_status().await.replica_id, status.replica_id);
    assert!(started.elapsed() <= QUERY_TIMEOUT + ROUNDING);
}
