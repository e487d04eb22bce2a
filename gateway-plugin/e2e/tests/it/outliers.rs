//! Workers that answer valid requests with a 4xx status or without output are ejected.

use std::time::Duration;

use covey_router::workers::Ineligible;
use serde_json::Value;

use crate::kit::*;

fn ejected(gateway: &TestGateway) -> Vec<String> {
    let workers = gateway.workers().into_iter();
    workers
        .filter(|worker| gateway.router().eligibility(worker) == Err(Ineligible::Ejected))
        .map(|worker| worker.id().to_string())
        .collect()
}

async fn is_answered(gateway: &TestGateway, body: &Value) -> bool {
    let text = gateway.chat(body).await.text().await;
    text.is_ok_and(|text| text.contains("\"hi\""))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_that_fails_valid_requests_is_ejected_and_few_clients_notice() {
    for (name, is_stream, response) in [
        ("400", false, bad_request()),
        ("redirect", true, vec![reply("302 Found", "text/html", "")]),
        ("empty stream", true, empty_stream()),
        ("empty content", false, vec![chat_json("")]),
        (
            "empty body",
            false,
            vec![reply("200 OK", "application/json", "")],
        ),
        (
            "web page",
            false,
            vec![reply("200 OK", "text/html", "<h1>It works</h1>")],
        ),
    ] {
        let workers = FakeWorker::fleet(&[MODEL; 3]).await;
        workers[1].state().response = Some(response);
        let gateway = gateway_for(&workers, &["policy = 'round-robin'"]).await;

        let mut unanswered = 0;
        let mut sent = 0;
        while ejected(&gateway) != ["w1"] {
            sent += 1;
            assert!(sent < 600, "{name}: {:?}", accepted(&workers));
            pace(Duration::from_millis(50)).await;

            let body = chat_body(&format!("question {sent}"), is_stream);
            unanswered += u32::from(!is_answered(&gateway, &body).await);
        }

        // An empty answer is a successful response, so it is delivered.
        if matches!(name, "empty stream" | "empty content") {
            assert_eq!(unanswered as usize, workers[1].state().accepted);
        } else {
            assert!(unanswered <= 2, "{name}: {unanswered} requests failed");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_cross_check_does_not_replace_the_first_response() {
    let workers = FakeWorker::fleet(&[MODEL; 2]).await;
    workers[0].state().response = Some(bad_request());
    workers[1].state().response = Some(vec![reply("429 Too Many Requests", "text/plain", "full")]);
    let gateway = gateway_for(&workers, &[]).await;

    for number in 0..20 {
        assert_eq!(gateway.chat(&chat(MODEL, number, 10)).await.status(), 400);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_a_proxy_cuts_off_is_a_failure() {
    let worker = FakeWorker::start(|_| vec![sse_head(), raw(&delta("half"))]).await;
    let gateway = gateway(&[&worker], &[]).await;

    assert!(!is_answered(&gateway, &chat_body("question", true)).await);
    gateway
        .until_page("/api/requests?order=failed", |page| {
            page.contains("truncated stream")
        })
        .await;
}
