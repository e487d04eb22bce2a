//! Streams are forwarded piece by piece, and end if the client or the worker disconnects.

use covey_gateway::http::Fault;
use covey_mesh::input::Load;
use futures_util::StreamExt;

use crate::kit::*;

#[tokio::test]
async fn pieces_are_forwarded_immediately_and_unchanged() {
    let worker = FakeWorker::start(|_| {
        vec![
            sse_head(),
            raw(": ping\n\n"),
            raw(&delta("one")),
            Step::Await,
            raw(&delta("two")),
            Step::Await,
            raw(DONE),
        ]
    })
    .await;
    let gateway = gateway(&[&worker], &[]).await;
    let response = gateway.chat(&chat_body(&"x".repeat(2_000), true)).await;
    assert_eq!(header(&response, "content-type"), "text/event-stream");
    assert_eq!(header(&response, "x-covey-worker"), "w0");
    let mut stream = response.bytes_stream();
    let mut seen = Vec::new();
    while !String::from_utf8_lossy(&seen).contains("one") {
        seen.extend(stream.next().await.expect("more").expect("bytes"));
    }
    assert!(
        !String::from_utf8_lossy(&seen).contains("two"),
        "the second piece has not been sent yet"
    );
    assert_eq!(gateway.placements(), 1, "placed, and not extended yet");
    worker.release(2);
    while let Some(piece) = stream.next().await {
        seen.extend(piece.expect("bytes"));
    }
    assert_eq!(
        String::from_utf8_lossy(&seen),
        [": ping\n\n", &delta("one"), &delta("two"), DONE].concat()
    );
    until("the response is published", || gateway.placements() == 2).await;
    assert_eq!(gateway.running.gateway().counters().client_aborts.get(), 0);
}

#[tokio::test]
async fn a_disconnect_during_a_stream_cancels_the_request_and_is_counted() {
    let worker =
        FakeWorker::start(|_| vec![sse_head(), raw(&delta("one")), Step::Await, raw(DONE)]).await;
    let gateway = gateway(&[&worker], &[]).await;
    let response = gateway.chat(&chat_body(&"x".repeat(2_000), true)).await;
    let mut stream = response.bytes_stream();
    stream.next().await.expect("a piece").expect("bytes");
    drop(stream);
    until("the worker detects the disconnect", || {
        worker.hangups() == 1
    })
    .await;
    let counters = gateway.running.gateway().counters();
    until("the request has ended", || {
        counters.in_flight() == 0 && counters.client_aborts.get() == 1
    })
    .await;
    // The engine has cached the output so far, so the chain is published with it.
    assert_eq!(gateway.placements(), 2);
}

#[tokio::test]
async fn a_disconnect_before_the_first_byte_cancels_the_request() {
    for stream in [false, true] {
        let worker = FakeWorker::start(|_| vec![Step::Await, sse_head()]).await;
        let gateway = gateway(&[&worker], &[]).await;
        let request = gateway
            .post(CHAT)
            .body(chat_body(&"x".repeat(2_000), stream).to_string());
        let sent = tokio::spawn(request.send());
        until("the worker has the request", || {
            worker.requests().len() == 1
        })
        .await;
        sent.abort();
        until("the worker detects the disconnect", || {
            worker.hangups() == 1
        })
        .await;
        let counters = gateway.running.gateway().counters();
        until("the request has ended", || {
            counters.in_flight() == 0 && counters.client_aborts.get() == 1
        })
        .await;
        assert_eq!(gateway.placements(), 0);
    }
}

fn load(gateway: &TestGateway) -> Load {
    gateway.workers()[0].local_load()
}

/// Agents that do not stream send their next request within a millisecond after the response, and through another
/// gateway.
#[tokio::test]
async fn a_prompt_is_pending_until_its_non_streaming_response_arrives() {
    let worker = FakeWorker::start(|_| vec![Step::Await, chat_json("hi")]).await;
    let gateway = gateway(&[&worker], &[]).await;
    let body = chat_body(&"x".repeat(2_000), false);
    let test = async {
        until("the worker has it", || worker.requests().len() == 1).await;
        assert_eq!(
            (
                gateway.router().pending_prompts().current,
                gateway.placements()
            ),
            (1, 0)
        );
        worker.release(1);
    };
    let (response, ()) = tokio::join!(gateway.chat(&body), test);
    assert_eq!(response.status(), 200);
    response.bytes().await.expect("a body");
    assert_eq!(gateway.placements(), 1, "before the client has the end");
}

#[tokio::test]
async fn a_stream_is_pending_and_counts_as_queued_until_its_first_token() {
    let worker = FakeWorker::start(|_| {
        vec![
            sse_head(),
            Step::Await,
            raw(&delta("one")),
            Step::Await,
            raw(DONE),
        ]
    })
    .await;
    let gateway = gateway(&[&worker], &[]).await;
    let body = chat_body(&"x".repeat(2_000), true);
    let test = async {
        until("the worker has it", || worker.requests().len() == 1).await;
        assert_eq!(gateway.placements(), 0);
        let queued = load(&gateway);
        assert!(
            queued.requests == 1 && queued.queued_tokens >= 500,
            "{queued:?}"
        );
        worker.release(1);
        until("the prompt is placed", || gateway.placements() == 1).await;
        assert_eq!(
            (load(&gateway).requests, load(&gateway).queued_tokens),
            (1, 0)
        );
        worker.release(1);
    };
    let (answer, ()) = tokio::join!(
        async { gateway.chat(&body).await.text().await.expect("a stream") },
        test
    );
    assert!(answer.ends_with(DONE));
    until("the response is published", || gateway.placements() == 2).await;
    assert_eq!(load(&gateway), Load::default());
}

#[tokio::test]
async fn a_disconnect_between_head_and_first_part_adds_no_coverage() {
    let worker = FakeWorker::start(|_| vec![sse_head(), Step::Await]).await;
    let gateway = gateway(&[&worker], &[]).await;
    let request = gateway.post(CHAT);
    let sent = tokio::spawn(
        request
            .body(chat_body(&"x".repeat(2_000), true).to_string())
            .send(),
    );
    until("the worker has it", || worker.requests().len() == 1).await;
    sent.abort();
    drop(sent);
    until("the worker detects the disconnect", || {
        worker.hangups() == 1
    })
    .await;
    until("the request has ended", || {
        gateway.running.gateway().counters().in_flight() == 0
    })
    .await;
    assert_eq!((gateway.placements(), load(&gateway)), (0, Load::default()));
}

#[tokio::test]
async fn a_stream_without_done_is_complete_when_it_has_a_finish_reason() {
    let worker =
        FakeWorker::start(|_| vec![sse_head(), raw(&delta("one")), raw(&finish("stop"))]).await;
    let gateway = gateway(&[&worker], &[]).await;
    gateway
        .chat(&chat_body(&"x".repeat(2_000), true))
        .await
        .bytes()
        .await
        .expect("a whole stream");
    until("the response is published", || gateway.placements() >= 1).await;
    assert_eq!(gateway.faults(Fault::Broken), 0);
}

#[tokio::test]
async fn two_hundred_streams_at_once_end_cleanly() {
    let worker = FakeWorker::start(|_| chat_stream(&["a", "b", "c"])).await;
    let gateway = gateway(&[&worker], &[]).await;
    let body = chat_body(&"y".repeat(3_000), true);
    let requests =
        (0..200).map(|_| async { gateway.chat(&body).await.text().await.expect("a stream") });
    let all = tokio::time::timeout(TIMEOUT, futures_util::future::join_all(requests)).await;
    assert!(
        all.expect("in time")
            .iter()
            .all(|text| text.ends_with(DONE))
    );
    until("all requests have ended", || {
        gateway.running.gateway().counters().in_flight() == 0
    })
    .await;
    // A stream that arrives in a single chunk needs only one placement.
    assert!((200..=400).contains(&gateway.placements()));
}
