//! The real Envoy with a picker, in both modes of the request body: `make check-envoy`. Not part of a plain
//! `cargo test`, because it needs the binary of Envoy.

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use covey_testbed::launch::Envoy;

use crate::kit::*;

const STREAMED: &str =
    "request_body_mode: FULL_DUPLEX_STREAMED\n                request_trailer_mode: SEND";

/// Starts Envoy with one picker.
async fn start(workers: &[SocketAddr], picker: SocketAddr, is_streamed: bool) -> Envoy {
    let mut text = Envoy::configuration(workers, &[picker]);
    if is_streamed {
        text = text.replace("request_body_mode: BUFFERED", STREAMED);
    }
    Envoy::start(Command::new("envoy"), &text).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mixed_fleet_behind_envoy_fails_no_request_and_keeps_its_conversations() {
    let (workers, mesh) = (mixed_fleet::workers().await, Mesh::new().unwrap());
    let pickers = Process::members(&mesh, 3, &Served::settings("picker", &workers)).await;
    let addresses: Vec<_> = pickers
        .iter()
        .map(|it| it.listen.parse().unwrap())
        .collect();
    let endpoints: Vec<_> = workers.iter().map(|it| it.engine.address()).collect();
    let text = Envoy::configuration(&endpoints, &addresses);
    let envoy = Envoy::start(Command::new("envoy"), &text).await.unwrap();
    mixed_fleet::check(
        "Envoy with pickers",
        &workers,
        std::slice::from_ref(&envoy.url),
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_pass_unchanged_in_both_modes_and_fail_as_documented() {
    for is_streamed in [false, true] {
        let worker = FakeWorker::start(|_| vec![chat_json("hello")]).await;
        let picker = picker_at(&[worker.url()], &[]).await;
        picker.ready().await;
        let envoy = start(&[worker.address], picker.running.listen(), is_streamed).await;
        let send = async |body: String| {
            let request = client().post(envoy.url.clone() + CHAT).body(body);
            request
                .send()
                .await
                .expect("Envoy answers")
                .status()
                .as_u16()
        };
        for length in [1_000, 4_000_000] {
            let body = chat_body(&"long ".repeat(length), false).to_string();
            assert_eq!(
                send(body.clone()).await,
                200,
                "{length} words, streamed: {is_streamed}"
            );
            assert!(
                worker.requests().last().expect("a request").body == body.as_bytes(),
                "the body changed"
            );
        }
        assert_eq!(picker.placements(), 2);
        // Envoy closes idle connections to the picker only with an error.
        let _ = picker.running.stop(Duration::ZERO).await;
        let expected = if is_streamed { 500 } else { 200 };
        assert_eq!(
            send(chat_body("alone", false).to_string()).await,
            expected,
            "streamed: {is_streamed}"
        );
        eprintln!(
            "streamed: {is_streamed}: 20 MB passed; without a picker, Envoy answers {expected}"
        );
    }
}

/// Hazard: Envoy does not use the fallbacks, or does not report the served endpoint. The prompt is then placed at a
/// dead worker.
#[tokio::test(flavor = "multi_thread")]
async fn a_prompt_is_placed_at_the_fallback_that_served_it() {
    for is_streamed in [false, true] {
        let dead =
            FakeWorker::start_at(free_address().unwrap(), |_| vec![chat_json("unused")]).await;
        let alive = FakeWorker::start(|_| vec![chat_json("hello")]).await;
        // The picker does not detect the failure during the test.
        let slow = [
            "limits.health_interval = '60s'",
            "limits.probe_interval = '60s'",
        ];
        let picker = picker_at(&[dead.url(), alive.url()], &slow).await;
        picker.ready().await;
        let gateway = picker.running.gateway();
        until("both workers are recorded", || {
            gateway.mesh().status().workers == 2
        })
        .await;
        let addresses = [dead.address, alive.address];
        drop(dead);
        let envoy = start(&addresses, picker.running.listen(), is_streamed).await;
        for nth in 0..30 {
            let body = chat_body(&format!("{nth} ").repeat(1_000), false).to_string();
            let response = client()
                .post(envoy.url.clone() + CHAT)
                .body(body)
                .send()
                .await;
            assert_eq!(
                response.expect("Envoy answers").status(),
                200,
                "streamed: {is_streamed}"
            );
        }
        until("the prompts are placed", || picker.placements() == 30).await;
        let state = picker.json("/mesh/state").await;
        let has_coverage = [0, 1].map(|nth| state["workers"][nth]["holders"][0].is_object());
        assert_eq!(has_coverage, [false, true], "streamed: {is_streamed}");
        assert_ne!(
            picker.metric("covey_gateway_retries_total").await,
            0.0,
            "the dead worker was never selected"
        );
    }
}
