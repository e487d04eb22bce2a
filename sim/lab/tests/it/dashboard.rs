//! The routes of the dashboard on two real gateways: snapshots, the stream, the plain page, and the content security policy.

use std::time::Duration;

use covey_gateway::dashboard;
use covey_gateway::status::{EventView, MeshSnapshot, Verdict};
use serde_json::Value;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use crate::fake::{FakeWorker, chat_json};
use crate::gateway::{Secret, TestGateway, chat_body, client, gateway, secret};
use crate::process::Process;

struct Pair {
    one: TestGateway,
    two: TestGateway,
    _worker: FakeWorker,
    _secret: Secret,
}

async fn pair() -> Pair {
    let secret = secret();
    let path = secret.path.to_str().expect("a path").to_owned();
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let flags = |name: &'static str, seed: Option<String>| {
        let mut flags = [
            "--mesh-name",
            name,
            "--mesh-listen",
            "127.0.0.1:0",
            "--mesh-secret-file",
        ]
        .map(str::to_owned)
        .to_vec();
        flags.push(path.clone());
        flags.extend(
            seed.into_iter()
                .flat_map(|seed| ["--mesh-seeds".to_owned(), seed]),
        );
        flags
    };
    let texts = |flags: &[String]| {
        flags
            .iter()
            .map(|flag| flag.as_str().to_owned())
            .collect::<Vec<_>>()
    };
    let start = |flags: Vec<String>| {
        let worker = &worker;
        async move {
            let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
            gateway(&[worker], &flags).await
        }
    };
    let one = start(texts(&flags("one", None))).await;
    let seed = one
        .running
        .gateway()
        .mesh()
        .bound_address()
        .expect("the mesh is on")
        .to_string();
    let two = start(texts(&flags("two", Some(seed)))).await;
    one.ready().await;
    two.ready().await;
    Pair {
        one,
        two,
        _worker: worker,
        _secret: secret,
    }
}

async fn snapshot(gateway: &TestGateway) -> Option<MeshSnapshot> {
    let response = gateway
        .client
        .get(gateway.admin_url("/api/snapshot"))
        .send()
        .await
        .expect("answered");
    match response.status().as_u16() {
        200 => Some(
            serde_json::from_slice(&response.bytes().await.expect("a body")).expect("a snapshot"),
        ),
        _ => None,
    }
}

/// Returns the first snapshot that fulfils a condition, within `limit`.
async fn until(
    gateway: &TestGateway,
    limit: Duration,
    wanted: impl Fn(&MeshSnapshot) -> bool,
) -> MeshSnapshot {
    let started = Instant::now();
    loop {
        let snapshot = snapshot(gateway).await;
        match snapshot {
            Some(snapshot) if wanted(&snapshot) => return snapshot,
            other => assert!(
                started.elapsed() < limit,
                "not within {limit:?}, the last snapshot was {other:?}"
            ),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_contains_the_reports_of_other_gateways() {
    let Pair {
        one,
        two,
        _worker,
        _secret,
    } = pair().await;
    for _ in 0..3 {
        assert_eq!(
            one.chat(&chat_body(&"x".repeat(3_000), false))
                .await
                .status(),
            200
        );
    }
    let is_complete = |snapshot: &MeshSnapshot| {
        snapshot.verdict.word == Verdict::Converged
            && snapshot.gateways.iter().all(|row| {
                row.group == Some(0)
                    && row.digest == snapshot.gateways[0].digest
                    && row
                        .replica
                        .as_ref()
                        .is_some_and(|replica| replica.blocks > 0)
            })
            && snapshot
                .workers
                .first()
                .is_some_and(|worker| worker.by.iter().flatten().count() == 2)
            && snapshot.gateways[0]
                .effect
                .as_ref()
                .is_some_and(|effect| effect.outcomes.values().sum::<u64>() == 3)
    };
    let snapshot = until(&two, Duration::from_secs(10), is_complete).await;
    let names: Vec<(&str, bool)> = snapshot
        .gateways
        .iter()
        .map(|row| (row.name.as_str(), row.me))
        .collect();
    assert_eq!(names, [("one", false), ("two", true)]);
    let worker = &snapshot.workers[0];
    assert_eq!(
        worker.by[0].as_ref().map(|by| &by.digest),
        worker.by[1].as_ref().map(|by| &by.digest)
    );
    assert!(worker.view.url.is_some() && worker.view.up == Some(true) && !worker.differs);
    assert!(
        snapshot.gateways[0].sees[1].is_some_and(|cell| cell.linked)
            && snapshot.gateways[0].sees[0].is_none()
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
    until(&gateway, Duration::from_secs(10), has_worker).await;
    for (search, count) in [("w0", 1), ("nowhere", 0)] {
        let url = gateway.admin_url(&format!("/api/workers?search={search}"));
        let response = gateway.client.get(url).send().await.expect("answered");
        let body = response.bytes().await.expect("a body");
        let found: serde_json::Value = serde_json::from_slice(&body).expect("JSON");
        let workers = found["workers"].as_array().map(Vec::len);
        assert_eq!(workers, Some(count), "{found}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shutdown_is_in_the_stream_at_once_and_the_stream_ends_with_its_gateway() {
    let Pair {
        one,
        two,
        _worker,
        _secret,
    } = pair().await;
    until(&one, Duration::from_secs(10), |snapshot| {
        snapshot.verdict.word == Verdict::Converged && snapshot.verdict.seen == 2
    })
    .await;
    let mut stream = one
        .client
        .get(one.admin_url("/api/snapshots?after=0"))
        .send()
        .await
        .expect("answered");
    assert_eq!(stream.headers()["content-type"], "text/event-stream");
    let mut text = String::new();
    let mut snapshots: Vec<MeshSnapshot> = Vec::new();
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
            left.elapsed() < Duration::from_secs(10),
            "no event of the shutdown: {last:?}"
        );
        let chunk = timeout(Duration::from_secs(3), stream.chunk())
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
        left.elapsed() < Duration::from_secs(3),
        "{:?}",
        left.elapsed()
    );
    assert!(
        snapshots
            .windows(2)
            .all(|pair| pair[1].seq == pair[0].seq + 1),
        "all snapshots in order"
    );
    assert_eq!(snapshots[0].seq, 1);
    let last = &snapshots.last().expect("one").verdict;
    assert_eq!(
        (last.word.name(), last.missing),
        ("converged", 0),
        "a gateway that shut down is not missing"
    );
    assert!(one.running.stop(std::time::Duration::ZERO).await);
    let end = timeout(Duration::from_secs(3), async {
        while let Ok(Some(_)) = stream.chunk().await {}
    })
    .await;
    assert!(end.is_ok(), "the stream ends with its gateway");
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_searches_are_answered_and_a_huge_text_is_refused() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let alone = gateway(&[&worker], &[]).await;
    until(&alone, Duration::from_secs(5), |_| true).await;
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
    until(&alone, Duration::from_secs(5), |snapshot| {
        snapshot.verdict.word == Verdict::Converged
    })
    .await;
    for path in [
        "/",
        "/plain",
        "/api/info",
        "/api/snapshot",
        "/assets/none.js",
    ] {
        let response = alone
            .client
            .get(alone.admin_url(path))
            .send()
            .await
            .expect("answered");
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
    let page = alone
        .client
        .get(alone.admin_url("/"))
        .send()
        .await
        .expect("answered");
    let html = page.text().await.expect("text");
    assert!(
        html.contains("<!doctype html>") || html.contains("<!DOCTYPE html>"),
        "{html}"
    );
    // The namespace of SVG is not requested.
    let html = html.replace("http://www.w3.org/2000/svg", "");
    assert!(
        !html.contains("http://") && !html.contains("https://"),
        "{html}"
    );
    assert_eq!(html.contains("make dashboard"), !dashboard::is_built());
    let plain = alone
        .client
        .get(alone.admin_url("/plain"))
        .send()
        .await
        .expect("answered")
        .text()
        .await
        .expect("text");
    assert!(
        plain.contains("this gateway is alone") && !plain.contains("<script"),
        "{plain}"
    );
    let info = alone
        .client
        .get(alone.admin_url("/api/info"))
        .send()
        .await
        .expect("answered");
    let info: Value = serde_json::from_slice(&info.bytes().await.expect("a body")).expect("JSON");
    assert_eq!(info["mode"], "live");
    assert!(alone.running.stop(std::time::Duration::ZERO).await);
}

/// Returns the CPU time of the process in seconds.
async fn cpu_seconds(process: &Process) -> f64 {
    let response = client()
        .get(format!("http://{}/metrics", process.admin))
        .send()
        .await
        .expect("answered");
    let text = response.text().await.expect("text");
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix("process_cpu_seconds_total "));
    line.expect("the metric").parse().expect("a number")
}

/// Returns the share of a core that the process uses during `window` while `pages` read its snapshots.
async fn share(process: &Process, pages: usize, window: Duration) -> f64 {
    let readers: Vec<JoinHandle<()>> = (0..pages)
        .map(|_| {
            let url = format!("http://{}/api/snapshots", process.admin);
            tokio::spawn(async move {
                let mut stream = client().get(url).send().await.expect("answered");
                while let Ok(Some(_)) = stream.chunk().await {}
            })
        })
        .collect();
    // The cost of connecting is not measured.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let before = cpu_seconds(process).await;
    tokio::time::sleep(window).await;
    let used = cpu_seconds(process).await - before;
    readers.iter().for_each(JoinHandle::abort);
    used / window.as_secs_f64()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_page_costs_less_than_a_hundredth_of_a_core_and_twenty_less_than_a_twentieth() {
    let secret = secret();
    let path = secret.path.to_str().expect("a path");
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let flags = ["--mesh-listen", "127.0.0.1:0", "--mesh-secret-file", path];
    let first = Process::start(&worker, &[&flags[..], &["--mesh-name", "gw-0"]].concat());
    let seed = first
        .banner
        .split(" udp ")
        .nth(1)
        .and_then(|rest| rest.split(' ').next())
        .expect("an address")
        .to_owned();
    let others: Vec<Process> = ["gw-1", "gw-2"]
        .into_iter()
        .map(|name| {
            Process::start(
                &worker,
                &[&flags[..], &["--mesh-name", name, "--mesh-seeds", &seed]].concat(),
            )
        })
        .collect();
    tokio::time::sleep(Duration::from_secs(4)).await;
    let window = Duration::from_secs(5);
    // Other processes affect the measurement, so there are three attempts.
    for nth in 1.. {
        let (none, one) = (
            share(&first, 0, window).await,
            share(&first, 1, window).await,
        );
        let twenty = share(&first, 20, window).await;
        let shares = format!(
            "of a core: {none:.4} without a page, {one:.4} with one, {twenty:.4} with twenty"
        );
        eprintln!("{shares}");
        if one - none < 0.01 && twenty - none < 0.05 {
            break;
        }
        assert!(nth < 3, "{shares}");
    }
    drop(others);
}
