//! Workers that answer health checks but cannot work, workers that work but answer slowly, and
//! requests that wait for a worker or for their first token.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use serde_json::json;

use crate::kit::*;

const UP: &str = "covey_worker_up";
const COLD_START: &str = "covey_model_cold_start_requests";
/// More probes than the detection of a stall takes, which is three of them and a second.
const PROBES_OF_A_STALL: usize = 25;

/// Duration of the first ejection. Each further one is longer.
const EJECTION: Duration = Duration::from_secs(5);

/// Starts a conversation for the model `a`. Returns the name and the engine of its worker.
async fn start_conversation<'a>(
    gateway: &TestGateway,
    engines: &'a [FakeWorker],
) -> (String, &'a FakeWorker) {
    let name = worker_of(gateway, &chat("a", 0, 2_000)).await;
    let engine = &engines[name[1..].parse::<usize>().expect("a number")];
    (name, engine)
}

#[tokio::test]
async fn a_sleeping_engine_gets_no_requests_until_it_wakes_up() {
    let engines = FakeWorker::fleet(&["a", "a"]).await;
    let gateway = gateway_for(&engines, &[]).await;
    let (name, engine) = start_conversation(&gateway, &engines).await;
    engine.state().is_asleep = true;
    until_metric(&gateway, UP, &[("worker", &name)], 0.0).await;
    for number in 0..24 {
        assert_ne!(worker_of(&gateway, &chat("a", number, 2_100)).await, name);
    }
    assert_eq!(engine.state().accepted, 1);
    engine.state().is_asleep = false;
    until_metric(&gateway, UP, &[("worker", &name)], 1.0).await;
    for number in 24..48 {
        worker_of(&gateway, &chat("a", number, 200)).await;
    }
    assert!(engine.state().accepted > 1, "it gets requests again");
}

#[tokio::test]
async fn an_engine_whose_token_counters_stand_still_under_load_is_ejected() {
    // vLLM updates its gauges with the output of a step, so a hung engine can report no requests.
    let cases = [(Dialect::Vllm, 1), (Dialect::Vllm, 0), (Dialect::Sglang, 1)];
    let case = async |(dialect, running)| {
        let engines = FakeWorker::fleet(&["a", "a"]).await;
        engines
            .iter()
            .for_each(|engine| engine.state().dialect = dialect);
        let gateway = gateway_for(&engines, &[EARLY_HEAD]).await;
        let (name, engine) = start_conversation(&gateway, &engines).await;
        engine.state().response = Some(vec![sse_head(), Step::Await]);
        let body = streamed(chat("a", 0, 2_100));
        let sent = Instant::now();
        let hanging = gateway.chat(&body).await;
        until("the holder has it", || engine.state().accepted == 2).await;
        engine.state().is_generating = false;
        engine.state().running = running;
        until_metric(&gateway, UP, &[("worker", &name)], 0.0).await;
        // The client gives up and retries. Without load, the engine has not shown progress either.
        drop(hanging);
        until_probed(engine, "/metrics", 3).await;
        for _ in 0..6 {
            let before: usize = accepted(&engines).iter().sum();
            let _retry = gateway.chat(&body).await;
            until("a worker has it", || {
                accepted(&engines).iter().sum::<usize>() > before
            })
            .await;
            // On a slow machine, the ejection can have ended.
            assert!(
                engine.state().accepted == 2 || sent.elapsed() > EJECTION,
                "{dialect:?}, {running} running"
            );
        }
        engine.state().is_generating = true;
        until_metric(&gateway, UP, &[("worker", &name)], 1.0).await;
    };
    join_all(cases.map(case)).await;
}

#[tokio::test]
async fn an_idle_engine_is_not_stalled_and_neither_is_its_next_request() {
    let engines = FakeWorker::fleet(&["a"]).await;
    engines[0].state().is_generating = false;
    engines[0].state().response = Some(vec![sse_head(), Step::Await]);
    let gateway = gateway_for(&engines, &[EARLY_HEAD]).await;
    until_probed(&engines[0], "/metrics", PROBES_OF_A_STALL).await;
    let _in_flight = gateway.chat(&streamed(chat("a", 0, 200))).await;
    engines[0].state().running = 1;
    until_probed(&engines[0], "/metrics", 2).await;
    assert_eq!(metric(&gateway, UP, &[]).await, Some(1.0));
}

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
async fn failures_in_another_pool_do_not_prevent_an_ejection() {
    let engines = FakeWorker::fleet(&["a", "a", "b", "b", "b", "b"]).await;
    for engine in &engines[2..] {
        engine.state().response = Some(vec![sse_head_chunked(), chunk(&delta("one"))]);
    }
    let gateway = gateway_for(&engines, &[]).await;
    for number in 0..40 {
        let response = gateway.chat(&streamed(chat("b", number, 100))).await;
        assert_eq!(
            response.status(),
            200,
            "a pool never ejects all of its workers"
        );
        assert!(response.text().await.is_err());
    }
    assert_ejected(
        &gateway,
        &engines,
        vec![sse_head_chunked(), chunk(&delta("one"))],
    )
    .await;
}

#[tokio::test]
async fn a_slow_health_check_does_not_mark_a_worker_down_while_it_makes_progress() {
    let engines = FakeWorker::fleet(&["a", "a"]).await;
    engines
        .iter()
        .for_each(|engine| engine.state().dialect = Dialect::Sglang);
    let gateway = gateway_for(&engines, &[]).await;
    let busy = &engines[0];
    busy.state().health_delay = Duration::from_secs(3);
    busy.state().running = 8;
    let checks = busy.probes("/health");
    // Two checks have exceeded their timeout when the third one starts.
    let mut is_last = false;
    while !is_last {
        is_last = busy.probes("/health") >= checks + 3;
        until_probed(busy, "/metrics", 1).await;
        assert_eq!(metric(&gateway, UP, &[("worker", "w0")]).await, Some(1.0));
    }
    busy.state().is_generating = false;
    until_metric(&gateway, UP, &[("worker", "w0")], 0.0).await;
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
    let engines = FakeWorker::fleet(&["a"]).await;
    let gateway = gateway_for(&engines, &["limits.first_token_timeout = '200ms'"]).await;
    let body = chat("a", 0, 200);
    // Engines send the head of a stream before they compute.
    let cases = [
        (body.clone(), vec![Step::Await]),
        (streamed(body), vec![sse_head(), Step::Await]),
    ];
    for (nth, (body, steps)) in cases.into_iter().enumerate() {
        engines[0].state().response = Some(steps);
        let (status, error) = error_of(gateway.chat(&body).await).await;
        assert_eq!(
            (status, error["code"].as_str()),
            (504, Some("first_token_timeout")),
            "{error}"
        );
        until("the engine can stop", || engines[0].hangups() == nth + 1).await;
    }
    until_metric(
        &gateway,
        "covey_model_requests_total",
        &[("model", "a"), ("status", "504")],
        2.0,
    )
    .await;
}

#[tokio::test]
async fn the_first_token_timeout_does_not_limit_the_rest_of_a_stream() {
    let engines = FakeWorker::fleet(&["a"]).await;
    let (first, rest) = (delta("one"), finish("stop") + DONE);
    let pause = Step::Pause(Duration::from_millis(2_500));
    engines[0].state().response = Some(vec![sse_head(), raw(&first), pause, raw(&rest)]);
    let gateway = gateway_for(&engines, &["limits.first_token_timeout = '2s'"]).await;
    let response = gateway.chat(&streamed(chat("a", 0, 200))).await;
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
