//! WebSocket sessions. The gateway does not read messages, so most tests send plain bytes.

use std::time::Duration;

use covey_gateway::http::Fault;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::kit::*;

/// The example of RFC 6455, and the worker's first bytes in the same packet.
const KEY: &str = "dGhlIHNhbXBsZSBub25jZQ==";
const ACCEPTED: &str = "HTTP/1.1 101 Switching Protocols\r\nupgrade: websocket\r\n\
    connection: Upgrade\r\nsec-websocket-accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\nhello";

fn echo() -> Vec<Step> {
    vec![Step::Send(ACCEPTED.into()), Step::Echo]
}

/// Sends a handshake with further header lines. Returns the connection and the response's head.
async fn open(gateway: &TestGateway, path: &str, headers: &str) -> (TcpStream, Recorded) {
    let stream = TcpStream::connect(gateway.running.listen()).await;
    let mut stream = stream.expect("a connection");
    let request = format!(
        "GET {path} HTTP/1.1\r\nhost: gateway\r\nconnection: keep-alive, Upgrade\r\n\
         upgrade: WebSocket\r\nsec-websocket-version: 13\r\nsec-websocket-key: {KEY}\r\n{headers}\r\n"
    );
    stream.write_all(request.as_bytes()).await.expect("sent");
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(stream.read_u8().await.expect("a head").into());
    }
    let body = Vec::new();
    (stream, Recorded { head, body })
}

fn status(response: &Recorded) -> &str {
    response.head.split(' ').nth(1).expect("a status")
}

/// Opens a session with an [`echo`] worker.
async fn session(gateway: &TestGateway, path: &str, headers: &str) -> (TcpStream, Recorded) {
    let (mut stream, response) = open(gateway, path, headers).await;
    assert_accepted(&mut stream, &response).await;
    (stream, response)
}

async fn assert_accepted(stream: &mut TcpStream, response: &Recorded) {
    assert_eq!(status(response), "101", "{}", response.head);
    let mut greeting = [0; 5];
    stream.read_exact(&mut greeting).await.expect("a greeting");
    assert_eq!(&greeting, b"hello");
}

async fn assert_echoes(stream: &mut TcpStream, len: usize) {
    let sent: Vec<u8> = (0..len).map(|at| (at % 251) as u8).collect();
    let mut received = vec![0; len];
    let (mut from, mut to) = stream.split();
    tokio::try_join!(to.write_all(&sent), from.read_exact(&mut received)).expect("an echo");
    assert!(received == sent);
}

async fn assert_closed(mut stream: TcpStream) {
    let read = timeout(TIMEOUT, stream.read_u8()).await;
    assert!(read.expect("closed in time").is_err());
}

#[tokio::test]
async fn a_session_passes_bytes_both_ways_and_is_in_flight_until_it_closes() {
    let worker = FakeWorker::start(|_| echo()).await;
    let gateway = gateway(&[&worker], &["limits.requests = 1"]).await;
    let counters = gateway.running.gateway().counters();
    for (nth, path) in ["/v1/realtime?x=1", "/v1/responses"].iter().enumerate() {
        let (mut stream, response) = session(&gateway, path, "").await;
        assert_eq!(response.header("connection"), Some("upgrade"));
        assert_eq!(response.header("upgrade"), Some("websocket"));
        assert!(response.header("sec-websocket-accept").is_some());
        let sent = &worker.requests()[nth];
        assert!(sent.head.starts_with(&format!("GET {path} HTTP/1.1")));
        assert_eq!(sent.header("connection"), Some("upgrade"));
        assert_eq!(sent.header("upgrade"), Some("websocket"));
        assert_eq!(sent.header("sec-websocket-key"), Some(KEY));
        assert_echoes(&mut stream, 1 << 20).await;
        let load = gateway.workers()[0].local_load();
        assert_eq!((load.requests, load.queued_tokens), (0, 0));
        assert_eq!(gateway.chat(&chat_body("x", false)).await.status(), 429);
        drop(stream);
        until("the worker sees the end", || worker.hangups() == nth + 1).await;
        until("the session has ended", || counters.in_flight() == 0).await;
    }
    assert_eq!(counters.client_aborts.get(), 0);
    assert_eq!(gateway.faults(Fault::Broken), 0);
}

#[tokio::test]
async fn the_query_selects_the_pool() {
    let (a, b) = (
        FakeWorker::start(|_| echo()).await,
        FakeWorker::start(|_| echo()).await,
    );
    let settings = [
        NO_MODELS,
        "w0.models = ['a']",
        "w1.models = ['org/b']",
        "aliases = { voice = 'org/b' }",
    ];
    let gateway = gateway(&[&a, &b], &settings).await;
    gateway.ready().await;
    for (query, worker) in [
        ("", "w0"),
        ("?model=a", "w0"),
        ("?model=org%2Fb", "w1"),
        ("?model=voice", "w1"),
    ] {
        let (_, response) = session(&gateway, &format!("/v1/realtime{query}"), "").await;
        assert_eq!(response.header("x-covey-worker"), Some(worker), "{query}");
    }
    let aliased = &b.requests()[1].head;
    assert!(aliased.starts_with("GET /v1/realtime?model=org%2Fb "));
    for path in ["/v1/realtime?model=c", "/sleep"] {
        assert_eq!(status(&open(&gateway, path, "").await.1), "404", "{path}");
    }
}

#[tokio::test]
async fn a_session_needs_a_key_and_counts_against_its_limit() {
    let dir = tempfile::tempdir().expect("a directory");
    let [team, own] = ["team", "own"].map(|name| {
        let path = dir.path().join(name);
        std::fs::write(&path, format!("{name}-0123456789-0123456789")).expect("written");
        path
    });
    let keys = format!("keys = [{{ name = 'team', file = {team:?}, max_requests = 1 }}]");
    let worker = FakeWorker::start(|_| echo()).await;
    let own = format!("engines.api_key_file = {own:?}");
    let gateway = gateway(&[&worker], &[&keys, &own]).await;
    assert_eq!(status(&open(&gateway, "/v1/realtime", "").await.1), "401");
    let key = "authorization: Bearer team-0123456789-0123456789\r\n";
    let _open = session(&gateway, "/v1/realtime", key).await;
    assert_eq!(status(&open(&gateway, "/v1/realtime", key).await.1), "429");
    let sent = worker.requests();
    let keys: Vec<_> = sent.iter().map(|one| one.header("authorization")).collect();
    assert_eq!(keys, [Some("Bearer own-0123456789-0123456789")]);
}

#[tokio::test]
async fn a_refusal_is_passed_on_and_opens_no_tunnel() {
    let worker = FakeWorker::start(|_| vec![reply("403 Forbidden", "text/plain", "no")]).await;
    let gateway = gateway(&[&worker], &[]).await;
    let (mut stream, response) = open(&gateway, "/v1/realtime", "").await;
    assert_eq!(status(&response), "403");
    let next = b"POST /sleep HTTP/1.1\r\nhost: gateway\r\nconnection: close\r\n\r\n";
    stream.write_all(next).await.expect("sent");
    let mut rest = String::new();
    stream.read_to_string(&mut rest).await.expect("text");
    assert!(rest.starts_with("noHTTP/1.1 404"), "{rest}");
    assert_eq!(worker.requests().len(), 1);
}

#[tokio::test]
async fn other_upgrades_are_ignored() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let gateway = gateway(&[&worker], &[]).await;
    let request = gateway.client.get(gateway.url("/version"));
    let request = request.header("connection", "upgrade");
    let response = request.header("upgrade", "h2c").send().await;
    assert_eq!(response.expect("answered").status(), 200);
    assert_eq!(worker.requests()[0].header("upgrade"), None);
}

#[tokio::test]
async fn the_end_of_the_worker_closes_the_session() {
    let worker = FakeWorker::start(|_| vec![Step::Send(ACCEPTED.into())]).await;
    let gateway = gateway(&[&worker], &[]).await;
    assert_closed(session(&gateway, "/v1/realtime", "").await.0).await;
    let counters = gateway.running.gateway().counters();
    until("the session has ended", || counters.in_flight() == 0).await;
}

#[tokio::test]
async fn an_idle_session_neither_times_out_nor_makes_its_engine_stalled() {
    let engines = FakeWorker::fleet(&["a"]).await;
    engines[0].state().is_generating = false;
    engines[0].state().response = Some(echo());
    let gateway = gateway_for(&engines, &["limits.first_token_timeout = '1s'"]).await;
    let (mut stream, response) = retry_if_late("the handshake", async || {
        let (stream, response) = open(&gateway, "/v1/responses", "").await;
        (status(&response) != "504").then_some((stream, response))
    })
    .await;
    assert_accepted(&mut stream, &response).await;

    // vLLM reports a transcription that waits for audio as a request.
    engines[0].state().running = 1;
    // A stall takes 13 probes, and the timeout 10.
    until_probed(&engines[0], "/metrics", 20).await;
    until_metric(&gateway, "covey_worker_up", &[], 1.0).await;
    assert_echoes(&mut stream, 10).await;
}

#[tokio::test]
async fn a_shutdown_waits_for_sessions_until_the_drain_timeout() {
    let worker = FakeWorker::start(|_| echo()).await;
    let patient = gateway(&[&worker], &[]).await;
    let (mut stream, _) = session(&patient, "/v1/realtime", "").await;
    let idle = TcpStream::connect(patient.running.listen()).await;
    let stopped = tokio::spawn(patient.running.stop(Duration::ZERO));
    assert_closed(idle.expect("a connection")).await;
    assert_echoes(&mut stream, 10).await;
    assert!(!stopped.is_finished());
    drop(stream);
    assert!(stopped.await.expect("no panic"), "drained");

    let hasty = gateway(&[&worker], &["limits.drain_timeout = '50ms'"]).await;
    let (stream, _) = session(&hasty, "/v1/realtime", "").await;
    assert!(!hasty.running.stop(Duration::ZERO).await);
    assert_closed(stream).await;
}

#[tokio::test]
async fn idle_sessions_are_spread_and_make_no_request_wait() {
    // The queue in the report tells the gateway that an engine is full with a few requests.
    let script = |request: &Recorded| match request.head.split(' ').nth(1) {
        Some("/v1/realtime") => echo(),
        Some("/v1/chat/completions") => vec![chat_json("hi")],
        Some("/metrics" | "/health") => {
            let report = "process_start_time_seconds 1\nvllm:num_requests_running 2\nvllm:num_requests_waiting 99\n";
            vec![reply("200 OK", "text/plain", report)]
        }
        _ => vec![reply("404 Not Found", "text/plain", "")],
    };
    let workers = [
        FakeWorker::for_all_paths(script).await,
        FakeWorker::for_all_paths(script).await,
    ];
    let gateway = gateway(
        &[&workers[0], &workers[1]],
        &["limits.queue_timeout = '10s'"],
    )
    .await;
    let mut sessions = Vec::new();
    for _ in 0..64 {
        sessions.push(session(&gateway, "/v1/realtime", "").await);
    }
    assert_eq!(gateway.chat(&chat_body("x", false)).await.status(), 200);
    let in_flight = |worker: &std::sync::Arc<_>| gateway.router().link().in_flight(worker);
    until("a drain would report the sessions", || {
        gateway.workers().iter().map(in_flight).sum::<u32>() == 64
    })
    .await;
    for worker in ["w0", "w1"] {
        assert!(
            sessions
                .iter()
                .any(|(_, head)| head.header("x-covey-worker") == Some(worker))
        );
    }
}

#[tokio::test]
async fn a_reload_closes_exactly_the_sessions_that_it_would_refuse() {
    let worker = FakeWorker::start(|_| echo()).await;
    let gateway = gateway(&[&worker], &[]).await;
    let path = |name: &str| gateway.dir.path().join(name);
    let settings = std::fs::read_to_string(path("covey.toml")).expect("a file");
    let reload = async |keys: &[(&str, &str, bool)]| {
        let mut text = settings.clone();
        for (name, secret, isolate) in keys {
            std::fs::write(path(name), secret.repeat(16)).expect("written");
            text += &format!("[[keys]]\nname = '{name}'\nfile = '{name}'\nisolate = {isolate}\n");
        }
        std::fs::write(path("covey.toml"), text).expect("written");
        let response = gateway.admin_post("/reload").send().await;
        assert_eq!(response.expect("answered").status(), 200);
    };
    let with = async |secret: &str| {
        let header = format!("x-api-key: {}\r\n", secret.repeat(16));
        session(&gateway, "/v1/realtime", &header).await.0
    };
    let before_keys = with("x").await;
    reload(&["a", "b", "c", "d"].map(|name| (name, name, false))).await;
    assert_closed(before_keys).await;
    let (mut kept, revoked) = (
        with("a").await,
        [with("b").await, with("c").await, with("d").await],
    );
    reload(&[("a", "a", false), ("b", "new", false), ("c", "c", true)]).await;
    for stream in revoked {
        assert_closed(stream).await;
    }
    until("the worker sees their ends", || worker.hangups() == 4).await;
    assert_echoes(&mut kept, 10).await;
}

#[tokio::test]
async fn a_session_that_the_gateway_ends_gets_a_close_frame_after_a_whole_frame() {
    // The worker is in the middle of a text frame, and has another one after it.
    let worker = FakeWorker::start(|_| {
        let start = [ACCEPTED.trim_end_matches("hello").as_bytes(), b"\x81\x02h"].concat();
        vec![
            Step::Send(start.into()),
            Step::Await,
            Step::Send(b"i\x81\x01x"[..].into()),
            Step::Echo,
        ]
    })
    .await;
    let gateway = gateway(&[&worker], &["limits.drain_timeout = '50ms'"]).await;
    let rest = async |mut stream: TcpStream| {
        let mut bytes = Vec::new();
        stream.read_to_end(&mut bytes).await.expect("no reset");
        bytes
    };
    let (mut revoked, _) = open(&gateway, "/v1/realtime", "").await;
    revoked.read_exact(&mut [0; 3]).await.expect("a start");
    let (key, file) = (secret(), gateway.dir.path().join("covey.toml"));
    let keys = format!("[[keys]]\nname = 'a'\nfile = {:?}\n", key.path);
    std::fs::write(&file, std::fs::read_to_string(&file).unwrap() + &keys).unwrap();
    assert_eq!(status_of(gateway.admin_post("/reload")).await, 200);
    worker.release(1);
    assert_eq!(rest(revoked).await, b"i\x88\x02\x03\xf0");

    let header = format!("x-api-key: {}\r\n", "s".repeat(48));
    let (mut stream, _) = open(&gateway, "/v1/realtime", &header).await;
    worker.release(1);
    stream.read_exact(&mut [0; 7]).await.expect("two frames");
    let (_, bytes) = tokio::join!(gateway.running.stop(Duration::ZERO), rest(stream));
    assert_eq!(bytes, b"\x88\x02\x03\xe9");
}

/// Starlette answers 403 to a handshake for a path without a WebSocket.
#[tokio::test]
async fn a_refused_handshake_is_no_rejection_of_the_gateways_key() {
    let (worker, key) = (
        FakeWorker::start(|_| vec![reply("403 Forbidden", "text/plain", "")]).await,
        secret(),
    );
    let gateway = gateway(
        &[&worker],
        &[&format!("engines.api_key_file = {:?}", key.path)],
    )
    .await;
    let (_, response) = open(&gateway, "/v1/realtime", "").await;
    assert_eq!(
        (status(&response), gateway.faults(Fault::WorkerUnauthorized)),
        ("403", 0)
    );
}
