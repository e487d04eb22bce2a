//! Streams that wait for their first token, or between two tokens.

use std::time::Duration;

use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::io::AsyncReadExt as _;

use crate::commit_point::{MESSAGES, RESPONSES, prelude, served, stream_of};
use crate::kit::*;

const TOO_LONG: &str = "This model's maximum context length is 8 tokens.";

/// Reads until a stream has had two keep-alives. Returns the first one.
async fn keep_alive(response: &mut reqwest::Response) -> String {
    assert_eq!(response.status(), 200);
    assert_eq!(header(response, "content-type"), "text/event-stream");
    let mut text = String::new();
    while text.matches("\n\n").count() < 2 || !text.ends_with("\n\n") {
        let chunk = response.chunk().await.expect("a stream").expect("more");
        text += std::str::from_utf8(&chunk).expect("text");
    }
    text.split_inclusive("\n\n").next().unwrap().to_owned()
}

fn data(event: &str) -> Value {
    let line = event.lines().find_map(|line| line.strip_prefix("data: "));
    serde_json::from_str(line.unwrap_or_else(|| panic!("{event}"))).expect("JSON")
}

#[tokio::test]
async fn a_waiting_stream_gets_keep_alives_of_its_api_and_can_still_change_its_worker() {
    for path in [CHAT, RESPONSES, MESSAGES] {
        let hangs = move |_: &_| {
            vec![
                sse_head_chunked(),
                chunk(&prelude(path, "bad")),
                Step::Await,
            ]
        };
        let workers = join_all((0..2).map(|_| FakeWorker::start(hangs))).await;
        let gateway = gateway_at(&urls(&workers), &[EARLY_HEAD]).await;
        let mut response = response_of(gateway.post(path).json(&stream_of(0))).await;
        let keep_alive = keep_alive(&mut response).await;
        match path {
            MESSAGES => assert_eq!(data(&keep_alive), json!({"type": "ping"})),
            _ => assert!(keep_alive.starts_with(':')),
        }
        let has_it = || workers.iter().position(|it| !it.requests().is_empty());
        until("a worker has it", || has_it().is_some()).await;
        let first = has_it().unwrap();
        workers[1 - first].set_script(move |_| vec![sse_head(), raw(&served(path))]);
        workers[first].release(1);
        let rest = response.text().await.expect("a stream");
        assert_eq!(rest.replace(&keep_alive, ""), served(path));
        until_metric(
            &gateway,
            "covey_model_requests_total",
            &[("status", "200")],
            1.0,
        )
        .await;
    }
}

#[tokio::test]
async fn a_late_error_is_an_event_of_its_api_and_counts_with_its_status() {
    let error = json!({"error": {"message": TOO_LONG, "type": "BadRequestError", "code": 400}});
    let error = reply("400 Bad Request", "application/json", &error.to_string());
    let worker = FakeWorker::start(move |_| vec![Step::Await, error.clone()]).await;
    let gateway = gateway(&[&worker], &[EARLY_HEAD]).await;
    let late_for = async |path: &str, agent: &str| {
        let request = gateway.post(path).header("user-agent", agent);
        let mut response = response_of(request.json(&stream_of(0))).await;
        let keep_alive = keep_alive(&mut response).await;
        worker.release(1);
        let rest = response.text().await.expect("a whole stream");
        data(&rest.replace(&keep_alive, ""))
    };
    let late = async |path| late_for(path, "an SDK").await;
    let message = late_for(CHAT, "opencode/1.19.5").await["error"]["message"].take();
    let inner: Value = serde_json::from_str(message.as_str().unwrap()).expect("JSON");
    assert_eq!(inner["error"]["code"], "context_length_exceeded");
    let chat = late(CHAT).await;
    assert_eq!(
        (&chat["error"]["message"], &chat["error"]["code"]),
        (&json!(TOO_LONG), &json!(400))
    );
    assert_eq!(
        late(MESSAGES).await,
        json!({"type": "error", "error": {"type": "invalid_request_error", "message": TOO_LONG}})
    );
    let failed = late(RESPONSES).await;
    assert_eq!(failed["type"], "response.failed");
    for error in [&failed["error"], &failed["response"]["error"]] {
        assert_eq!(error["code"], "context_length_exceeded");
    }
    worker.set_script(|_| vec![Step::Await]);
    assert_eq!(late(CHAT).await["error"]["code"], "broken");
    for (status, count) in [("400", 4.0), ("502", 1.0), ("200", 0.0)] {
        until_metric(
            &gateway,
            "covey_model_requests_total",
            &[("status", status)],
            count,
        )
        .await;
    }
}

#[tokio::test]
async fn a_client_that_leaves_a_waiting_stream_cancels_it_and_others_get_no_early_head() {
    let error = reply("422 Unprocessable", "application/json", "{}");
    let pause = Step::Pause(Duration::from_millis(300));
    let worker = FakeWorker::start(move |_| vec![pause.clone(), error.clone()]).await;
    let gateway = gateway(&[&worker], &[EARLY_HEAD]).await;
    assert_eq!(gateway.chat(&chat_body("x", false)).await.status(), 422);
    worker.set_script(|_| vec![Step::Await]);
    let response = gateway.chat(&stream_of(0)).await;
    until("the worker has it", || worker.requests().len() == 2).await;
    drop(response);
    until("the engine can stop", || worker.hangups() == 1).await;
    until_metric(
        &gateway,
        "covey_model_requests_total",
        &[("status", "499")],
        1.0,
    )
    .await;
}

#[tokio::test]
async fn a_stream_that_stalls_between_tokens_is_cut_off_although_it_has_comments() {
    let pings = [Step::Pause(Duration::from_millis(20)), chunk(": ping\n\n")];
    let pings = pings.into_iter().cycle().take(20_000);
    let start = [sse_head_chunked(), chunk(&delta("one"))];
    let steps: Vec<_> = start.into_iter().chain(pings).collect();
    let worker = FakeWorker::start(move |_| steps.clone()).await;
    let gateway = gateway(&[&worker], &["limits.inter_token_timeout = '300ms'"]).await;
    let text = tokio::time::timeout(TIMEOUT, gateway.chat(&stream_of(0)).await.text());
    assert!(text.await.expect("it ends").is_err());
    let labels = [("reason", "inter_token_timeout")];
    until_metric(&gateway, "covey_gateway_errors_total", &labels, 1.0).await;
}

#[tokio::test]
async fn an_idle_connection_is_closed_after_its_timeout() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let gateway = gateway(&[&worker], &["limits.idle_timeout = '100ms'"]).await;
    let mut idle = tokio::net::TcpStream::connect(&gateway.listen)
        .await
        .unwrap();
    // Less than the default.
    let closed = tokio::time::timeout(Duration::from_secs(80), idle.read_u8()).await;
    assert!(closed.expect("it is closed").is_err());
}
