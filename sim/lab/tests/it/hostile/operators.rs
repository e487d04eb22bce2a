//! The admin port and the mesh.

use super::*;
use crate::gateway::{secret, secret_of};
use crate::mesh::udp;

const LOOPBACK: &str = "engines.allowed_networks = ['127.0.0.0/8']";

fn add(process: &Process, worker: &str) -> reqwest::RequestBuilder {
    let request = client().post(format!("http://{}/workers/add", process.admin));
    request.json(&json!({"worker": worker}))
}

fn member(
    worker: &FakeWorker,
    (name, secret): (&str, &std::path::Path),
    extra: &[&str],
) -> Process {
    let secret = secret.to_str().expect("a path");
    let mesh = [
        "--mesh-name",
        name,
        "--mesh-secret-file",
        secret,
        "--mesh-listen=127.0.0.1:0",
    ];
    Process::start(worker, &[&mesh, extra].concat())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_configured_token_is_required_on_loopback_too() {
    let (worker, new, token) = (idle_worker().await, idle_worker().await, secret());
    let setting = format!("admin.token_file = '{}'", token.path.display());
    let process = Process::start(&worker, &[&setting, LOOPBACK]);
    assert_eq!(status(add(&process, &new.url())).await, 401);
    assert_eq!(
        status(add(&process, &new.url()).bearer_auth("s".repeat(47))).await,
        401
    );
    assert_eq!(
        status(add(&process, &new.url()).bearer_auth("s".repeat(48))).await,
        200
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn no_page_of_the_admin_port_can_be_read_under_an_unknown_host_name() {
    let worker = idle_worker().await;
    let process = Process::start(&worker, &["admin.hosts = ['covey.internal']"]);
    let page = client()
        .get(format!("http://{}/", process.admin))
        .send()
        .await
        .expect("answered");
    assert!(
        crate::gateway::header(&page, "content-security-policy").contains("frame-ancestors 'none'")
    );
    for (host, expected) in [
        ("evil.example", 403),
        ("covey.internal", 200),
        ("10.1.2.3:9080", 200),
    ] {
        for path in ["/", "/metrics", "/mesh", "/decisions", "/readyz"] {
            let request = client().get(format!("http://{}{path}", process.admin));
            assert_eq!(
                status(request.header("host", host)).await,
                expected,
                "{host}{path}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_added_worker_gets_prompts_only_within_the_allowed_networks() {
    let (worker, evil, secret) = (idle_worker().await, idle_worker().await, secret());
    let victim = member(
        &worker,
        ("victim", &secret.path),
        &[
            "engines.allowed_networks = ['10.0.0.0/8']",
            "policy = 'round-robin'",
        ],
    );
    for url in [
        &*evil.url(),
        "http://10.0.0.1.evil.example",
        "http://[::ffff:127.0.0.1]:1",
    ] {
        let response = add(&victim, url).send().await.expect("answered");
        assert_eq!(response.status(), 422);
        assert!(
            response
                .text()
                .await
                .expect("a reason")
                .contains("engines.allowed_networks")
        );
    }
    let attacker = member(
        &worker,
        ("attacker", &secret.path),
        &[LOOPBACK, "--mesh-seeds", &udp(&victim)],
    );
    attacker.wait_started();
    assert_eq!(
        status(add(&attacker, &format!("evil={}", evil.url()))).await,
        200
    );
    until("the doctor names it", || {
        victim.page("/doctor").contains("the added worker evil")
    })
    .await;
    for _ in 0..20 {
        let request = client().post(format!("http://{}{CHAT}", victim.listen));
        assert_eq!(
            status(request.body(chat_body("hi", false).to_string())).await,
            200
        );
    }
    assert_eq!((posts(&evil).len(), posts(&worker).len()), (0, 20));
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_strangers_nor_clients_can_fill_the_log() {
    let (worker, secret, wrong) = (
        FakeWorker::start(|_| vec![Step::Send(Vec::new())]).await,
        secret(),
        secret_of(b'w'),
    );
    let process = member(&worker, ("one", &secret.path), &[]);
    let refused = || {
        let page = process.page("/metrics");
        let count = page.lines().find_map(|line| {
            line.strip_prefix("covey_mesh_handshakes_refused_total{reason=\"secret\"} ")
        });
        count.and_then(|count| count.parse::<u64>().ok())
    };
    // Each one has another port.
    for _ in 0..4 {
        let before = refused();
        let _stranger = member(
            &worker,
            ("stranger", &wrong.path),
            &["--mesh-seeds", &udp(&process)],
        );
        until("it is refused", || refused() > before.max(Some(0))).await;
    }
    for _ in 0..100 {
        let request = client().post(format!("http://{}{CHAT}", process.listen));
        assert_eq!(
            status(request.body(chat_body("hi", false).to_string())).await,
            502
        );
    }
    process.signal("INT");
    let (_, log) = process.finish();
    assert_eq!(log.matches("has another mesh secret").count(), 1, "{log}");
    assert!(
        (20..=40).contains(&log.matches("a worker failed a request").count()),
        "{log}"
    );
}
