//! Requests without output at an engine that hangs, although it passes its health checks.

use std::time::Duration;

use futures_util::future::join_all;
use reqwest::{RequestBuilder, Response};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::kit::*;

const UP: &str = "covey_worker_up";
const QUEUED: &str = "covey_gateway_waiting_requests";
/// Several keep-alive intervals of [`EARLY_HEAD`].
const LONG_PAUSE: Duration = Duration::from_millis(400);

/// Starts a gateway and two engines that answer a request only when the test releases it.
async fn start(extra: &[&str]) -> (Process, Vec<FakeWorker>) {
    let engines = FakeWorker::fleet(&[MODEL, MODEL]).await;
    for engine in &engines {
        let steps = [vec![Step::Await], chat_stream(&["late"])];
        engine.state().response = Some(steps.concat());
    }

    let settings = [&[FAST_PROBES, EARLY_HEAD], extra].concat();
    let gateway = Process::at(&urls(&engines), &settings).await;
    until_metric(&gateway, UP, &[], 2.0).await;
    (gateway, engines)
}

fn request(gateway: &Process, is_stream: bool) -> RequestBuilder {
    gateway.post(CHAT).json(&chat_body("Hello", is_stream))
}

/// Waits until one of the two engines has a request. Returns that engine, and then the other one.
async fn holder_and_other(engines: &[FakeWorker]) -> (&FakeWorker, &FakeWorker) {
    until("an engine has the request", || {
        accepted(engines).contains(&1)
    })
    .await;

    let holder = usize::from(accepted(engines)[1] == 1);
    (&engines[holder], &engines[1 - holder])
}

/// Waits for longer than a gateway needs to notice a stall and to act on it.
async fn outlast_stall_detection(engine: &FakeWorker) {
    until_probed(engine, "/metrics", 40).await;
}

/// Sends as many streams as two engines with one slot each may get.
async fn fill(gateway: &Process, engines: &[FakeWorker]) -> Vec<JoinHandle<(u16, String)>> {
    let responses = (0..6)
        .map(|_| tokio::spawn(text_of(request(gateway, true))))
        .collect();
    until("both engines are full", || accepted(engines) == [3, 3]).await;
    responses
}

async fn assert_served(response: JoinHandle<(u16, String)>) {
    let response = timeout(TIMEOUT, response).await.expect("the request ends");
    let (status, text) = response.unwrap();
    assert!(status == 200 && text.contains("choices"), "{status} {text}");
}

async fn is_silent(response: &mut Response) -> bool {
    timeout(LONG_PAUSE, response.chunk()).await.is_err()
}

/// Hazard: the engine's metrics stand still during a long prefill, which is then cancelled and started again elsewhere.
#[tokio::test]
async fn a_long_prompt_stays_for_as_long_as_its_prefill_could_take() {
    let (gateway, engines) = start(&[]).await;
    let body = chat_body(&"word".repeat(32_000), true);
    let response = tokio::spawn(text_of(gateway.post(CHAT).json(&body)));
    let (holder, other) = holder_and_other(&engines).await;

    holder.state().is_generating = false;
    outlast_stall_detection(holder).await;
    assert_eq!(other.state().accepted, 0);

    holder.release(1);
    assert_served(response).await;
}

#[tokio::test]
async fn a_request_leaves_a_stalled_worker_but_not_a_busy_one() {
    let case = async |is_stream| {
        let (gateway, engines) = start(&[]).await;
        let response = tokio::spawn(text_of(request(&gateway, is_stream)));
        let (holder, other) = holder_and_other(&engines).await;
        other.state().response = None;

        // A long prefill or a long non-streaming response.
        outlast_stall_detection(holder).await;
        assert_eq!(other.state().accepted, 0);

        holder.state().is_generating = false;
        assert_served(response).await;
        assert_eq!(accepted(&engines), [1, 1]);
        until("the first attempt is cancelled", || holder.hangups() == 1).await;
    };
    join_all([true, false].map(case)).await;
}

#[tokio::test]
async fn a_stalled_attempt_keeps_running_until_its_retry_has_a_slot() {
    let case = async |recovers: bool| {
        let (gateway, engines) = start(&["w0.slots = 1", "w1.slots = 1"]).await;
        let responses = fill(&gateway, &engines).await;

        engines[0].state().is_generating = false;
        until_metric(&gateway, QUEUED, &[], 3.0).await;
        assert_eq!(engines[0].hangups(), 0);
        assert_eq!(accepted(&engines), [3, 3]);

        if recovers {
            engines[0].release(3);
            until_metric(&gateway, QUEUED, &[], 0.0).await;
        }
        engines[1].state().response = None;
        engines[1].release(3);

        join_all(responses.into_iter().map(assert_served)).await;
        assert_eq!(accepted(&engines), [3, if recovers { 3 } else { 6 }]);
    };
    join_all([true, false].map(case)).await;
}

#[tokio::test]
async fn a_stream_that_cannot_leave_a_stalled_worker_gets_no_keep_alives() {
    let (gateway, engines) = start(&[]).await;
    let client_retry = request(&gateway, true).header("x-stainless-retry-count", "1");
    let mut response = response_of(client_retry).await;
    let (holder, other) = holder_and_other(&engines).await;

    holder.state().is_generating = false;
    until_metric(&gateway, UP, &[], 1.0).await;
    let read = async || is_silent(&mut response).await;
    until_read("the keep-alives stop", read, |is_silent| *is_silent).await;

    holder.state().is_generating = true;
    let read = async || is_silent(&mut response).await;
    until_read("the keep-alives resume", read, |is_silent| !*is_silent).await;

    holder.release(1);
    assert!(response.text().await.unwrap().contains("late"));
    assert_eq!(other.state().accepted, 0);
}

#[tokio::test]
async fn a_pool_that_pauses_as_a_whole_keeps_its_requests_and_their_keep_alives() {
    let (gateway, engines) = start(&[]).await;
    for engine in &engines {
        engine.state().running = 1;
        engine.state().is_generating = false;
    }
    until_metric(&gateway, UP, &[], 0.0).await;

    let client_retry = request(&gateway, true).header("x-stainless-retry-count", "1");
    let mut unrepeatable = response_of(client_retry).await;
    let repeatable = tokio::spawn(text_of(request(&gateway, true)));
    outlast_stall_detection(&engines[0]).await;

    // More keep-alives than can have piled up in the meantime.
    let mut text = String::new();
    while text.matches("keep-alive").count() < 120 {
        let chunk = timeout(TIMEOUT, unrepeatable.chunk()).await;
        let chunk = chunk
            .expect("a keep-alive")
            .unwrap()
            .expect("an open stream");
        text += str::from_utf8(&chunk).unwrap();
    }
    assert_eq!(accepted(&engines).iter().sum::<usize>(), 2);

    for engine in &engines {
        engine.release(2);
    }
    assert_served(repeatable).await;
    assert!(unrepeatable.text().await.unwrap().contains("late"));
}

#[tokio::test]
async fn a_request_leaves_a_stalled_prefill_worker_of_vllm() {
    let engines = FakeWorker::fleet(&[MODEL; 3]).await;
    let prefills = &engines[..2];
    for engine in prefills {
        engine.state().response = Some(vec![Step::Await]);
    }
    let settings = [
        FAST_PROBES,
        "w0.role = 'prefill'",
        "w1.role = 'prefill'",
        "w2.role = 'decode'",
    ];
    let gateway = Process::at(&urls(&engines), &settings).await;
    until_metric(&gateway, UP, &[], 3.0).await;

    let long_prompt = gateway.post(CHAT).json(&chat(MODEL, 0, 2_000));
    let response = tokio::spawn(text_of(long_prompt));
    let (holder, other) = holder_and_other(prefills).await;
    other.state().response = None;
    holder.state().is_generating = false;

    assert_served(response).await;
    assert_eq!(accepted(&engines), [1, 1, 1]);
}
