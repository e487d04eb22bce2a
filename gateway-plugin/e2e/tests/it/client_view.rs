//! What the clients of one gateway experience is visible at the others.

use std::time::Duration;

use covey_router::mix;
use covey_status::{MeshSnapshot, Serving};
use serde_json::Value;

use crate::incidents::{only_incident, until_both_report, until_snapshot};
use crate::kit::*;

async fn pair(worker: &FakeWorker, mesh: &Mesh, settings: &str) -> [TestGateway; 2] {
    let pair = [
        gateway(&[worker], &[&mesh.add_member("one"), settings]).await,
        gateway(&[worker], &[&mesh.add_member("two"), settings]).await,
    ];
    for gateway in &pair {
        gateway.ready().await;
        until_both_report(gateway).await;
    }
    pair
}

/// Sends requests without waiting for their responses, until the future is dropped.
async fn load(request: impl Fn(u64) -> reqwest::RequestBuilder) {
    let mut pace = tokio::time::interval(Duration::from_millis(100));
    for nth in 0.. {
        pace.tick().await;
        let sent = request(nth).send();
        tokio::spawn(async { sent.await?.bytes().await });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn any_gateway_finds_and_lists_the_requests_of_the_others() {
    let (worker, mesh) = (
        FakeWorker::start(|_| vec![chat_json("hi")]).await,
        Mesh::new().unwrap(),
    );
    let [one, two] = pair(&worker, &mesh, "").await;
    for (gateway, id) in [(&one, "first"), (&two, "second")] {
        status_of(
            gateway
                .post(CHAT)
                .header("x-request-id", id)
                .body(chat_body("x", false).to_string()),
        )
        .await;
    }
    // On a busy machine, an answer can come too late.
    until_read(
        "the explanation",
        async || two.get("/api/requests/first").await.1,
        |it| it.contains("decided by one"),
    )
    .await;
    until_read(
        "the decision",
        async || one.get("/decisions/second").await.1,
        |it| it.contains(r#""gateway":"two""#),
    )
    .await;
    for order in ["recent", "slow"] {
        let list = async || {
            serde_json::from_str::<Value>(&one.page(&format!("/api/requests?order={order}")).await)
                .unwrap()
        };
        until_read("both requests", list, |it| {
            it["requests"].as_array().unwrap().len() == 2
        })
        .await;
    }
    assert_eq!(one.get("/decisions/third").await.0, 404);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_with_a_timestamp_in_its_prompts_is_named_with_the_position() {
    let words = |range: std::ops::Range<u64>| {
        range
            .map(|nth| format!("{:03} ", mix(nth) % 1_000))
            .collect::<String>()
    };
    let usage = r#"{"choices":[{"message":{"content":"hi"}}],"usage":{"prompt_tokens":3000,"completion_tokens":1}}"#;
    let (worker, mesh) = (
        FakeWorker::start(|_| vec![reply("200 OK", "application/json", usage)]).await,
        Mesh::new().unwrap(),
    );
    let keys = crate::key_limits::keys(&["weight = 1", "weight = 1"]);
    let [one, two] = pair(&worker, &mesh, &keys.setting).await;
    let request = |nth: u64| {
        // The prompts of the other key miss, too, but share nothing.
        let prompts = [
            words(nth * 9_000..nth * 9_000 + 3_000),
            format!("{} at {} {}", words(0..600), nth * nth, words(600..3_000)),
        ];
        let key = nth as usize % 2;
        one.post(CHAT)
            .bearer_auth(crate::key_limits::secret_text(key))
            .body(chat_body(&prompts[key], false).to_string())
    };
    let incident = tokio::select! {
        incident = only_incident(&two, "cache_misses") => incident,
        () = load(request) => unreachable!(),
    };
    assert_eq!(incident.location, format!("tenant k1 on model {MODEL}"));
    let snapshot = until_snapshot(&two, "a snapshot", |_| true).await;
    let start = snapshot
        .tenants
        .iter()
        .find_map(|it| it.results.unstable_prefix)
        .expect("that of k1");
    assert!((400..=620).contains(&start.position_tokens), "{start:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_that_time_out_are_failures() {
    let (worker, mesh) = (
        FakeWorker::start(|_| vec![Step::Await]).await,
        Mesh::new().unwrap(),
    );
    let [one, two] = pair(&worker, &mesh, "").await;
    let request = |_| {
        one.post(CHAT)
            .timeout(Duration::from_secs(3))
            .body(chat_body("x", true).to_string())
    };
    let is_named = |it: &MeshSnapshot| {
        it.serving.verdict == Serving::Outage && it.serving.reason.contains("time out")
    };
    tokio::select! {
        snapshot = until_snapshot(&two, "the timeouts", is_named) => assert!(snapshot.results.abandoned_ratio > Some(0.5)),
        () = load(request) => unreachable!(),
    }
}

/// Waits until the Requests page lists exactly `count` requests that match.
async fn until_listed(
    gateway: &TestGateway,
    order: &str,
    count: usize,
    matches: fn(&&Value) -> bool,
) {
    let listed = async || {
        let page = gateway.page(&format!("/api/requests?order={order}")).await;
        let page: Value = serde_json::from_str(&page).unwrap();
        page["requests"]
            .as_array()
            .unwrap()
            .iter()
            .filter(matches)
            .count()
    };
    until_read("the listed requests", listed, |listed| *listed == count).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_context_overflow_is_recognized_in_a_response_and_in_a_stream() {
    const ERROR: &str = r#"{"error":{"message":"The input is longer than the model's context length.","code":400}}"#;
    let worker =
        FakeWorker::start(|_| vec![reply("400 Bad Request", "application/json", ERROR)]).await;
    let gateway = gateway(&[&worker], &[]).await;
    gateway.ready().await;

    gateway
        .chat(&chat_body("a", false))
        .await
        .text()
        .await
        .unwrap();
    worker.set_script(|_| vec![sse_head(), raw(&format!("data: {ERROR}\n\n{DONE}"))]);
    gateway
        .chat(&chat_body("b", true))
        .await
        .text()
        .await
        .unwrap();

    until_listed(&gateway, "failed", 2, |row| {
        row["error"] == "context_length_exceeded"
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn queued_requests_are_listed_and_explained_until_their_clients_leave() {
    let worker = FakeWorker::start(|_| vec![Step::Await]).await;
    let gateway = gateway(&[&worker], &["w0.slots = 1"]).await;
    gateway.ready().await;
    until_metric(&gateway, "covey_worker_concurrency_limit", &[], 3.0).await;

    let mut clients = tokio::task::JoinSet::new();
    for _ in 0..5 {
        clients.spawn(
            gateway
                .post(CHAT)
                .body(chat_body("x", false).to_string())
                .send(),
        );
    }
    let is_queued = |row: &&Value| row["worker"].is_null() && row["ending"].is_null();
    until_listed(&gateway, "slow", 2, is_queued).await;

    let list = gateway.json("/api/requests").await;
    let row = list["requests"].as_array().unwrap().iter().find(is_queued);
    let id = row.unwrap()["id"].as_str().unwrap();
    let explanation = gateway.page(&format!("/api/requests/{id}")).await;
    assert!(
        explanation.contains(&format!("{id}, queued at")),
        "{explanation}"
    );

    drop(clients);
    until_listed(&gateway, "recent", 0, is_queued).await;
}
