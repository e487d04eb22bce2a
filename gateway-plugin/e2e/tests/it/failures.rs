//! Workers that fail, stall or disappear, and gateways that exhaust a resource. The gateway is a real process, as in
//! production. Each test is named after a hazard that was found with real engines and clients.

use std::time::Duration;

use tokio::time::timeout;

use crate::kit::*;

/// Sends a request with a new prompt. Returns the status, or `None` if the connection broke.
async fn chat(client: &reqwest::Client, process: &Process, nth: usize) -> Option<u16> {
    let request = client.post(process.url(CHAT));
    let body = chat_body(&format!("{nth} {}", "x".repeat(1_000)), false).to_string();
    let response = request.body(body).send().await.ok()?;
    let status = response.status().as_u16();
    response.bytes().await.ok().map(|_| status)
}

/// Connections without a request are replaced instead: see [`crate::hostile`].
#[tokio::test(flavor = "multi_thread")]
async fn idle_connections_of_clients_are_bounded_and_others_wait() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let process = Process::for_workers(&[&worker], &["limits.connections = 2"]).await;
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

/// A server that answers nothing else while it generates looks like a stopped one, but its connections are alive.
#[tokio::test(flavor = "multi_thread")]
async fn requests_outlast_a_worker_that_answers_no_probe() {
    let worker = FakeWorker::start(|request| {
        if String::from_utf8_lossy(&request.body).contains("hello") {
            vec![sse_head(), raw(&delta("one")), Step::Await, raw(DONE)]
        } else {
            vec![Step::Await, chat_json("hi")]
        }
    })
    .await;
    let process = Process::for_workers(&[&worker], &["limits.health_interval = '1s'"]).await;
    let stream = process.chat(&chat_body("hello", true)).await;
    let client = client();
    let mut whole = std::pin::pin!(chat(&client, &process, 1));

    let stop = async {
        until("the worker has both", || worker.requests().len() == 2).await;
        worker.state().is_stopped = true;
    };
    let (early, ()) = tokio::join!(timeout(Duration::from_secs(40), &mut whole), stop);
    assert!(early.is_err(), "{early:?}");

    worker.release(2);
    assert_eq!(whole.await, Some(200));
    assert!(stream.text().await.unwrap().ends_with(DONE));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_worker_fails_no_request() {
    let alive = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let dead = FakeWorker::start_at(free_address().unwrap(), |_| vec![chat_json("hi")]).await;
    let process = Process::for_workers(
        &[&dead, &alive],
        &["policy = 'round-robin'", "limits.health_interval = '1h'"],
    )
    .await;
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
#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_without_file_descriptors_does_not_mask_workers() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let process = Process::start(&worker, &["limits.health_interval = '50ms'"]).await;
    // The gateway must not know this limit. Only Linux can set it for another process.
    let (current, maximum) = (Some(60), Some(60));
    let limit = rustix::process::Rlimit { current, maximum };
    rustix::process::prlimit(
        Some(process.child.pid()),
        rustix::process::Resource::Nofile,
        limit,
    )
    .unwrap();
    let client = client();
    assert_eq!(chat(&client, &process, 0).await, Some(200));
    let address = process.listen.clone();
    let connections: Vec<_> = (0..80)
        .filter_map(|_| std::net::TcpStream::connect(&address).ok())
        .collect();
    let checks = worker.probes("/health");
    let_run(Duration::from_millis(500)).await;
    drop(connections);
    until("health is checked again", || {
        worker.probes("/health") > checks + 2
    })
    .await;
    assert_eq!(chat(&client, &process, 1).await, Some(200));
    let log = process.stop().await;
    assert!(!log.contains("worker is down"), "{log}");
}

/// Standard error is a pipe without a reader. Each request logs a warning.
#[tokio::test(flavor = "multi_thread")]
async fn a_log_without_a_reader_does_not_block_requests() {
    let worker = FakeWorker::start(|_| vec![Step::Send("".into())]).await;
    let dir = tempfile::tempdir().unwrap();
    let pipe = dir.path().join("pipe");
    let script = format!("mkfifo {pipe:?} && exec 2<> {pipe:?}");
    let process = Process::after(&script, &worker, &["log.filter = 'debug'"]).await;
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
    let process = Process::for_workers(&[&worker], &["limits.drain_delay = '1h'"]).await;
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
            process.signal(Signal::TERM);
        }
        sent += statuses.len();
        let ready = balancer.get(process.admin_url("/readyz"));
        late_batches += usize::from(ready.send().await.expect("answered").status() == 503);
        assert!(sent < 20_000, "it does not report the shutdown");
    }
    process.stop().await;
}

/// Bodies that do not fit into the gateway's memory are sent while they arrive.
#[tokio::test(flavor = "multi_thread")]
async fn uploads_cannot_fill_the_memory_and_none_is_rejected() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let process = Process::for_workers(&[&worker], &["limits.body_memory = '64KiB'"]).await;
    let client = client();
    let body: Vec<u8> = (0..1_000_000_u32).flat_map(u32::to_le_bytes).collect();
    for is_chunked in [false, true] {
        let request = client.post(process.url("/v1/audio/transcriptions"));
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
        assert_eq!(status_of(request).await, 200);
        assert!(
            worker.requests().pop().expect("sent").body == body,
            "chunked: {is_chunked}"
        );
    }
}
