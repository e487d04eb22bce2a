//! The admin port and the mesh.

use super::*;

const LOOPBACK: &str = "engines.allowed_networks = ['127.0.0.0/8']";

fn add(process: &Process, worker: &str) -> reqwest::RequestBuilder {
    let request = process.admin_post("/workers/add");
    request.json(&json!({"worker": worker}))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_configured_token_is_required_on_loopback_too() {
    let (worker, new, token) = (idle_worker().await, idle_worker().await, secret());
    let setting = format!("admin.token_file = '{}'", token.path.display());
    let process = Process::start(&worker, &[&setting, LOOPBACK]).await;
    assert_eq!(status_of(add(&process, &new.url())).await, 401);
    assert_eq!(
        status_of(add(&process, &new.url()).bearer_auth("s".repeat(47))).await,
        401
    );
    assert_eq!(
        status_of(add(&process, &new.url()).bearer_auth("s".repeat(48))).await,
        200
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn no_page_of_the_admin_port_can_be_read_under_an_unknown_host_name() {
    let worker = idle_worker().await;
    let process = Process::start(&worker, &["admin.hosts = ['covey.internal']"]).await;
    let page = response_of(process.admin_get("/")).await;
    assert!(header(&page, "content-security-policy").contains("frame-ancestors 'none'"));
    for (host, expected) in [
        ("evil.example", 403),
        ("covey.internal", 200),
        ("10.1.2.3:9080", 200),
    ] {
        for path in ["/", "/metrics", "/mesh", "/decisions", "/readyz"] {
            let request = process.admin_get(path);
            assert_eq!(
                status_of(request.header("host", host)).await,
                expected,
                "{host}{path}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_added_worker_gets_prompts_only_within_the_allowed_networks() {
    let mesh = Mesh::new().unwrap();
    let (worker, evil) = (idle_worker().await, idle_worker().await);
    let victim = Process::start(
        &worker,
        &[
            &mesh.add_member("victim"),
            "engines.allowed_networks = ['10.0.0.0/8']",
            "policy = 'round-robin'",
        ],
    )
    .await;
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
    let attacker = Process::start(&worker, &[&mesh.add_member("attacker"), LOOPBACK]).await;
    attacker.started().await;
    assert_eq!(
        status_of(add(&attacker, &format!("evil={}", evil.url()))).await,
        200
    );
    victim
        .until_page("/doctor", |it| it.contains("the added worker evil"))
        .await;
    for _ in 0..20 {
        victim.ask("hi").await;
    }
    assert_eq!((posts(&evil).len(), posts(&worker).len()), (0, 20));
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_strangers_nor_clients_can_fill_the_log() {
    let mesh = Mesh::new().unwrap();
    let worker = FakeWorker::start(|_| vec![Step::Send("".into())]).await;
    let process = Process::start(&worker, &[&mesh.add_member("one")]).await;
    let (other, refused) = (
        Mesh::new().unwrap(),
        "covey_mesh_handshakes_refused_total{reason=\"secret\"}",
    );
    // Each one has another port.
    for _ in 0..4 {
        let before = process.metric(refused).await;
        let _stranger = Process::start(
            &worker,
            &[
                &other.add_member("stranger"),
                &Mesh::seeds(&mesh.addresses()),
            ],
        )
        .await;
        process.until_above(refused, before).await;
    }
    for _ in 0..100 {
        let request = client().post(process.url(CHAT));
        assert_eq!(
            status_of(request.body(chat_body("hi", false).to_string())).await,
            502
        );
    }
    let log = process.stop().await;
    assert_eq!(
        log.matches("has a different mesh secret").count(),
        1,
        "{log}"
    );
    assert!(
        (20..=40).contains(&log.matches("a worker failed a request").count()),
        "{log}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_without_a_key_cannot_show_text_to_operators() {
    let worker = idle_worker().await;
    let gateway = Tenants::start(&[&worker], &[]).await;

    for (path, status) in [("/evil", 404), (CHAT, 401)] {
        let request = gateway.post("evil", path, r#"{"model":"evil"}"#);
        assert_eq!(
            status_of(request.header("x-request-id", "evil")).await,
            status
        );
    }
    // A tenant's path is still shown, because it reveals a wrong base URL.
    assert_eq!(status_of(gateway.post(A, "/mistyped", "{}")).await, 404);

    let lists_all =
        |page: &str| page.matches("unknown_url").count() >= 2 && page.contains("invalid_api_key");
    let failures = gateway
        .process
        .until_page("/api/requests?order=failed", lists_all)
        .await;
    assert!(failures.contains("/mistyped"), "{failures}");
    assert!(!failures.contains("evil"), "{failures}");
}
