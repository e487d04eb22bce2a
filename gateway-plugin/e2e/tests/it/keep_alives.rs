//! Keep-alives on the wire. `make check-clients` tests what real client libraries make of them.

use std::time::Duration;

use reqwest::Response;
use tokio::time::timeout;

use crate::kit::*;

const COMMENT: &str = ": keep-alive\n\n";
/// Several keep-alive intervals of [`EARLY_HEAD`].
const LONG_PAUSE: Duration = Duration::from_millis(400);

/// Reads a stream until it has contained `wanted` twice. Returns all that was read.
async fn read_until_twice(response: &mut Response, wanted: &str) -> String {
    let mut text = String::new();
    let reading = async {
        while text.matches(wanted).count() < 2 {
            let chunk = response.chunk().await.unwrap().expect("the stream is open");
            text += str::from_utf8(&chunk).unwrap();
        }
    };

    assert!(
        timeout(TIMEOUT, reading).await.is_ok(),
        "no {wanted:?} in {text:.500}"
    );
    text
}

#[tokio::test]
async fn only_clients_that_ignore_comments_get_a_chunk() {
    let worker = FakeWorker::start(|_| vec![Step::Await]).await;
    let gateway = Process::start(&worker, &[EARLY_HEAD]).await;
    let keep_alives_for = async |user_agent| {
        let request = gateway.post(CHAT).header("user-agent", user_agent);
        let mut response = response_of(request.json(&chat_body("Hello", true))).await;
        read_until_twice(&mut response, "\n\n").await
    };

    let comments = keep_alives_for("langchainjs-openai/1.0.0").await;
    assert_eq!(comments.replace(COMMENT, ""), "");

    let chunks = keep_alives_for("QwenCode/0.24.4 (linux; x64)").await;
    assert!(
        chunks.starts_with(r#"data: {"id":"""#) && chunks.contains(r#""choices":[]"#),
        "{chunks}"
    );
}

#[tokio::test]
async fn a_pause_gets_keep_alives_between_events_and_never_within_one() {
    let first = delta("one");
    let second = format!("event: message\n{}", delta("two"));
    let mut steps = vec![sse_head(), raw(&first), Step::Await];
    for piece in second.split_inclusive(['\n', '[']) {
        steps.extend([raw(piece), Step::Pause(LONG_PAUSE)]);
    }
    steps.push(raw(DONE));

    let worker = FakeWorker::start(move |_| steps.clone()).await;
    let gateway = Process::start(&worker, &[EARLY_HEAD]).await;

    for path in [CHAT, "/invocations"] {
        let mut response = response_of(gateway.post(path).json(&chat_body("Hello", true))).await;
        let mut text = String::new();
        while !text.contains(&format!("{first}{COMMENT}{COMMENT}")) {
            text += &read_until_twice(&mut response, COMMENT).await;
        }

        worker.release(1);
        text += &response.text().await.unwrap();

        assert!(text.contains(&second), "{text}");
        assert_eq!(text.replace(COMMENT, ""), format!("{first}{second}{DONE}"));
    }
}

#[tokio::test]
async fn a_body_that_is_not_an_open_event_stream_is_never_changed() {
    let event = delta("one");
    let length = 2 * event.len();

    for headers in [
        format!("content-type: text/event-stream\r\ncontent-length: {length}"),
        "content-type: text/event-stream\r\ncontent-encoding: x-unknown".to_owned(),
        "content-type: text/plain".to_owned(),
    ] {
        let head = format!("HTTP/1.1 200 OK\r\nconnection: close\r\n{headers}\r\n\r\n");
        let steps = vec![
            raw(&head),
            raw(&event),
            Step::Pause(LONG_PAUSE),
            raw(&event),
        ];
        let worker = FakeWorker::start(move |_| steps.clone()).await;
        let gateway = Process::start(&worker, &[EARLY_HEAD]).await;

        let (_, body) = text_of(gateway.post("/invocations").json(&chat_body("Hello", true))).await;
        assert_eq!(body, event.repeat(2), "{headers}");
    }
}

#[tokio::test]
async fn keep_alives_do_not_reset_the_inter_token_timeout() {
    let worker = FakeWorker::start(|_| vec![sse_head(), raw(&delta("one")), Step::Await]).await;
    let gateway = Process::start(
        &worker,
        &[EARLY_HEAD, "limits.inter_token_timeout = '500ms'"],
    )
    .await;

    let response = gateway.chat(&chat_body("Hello", true)).await;

    let body = timeout(TIMEOUT, response.text())
        .await
        .expect("the stream ends");
    assert!(body.is_err());
}

#[tokio::test]
async fn keep_alives_pause_while_the_worker_is_down_or_stalled() {
    for health_status in [200, 500] {
        let worker = FakeWorker::serving(MODEL).await;
        worker.state().response = Some(vec![sse_head(), raw(&delta("one")), Step::Await]);
        let gateway = Process::start(&worker, &[EARLY_HEAD, FAST_PROBES]).await;

        let mut response = gateway.chat(&chat_body("Hello", true)).await;
        read_until_twice(&mut response, COMMENT).await;

        // With a healthy HTTP server, an engine that generates nothing is stalled.
        worker.state().running = 1;
        worker.state().health = health_status;
        worker.state().is_generating = health_status != 200;
        until_metric(&gateway, "covey_worker_up", &[], 0.0).await;

        let is_silent = async || timeout(LONG_PAUSE, response.chunk()).await.is_err();
        until_read("the keep-alives stop", is_silent, |is_silent| *is_silent).await;

        worker.state().health = 200;
        worker.state().is_generating = true;
        read_until_twice(&mut response, COMMENT).await;
    }
}
