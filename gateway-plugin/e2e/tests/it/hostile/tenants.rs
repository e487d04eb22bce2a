//! Keys separate tenants: priorities, stored responses and caches.

use reqwest::Method;

use super::*;

const WAITING: &str = "covey_gateway_waiting_requests";

/// Returns the position at which one request of `b` reaches a full engine, after six of `a` with the priority -1.
async fn position_of_b(settings: [&str; 2]) -> usize {
    let worker = FakeWorker::start(|_| vec![Step::Await, chat_json("hi")]).await;
    let gateway = Tenants::with_keys(&[&worker], settings, &[TWO_SLOTS]).await;
    let urgent = || gateway.post(A, CHAT, chat_with(r#""priority":-1"#)).send();
    let _running: Vec<_> = (0..SLOTS).map(|_| tokio::spawn(urgent())).collect();
    until("the engine is full", || posts(&worker).len() == SLOTS).await;
    let _of_a: Vec<_> = (0..6).map(|_| tokio::spawn(urgent())).collect();
    gateway.until_metric(WAITING, 6).await;
    let _of_b = tokio::spawn(
        gateway
            .post(B, CHAT, chat_with(r#""priority":0,"user":"b""#))
            .send(),
    );
    gateway.until_metric(WAITING, 7).await;
    for admitted in 0..=7 {
        until("the next one is admitted", || {
            posts(&worker).len() >= SLOTS + admitted
        })
        .await;
        worker.release(1);
    }
    let position = posts(&worker)
        .iter()
        .position(|request| json_of(request)["user"] == "b");
    position.expect("it was sent") - SLOTS
}

#[tokio::test(flavor = "multi_thread")]
async fn a_claimed_priority_starves_no_key_of_equal_priority() {
    assert_eq!(position_of_b(["", ""]).await, 0);
    assert_eq!(
        position_of_b([", priority = -5", ", priority = -5"]).await,
        0
    );
    assert_eq!(
        position_of_b([", priority = -5", ""]).await,
        6,
        "the operator allows it"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn engines_get_no_higher_priority_than_that_of_the_key_and_no_chosen_id() {
    let worker = idle_worker().await;
    let gateway = Tenants::with_keys(&[&worker], ["", ", priority = -5"], &[]).await;
    for (key, claimed, sent) in [
        (A, "-1", json!(null)),
        (A, "\"-1_0\"", json!(null)),
        (A, "3", json!(3)),
        (B, "-9", json!(-5)),
        (B, "-2", json!(-2)),
    ] {
        let request = gateway.post(
            key,
            CHAT,
            chat_with(&format!(r#""rid":"","priority":{claimed}"#)),
        );
        let request = request
            .header("x-vllm-priority", "-9")
            .header("x-override-priority", "9");
        assert_eq!(status_of(request).await, 200);
        let seen = last_post(&worker);
        assert_eq!(
            (&json_of(&seen)["priority"], json_of(&seen).get("rid")),
            (&sent, None),
            "{claimed}"
        );
        let header = if key == A { "0" } else { "-5" };
        assert_eq!(
            ["x-vllm-priority", "x-override-priority"].map(|name| seen.header(name)),
            [Some(header), None]
        );
    }
    assert_eq!(
        status_of(gateway.post(A, CHAT, utf16(&chat_with(r#""priority":-1"#)))).await,
        400
    );
    let unchanged = format!(" {} ", chat_with(r#""top_p" : NaN"#));
    assert_eq!(
        status_of(gateway.post(A, CHAT, unchanged.clone())).await,
        200
    );
    assert_eq!(last_post(&worker).body, unchanged.as_bytes());
}

/// Python detects this encoding, so engines accept it.
fn utf16(text: &str) -> Vec<u8> {
    text.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stored_response_belongs_to_its_key_on_every_gateway_and_does_not_expire() {
    let worker = FakeWorker::start(|request| {
        let response = json!({"id": json_of(request)["request_id"].as_str().unwrap_or("resp_a"), "output": []});
        vec![if request.head.contains(CHAT) { chat_json("hi") } else { reply("200 OK", "application/json", &response.to_string()) }]
    })
    .await;
    let mesh = Mesh::new().unwrap();
    let start = async |name| {
        Tenants::start(
            &[&worker],
            &[&mesh.add_member(name), "placement_ttl = '1s'"],
        )
        .await
    };
    let one = start("one").await;
    assert_eq!(
        status_of(one.post(A, "/v1/responses", r#"{"input":"secret"}"#)).await,
        200
    );
    assert_eq!(status_of(one.chat(A, &"later ".repeat(100))).await, 200);
    one.process.until_above("covey_mesh_blocks", 1.0).await;
    one.until_metric("covey_mesh_blocks", 1).await;
    let two = start("two").await;
    two.process.started().await;
    let next = r#"{"input":"and?","store":false,"previous_response_id":"resp_\u0061"}"#;
    for (gateway, key, expected) in [
        (&one, B, 404),
        (&two, B, 404),
        (&one, A, 200),
        (&two, A, 200),
    ] {
        let before = worker.requests().len();
        for request in [
            gateway.request(key, Method::GET, "/v1/responses/resp_a"),
            gateway.request(key, Method::DELETE, "/v1/%72esponses/resp_%61/"),
            gateway.post(key, "/v1/responses/resp_a%2Fcancel", ""),
            gateway.post(key, "/v1/responses", next),
            gateway.post(key, "/v1/responses/render", next),
        ] {
            assert_eq!(status_of(request).await, expected, "{key}");
        }
        assert_eq!(
            worker.requests().len() - before,
            if key == A { 5 } else { 0 }
        );
    }
    assert_eq!(
        status_of(two.post(B, "/v1/responses", utf16(next))).await,
        400
    );
    let replace = r#"{"request_id":"resp_a","input":"forged","store":false}"#;
    assert_eq!(status_of(two.post(B, "/v1/responses", replace)).await, 200);
    assert_eq!(json_of(&last_post(&worker)).get("request_id"), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_isolated_key_has_its_own_salt_whatever_its_body_is() {
    let worker = idle_worker().await;
    worker.state().dialect = Dialect::Vllm;
    worker.state().names = vec![MODEL];
    let start = async || {
        Tenants::with_keys(
            &[&worker],
            [", isolate = true", ", isolate = false"],
            &["limits.body_memory = '1MiB'"],
        )
        .await
    };
    let (gateway, other) = (start().await, start().await);
    let salt = async |gateway: &Tenants, key, path, members: &str| {
        assert_eq!(
            status_of(gateway.post(key, path, chat_with(members))).await,
            200,
            "{members}"
        );
        let seen = last_post(&worker);
        assert!(String::from_utf8_lossy(&seen.body).matches("alt\"").count() <= 1);
        json_of(&seen)["cache_salt"].as_str().map(str::to_owned)
    };
    let own = salt(&gateway, A, CHAT, r#""n":1"#).await.expect("a salt");
    for path in [
        "/v1/completions",
        "/v1/responses",
        "/v1/messages",
        "/inference/v1/generate",
        "/v1/embeddings",
    ] {
        let nulls = r#""cache_salt":"x","cache_s\u0061lt":null"#;
        assert_eq!(
            salt(&other, A, path, nulls).await.as_ref(),
            Some(&own),
            "{path}"
        );
    }
    let with_own = salt(&gateway, A, CHAT, r#""cache_salt":"x""#)
        .await
        .expect("a salt");
    assert!(with_own != own && with_own != "x");
    assert_eq!(salt(&gateway, B, CHAT, r#""n":1"#).await, None);
    let (before, body) = (posts(&worker).len(), chat_with(r#""n":1"#));
    for (request, expected) in [
        (gateway.post(A, CHAT, utf16(&body)), 400),
        (gateway.post(A, CHAT, &b"\x1f\x8b\x08"[..]), 400),
        (
            gateway
                .post(A, CHAT, body.clone())
                .header("content-encoding", "br"),
            400,
        ),
        (
            gateway.post(
                A,
                CHAT,
                chat_with(&format!("{}\"n\":1", "\"n\":1,".repeat(2_000))),
            ),
            400,
        ),
        (gateway.chat(A, &"x".repeat(600_000)), 429),
        (gateway.post(A, "/invocations", body), 403),
        (
            gateway
                .request(A, Method::GET, CHAT)
                .header("connection", "upgrade")
                .header("upgrade", "websocket"),
            403,
        ),
    ] {
        assert_eq!(status_of(request).await, expected);
    }
    assert_eq!(posts(&worker).len(), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_permitted_key_sends_commands_and_they_reach_all_workers() {
    let workers = FakeWorker::fleet(&[MODEL, MODEL]).await;
    let paths = ["allow_paths = ['/pause_generation', '/reset_prefix_cache']"];
    let keys = ["", ", allow_commands = true"];
    let gateway = Tenants::with_keys(&[&workers[0], &workers[1]], keys, &paths).await;
    for path in ["/pause_generation", "/reset_prefix_cache"] {
        assert_eq!(status_of(gateway.post(A, path, "{}")).await, 403);
        assert_eq!(status_of(gateway.post(B, path, "{}")).await, 200);
    }
    assert!(workers.iter().all(|worker| worker.requests().len() == 2));
}
