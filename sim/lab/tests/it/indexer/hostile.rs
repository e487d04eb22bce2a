//! Hostile callers, operators and members of the mesh, at an indexer that is a process.

use std::convert::Infallible;

use bytes::Bytes;
use futures_util::stream::{self, FuturesUnordered, StreamExt as _};
use http_body::Frame;
use http_body_util::{Full, StreamBody};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tonic::body::Body;

use super::*;

const PROMPT: [u32; 3 * PAGE] = [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12];
const LOOPBACK: &str = "engines.allowed_networks = ['127.0.0.0/8']";

/// An indexer whose one worker has [`PROMPT`].
struct Indexer {
    process: Process,
    worker: FakeWorker,
    _engine: Engine,
}

impl Indexer {
    async fn start(extra: &[&str]) -> Self {
        let (worker, mut engine) = (
            FakeWorker::start(|_| Vec::new()).await,
            Engine::start().await,
        );
        let events = format!("w0.events = '{}'", engine.socket.endpoint);
        let process = Process::indexer(&[worker.url()], &[&[&*events], extra].concat()).await;
        until_subscribed(&engine.socket, 1).await;
        engine.store(&PROMPT, "GPU").await;
        let indexer = Self {
            process,
            worker,
            _engine: engine,
        };
        until_found(&indexer.connect().await, &hashes()).await;
        indexer
    }

    async fn connect(&self) -> Client {
        Client::at(&self.process.listen).await
    }

    /// Checks that a new router finds the worker, and no other one.
    async fn check_lookup(&self) {
        let found = self.connect().await.matches(&hashes(), 0).await;
        assert_eq!(found.expect("answered"), [(self.worker.url(), 3)]);
    }

    fn add(&self, worker: &str) -> reqwest::RequestBuilder {
        add(&self.process, worker)
    }
}

fn hashes() -> Vec<i64> {
    keys(&PROMPT, PAGE, false, None)
}

fn add(process: &Process, worker: &str) -> reqwest::RequestBuilder {
    let request = process.admin_post("/workers/add");
    request.json(&json!({"worker": worker}))
}

/// Returns a message with its gRPC prefix, which can announce another length.
fn framed(announced: usize, message: &[u8]) -> Bytes {
    [&[0][..], &(announced as u32).to_be_bytes(), message]
        .concat()
        .into()
}

/// Returns a body that starts with these bytes and never ends.
fn unfinished(start: Bytes) -> Body {
    let first = Ok::<_, Infallible>(Frame::data(start));
    Body::new(StreamBody::new(
        stream::iter([first]).chain(stream::pending()),
    ))
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_and_malformed_messages_get_errors_and_change_nothing() {
    let indexer = Indexer::start(&[]).await;
    let caller = indexer.connect().await;
    let whole = |message: &[u8]| framed(message.len(), message);
    for (what, body, expected) in [
        (
            "announces 4 GiB",
            framed(u32::MAX as usize, b""),
            Code::OutOfRange,
        ),
        ("has 10 MiB", whole(&vec![0; 10 << 20]), Code::OutOfRange),
        ("is missing", Bytes::new(), Code::Internal),
        ("ends early", framed(100, b"\x0a"), Code::Internal),
        (
            "is compressed",
            Bytes::from_static(b"\x01\0\0\0\0"),
            Code::Internal,
        ),
        ("is not protobuf", whole(&[0xff; 100]), Code::Internal),
        (
            "announces 2^56 hashes",
            whole(b"\x0a\x80\x80\x80\x80\x80\x80\x80\x80\x08"),
            Code::Internal,
        ),
        (
            "has a million nested groups",
            whole(&vec![0x7b; 1 << 20]),
            Code::Internal,
        ),
    ] {
        let code = caller.send_raw(Body::new(Full::new(body))).await.code();
        assert_eq!(code, expected, "a message that {what}");
    }
    // A web page can send this to a loopback port.
    let url = format!(
        "http://{}/kv_indexer.v1.KVIndexer/MatchExternalKvPrefix",
        indexer.process.listen
    );
    assert!(client().post(url).send().await.is_err());
    indexer.check_lookup().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_million_hashes_that_repeat_a_cached_prompt_match_it_once() {
    let indexer = Indexer::start(&[]).await;
    let hashes = hashes().into_iter().cycle().take(1 << 20).collect();
    let request = PrefixRequest {
        hashes,
        max_blocks: u32::MAX,
    };
    let caller = indexer.connect().await;
    let response = caller
        .call("MatchExternalKvPrefix", request.encode_to_vec())
        .await;
    let response = PrefixResponse::decode(&response.expect("answered")[..]).expect("a response");
    assert_eq!((response.best_prefix_blocks, response.blocks_read), (3, 4));
}

#[tokio::test(flavor = "multi_thread")]
async fn unfinished_calls_stay_within_the_limits_of_memory_and_requests() {
    const CALLS: usize = 64;
    let limits = [
        "limits.body_memory = '16MiB'",
        "limits.body_size = '1MiB'",
        "limits.requests = 32",
    ];
    let indexer = Indexer::start(&limits).await;
    let before_kib = indexer.process.memory_kib("VmHWM");
    for (part_bytes, fitting, limit) in [
        (0, 32, "limits.requests"),
        (4 << 20, 3, "limits.body_memory"),
    ] {
        let (caller, start) = (
            indexer.connect().await,
            framed(8 << 20, &vec![0; part_bytes]),
        );
        let calls: FuturesUnordered<_> = (0..CALLS)
            .map(|_| caller.send_raw(unfinished(start.clone())))
            .collect();
        let refused = calls.take(CALLS - fitting).collect::<Vec<_>>();
        let refused = tokio::time::timeout(Duration::from_secs(60), refused)
            .await
            .expect("calls are refused");
        // With this code, the router selects a worker by load. Another one would fail the request of its client.
        assert!(
            refused
                .iter()
                .all(|status| status.code() == Code::Unavailable),
            "{refused:?}"
        );
        assert!(
            refused
                .iter()
                .any(|status| status.message().contains(limit)),
            "{refused:?}"
        );
        caller.disconnect();
        until_found(&indexer.connect().await, &hashes()).await;
    }
    // The calls have offered 256 MiB.
    let grown_mib = (indexer.process.memory_kib("VmHWM") - before_kib) >> 10;
    assert!(grown_mib < 160, "{grown_mib} MiB");
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_without_a_call_make_room_for_the_router() {
    let indexer = Indexer::start(&["limits.connections = 4"]).await;
    let mut silent = Vec::new();
    for _ in 0..8 {
        let mut stream = TcpStream::connect(&indexer.process.listen)
            .await
            .expect("it accepts");
        // After the first bytes of HTTP/2, no timeout closes the connection.
        stream.write_all(b"PRI").await.expect("sent");
        silent.push(stream);
    }
    let lookup = tokio::time::timeout(Duration::from_secs(60), indexer.check_lookup());
    lookup.await.expect("the router gets a connection");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_admin_port_checks_the_token_and_the_host_name() {
    let (new, token) = (FakeWorker::start(|_| Vec::new()).await, secret());
    let setting = format!("admin.token_file = '{}'", token.path.display());
    let indexer = Indexer::start(&[&setting, LOOPBACK]).await;
    for path in ["/", "/metrics", "/mesh", "/feeds", "/readyz"] {
        let page = || indexer.process.admin_get(path);
        assert_eq!(
            status_of(page().header("host", "evil.example")).await,
            403,
            "{path}"
        );
        assert_eq!(status_of(page()).await, 200, "{path}");
    }
    assert_eq!(status_of(indexer.add(&new.url())).await, 401);
    assert_eq!(
        status_of(indexer.add(&new.url()).bearer_auth("s".repeat(47))).await,
        401
    );
    assert_eq!(
        status_of(indexer.add(&new.url()).bearer_auth("s".repeat(48))).await,
        200
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_from_the_mesh_outside_the_allowed_networks_is_not_offered_to_the_router() {
    let mesh = Mesh::new().unwrap();
    let file = secret();
    let key = format!("engines.api_key_file = {:?}", file.path);
    let victim = Indexer::start(&[&mesh.member("victim"), &key]).await;
    let attacker = Process::indexer(
        &[victim.worker.url()],
        &[&mesh.member("attacker"), LOOPBACK],
    )
    .await;
    attacker.started().await;

    let (evil, mut events) = (FakeWorker::serving(MODEL).await, Engine::start().await);
    evil.state().events_port = events.socket.port();
    assert_eq!(
        status_of(add(&attacker, &format!("evil={}", evil.url()))).await,
        200
    );
    until_subscribed(&events.socket, 1).await;
    let longer = [&PROMPT[..], &[13; PAGE]].concat();
    events.store(&longer, "GPU").await;
    until_found(
        &Client::at(&attacker.listen).await,
        &keys(&longer, PAGE, false, None),
    )
    .await;
    until("the victim has the worker and its coverage", || {
        let diff = [
            "diff",
            &victim.process.admin,
            &attacker.admin,
            "--settle=10ms",
        ];
        covey(&diff).output().expect("it runs").status.success()
    })
    .await;
    victim
        .process
        .until_page("/doctor", |it| it.contains("the added worker evil"))
        .await;
    victim.check_lookup().await;
    let has_key = |request: &Recorded| request.header("authorization").is_some();
    assert!(!evil.state().probes.iter().any(has_key));
}
