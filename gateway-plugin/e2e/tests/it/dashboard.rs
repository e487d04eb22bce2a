//! The routes of the dashboard on two real gateways: snapshots, the stream, the plain page, and the content security
//! policy.

use covey_status::{EventView, MeshSnapshot, Verdict};
use serde_json::Value;
use tokio::time::{Instant, timeout};

use crate::incidents::until_snapshot;
use crate::kit::*;

async fn pair(worker: &FakeWorker, mesh: &Mesh) -> (TestGateway, TestGateway) {
    let one = gateway(&[worker], &[&mesh.add_member("one")]).await;
    let two = gateway(&[worker], &[&mesh.add_member("two")]).await;
    one.ready().await;
    two.ready().await;
    (one, two)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_contains_the_reports_of_other_gateways() {
    let mesh = Mesh::new().unwrap();
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let (one, two) = pair(&worker, &mesh).await;
    for _ in 0..3 {
        assert_eq!(
            one.chat(&chat_body(&"x".repeat(3_000), false))
                .await
                .status(),
            200
        );
    }
    let is_complete = |snapshot: &MeshSnapshot| {
        snapshot.verdict.state == Verdict::Converged
            && snapshot
                .gateways
                .iter()
                .all(|row| row.group == Some(0) && row.digest == snapshot.gateways[0].digest)
            && snapshot.workers.first().is_some_and(|worker| {
                let copies = worker.coverage.iter().flatten();
                copies.filter(|copy| copy.blocks > 0).count() == 2
            })
            && snapshot.gateways[0]
                .routing
                .as_ref()
                .is_some_and(|effect| effect.outcomes.values().sum::<u64>() == 3)
    };
    let snapshot = until_snapshot(&two, "the snapshot", is_complete).await;
    let names: Vec<(&str, bool)> = snapshot
        .gateways
        .iter()
        .map(|row| (row.name.as_str(), row.me))
        .collect();
    assert_eq!(names, [("one", false), ("two", true)]);
    let worker = &snapshot.workers[0];
    assert_eq!(
        worker.coverage[0].as_ref().map(|by| &by.digest),
        worker.coverage[1].as_ref().map(|by| &by.digest)
    );
    assert!(worker.view.url.is_some() && worker.view.up == Some(true) && !worker.differs);
    assert!(
        snapshot.gateways[0].links[1].is_some_and(|cell| cell.linked)
            && snapshot.gateways[0].links[0].is_none()
    );
    let applied: u64 = snapshot.gateways[1].propagation.iter().flatten().sum();
    assert!(applied > 0, "two applied ops of one");
    assert!(
        one.running.stop(std::time::Duration::ZERO).await
            && two.running.stop(std::time::Duration::ZERO).await
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_search_returns_only_the_matching_workers() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let gateway = gateway(&[&worker], &[]).await;
    let has_worker = |snapshot: &MeshSnapshot| !snapshot.workers.is_empty();
    until_snapshot(&gateway, "the snapshot", has_worker).await;
    for (search, count) in [("w0", 1), ("nowhere", 0)] {
        let url = gateway.admin_url(&format!("/api/workers?search={search}"));
        let response = response_of(gateway.client.get(url)).await;
        let body = response.bytes().await.expect("a body");
        let found: serde_json::Value = serde_json::from_slice(&body).expect("JSON");
        let workers = found["workers"].as_array().map(Vec::len);
        assert_eq!(workers, Some(count), "{found}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shutdown_is_in_the_stream_and_the_stream_ends_with_its_gateway() {
    let mesh = Mesh::new().unwrap();
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let (one, two) = pair(&worker, &mesh).await;
    until_snapshot(&one, "the snapshot", |snapshot| {
        snapshot.verdict.state == Verdict::Converged && snapshot.verdict.seen == 2
    })
    .await;
    let mut stream = response_of(one.admin_get("/api/snapshots?after=0")).await;
    assert_eq!(stream.headers()["content-type"], "text/event-stream");
    let mut text = String::new();
    let mut snapshots: Vec<MeshSnapshot> = Vec::new();
    // Before there is a reader, an idle gateway stores only some snapshots.
    let read_from = until_snapshot(&one, "the snapshot", |_| true).await.seq;
    let left = Instant::now();
    assert!(two.running.stop(std::time::Duration::ZERO).await);
    let is_shutdown = |event: &EventView| event.text == "two shut down";
    while !snapshots
        .iter()
        .any(|snapshot| snapshot.events.iter().any(is_shutdown))
    {
        let last: Vec<&EventView> = snapshots
            .iter()
            .flat_map(|snapshot| &snapshot.events)
            .collect();
        assert!(
            left.elapsed() < TIMEOUT,
            "no event of the shutdown: {last:?}"
        );
        let chunk = timeout(TIMEOUT, stream.chunk())
            .await
            .expect("a snapshot in time")
            .expect("read");
        text.push_str(std::str::from_utf8(&chunk.expect("more")).expect("text"));
        while let Some((event, rest)) = text.split_once("\n\n") {
            let data = event.lines().find_map(|line| line.strip_prefix("data: "));
            snapshots.extend(
                data.map(|json| serde_json::from_str::<MeshSnapshot>(json).expect("a snapshot")),
            );
            text = rest.to_owned();
        }
    }
    assert!(
        snapshots
            .windows(2)
            .all(|pair| (pair[0].seq + 1..=read_from.max(pair[0].seq + 1)).contains(&pair[1].seq)),
        "all snapshots in order"
    );
    assert!(snapshots[0].seq <= read_from, "the history comes first");
    let last = &snapshots.last().expect("one").verdict;
    assert_eq!(
        (last.state.name(), last.missing),
        ("converged", 0),
        "a gateway that shut down is not missing"
    );
    assert!(one.running.stop(std::time::Duration::ZERO).await);
    let end = timeout(TIMEOUT, async {
        while let Ok(Some(_)) = stream.chunk().await {}
    })
    .await;
    assert!(end.is_ok(), "the stream ends with its gateway");
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_searches_are_answered_and_a_huge_text_is_refused() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let alone = gateway(&[&worker], &[]).await;
    until_snapshot(&alone, "the snapshot", |_| true).await;
    let search = async |bytes: usize| {
        let url = alone.admin_url(&format!("/api/workers?search={}", "w".repeat(bytes)));
        let response = alone.client.get(url).send().await;
        response.expect("answered").status().as_u16()
    };
    let statuses = tokio::join!(search(1), search(2), search(2_000));
    assert_eq!(statuses, (200, 200, 414));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_page_can_only_load_files_from_this_port() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let alone = gateway(&[&worker], &[]).await;
    until_snapshot(&alone, "the snapshot", |snapshot| {
        snapshot.verdict.state == Verdict::Converged
    })
    .await;
    for path in [
        "/",
        "/plain",
        "/api/info",
        "/api/snapshot",
        "/assets/none.js",
    ] {
        let response = response_of(alone.admin_get(path)).await;
        let policy = response.headers()["content-security-policy"]
            .to_str()
            .expect("text")
            .to_owned();
        assert!(
            policy.starts_with("default-src 'none'; script-src 'self'; style-src 'self';"),
            "{path}: {policy}"
        );
        assert!(!policy.contains("unsafe"), "{path}: {policy}");
    }
    let html = alone.page("/").await;
    assert!(html.starts_with("<!doctype html>"), "{html}");
    // The SVG namespace is never fetched.
    let html = html.replace("http://www.w3.org/2000/svg", "");
    assert!(
        !html.contains("http://") && !html.contains("https://"),
        "{html}"
    );
    // The text includes names from peers, so browsers must not interpret it as markup.
    let plain = response_of(alone.admin_get("/plain")).await;
    assert_eq!(plain.headers()["content-type"], "text/plain; charset=utf-8");
    assert_eq!(plain.headers()["x-content-type-options"], "nosniff");
    let plain = plain.text().await.expect("a body");
    assert!(
        plain.contains("there is one gateway") && plain.starts_with("requests:"),
        "{plain}"
    );
    let info = response_of(alone.admin_get("/api/info")).await;
    let info: Value = serde_json::from_slice(&info.bytes().await.expect("a body")).expect("JSON");
    assert_eq!(info["mode"], "live");
    assert!(alone.running.stop(std::time::Duration::ZERO).await);
}
