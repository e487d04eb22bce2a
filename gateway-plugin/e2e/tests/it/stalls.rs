//! Requests without output at an engine that hangs, although it passes its health checks.

use std::time::Duration;

use futures_util::future::join_all;
use reqwest::{RequestBuilder, Response};
use serde_json::json;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::key_limits::{keys, secret_text};
use crate::kit::*;

const UP: &str = "covey_worker_up";
const HEDGES: &str = "covey_gateway_hedges_total";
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

/// Sends a request, and stalls its engine until the other one has given the `second` response to the hedge.
async fn hedged(
    request: RequestBuilder,
    engines: &[FakeWorker],
    second: Vec<Step>,
) -> (JoinHandle<(u16, String)>, &FakeWorker, &FakeWorker) {
    let response = tokio::spawn(text_of(request));
    let (holder, other) = holder_and_other(engines).await;
    other.state().response = Some(second);

    holder.state().is_generating = false;
    until("the request is hedged", || accepted(engines) == [1, 1]).await;
    (response, holder, other)
}

/// Hazard: the metrics stand still during a long prefill or a pause, and the request starts again from zero.
#[tokio::test]
async fn the_first_attempt_wins_if_its_engine_was_only_slow() {
    let case = async |is_stream| {
        let (gateway, engines) = start(&[]).await;
        let role = "data: {\"choices\":[{\"delta\":{\"role\":\"assistant\"}}]}\n\n";
        let second = vec![sse_head(), raw(role), Step::Await];
        let (response, holder, other) =
            hedged(request(&gateway, is_stream), &engines, second).await;
        outlast_stall_detection(holder).await;

        holder.release(1);
        let (status, text) = response.await.unwrap();
        assert!(status == 200 && text.contains("late"), "{status} {text}");

        until("the hedge is cancelled", || other.hangups() == 1).await;
        until_metric(&gateway, HEDGES, &[("outcome", "lost")], 1.0).await;
        assert_eq!(
            gateway.metric("covey_gateway_client_aborts_total").await,
            0.0
        );
    };
    join_all([true, false].map(case)).await;
}

#[tokio::test]
async fn a_hedge_that_fails_does_not_fail_the_request() {
    let status = |line| vec![reply(line, "application/json", "{}")];
    let half_a_body = "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\ncontent-length: 999\r\n\r\n\
                       {\"choices\": [{\"message\": {\"content\": \"half";
    let failures = [
        (true, status("503 Service Unavailable")),
        (false, status("500 Internal Server Error")),
        (false, status("400 Bad Request")),
        (false, vec![]),
        (false, vec![raw(half_a_body)]),
        (false, vec![chat_json("")]),
        (
            true,
            vec![sse_head(), raw("data: {\"error\": {\"code\": 500}}\n\n")],
        ),
    ];

    let case = async |(is_stream, failure)| {
        let (gateway, engines) = start(&[]).await;
        let (response, holder, _) = hedged(request(&gateway, is_stream), &engines, failure).await;
        outlast_stall_detection(holder).await;

        holder.release(1);
        let (status, text) = response.await.unwrap();
        assert!(status == 200 && text.contains("late"), "{status} {text}");
        assert_eq!(accepted(&engines), [1, 1]);
    };
    join_all(failures.map(case)).await;
}

/// Hazard: a zone lends only workers with room, so a neighbour that is always busy never serves a hedge.
#[tokio::test]
async fn a_request_leaves_a_stalled_zone_for_a_busy_one_in_the_end() {
    let zones = "zone = 'eu'\nw0.zone = 'eu'\nw1.zone = 'us'\nw1.slots = 10";
    let (gateway, engines) = start(&[zones]).await;
    engines[1].state().response = None;
    engines[1].state().running = 9;
    engines[0].state().running = 1;
    engines[0].state().is_generating = false;
    outlast_stall_detection(&engines[0]).await;

    assert_served(tokio::spawn(text_of(request(&gateway, false)))).await;
    assert_eq!(accepted(&engines), [1, 1]);
}

#[tokio::test]
async fn the_hedge_serves_a_request_whose_first_attempt_breaks() {
    let (gateway, engines) = start(&[]).await;
    for engine in &engines {
        engine.state().response = Some(vec![Step::Await]);
    }
    let second = vec![Step::Await, chat_json("second")];
    let (response, holder, other) = hedged(request(&gateway, false), &engines, second).await;

    holder.release(1);
    until_probed(holder, "/metrics", 3).await;
    other.release(1);
    assert_served(response).await;
    until_metric(&gateway, HEDGES, &[("outcome", "won")], 1.0).await;
}

#[tokio::test]
async fn only_the_winner_counts_in_the_quota_and_as_a_stored_response() {
    let event = |kind: &str, fields: serde_json::Value| {
        let mut data = json!({"type": kind});
        data.as_object_mut()
            .unwrap()
            .extend(fields.as_object().unwrap().clone());
        raw(&format!("event: {kind}\ndata: {data}\n\n"))
    };
    let steps = |id: &str| {
        let usage = json!({"input_tokens": 10, "output_tokens": 20});
        vec![
            sse_head(),
            event("response.created", json!({"response": {"id": id}})),
            Step::Await,
            event("response.output_text.delta", json!({"delta": "hi"})),
            event(
                "response.completed",
                json!({"response": {"id": id, "usage": usage}}),
            ),
        ]
    };

    let case = async |hedge_wins: bool| {
        let keys = keys(&["tokens_per_minute = 6000", ""]);
        let (gateway, engines) = start(&[&keys.setting]).await;
        for engine in &engines {
            engine.state().response = Some(steps("resp_first"));
        }
        let post = |body| {
            gateway
                .post("/v1/responses")
                .bearer_auth(secret_text(0))
                .json(&body)
        };

        // An abandoned attempt would be charged for this prompt's estimate, instead of the reported ten tokens.
        let body = json!({"model": MODEL, "input": "word".repeat(5_000), "stream": true});
        let (response, holder, other) = hedged(post(body), &engines, steps("resp_second")).await;
        let (winner, loser, ids) = if hedge_wins {
            (other, holder, ["resp_second", "resp_first"])
        } else {
            (holder, other, ["resp_first", "resp_second"])
        };

        until_probed(other, "/metrics", 3).await;
        winner.release(1);
        assert!(response.await.unwrap().1.contains(ids[0]));
        until("the loser is cancelled", || loser.hangups() == 1).await;

        winner.state().response = Some(vec![chat_json("next")]);
        let follow_up =
            |id| post(json!({"model": MODEL, "input": "b", "previous_response_id": id}));
        let lost = response_of(follow_up(ids[1])).await;
        let remaining: u64 = header(&lost, "x-ratelimit-remaining-tokens")
            .parse()
            .unwrap();
        assert_eq!(lost.status(), 404);
        assert!(remaining > 5_900, "{remaining}");

        assert_eq!(status_of(follow_up(ids[0])).await, 200);
        assert_eq!(
            [winner, loser].map(|engine| engine.state().accepted),
            [2, 1]
        );
    };
    join_all([true, false].map(case)).await;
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
async fn a_hedge_takes_only_a_free_slot() {
    let case = async |recovers: bool| {
        let (gateway, engines) = start(&["w0.slots = 1", "w1.slots = 1"]).await;
        let responses = fill(&gateway, &engines).await;

        engines[0].state().is_generating = false;
        outlast_stall_detection(&engines[0]).await;
        assert_eq!(gateway.metric(QUEUED).await, 0.0);
        assert_eq!(engines[0].hangups(), 0);
        assert_eq!(accepted(&engines), [3, 3]);

        if recovers {
            engines[0].release(3);
            let has_ended = |response: &&JoinHandle<_>| response.is_finished();
            until("three requests end", || {
                responses.iter().filter(has_ended).count() == 3
            })
            .await;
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
async fn a_pool_that_pauses_as_a_whole_keeps_its_requests_and_sends_no_keep_alives() {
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

    let read = async || is_silent(&mut unrepeatable).await;
    until_read("the keep-alives stop", read, |is_silent| *is_silent).await;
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

#[tokio::test]
async fn a_request_leaves_a_stalled_prefill_worker_of_sglang() {
    let engines = FakeWorker::fleet(&[MODEL; 3]).await;
    for engine in &engines {
        engine.state().dialect = Dialect::Sglang;
        engine.state().response = Some(vec![Step::Await]);
    }
    let settings = [
        FAST_PROBES,
        "engines.transfer = 'sglang'",
        "w0.role = 'prefill'",
        "w1.role = 'prefill'",
        "w2.role = 'decode'",
    ];
    let gateway = Process::at(&urls(&engines), &settings).await;
    until_metric(&gateway, UP, &[], 3.0).await;

    let response = tokio::spawn(text_of(request(&gateway, false)));
    let (holder, other) = holder_and_other(&engines[..2]).await;
    until("the decode worker has it", || accepted(&engines)[2] == 1).await;
    for engine in [other, &engines[2]] {
        engine.state().response = None;
    }
    holder.state().is_generating = false;

    assert_served(response).await;
    assert_eq!(accepted(&engines), [1, 1, 2]);
    until("the stalled prefill is cancelled", || holder.hangups() == 1).await;
}
