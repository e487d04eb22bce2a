//! Workers that answer health checks but cannot work, and requests that wait for a worker or for their first token.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use serde_json::json;

use crate::kit::*;

const UP: &str = "covey_worker_up";
const COLD_START: &str = "covey_model_cold_start_requests";

/// Lets both workers of the model `a` serve requests, then makes the first one respond with `steps` until it is ejected.
async fn assert_ejected(gateway: &TestGateway, engines: &[FakeWorker], steps: Vec<Step>) {
    let is_served = async |number| {
        let response = gateway.chat(&streamed(chat("a", number, 100))).await;
        response
            .text()
            .await
            .is_ok_and(|text| text.contains("\"stop\""))
    };

    let mut number = 0;
    while engines[1].state().accepted < 16 {
        number += 1;
        assert!(is_served(number).await);
    }

    engines[0].state().response = Some(steps);
    let mut failed = 0;
    while gateway.router().eligibility(&gateway.workers()[0]).is_ok() {
        number += 1;
        failed += usize::from(!is_served(number).await);
        assert!(failed <= 9, "the worker is not ejected");
    }
}

#[tokio::test]
async fn a_worker_that_fails_each_stream_after_status_200_is_ejected() {
    let error = json!({"error": {"message": "EngineCore failed", "type": "InternalServerError", "code": 500}});
    let broken = vec![sse_head_chunked(), chunk(&delta("one"))];
    let reported = vec![sse_head(), raw(&format!("data: {error}\n\n{DONE}"))];
    for steps in [broken, reported] {
        let engines = FakeWorker::fleet(&["a", "a"]).await;
        // Otherwise, the other worker would hide the failures before any output.
        let gateway = gateway_for(&engines, &["limits.retry_started = false"]).await;

        assert_ejected(&gateway, &engines, steps).await;
    }
}

#[tokio::test]
async fn requests_wait_for_the_first_worker_and_a_gauge_shows_the_demand() {
    let address = free_address().unwrap();
    let other = FakeWorker::serving("b").await;
    let urls = [format!("http://{address}"), other.url()];
    let settings = [
        NO_MODELS,
        "w0.models = ['a']",
        "limits.cold_start_timeout = '60s'",
    ];
    let gateway = gateway_at(&urls, &settings).await;
    until_described(&other).await;
    let requests = (0..3).map(async |number| worker_of(&gateway, &chat("a", number, 200)).await);
    let start = async {
        until_metric(&gateway, COLD_START, &[("model", "a")], 3.0).await;
        assert_eq!(
            worker_of(&gateway, &chat("b", 0, 200)).await,
            "w1",
            "other pools do not wait"
        );
        FakeWorker::start_at(address, |_| vec![chat_json("hi")]).await
    };
    let (workers, _worker) = tokio::join!(join_all(requests), start);
    assert_eq!(workers, ["w0"; 3]);
    until_metric(&gateway, COLD_START, &[], 0.0).await;
}

#[tokio::test]
async fn a_sleeping_pool_answers_503_after_the_queue_timeout_or_the_cold_start_timeout() {
    for extra in [
        &["limits.queue_timeout = '100ms'"],
        &["limits.cold_start_timeout = '100ms'"],
    ] {
        let engines = FakeWorker::fleet(&["a", "b"]).await;
        let gateway = gateway_for(&engines, extra).await;
        engines[0].state().is_asleep = true;
        until_metric(&gateway, UP, &[("worker", "w0")], 0.0).await;
        let (status, error) = error_of(gateway.chat(&chat("a", 0, 200)).await).await;
        assert_eq!((status, accepted(&engines)), (503, vec![0, 0]), "{error}");
        until_metric(&gateway, COLD_START, &[], 0.0).await;
    }
}

#[tokio::test]
async fn a_request_without_a_first_token_in_time_gets_504_and_is_cancelled() {
    let body = chat("a", 0, 200);
    // Engines send the head of a stream before they compute.
    let cases = [
        (body.clone(), vec![Step::Await]),
        (streamed(body), vec![sse_head(), Step::Await]),
    ];
    for (body, steps) in cases {
        let engines = FakeWorker::fleet(&["a"]).await;
        engines[0].state().response = Some(steps);
        let gateway = gateway_for(&engines, &["limits.first_token_timeout = '200ms'"]).await;

        let mut sent = 0.0;
        retry_if_late("the request reaches the engine", async || {
            let (status, error) = error_of(gateway.chat(&body).await).await;
            assert_eq!(
                (status, error["code"].as_str()),
                (504, Some("first_token_timeout")),
                "{error}"
            );
            sent += 1.0;
            (accepted(&engines) != [0]).then_some(())
        })
        .await;

        until("the engine can stop", || {
            accepted(&engines) == [engines[0].hangups()]
        })
        .await;
        let labels = [("model", "a"), ("status", "504")];
        until_metric(&gateway, "covey_model_requests_total", &labels, sent).await;
    }
}

#[tokio::test]
async fn the_first_token_timeout_does_not_limit_the_rest_of_a_stream() {
    let engines = FakeWorker::fleet(&["a"]).await;
    let (first, rest) = (delta("one"), finish("stop") + DONE);
    let pause = Step::Pause(Duration::from_millis(2_500));
    engines[0].state().response = Some(vec![sse_head(), raw(&first), pause, raw(&rest)]);
    let gateway = gateway_for(&engines, &["limits.first_token_timeout = '2s'"]).await;
    let response = retry_if_late("the first token", async || {
        let response = gateway.chat(&streamed(chat("a", 0, 200))).await;
        (response.status() != 504).then_some(response)
    })
    .await;
    assert_eq!(response.text().await.expect("a stream"), first + &rest);
}

#[tokio::test]
async fn the_time_to_first_token_does_not_end_at_the_head_of_a_stream() {
    let engines = FakeWorker::fleet(&["a"]).await;
    let (pause, end) = (
        Step::Pause(Duration::from_secs(1)),
        raw(&(finish("stop") + DONE)),
    );
    engines[0].state().response = Some(vec![
        sse_head(),
        pause.clone(),
        raw(&delta("one")),
        pause,
        end,
    ]);
    let gateway = gateway_for(&engines, &[]).await;
    let sent = Instant::now();
    let mut response = gateway.chat(&streamed(chat("a", 0, 200))).await;
    response.chunk().await.expect("the first token");
    let seen_s = sent.elapsed().as_secs_f64();
    response.text().await.expect("the rest");
    let (name, labels) = ("covey_model_ttft_seconds", [("model", "a")]);
    until_metric(&gateway, &format!("{name}_count"), &labels, 1.0).await;
    let measured_s = metric(&gateway, &format!("{name}_sum"), &labels)
        .await
        .expect("a sum");
    // The histogram rounds.
    assert!(
        (0.99..=1.01 * seen_s).contains(&measured_s),
        "{measured_s} s, at the client {seen_s} s"
    );
}
