//! Request ids, stored decisions, and `covey explain` with real processes.

use std::process::Output;

use serde_json::{Value, json};

use crate::kit::*;

async fn decisions(gateway: &TestGateway, path: &str) -> Vec<Value> {
    let (status, text) = gateway.get(path).await;
    assert_eq!(status, 200, "{text}");
    let report: Value = serde_json::from_str(&text).expect("JSON");
    report["decisions"].as_array().expect("a list").clone()
}

async fn chat_with_id(gateway: &TestGateway, id: &str, body: &Value) -> reqwest::Response {
    let request = gateway.post(CHAT).header("x-request-id", id);
    request
        .body(body.to_string())
        .send()
        .await
        .expect("the gateway answers")
}

#[tokio::test]
async fn each_response_has_a_request_id_that_of_the_client_if_valid() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let gateway = gateway(&[&worker], &[]).await;
    let response = chat_with_id(&gateway, "r-17", &chat_body("x", false)).await;
    assert_eq!(header(&response, "x-request-id"), "r-17");
    let odd = chat_with_id(&gateway, "two words", &chat_body("x", false)).await;
    let made = header(&odd, "x-request-id").to_owned();
    assert_eq!(made.len(), 32, "{made}");
    let none = gateway.chat(&chat_body("x", false)).await;
    assert!(header(&none, "x-request-id").len() == 32 && header(&none, "x-request-id") != made);
    let refused = chat_with_id(&gateway, "r-18", &json!("no object")).await;
    assert_eq!(
        (refused.status().as_u16(), header(&refused, "x-request-id")),
        (200, "r-18")
    );
    let sent: Vec<_> = worker
        .requests()
        .iter()
        .map(|r| r.header("x-request-id").map(str::to_owned))
        .collect();
    assert_eq!(
        sent,
        [
            Some("r-17".to_owned()),
            Some("two words".to_owned()),
            Some(header(&none, "x-request-id").to_owned()),
            Some("r-18".to_owned())
        ],
        "the worker gets the header of the client, or else the new ID"
    );
    assert_eq!(
        decisions(&gateway, &format!("/decisions/{made}"))
            .await
            .len(),
        1
    );
}

#[tokio::test]
async fn a_decision_is_stored_with_its_result() {
    let worker = FakeWorker::start(|_| vec![chat_json_for(2_004, "hello")]).await;
    let other = FakeWorker::start(|_| vec![chat_json_for(2_004, "hello")]).await;
    let gateway = gateway(&[&worker, &other], &[]).await;
    gateway.ready().await;

    chat_with_id(&gateway, "first", &chat_body(&"x".repeat(8_000), false))
        .await
        .bytes()
        .await
        .expect("a body");
    until("it is covered", || gateway.mesh().status().blocks >= 31).await;
    let response = chat_with_id(&gateway, "a/b=1", &chat_body(&"x".repeat(8_000), false)).await;
    let chosen = header(&response, "x-covey-worker").to_owned();
    let one = decisions(&gateway, "/decisions/a%2Fb%3D1").await.remove(0);
    assert_eq!(
        (&one["chosen"]["worker"], &one["reason"], &one["outcome"]),
        (&json!(chosen), &json!("cache_hit"), &json!("hit"))
    );
    assert_eq!(
        (&one["policy"], &one["attempt"], &one["looked_up_by"]),
        (&json!("cache-aware"), &json!(1), &json!("bytes"))
    );
    let (prompt, predicted) = (
        one["prompt_tokens"].as_u64(),
        one["chosen"]["predicted_tokens"].as_u64(),
    );
    assert!(
        prompt > Some(2_000) && predicted > Some(1_900) && predicted < prompt,
        "{one}"
    );
    let rival = &one["runners_up"][0];
    assert!(
        rival["worker"] != json!(chosen)
            && rival["score"].as_u64() > one["chosen"]["score"].as_u64(),
        "{one}"
    );
    let answer = &one["response"];
    assert_eq!(
        (&answer["state"], &answer["reported_cached_tokens"]),
        (&json!("completed"), &json!(64))
    );
    assert_eq!(answer["reported_prompt_tokens"], 2_004);
    assert!(
        answer["ttft_ms"].is_u64() && one["view"]["changes"].as_u64() > Some(0),
        "{one}"
    );
    assert_eq!(
        decisions(&gateway, "/decisions/a/b=1").await.len(),
        1,
        "slashes need no escape"
    );
    let ids = |all: Vec<Value>| {
        all.iter()
            .map(|one| one["request_id"].clone())
            .collect::<Vec<_>>()
    };
    assert_eq!(
        ids(decisions(&gateway, "/decisions").await),
        ["first", "a/b=1"]
    );
    assert_eq!(
        ids(decisions(&gateway, "/decisions?last=1").await),
        ["a/b=1"]
    );
    assert_eq!(
        ids(decisions(&gateway, &format!("/decisions?worker={chosen}")).await),
        ["first", "a/b=1"]
    );
    let (status, why) = gateway.get("/decisions?worker=w9").await;
    assert!(
        status == 404 && why.contains("this gateway has no worker w9 (--worker)"),
        "{why}"
    );
    let (status, why) = gateway.get("/decisions/r-99").await;
    assert!(
        status == 404 && why.starts_with("no decision about request r-99 among the last 256"),
        "{why}"
    );
}

#[tokio::test]
async fn a_rejection_and_the_retry_are_two_decisions_about_one_request() {
    let busy =
        FakeWorker::start(|_| vec![reply("503 Service Unavailable", "application/json", "{}")])
            .await;
    let good = FakeWorker::start(|_| chat_stream(&["one"])).await;
    let gateway = gateway(&[&busy, &good], &["policy = 'round-robin'"]).await;
    // Round robin starts at a random worker. After any response of w1, it is the turn of w0.
    for id in ["first", "r"] {
        let response = chat_with_id(&gateway, id, &chat_body("x", true)).await;
        response.bytes().await.expect("a body");
    }
    let both = decisions(&gateway, "/decisions/r").await;
    let of = |one: &Value| {
        (
            one["chosen"]["worker"].clone(),
            one["attempt"].clone(),
            one["response"]["state"].clone(),
        )
    };
    assert_eq!(of(&both[0]), (json!("w0"), json!(1), json!("refused")));
    assert_eq!(both[0]["response"]["status"], 503);
    assert_eq!(of(&both[1]), (json!("w1"), json!(2), json!("completed")));
    assert_eq!(
        (
            &both[1]["response"]["fault"],
            both[1]["response"]["ttft_ms"].is_u64()
        ),
        (&Value::Null, true)
    );
}

#[tokio::test]
async fn a_decision_is_available_before_the_response_and_after_a_disconnect() {
    let worker =
        FakeWorker::start(|_| vec![sse_head(), Step::Await, Step::Send(DONE.into())]).await;
    let gateway = gateway(&[&worker], &[]).await;
    let request = gateway.post(CHAT).header("x-request-id", "r");
    let sent = tokio::spawn(request.body(chat_body("x", true).to_string()).send());
    until("the worker has the request", || {
        worker.requests().len() == 1
    })
    .await;
    assert_eq!(
        decisions(&gateway, "/decisions/r").await[0]["response"]["state"],
        "waiting"
    );
    sent.abort();
    // If the head has arrived, the handle owns the response.
    drop(sent);
    until("the request has ended", || {
        gateway.running.gateway().counters().in_flight() == 0
    })
    .await;
    let one = decisions(&gateway, "/decisions/r").await.remove(0);
    assert_eq!(
        (&one["response"]["state"], &one["response"]["ttft_ms"]),
        (&json!("aborted"), &Value::Null)
    );
}

#[tokio::test]
async fn the_number_of_stored_decisions_is_configurable() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let two = gateway(&[&worker], &["decisions = 2"]).await;
    for id in ["a", "b", "c"] {
        chat_with_id(&two, id, &chat_body("x", false))
            .await
            .bytes()
            .await
            .expect("a body");
    }
    assert_eq!(decisions(&two, "/decisions").await.len(), 2);
    assert_eq!(two.get("/decisions/a").await.0, 404);
    let none = gateway(&[&worker], &["decisions = 0"]).await;
    let response = chat_with_id(&none, "a", &chat_body("x", false)).await;
    assert_eq!(
        (
            response.status().as_u16(),
            header(&response, "x-request-id")
        ),
        (200, "a")
    );
    let (status, why) = none.get("/decisions/a").await;
    assert!(
        status == 404 && why.contains("the `decisions` setting is 0"),
        "{why}"
    );
}

fn explain(args: &[&str]) -> Output {
    covey(&[&["explain"], args].concat())
        .output()
        .expect("it runs")
}

fn words(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_queries_all_gateways_and_exits_with_3_if_none_has_the_request() {
    let worker = FakeWorker::start(|_| chat_stream(&["hi"])).await;
    let (one, two) = (
        Process::start(&worker, &[]).await,
        Process::start(&worker, &[]).await,
    );
    let url = two.url(CHAT);
    let request = client()
        .post(url)
        .header("x-request-id", "r/1")
        .body(chat_body("hello", true).to_string());
    request
        .send()
        .await
        .expect("answered")
        .bytes()
        .await
        .expect("a stream");
    let both = format!("{},127.0.0.1:1", one.admin);
    let found = explain(&["r/1", "--admin", &both, "--admin", &two.admin]);
    let text = words(&found.stdout);
    assert_eq!(
        found.status.code(),
        Some(0),
        "{text}{}",
        words(&found.stderr)
    );
    for line in [
        "request    r/1, decided by ",
        "worker     w0, selected by policy cache-aware\n",
        "response   completed, first output ",
        "compared   ",
    ] {
        assert!(text.contains(line), "no {line:?} in\n{text}");
    }
    let found = explain(&["r/1", "--admin", &two.admin, "--json"]);
    let report: Value = serde_json::from_slice(&found.stdout).expect("JSON");
    assert_eq!(
        (
            found.status.code(),
            &report["decisions"][0]["chosen"]["worker"]
        ),
        (Some(0), &json!("w0"))
    );

    let unknown = explain(&["r/2", "--admin", &both]);
    let log = words(&unknown.stderr);
    assert_eq!(
        (unknown.status.code(), unknown.stdout.len()),
        (Some(2), 0),
        "{log}"
    );
    let none = format!(
        "the gateway at {} replied: no decision about request r/2",
        one.admin
    );
    for part in [
        "request r/2 was not found",
        &none,
        "cannot reach",
        "127.0.0.1:1",
        "x-request-id",
    ] {
        assert!(log.contains(part), "no {part:?} in\n{log}");
    }
    let unknown = explain(&["r/2", "--admin", &one.admin, "--json"]);
    let report: Value = serde_json::from_slice(&unknown.stdout).expect("JSON");
    assert!(
        unknown.status.code() == Some(2) && report["error"].is_string(),
        "{report}"
    );
}

/// Gateways without a connection select the same worker for a new conversation.
#[tokio::test]
async fn the_configured_header_is_the_session_and_breaks_ties() {
    let workers = [
        FakeWorker::start(|_| vec![chat_json("hi")]).await,
        FakeWorker::start(|_| vec![chat_json("hi")]).await,
    ];
    let mut homes: Vec<Vec<String>> = Vec::new();
    for _ in 0..2 {
        let gateway = gateway(&[&workers[0], &workers[1]], &["session_header = 'X-Chat'"]).await;
        let mut chosen = Vec::new();
        for session in 0..12 {
            let request = gateway.post(CHAT);
            let request = request
                .header("x-chat", session.to_string())
                .body(chat_body("x", false).to_string());
            let response = response_of(request).await;
            assert_eq!(header(&response, "x-covey-reason"), "session");
            chosen.push(header(&response, "x-covey-worker").to_owned());
            response.bytes().await.expect("a body");
        }
        let response = gateway.post(CHAT).header("x-other", "1");
        let response = response
            .body(chat_body("x", false).to_string())
            .send()
            .await;
        assert_eq!(
            header(&response.expect("answered"), "x-covey-reason"),
            "load",
            "another header is not the session"
        );
        homes.push(chosen);
    }
    assert_eq!(homes[0], homes[1]);
    assert!(
        ["w0", "w1"]
            .iter()
            .all(|worker| homes[0].iter().any(|home| home == worker)),
        "{homes:?}"
    );
}
