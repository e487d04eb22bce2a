//! Hazards of full engines: no spill-over, requests that a free worker could take wait for a full one, a restarted
//! engine without requests, waiting requests that are lost.

use covey_simulator::workload::Message;
use covey_testbed::client::{Chat, Client};

use super::lockstep::{Burst, Lockstep, WAITED};
use crate::kit::*;

/// Twenty tokens, which take 0.2 s.
const ANSWER: &str =
    "Here is an answer that has eighty letters and takes as many bytes as it should be";

fn conversation(system: &str, number: usize) -> Vec<Message> {
    let message = |role, content| Message { role, content };
    vec![
        message("system", system.to_owned()),
        message("user", format!("{number}: tell me something new")),
    ]
}

/// Starts a gateway with admission control in front of two engines that run four requests at once.
async fn start() -> (Lockstep, Process) {
    let fleet = Lockstep::start(2, 4, 10).await;
    let settings =
        Served::settings("gateway", &fleet.engines).with(&[FAST_PROBES, ADMISSION_CONTROL]);
    (fleet, Process::launch(covey(&[]), &settings).await)
}

/// Sends requests with one long prefix at once.
async fn burst(fleet: &Lockstep, gateway: &Process, count: usize) -> Burst {
    let client = Client::new().unwrap();
    let system = "You answer in one sentence. ".repeat(200);
    let send = async |number| {
        let chat = Chat {
            model: "demo",
            messages: &conversation(&system, number),
            expected_response: ANSWER,
        };
        client.chat(&gateway.url(""), chat).await.unwrap();
    };
    fleet.burst(count, send).await
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_spill_over_from_a_full_worker_that_has_their_prefix() {
    let (fleet, gateway) = start().await;
    burst(&fleet, &gateway, 1).await;
    let steps = burst(&fleet, &gateway, 40).await;
    eprintln!("{steps:?}");
    assert!(steps.measured.first_token <= 1.15 * steps.ideal.first_token);
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_that_wait_for_full_workers_all_complete_without_idle_slots() {
    let (fleet, gateway) = start().await;
    // The gateway learns from reports how many requests the engines run at once. Only then do requests wait in it.
    let mut bursts = 1..=10;
    while gateway.metric(WAITED).await == 0.0 {
        let nth = bursts.next().expect("requests wait in the gateway");
        burst(&fleet, &gateway, 40 * nth).await;
    }
    let before = gateway.metric(WAITED).await;
    let steps = burst(&fleet, &gateway, 200).await;
    eprintln!("{steps:?}");
    assert!(steps.measured.total <= 1.1 * steps.ideal.total);
    let waited = gateway.metric(WAITED).await - before;
    assert!(waited > 100.0, "{waited} requests waited in the gateway");
    assert_eq!(gateway.metric("covey_gateway_waiting_requests").await, 0.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_engine_gets_new_conversations_at_once() {
    let flags = "--running-max=4\n--decode-step-ms=10";
    let (one, address) = (Served::start(&[flags]).await, free_address().unwrap());
    let urls = [one.engine.url(), format!("http://{address}")];
    let gateway = Process::at(&urls, &[NO_MODELS, FAST_PROBES]).await;
    let client = Client::new().unwrap();
    // New conversations share a short system prompt, which only the first worker has.
    let ask = async |number: usize| {
        let messages = conversation(&"You answer in one sentence. ".repeat(16), number);
        client
            .chat(
                &gateway.url(""),
                Chat {
                    model: "demo",
                    messages: &messages,
                    expected_response: "Yes, sir.",
                },
            )
            .await
            .unwrap();
    };
    // One after the other: the first worker is idle whenever a request comes.
    for number in 0..20 {
        ask(number).await;
    }
    let two = Served::start(&[flags, &format!("--listen={address}")]).await;
    until_metric(&gateway, "covey_worker_up", &[], 2.0).await;
    for number in 20..100 {
        ask(number).await;
    }
    let served = two.metric("vllm:request_success_total").await;
    assert!(
        served >= 0.3 * 80.0,
        "the restarted engine got {served} of 80 requests"
    );
}
