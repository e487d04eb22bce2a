//! Memory, threads, connections, files and time: each has a bound, and each key a share.

use futures_util::future::join_all;
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};

use super::*;

const IN_FLIGHT: &str = "covey_gateway_requests_in_flight";
const MEMORY: &str = "covey_gateway_body_memory_bytes";
const SLOW_CLIENTS: &str = "covey_gateway_errors_total{reason=\"slow_client\"}";

#[tokio::test(flavor = "multi_thread")]
async fn no_body_takes_much_more_memory_than_its_size() {
    let (prefill, decode, dir) = (
        idle_worker().await,
        idle_worker().await,
        model_dir("chatml"),
    );
    let tokenizer = format!("--tokenizer={}", dir.path().display());
    let extra = [
        &*tokenizer,
        "tokens.block_tokens = 16",
        "limits.body_memory = '64MiB'",
        "w0.role = 'prefill'",
        "w1.role = 'decode'",
    ];
    // Otherwise the allocator keeps freed memory for a second, and the peak depends on the speed of the machine.
    let env = [("MIMALLOC_PURGE_DELAY", "0")];
    let gateway = Tenants::with_env(&[&prefill, &decode], ["", ""], &extra, &env).await;
    assert_eq!(status_of(gateway.chat(A, "first")).await, 200);
    let idle_kib = gateway.process.memory_kib("VmRSS");
    for (path, body) in expensive_bodies(4 << 20) {
        // The response repeats the request, as that of the responses API does.
        decode.set_script(|request| {
            vec![reply(
                "200 OK",
                "application/json",
                &String::from_utf8_lossy(&request.body),
            )]
        });
        assert_eq!(status_of(gateway.post(A, path, body)).await, 200, "{path}");
    }
    let peak_kib = gateway.process.memory_kib("VmHWM");
    assert!(
        peak_kib < idle_kib + 56 * 1_024,
        "{idle_kib} KiB, then {peak_kib} KiB"
    );
    gateway.until_metric(MEMORY, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_counts_until_its_prompt_is_tokenized_also_if_its_client_has_left() {
    let (worker, dir) = (idle_worker().await, model_dir("chatml"));
    let tokenizer = format!("--tokenizer={}", dir.path().display());
    let gateway = Tenants::with_keys(
        &[&worker],
        [", max_requests = 1", ""],
        &[&tokenizer, "tokens.block_tokens = 16"],
    )
    .await;
    let body = chat_body(&"a.".repeat(250_000), false).to_string();
    let accepted = "covey_gateway_tenant_requests_total{tenant=\"a\"}";
    for _ in 0..15 {
        let _stream = send_raw(
            &gateway.process.listen,
            A,
            CHAT,
            body.as_bytes(),
            body.len(),
        )
        .await;
        // Closing earlier could end the request before its prompt is read. The assertion holds for any time.
        pace(std::time::Duration::from_millis(20)).await;
        // Each body takes its size, and no other one can be there at the same time.
        assert!(gateway.process.metric(MEMORY).await < 2.0 * body.len() as f64);
    }
    assert!(gateway.process.metric(accepted).await >= 1.0);
    assert_eq!(status_of(gateway.chat(B, &"b ".repeat(9_000))).await, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_body_above_the_limit_gets_413_also_without_a_length() {
    let worker = idle_worker().await;
    for memory in ["'1GiB'", "'64KiB'"] {
        let memory = format!("limits.body_memory = {memory}");
        let process = Process::start(&worker, &["limits.body_size = '1MiB'", &memory]).await;
        let pieces = |count| {
            futures_util::stream::iter(
                (0..count).map(|_| Ok::<_, std::io::Error>(vec![b'x'; 1_024])),
            )
        };
        let url = process.url("/v1/audio/transcriptions");
        let post = |body: reqwest::Body| status_of(client().post(&url).body(body));
        assert_eq!(post(vec![b'x'; 1 << 20].into()).await, 200);
        assert_eq!(post(reqwest::Body::wrap_stream(pieces(1_024))).await, 200);
        assert_eq!(post(vec![b'x'; 9 << 20].into()).await, 413);
        assert_eq!(post(reqwest::Body::wrap_stream(pieces(1_025))).await, 413);
    }
}

/// Hazard: the gateway closes the connection without saying so, and the next request on it fails.
#[tokio::test(flavor = "multi_thread")]
async fn a_connection_stays_usable_after_a_rejection_whose_body_was_not_read() {
    let worker = idle_worker().await;
    let gateway = Tenants::start(
        &[&worker],
        &["limits.body_memory = '64KiB'", "limits.body_size = '1MiB'"],
    )
    .await;
    let stream = TcpStream::connect(&gateway.process.listen)
        .await
        .expect("a connection");
    let handshake = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await;
    let (mut sender, connection) = handshake.expect("HTTP/1.1");
    tokio::spawn(connection);
    for (key, path, bytes, expected) in [
        ("wrong", CHAT, 500_000, 401),
        (A, "/unlisted", 500_000, 404),
        (A, CHAT, 500_000, 429),
        (A, CHAT, 2_000_000, 413),
        (A, CHAT, 1, 200),
    ] {
        let request = axum::http::Request::post(path).header("x-api-key", key);
        let request = request.body(Full::new(bytes::Bytes::from(" ".repeat(bytes) + "{}")));
        sender.ready().await.expect("it is open");
        let response = sender
            .send_request(request.expect("a request"))
            .await
            .expect("answered");
        assert_eq!(response.status(), expected);
        response.into_body().collect().await.expect("a body");
    }
}

/// Hazard: the response of a failed attempt counts as unread while the next attempt takes its time.
#[tokio::test(flavor = "multi_thread")]
async fn the_send_timeout_does_not_limit_a_retry() {
    let attempts = Arc::new(AtomicUsize::new(0));
    let script = move |_: &Recorded| match attempts.fetch_add(1, Ordering::SeqCst) {
        0 => vec![reply("503 Unavailable", "text/plain", "busy")],
        _ => vec![
            Step::Pause(std::time::Duration::from_secs(1)),
            chat_json("hi"),
        ],
    };
    let workers = [
        FakeWorker::start(script.clone()).await,
        FakeWorker::start(script).await,
    ];
    let gateway = Tenants::start(
        &[&workers[0], &workers[1]],
        &["limits.send_timeout = '300ms'"],
    )
    .await;
    assert_eq!(status_of(gateway.chat(B, "hi")).await, 200);
}

/// Hazard: requests that do not wait in the queue take all slots of an idle engine.
#[tokio::test(flavor = "multi_thread")]
async fn slow_uploads_and_requests_for_information_take_no_slots() {
    let script = |request: &Recorded| {
        if request.head.contains(CHAT) {
            vec![chat_json("hi")]
        } else {
            vec![Step::Await]
        }
    };
    let worker = FakeWorker::start(script).await;
    let gateway = Tenants::start(
        &[&worker],
        &[
            "limits.body_memory = '64KiB'",
            "limits.queue_timeout = '1s'",
            TWO_SLOTS,
        ],
    )
    .await;
    let _held: Vec<_> = (0..SLOTS)
        .map(|_| tokio::spawn(gateway.post(A, "/tokenize", "{}").send()))
        .collect();
    until("they are at the engine", || posts(&worker).len() == SLOTS).await;
    assert_eq!(status_of(gateway.chat(B, "hi")).await, 200);
    assert_eq!(
        status_of(gateway.post(A, "/v1/audio/transcriptions", vec![b'x'; 60_000])).await,
        429
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn unfinished_uploads_of_one_key_leave_requests_and_memory_for_others() {
    let worker = idle_worker().await;
    let gateway = Tenants::start(
        &[&worker],
        &["limits.requests = 16", "limits.body_memory = '4MiB'"],
    )
    .await;
    let start = [br#"{"prompt":""#.as_slice(), &[b'x'; 200_000]].concat();
    let upload = |_| send_raw(&gateway.process.listen, A, CHAT, &start, 250_000);
    let _streams = join_all((0..40).map(upload)).await;
    gateway
        .until_metric("covey_gateway_tenant_requests_total{tenant=\"a\"}", 40)
        .await;
    gateway.until_metric(IN_FLIGHT, 8).await;
    assert!(gateway.process.metric(MEMORY).await <= f64::from(2 << 20));
    let response = response_of(gateway.chat(B, &"b".repeat(500_000))).await;
    assert_eq!(response.status(), 200);
    assert_eq!(
        response.headers()["x-covey-outcome"],
        "none",
        "its prompt was read"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_responses_are_no_load_when_their_engine_has_finished() {
    for is_stream in [false, true] {
        let script =
            move |request: &Recorded| match json_of(request)["messages"][0]["content"].as_str() {
                Some("large") => large_response(is_stream),
                _ => vec![chat_json("hi")],
            };
        let worker = FakeWorker::start(script).await;
        let gateway = Tenants::start(&[&worker], &[TWO_SLOTS, "limits.send_timeout = '1h'"]).await;
        let body = chat_body("large", is_stream).to_string();
        let send = |_| {
            send_raw(
                &gateway.process.listen,
                A,
                CHAT,
                body.as_bytes(),
                body.len(),
            )
        };
        let _streams = join_all((0..SLOTS + 2).map(send)).await;
        until("all have reached the engine", || {
            posts(&worker).len() == SLOTS + 2
        })
        .await;
        assert_eq!(status_of(gateway.chat(B, "small")).await, 200);
        gateway.until_metric(IN_FLIGHT, SLOTS + 2).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_was_read_ahead_arrives_whole() {
    let worker = FakeWorker::start(|_| large_response(true)).await;
    let gateway = Tenants::start(&[&worker], &[]).await;
    let (sender, _) = with_small_windows(&gateway).await;
    let response = sender
        .clone()
        .send_request(http2_chat("large"))
        .await
        .expect("a head");
    gateway.process.until_above(MEMORY, 5e6).await;
    let body = response
        .into_body()
        .collect()
        .await
        .expect("a body")
        .to_bytes();
    assert!(matches!(&large_response(true)[1], Step::Send(sent) if *sent == body));
    gateway.until_metric(MEMORY, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_does_not_read_is_cut_off_by_time_or_by_memory() {
    let worker =
        FakeWorker::start(
            |request| match json_of(request)["messages"][0]["content"].as_str() {
                Some("large") => vec![sse_head(), Step::Forever(vec![b':'; 100_000])],
                _ => vec![chat_json("hi")],
            },
        )
        .await;
    for timeout in ["'300ms'", "'1h'"] {
        let timeout = format!("limits.send_timeout = {timeout}");
        let gateway = Tenants::start(&[&worker], &[&timeout, "limits.body_memory = '16MiB'"]).await;
        let (hangups, body) = (worker.hangups(), chat_body("large", true).to_string());
        let _stream = send_raw(
            &gateway.process.listen,
            A,
            CHAT,
            body.as_bytes(),
            body.len(),
        )
        .await;
        let (mut sender, connection) = with_small_windows(&gateway).await;
        let _response = sender
            .send_request(http2_chat("large"))
            .await
            .expect("a head");
        until("the engine has stopped both", || {
            worker.hangups() == hangups + 2
        })
        .await;
        gateway.until_metric(MEMORY, 0).await;
        assert!(
            gateway.process.metric(SLOW_CLIENTS).await >= 1.0,
            "{timeout}"
        );
        // A load balancer sends the requests of all keys on one connection.
        let next = sender
            .send_request(http2_chat("small"))
            .await
            .expect("a head");
        assert!(next.status() == 200 && !connection.is_finished());
    }
}

type Sender = http2::SendRequest<Full<bytes::Bytes>>;

async fn with_small_windows(
    gateway: &Tenants,
) -> (Sender, tokio::task::JoinHandle<hyper::Result<()>>) {
    let stream = TcpStream::connect(&gateway.process.listen)
        .await
        .expect("a connection");
    stream.set_nodelay(true).expect("an option");
    let mut builder = http2::Builder::new(TokioExecutor::new());
    builder.initial_stream_window_size(65_535);
    let (sender, connection) = builder
        .handshake(TokioIo::new(stream))
        .await
        .expect("HTTP/2");
    (sender, tokio::spawn(connection))
}

fn http2_chat(content: &str) -> axum::http::Request<Full<bytes::Bytes>> {
    let request = axum::http::Request::post(format!("http://g{CHAT}")).header("x-api-key", A);
    request
        .body(chat_body(content, true).to_string().into())
        .expect("a request")
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_without_a_key_or_beyond_its_share_make_room_for_others() {
    let worker = idle_worker().await;
    let gateway = Tenants::start(&[&worker], &["limits.connections = 20"]).await;
    let address = &gateway.process.listen;
    let _silent = join_all((0..30).map(|_| TcpStream::connect(address))).await;
    let _wrong_key = join_all((0..30).map(|_| send_raw(address, "wrong", CHAT, b"", 0))).await;
    let _uploads = join_all((0..30).map(|_| send_raw(address, A, CHAT, b"{", 9))).await;
    let served = join_all((0..4).map(|_| status_of(gateway.chat(B, "hi"))));
    let served = tokio::time::timeout(std::time::Duration::from_secs(30), served).await;
    assert_eq!(served.expect("before the uploads time out"), [200; 4]);
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_connections_at_both_ports_cannot_use_up_the_files() {
    let (worker, (_dir, keys)) = (idle_worker().await, keys(["", ""]));
    let process = Process::after("ulimit -n 256", &worker, &[&keys]).await;
    let addresses = [&process.admin, &process.listen].into_iter();
    let _silent =
        join_all(addresses.flat_map(|address| (0..260).map(move |_| TcpStream::connect(address))))
            .await;
    let chat = client().post(process.url(CHAT)).bearer_auth(B);
    assert_eq!(
        status_of(chat.body(chat_body("hi", false).to_string())).await,
        200
    );
    assert!(process.page("/readyz").await.starts_with("ready"));
    let log = process.stop().await;
    assert!(
        log.contains("can open only 256 files") && !log.contains("cannot accept"),
        "{log}"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(target_os = "linux")]
async fn the_soft_limit_of_open_files_is_raised() {
    let worker = idle_worker().await;
    let process = Process::after("ulimit -Sn 100", &worker, &[]).await;
    let limits = std::fs::read_to_string(process.child.proc_directory().join("limits")).unwrap();
    let line = limits
        .lines()
        .find_map(|line| line.strip_prefix("Max open files"));
    let values: Vec<_> = line.expect("a line").split_whitespace().collect();
    assert_eq!(values[0], values[1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_model_work_waits_for_full_engines_and_only_until_its_timeout() {
    let script = |request: &Recorded| match request.head.contains(CHAT) {
        true => vec![Step::Await, chat_json("hi")],
        false => vec![reply("200 OK", "application/json", r#"{"id":"resp_1"}"#)],
    };
    let worker = FakeWorker::start(script).await;
    let gateway = Tenants::start(&[&worker], &[TWO_SLOTS, "limits.queue_timeout = '300ms'"]).await;
    assert_eq!(
        status_of(gateway.post(B, "/v1/responses", r#"{"input":"a"}"#)).await,
        200
    );
    let _running: Vec<_> = (0..SLOTS)
        .map(|_| tokio::spawn(gateway.chat(A, "hi").send()))
        .collect();
    until("the engine is full", || posts(&worker).len() == 1 + SLOTS).await;
    let response = response_of(gateway.chat(B, "hi")).await;
    let (code, error) = error_of(response).await;
    assert_eq!((code, &error["code"]), (429, &json!("queue_timeout")));
    assert_eq!(
        status_of(gateway.post(B, "/v1/embeddings", "{}")).await,
        429
    );
    for path in [
        "/tokenize",
        "/v1/responses/resp_1/cancel",
        "/v1/messages/count_tokens",
    ] {
        assert_eq!(status_of(gateway.post(B, path, "{}")).await, 200, "{path}");
    }
}

/// Compares the CPU time of two gateways, so the speed of the machine does not matter.
#[tokio::test(flavor = "multi_thread")]
#[cfg(target_os = "linux")]
async fn keys_cost_linear_time_for_a_reload_and_constant_time_for_a_request() {
    let (worker, dir) = (
        idle_worker().await,
        tempfile::tempdir().expect("a directory"),
    );
    let secret = |nth: usize| format!("key-number-{nth:016}");
    let costs = async |count: usize| {
        let key = |nth| {
            let file = dir.path().join(format!("k{nth}"));
            std::fs::write(&file, secret(nth)).expect("written");
            format!("{{ name = 'k{nth}', file = {file:?} }}")
        };
        let keys: Vec<_> = (0..count).map(key).collect();
        let process = Process::start(&worker, &[&format!("keys = [{}]", keys.join(","))]).await;
        let cpu_seconds = || process.metric("process_cpu_seconds_total");
        let (client, first, second) = (client(), cpu_seconds().await, cpu_seconds().await);
        assert_eq!(
            status_of(client.post(process.admin_url("/reload"))).await,
            200
        );
        let reloaded = cpu_seconds().await;
        for _ in 0..1_000 {
            let request = client.get(process.url("/v1/models"));
            assert_eq!(status_of(request.bearer_auth(secret(count - 1))).await, 200);
        }
        // The page of metrics also grows with the keys.
        (
            reloaded - second,
            cpu_seconds().await - reloaded - (second - first),
        )
    };
    let (few, many) = (costs(500).await, costs(10_000).await);
    assert!(
        many.0 < 3.0 * 20.0 * few.0 && many.1 < 3.0 * few.1,
        "{few:?} {many:?}"
    );
}
