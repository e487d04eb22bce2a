//! Workers that fail, stall or disappear, and gateways that exhaust a resource. The gateway is a real process, as in production.
//! Each test is named after a hazard that was found with real engines and clients.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::fake::{FakeWorker, Step, chat_json, delta, reply, sse_head, until};
use crate::gateway::{MODEL, chat_body, client};
use crate::process::Process;

/// Sends a request with a new prompt. Returns the status, or `None` if the connection broke.
async fn chat(client: &reqwest::Client, process: &Process, nth: usize) -> Option<u16> {
    let request = client.post(format!("http://{}/v1/chat/completions", process.listen));
    let body = chat_body(&format!("{nth} {}", "x".repeat(1_000)), false).to_string();
    let response = request.body(body).send().await.ok()?;
    let status = response.status().as_u16();
    response.bytes().await.ok().map(|_| status)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_that_an_engine_received_is_never_sent_again() {
    let crashes = |_: &_| vec![Step::Send(Vec::new())];
    let workers = [
        FakeWorker::start(crashes).await,
        FakeWorker::start(crashes).await,
    ];
    let process = Process::for_workers(&[&workers[0], &workers[1]], &[]);
    let client = client();
    for nth in 1..=4 {
        assert_eq!(chat(&client, &process, nth).await, Some(502));
        assert_eq!(
            workers
                .iter()
                .map(|worker| worker.requests().len())
                .sum::<usize>(),
            nth
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failing_worker_does_not_attract_traffic() {
    let slow = |_: &_| vec![Step::Pause(Duration::from_millis(20)), chat_json("hi")];
    let failing =
        FakeWorker::start(|_| vec![reply("500 Internal Server Error", "application/json", "{}")])
            .await;
    let good = [FakeWorker::start(slow).await, FakeWorker::start(slow).await];
    let process = Process::for_workers(&[&failing, &good[0], &good[1]], &[]);
    let client = client();
    let mut failed = 0;
    for round in 0..30 {
        let batch = (0..10).map(|nth| chat(&client, &process, round * 10 + nth));
        let statuses = futures_util::future::join_all(batch).await;
        failed += statuses
            .iter()
            .filter(|status| **status != Some(200))
            .count();
    }
    assert!(failed <= 15, "{failed} of 300 requests failed");
}

#[tokio::test(flavor = "multi_thread")]
async fn engines_without_a_health_route_are_used() {
    let engines = [
        FakeWorker::start(|_| vec![chat_json("a")]).await,
        FakeWorker::start(|_| vec![chat_json("b")]).await,
    ];
    engines
        .iter()
        .for_each(|engine| engine.has_no_health_route.store(true, Ordering::SeqCst));
    let process = Process::for_workers(
        &[&engines[0], &engines[1]],
        &["limits.health_interval = '50ms'"],
    );
    until("their health was checked", || {
        engines
            .iter()
            .all(|engine| engine.checks.load(Ordering::SeqCst) > 3)
    })
    .await;
    let client = client();
    for nth in 0..20 {
        assert_eq!(chat(&client, &process, nth).await, Some(200));
    }
    assert!(
        engines.iter().all(|engine| !engine.requests().is_empty()),
        "both get requests"
    );
}

/// Connections without a request are replaced instead: see [`crate::hostile`].
#[tokio::test(flavor = "multi_thread")]
async fn idle_connections_of_clients_are_bounded_and_others_wait() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let process = Process::for_workers(&[&worker], &["limits.connections = 2"]);
    let idle = [client(), client()];
    for client in &idle {
        assert_eq!(chat(client, &process, 0).await, Some(200));
    }
    let client = client();
    let mut waiting = std::pin::pin!(chat(&client, &process, 1));
    assert!(
        tokio::time::timeout(Duration::from_millis(300), &mut waiting)
            .await
            .is_err(),
        "there are two already"
    );
    drop(idle);
    assert_eq!(waiting.await, Some(200));
}

/// The only engine is too busy to answer health checks.
#[tokio::test(flavor = "multi_thread")]
async fn requests_are_sent_even_if_every_health_check_fails() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    worker.healthy.store(false, Ordering::SeqCst);
    let process = Process::for_workers(&[&worker], &["limits.health_interval = '50ms'"]);
    let client = client();
    // Two checks mark it as down. A request does not wait for the description of such a worker.
    until("it is down and described", || {
        let report: Value = serde_json::from_str(&process.page("/mesh")).expect("JSON");
        worker.checks.load(Ordering::SeqCst) > 3 && report["workers"][0]["models"][0] == MODEL
    })
    .await;
    assert_eq!(chat(&client, &process, 1).await, Some(200));
}

/// A stopped process (SIGSTOP) still accepts connections and keeps those it has.
#[tokio::test(flavor = "multi_thread")]
async fn requests_at_a_stopped_worker_end_after_half_a_minute() {
    let worker = FakeWorker::start(|_| {
        vec![
            sse_head(),
            Step::Send(delta("one").into_bytes()),
            Step::Await,
        ]
    })
    .await;
    let process = Process::for_workers(&[&worker], &["limits.health_interval = '1s'"]);
    let client = client();
    let request = client.post(format!("http://{}/v1/chat/completions", process.listen));
    let mut response = request
        .body(chat_body("hello", true).to_string())
        .send()
        .await
        .expect("answered");
    response.chunk().await.expect("a piece");
    worker.is_stopped.store(true, Ordering::SeqCst);
    let stopped = Instant::now();
    let waiting = chat(&client, &process, 1);
    let (broken, status) = tokio::join!(response.chunk(), waiting);
    assert!(
        broken.is_err(),
        "the client must see that the response is incomplete"
    );
    assert_eq!(status, Some(504));
    assert!(
        (28..45).contains(&stopped.elapsed().as_secs()),
        "{:?}",
        stopped.elapsed()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_worker_fails_no_request() {
    let alive = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let dead = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let process = Process::for_workers(
        &[&dead, &alive],
        &["policy = 'round-robin'", "limits.health_interval = '1h'"],
    );
    let client = client();
    let address = dead.address;
    drop(dead);
    // A request on a connection that the port has still accepted could not be sent again.
    until("its port is closed", || {
        std::net::TcpStream::connect(address).is_err()
    })
    .await;
    for nth in 0..20 {
        assert_eq!(chat(&client, &process, nth).await, Some(200));
    }
}

/// The gateway can open 60 files, and clients use all of them. This must not count as a failure of the worker.
#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_without_file_descriptors_does_not_mask_workers() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let process = Process::start(&worker, &["limits.health_interval = '50ms'"]);
    process.limit_files(60);
    let client = client();
    assert_eq!(chat(&client, &process, 0).await, Some(200));
    let address = process.listen.clone();
    let connections: Vec<_> = (0..80)
        .filter_map(|_| std::net::TcpStream::connect(&address).ok())
        .collect();
    let checks = worker.checks.load(Ordering::SeqCst);
    tokio::time::sleep(Duration::from_millis(500)).await;
    drop(connections);
    until("health is checked again", || {
        worker.checks.load(Ordering::SeqCst) > checks + 2
    })
    .await;
    assert_eq!(chat(&client, &process, 1).await, Some(200));
    process.signal("INT");
    let (code, log) = process.finish();
    assert!(code == Some(0) && !log.contains("worker is down"), "{log}");
}

/// Standard error is a pipe without a reader. Each request logs a warning.
#[tokio::test(flavor = "multi_thread")]
async fn a_log_without_a_reader_does_not_block_requests() {
    let worker = FakeWorker::start(|_| vec![Step::Send(Vec::new())]).await;
    let process = Process::for_workers(&[&worker], &["log.filter = 'debug'"]);
    let client = client();
    for nth in 0..1_500 {
        assert_eq!(
            chat(&client, &process, nth).await,
            Some(502),
            "request {nth}"
        );
    }
}

/// A load balancer keeps its connections busy, and still sends for some time after `/readyz` reports the shutdown.
#[tokio::test(flavor = "multi_thread")]
async fn shutdown_loses_no_request() {
    let worker =
        FakeWorker::start(|_| vec![Step::Pause(Duration::from_millis(5)), chat_json("hi")]).await;
    // A second signal ends the delay, so it does not depend on the speed of the machine.
    let process = Process::for_workers(&[&worker], &["limits.drain_delay = '1h'"]);
    let balancer = client();
    let (mut sent, mut late_batches) = (0, 0);
    while late_batches < 30 {
        let batch = (0..20).map(|nth| chat(&balancer, &process, sent + nth));
        let statuses = futures_util::future::join_all(batch).await;
        assert!(
            statuses.iter().all(|status| *status == Some(200)),
            "after {sent} requests: {statuses:?}"
        );
        if sent == 0 {
            process.signal("TERM");
        }
        sent += statuses.len();
        let ready = balancer.get(format!("http://{}/readyz", process.admin));
        late_batches += usize::from(ready.send().await.expect("answered").status() == 503);
        assert!(sent < 20_000, "it does not report the shutdown");
    }
    process.signal("TERM");
    let (code, log) = process.finish();
    assert_eq!(code, Some(0), "{log}");
}

/// Bodies that do not fit into the gateway's memory are sent while they arrive.
#[tokio::test(flavor = "multi_thread")]
async fn uploads_cannot_fill_the_memory_and_none_is_rejected() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let process = Process::for_workers(&[&worker], &["limits.body_memory = '64KiB'"]);
    let client = client();
    let body: Vec<u8> = (0..1_000_000_u32).flat_map(u32::to_le_bytes).collect();
    for is_chunked in [false, true] {
        let request = client.post(format!("http://{}/v1/audio/transcriptions", process.listen));
        let pieces = body
            .chunks(100_000)
            .map(|piece| Ok::<_, std::io::Error>(piece.to_vec()))
            .collect::<Vec<_>>();
        let request = match is_chunked {
            true => request.body(reqwest::Body::wrap_stream(futures_util::stream::iter(
                pieces,
            ))),
            false => request.body(body.clone()),
        };
        assert_eq!(request.send().await.expect("answered").status(), 200);
        assert!(
            worker.requests().pop().expect("sent").body == body,
            "chunked: {is_chunked}"
        );
    }
}
