//! Access of clients and operators: API keys, TLS, web pages, and requests that change the gateway.

use std::path::PathBuf;

use crate::kit::*;

/// Writes a file that exists as long as the directory.
fn file(dir: &tempfile::TempDir, name: &str, text: &str) -> String {
    let path: PathBuf = dir.path().join(name);
    std::fs::write(&path, text).expect("written");
    path.to_str().expect("a path").to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_need_a_key_and_workers_never_get_it() {
    let dir = tempfile::tempdir().expect("a directory");
    let (a, b, own) = (
        "key-of-team-a-0123456789",
        "key-of-team-b-0123456789",
        "key-of-workers-0123456789",
    );
    let keys = format!(
        "keys = [{{ name = 'a', file = '{}', max_requests = 1 }}, {{ name = 'b', file = '{}', requests_per_minute = 2 }}]",
        file(&dir, "a", a),
        file(&dir, "b", b)
    );
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let own_file = format!("engines.api_key_file = '{}'", file(&dir, "own", own));
    let gateway = gateway(&[&worker], &[&keys, &own_file]).await;
    let send = |name: &'static str, value: String| {
        let request = gateway.post(CHAT).header(name, value);
        async {
            request
                .body(chat_body("x", false).to_string())
                .send()
                .await
                .expect("answered")
        }
    };
    let (status, error) = error_of(gateway.chat(&chat_body("x", false)).await).await;
    assert_eq!(
        (status, error["code"].as_str()),
        (401, Some("invalid_api_key"))
    );
    assert_eq!(
        send("authorization", "Bearer wrong".to_owned())
            .await
            .status(),
        401
    );
    assert_eq!(
        send("authorization", format!("bearer {a}")).await.status(),
        200
    );
    assert_eq!(send("x-api-key", b.to_owned()).await.status(), 200);
    let seen = worker
        .requests()
        .into_iter()
        .filter(|request| request.head.starts_with("POST"));
    for request in seen {
        assert_eq!(
            (request.header("authorization"), request.header("x-api-key")),
            (Some(&*format!("Bearer {own}")), None)
        );
    }
    assert_eq!(send("x-api-key", b.to_owned()).await.status(), 200);
    let (status, error) = error_of(send("x-api-key", b.to_owned()).await).await;
    assert_eq!(
        (status, error["code"].as_str()),
        (429, Some("key_limit")),
        "the third request in a minute"
    );
    worker.set_script(|_| vec![Step::Await, chat_json("hi")]);
    let before = worker.requests().len();
    let second = async {
        until("the first is in flight", || {
            worker.requests()[before..]
                .iter()
                .any(|request| request.head.starts_with("POST"))
        })
        .await;
        let status = send("authorization", format!("Bearer {a}")).await.status();
        worker.release(100);
        status
    };
    let (first, second) = tokio::join!(send("authorization", format!("Bearer {a}")), second);
    assert_eq!(
        (first.status().as_u16(), second.as_u16()),
        (200, 429),
        "one request at a time"
    );
    let page = gateway.page("/metrics").await;
    for line in [
        "covey_gateway_tenant_requests_total{tenant=\"a\"} 2",
        "covey_gateway_tenant_rejected_total{tenant=\"b\"} 1",
    ] {
        assert!(page.contains(line), "{line} is missing: {page}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_can_connect_with_tls() {
    let made =
        rcgen::generate_simple_self_signed(vec!["localhost".to_owned()]).expect("a certificate");
    let dir = tempfile::tempdir().expect("a directory");
    let (cert, key) = (
        file(&dir, "cert", &made.cert.pem()),
        file(&dir, "key", &made.signing_key.serialize_pem()),
    );
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let gateway = gateway(
        &[&worker],
        &[&format!(
            "tls = {{ cert_file = '{cert}', key_file = '{key}' }}"
        )],
    )
    .await;
    assert!(gateway.running.banner().contains("clients https://"));
    let authority =
        reqwest::Certificate::from_pem(made.cert.pem().as_bytes()).expect("a certificate");
    let _ = client();
    let http = reqwest::Client::builder()
        .no_proxy()
        .tls_certs_only([authority])
        .build()
        .expect("a client");
    let url = format!(
        "https://localhost:{}{CHAT}",
        gateway.running.listen().port()
    );
    let response = response_of(http.post(url).body(chat_body("x", false).to_string())).await;
    assert_eq!(response.status(), 200);
    assert!(
        gateway
            .client
            .get(gateway.url("/healthz"))
            .send()
            .await
            .is_err(),
        "plain HTTP is not served"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn web_pages_of_listed_origins_can_use_the_gateway() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let gateway = gateway(&[&worker], &["cors_origins = ['https://chat.example.com']"]).await;
    for (origin, allowed) in [
        ("https://chat.example.com", "https://chat.example.com"),
        ("https://other.example.com", ""),
    ] {
        let request = gateway
            .client
            .request(reqwest::Method::OPTIONS, gateway.url(CHAT))
            .header("origin", origin);
        let request = request
            .header("access-control-request-method", "POST")
            .header("access-control-request-headers", "authorization");
        let response = response_of(request).await;
        assert_eq!(header(&response, "access-control-allow-origin"), allowed);
        assert_eq!(
            header(&response, "access-control-allow-headers"),
            if allowed.is_empty() {
                ""
            } else {
                "authorization"
            }
        );
        let response = gateway
            .post(CHAT)
            .header("origin", origin)
            .body(chat_body("x", false).to_string())
            .send()
            .await;
        assert_eq!(
            header(&response.expect("answered"), "access-control-allow-origin"),
            allowed
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_that_change_the_gateway_need_a_known_host_and_a_token() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let local = gateway(&[&worker], &[]).await;
    let reload = |headers: &[(&'static str, &str)]| {
        let request = local.admin_post("/reload");
        let request = headers.iter().fold(request, |request, (name, value)| {
            request.header(*name, *value)
        });
        async { request.send().await.expect("answered").status().as_u16() }
    };
    assert_eq!(reload(&[]).await, 200);
    assert_eq!(reload(&[("host", "evil.example")]).await, 403);
    assert_eq!(reload(&[("origin", "https://evil.example")]).await, 403);
    let dir = tempfile::tempdir().expect("a directory");
    let token = format!(
        "admin.token_file = '{}'",
        file(&dir, "token", "token-0123456789")
    );
    let open = gateway(
        &[&worker],
        &[
            "admin_listen = '0.0.0.0:0'",
            &token,
            "admin.hosts = ['covey.internal']",
        ],
    )
    .await;
    let url = format!(
        "http://127.0.0.1:{}/reload",
        open.running.admin_listen().port()
    );
    assert_eq!(status_of(open.client.post(&url)).await, 401);
    let request = open
        .client
        .post(&url)
        .header("host", "covey.internal")
        .bearer_auth("token-0123456789");
    assert_eq!(status_of(request).await, 200);
    let without = gateway(&[&worker], &["admin_listen = '0.0.0.0:0'"]).await;
    let url = format!(
        "http://127.0.0.1:{}/reload",
        without.running.admin_listen().port()
    );
    let response = response_of(without.client.post(&url)).await;
    assert_eq!(response.status(), 403);
    assert!(
        response
            .text()
            .await
            .expect("a reason")
            .contains("admin.token_file")
    );
}

/// Hazard: Ollama checks the origin against its own list, and responds with 403.
#[tokio::test]
async fn a_worker_sees_only_origins_that_the_gateway_has_not_allowed() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let gateway = gateway(&[&worker], &["cors_origins = ['https://chat.example.com']"]).await;

    for (origin, is_forwarded) in [
        ("https://chat.example.com", false),
        ("https://other.example.com", true),
    ] {
        let request = gateway.post(CHAT).header("origin", origin);
        assert_eq!(status_of(request.json(&chat_body("x", false))).await, 200);
        assert_eq!(
            worker.requests().pop().unwrap().header("origin").is_some(),
            is_forwarded
        );
    }
}
