//! Clients with HTTP/2. Workers are still reached with HTTP/1.1.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Method, Request, Response};
use bytes::Bytes;
use covey_gateway::http::Fault;
use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt as _};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::kit::*;

const URL: &str = "http://gateway.example/v1/chat/completions";

async fn over(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) -> SendRequest<Body> {
    let (sender, connection) = handshake(TokioExecutor::new(), TokioIo::new(stream))
        .await
        .expect("a handshake");
    tokio::spawn(connection);
    sender
}

async fn tcp(gateway: &TestGateway) -> TcpStream {
    let stream = TcpStream::connect(gateway.running.listen()).await;
    let stream = stream.expect("a connection");
    stream.set_nodelay(true).expect("an option");
    stream
}

async fn connect(gateway: &TestGateway) -> SendRequest<Body> {
    over(tcp(gateway).await).await
}

fn chat(is_stream: bool) -> Request<Body> {
    let body = chat_body("x", is_stream).to_string();
    Request::post(URL).body(body.into()).expect("a request")
}

fn empty(method: Method, path: &str) -> Request<Body> {
    let request = Request::builder().method(method);
    let request = request.uri(format!("http://gateway.example{path}"));
    request.body(Body::empty()).expect("a request")
}

async fn send(sender: &SendRequest<Body>, request: Request<Body>) -> Response<Incoming> {
    let response = sender.clone().send_request(request).await;
    response.expect("a response")
}

async fn text(response: Response<Incoming>) -> String {
    let body = response.into_body().collect().await.expect("a whole body");
    String::from_utf8_lossy(&body.to_bytes()).into_owned()
}

fn paused_stream() -> Vec<Step> {
    let [first, last] = [&delta("one"), DONE].map(|event| Step::Send(event.to_owned().into()));
    vec![sse_head(), first, Step::Await, last]
}

#[tokio::test]
async fn a_request_with_prior_knowledge_becomes_a_valid_http1_request() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let gateway = gateway(&[&worker], &[]).await;
    let request = Request::post(format!("{URL}?a=b"))
        .header("cookie", "a=1")
        .header("cookie", "b=2")
        .header("te", "trailers")
        .header("x-long", "x".repeat(40_000));
    let body = chat_body("x", false).to_string();
    let pieces = [body[..9].to_owned(), body[9..].to_owned()];
    let without_length = Body::from_stream(stream::iter(pieces.map(Ok::<_, String>)));
    let request = request.body(without_length).expect("a request");
    let response = send(&connect(&gateway).await, request).await;
    assert_eq!(response.status(), 200);
    assert_eq!(response.headers()["x-covey-worker"], "w0");
    assert!(text(response).await.contains("\"hi\""));
    let sent = &worker.requests()[0];
    let line = sent.head.lines().next();
    assert_eq!(line, Some("POST /v1/chat/completions?a=b HTTP/1.1"));
    assert_eq!(sent.header("host"), Some(&*worker.address.to_string()));
    assert_eq!(sent.header("cookie"), Some("a=1; b=2"));
    assert_eq!(sent.header("te"), None);
    assert_eq!(
        sent.header("content-length"),
        Some(&*body.len().to_string())
    );
    assert_eq!(sent.body, body.as_bytes());
}

#[tokio::test]
async fn tls_negotiates_http2() {
    let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).expect("a certificate");
    let dir = tempfile::tempdir().expect("a directory");
    let [cert, key] = ["cert", "key"].map(|name| dir.path().join(name));
    std::fs::write(&cert, made.cert.pem()).expect("written");
    std::fs::write(&key, made.signing_key.serialize_pem()).expect("written");
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let setting = format!("tls = {{ cert_file = {cert:?}, key_file = {key:?} }}");
    let gateway = gateway(&[&worker], &[&setting]).await;
    // Installs the provider of rustls.
    drop(client());
    let mut roots = rustls::RootCertStore::empty();
    roots.add(made.cert.der().clone()).expect("a root");
    let provider = rustls::crypto::CryptoProvider::get_default().expect("a provider");
    let mut config = rustls::ClientConfig::builder_with_provider(Arc::clone(provider))
        .with_safe_default_protocol_versions()
        .expect("supported versions")
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = vec![b"http/1.1".to_vec(), b"h2".to_vec()];
    let stream = tokio_rustls::TlsConnector::from(Arc::new(config))
        .connect("localhost".try_into().expect("a name"), tcp(&gateway).await)
        .await
        .expect("a handshake");
    assert_eq!(stream.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
    assert_eq!(send(&over(stream).await, chat(false)).await.status(), 200);
}

#[tokio::test]
async fn bodies_larger_than_all_windows_pass_in_both_directions() {
    let worker = FakeWorker::start(|request| {
        let body = String::from_utf8_lossy(&request.body);
        vec![reply("200 OK", "text/plain", &body)]
    })
    .await;
    let body = "0123456789".repeat(900_000);
    // With the small budget, the body is sent while it arrives.
    for memory in [
        "limits.body_memory = '64MiB'",
        "limits.body_memory = '1MiB'",
    ] {
        let gateway = gateway(&[&worker], &[memory]).await;
        let request = Request::post("http://gateway.example/v1/embeddings");
        let request = request.body(body.clone().into()).expect("a request");
        let response = send(&connect(&gateway).await, request).await;
        assert!(text(response).await == body, "{memory}");
    }
}

#[tokio::test]
async fn a_reset_cancels_its_request_and_no_other() {
    let worker = FakeWorker::start(|_| paused_stream()).await;
    let gateway = gateway(&[&worker], &[]).await;
    let sender = connect(&gateway).await;
    let kept = send(&sender, chat(true)).await;
    drop(send(&sender, chat(true)).await);
    until("a stream is cancelled", || worker.hangups() == 1).await;
    worker.set_script(|_| vec![Step::Await]);
    let before_head = sender.clone().send_request(chat(false));
    until("the worker has it", || worker.requests().len() == 3).await;
    drop(before_head);
    until("a request is cancelled", || worker.hangups() == 2).await;
    worker.release(1);
    assert_eq!(text(kept).await, delta("one") + DONE);
    let counters = gateway.running.gateway().counters();
    until("all have ended", || counters.in_flight() == 0).await;
    assert_eq!(counters.client_aborts.get(), 2);
}

#[tokio::test]
async fn a_reset_during_an_upload_is_not_a_fault_of_the_worker() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let gateway = gateway(&[&worker], &["limits.body_memory = '1MiB'"]).await;
    let (reset, is_reset) = oneshot::channel::<()>();
    let start = stream::iter([Ok(Bytes::from(vec![b' '; 2 << 20]))]);
    let error = stream::once(async { Err(format!("{:?}", is_reset.await)) });
    let request = Request::post(URL).body(Body::from_stream(start.chain(error)));
    let mut sender = connect(&gateway).await;
    let response = sender.send_request(request.expect("a request"));
    let worker = &gateway.workers()[0];
    until("it is being sent", || worker.local_load().requests == 1).await;
    drop(reset);
    assert!(response.await.is_err());
    let counters = gateway.running.gateway().counters();
    until("it has ended", || counters.in_flight() == 0).await;
    assert_eq!(gateway.faults(Fault::Broken), 0);
    assert_eq!(counters.client_aborts.get(), 1);
}

#[tokio::test]
async fn a_broken_worker_resets_the_stream_and_the_connection_stays() {
    let script = |_: &_| vec![sse_head_chunked(), chunk(&delta("one")), Step::Await];
    let worker = FakeWorker::start(script).await;
    let gateway = gateway(&[&worker], &[]).await;
    let sender = connect(&gateway).await;
    let mut body = send(&sender, chat(true)).await.into_body();
    body.frame().await.expect("an event").expect("no error");
    worker.release(1);
    assert!(body.collect().await.is_err(), "the end must not look whole");
    worker.set_script(|_| vec![Step::Send("HTTP/1.1 101 Switching\r\n\r\n".into())]);
    assert_eq!(send(&sender, chat(false)).await.status(), 502);
    let response = send(&sender, empty(Method::HEAD, "/healthz")).await;
    assert_eq!(response.status(), 200);
    assert_eq!(text(response).await, "");
}

#[tokio::test]
async fn limits_apply_to_each_stream() {
    let worker = FakeWorker::start(|_| paused_stream()).await;
    let gateway = gateway(&[&worker], &["limits.requests = 3"]).await;
    let sender = connect(&gateway).await;
    let responses = join_all((0..5).map(|_| send(&sender, chat(true)))).await;
    let mut statuses: Vec<_> = responses.iter().map(Response::status).collect();
    statuses.sort();
    assert_eq!(statuses, [200, 200, 200, 429, 429]);
    let mut large = empty(Method::GET, "/healthz");
    let value = "x".repeat(70_000).try_into().expect("a value");
    large.headers_mut().insert("x-long", value);
    assert_eq!(send(&sender, large).await.status(), 431);
    let tunnel = Request::connect("worker.example:80").body(Body::empty());
    assert_eq!(send(&sender, tunnel.expect("valid")).await.status(), 404);
}

#[tokio::test]
async fn a_shutdown_sends_goaway_and_completes_open_streams() {
    let worker = FakeWorker::start(|_| paused_stream()).await;
    let gateway = gateway(&[&worker], &[]).await;
    let (busy, idle) = (connect(&gateway).await, connect(&gateway).await);
    let response = send(&busy, chat(true)).await;
    send(&idle, empty(Method::GET, "/healthz")).await;
    let stopped = tokio::spawn(gateway.running.stop(Duration::ZERO));
    until("the idle connection is closed", || idle.is_closed()).await;
    assert!(!stopped.is_finished());
    worker.release(1);
    assert_eq!(text(response).await, delta("one") + DONE);
    let stopped = timeout(TIMEOUT, stopped).await;
    assert!(stopped.expect("in time").expect("no panic"), "drained");
}

#[tokio::test]
async fn during_the_drain_delay_a_response_is_followed_by_goaway() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let gateway = gateway(&[&worker], &[]).await;
    let sender = connect(&gateway).await;
    let mut stopped = Box::pin(gateway.running.stop(Duration::from_secs(3_600)));
    // The first poll starts the drain.
    assert!(timeout(Duration::ZERO, &mut stopped).await.is_err());
    let response = send(&sender, chat(false)).await;
    assert!(text(response).await.contains("\"hi\""));
    until("the connection is closed", || sender.is_closed()).await;
}

/// Opens a connection on which the gateway can send only `window` bytes of each response.
async fn stalled(address: std::net::SocketAddr, window: u32) -> SendRequest<Body> {
    let stream = TcpStream::connect(address).await.expect("a connection");
    let mut builder = hyper::client::conn::http2::Builder::new(TokioExecutor::new());
    let handshake = builder
        .initial_stream_window_size(window)
        .handshake(TokioIo::new(stream));
    let (sender, connection) = handshake.await.expect("a handshake");
    tokio::spawn(connection);
    sender
}

/// With a window of one byte, the server queues a whole response.
#[tokio::test]
async fn unread_responses_of_each_kind_are_reset_after_the_send_timeout() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let gateway = gateway(&[&worker], &["limits.send_timeout = '1s'"]).await;
    let mut responses = Vec::new();
    for window in [0, 1] {
        let sender = stalled(gateway.running.listen(), window).await;
        let own = ["/", "/healthz", "/readyz", "/v1/models"].map(|path| empty(Method::GET, path));
        for request in own.into_iter().chain([chat(false)]) {
            responses.push(send(&sender, request).await);
        }
    }
    until("all are reset", || gateway.faults(Fault::SlowClient) == 10).await;
    for response in responses {
        assert!(response.into_body().collect().await.is_err());
    }
}

#[tokio::test]
async fn unread_responses_at_the_grpc_ports_are_reset_after_the_send_timeout() {
    let worker = FakeWorker::start(|_| Vec::new()).await;
    let (urls, limit) = ([worker.url()], "limits.send_timeout = '1s'");
    let picker = picker_at(&urls, &[limit, "--secure-serving=false"]).await;
    let health = picker.running.health_listen().expect("a port");
    let mut responses = Vec::new();
    for address in [picker.running.listen(), health] {
        for window in [0, 1] {
            let call = Request::post("http://covey/grpc.health.v1.Health/Check")
                .body(vec![0_u8; 5].into());
            responses.push(send(&stalled(address, window).await, call.expect("a call")).await);
        }
    }
    until("all are reset", || picker.faults(Fault::SlowClient) == 4).await;
}

#[tokio::test]
async fn own_responses_beyond_their_memory_are_reset_at_once_and_others_are_served() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let gateway = gateway(&[&worker], &["limits.send_timeout = '1h'"]).await;
    let mut held = Vec::new();
    for window in (0..24).map(|nth| nth % 2) {
        let mut sender = stalled(gateway.running.listen(), window).await;
        held.push(join_all((0..256).map(|_| sender.send_request(empty(Method::GET, "/")))).await);
    }
    // At 4 KiB each, 4,096 fit into the budget, and 16 into each connection.
    until("the others are reset", || {
        gateway.faults(Fault::SlowClient) >= 24 * (256 - 16) - 4_096
    })
    .await;
    let sender = connect(&gateway).await;
    assert_eq!(
        text(send(&sender, empty(Method::GET, "/healthz")).await).await,
        "ok\n"
    );
    assert!(
        text(send(&sender, chat(false)).await)
            .await
            .contains("\"hi\"")
    );
}

/// I14: the server does not poll a body for a client without a window.
#[tokio::test]
async fn a_waiting_stream_continues_and_ends_although_its_client_does_not_read() {
    let worker = FakeWorker::start(|_| vec![Step::Await, reply("422 No", "text/plain", "")]).await;
    let gateway = gateway(&[&worker], &[EARLY_HEAD, "limits.send_timeout = '10s'"]).await;
    let sender = stalled(gateway.running.listen(), 0).await;
    let _unread = send(&sender, chat(true)).await;
    worker.release(1);
    until("it is reset", || gateway.faults(Fault::SlowClient) == 1).await;
    let read = metric(
        &gateway,
        "covey_upstream_responses_total",
        &[("class", "4xx")],
    );
    assert_eq!(read.await, Some(1.0));
}

#[tokio::test]
async fn many_requests_that_are_cancelled_at_once_do_not_close_their_connection() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let frame = |kind: u8, flags: u8, stream: u32, payload: &[u8]| {
        let head = [0, 0, payload.len() as u8, kind, flags];
        [&head[..], &stream.to_be_bytes(), payload].concat()
    };
    // `GET /` with the scheme http, from the static table of HPACK. It ends its headers and its stream.
    let get = |stream| frame(1, 5, stream, &[0x82, 0x86, 0x84]);
    let cancelled = |stream| [get(stream), frame(3, 0, stream, &[0, 0, 0, 8])].concat();
    let mut bytes = [
        &b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..],
        &frame(4, 0, 0, &[]),
    ]
    .concat();
    bytes.extend(
        (0..100)
            .flat_map(|nth| cancelled(2 * nth + 1))
            .chain(get(201)),
    );
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let gateway = gateway(&[&worker], &[]).await;
    let mut connection = tcp(&gateway).await;
    connection.write_all(&bytes).await.expect("sent");
    let mut head = [0; 9];
    while head[3] != 1 || head[5..] != 201_u32.to_be_bytes() {
        connection.read_exact(&mut head).await.expect("a frame");
        assert_ne!(head[3], 7, "GOAWAY");
        let mut payload = vec![0; usize::from(u16::from_be_bytes([head[1], head[2]]))];
        connection.read_exact(&mut payload).await.expect("a frame");
    }
}
