//! Hazards of full engines: no spill-over, requests that a free worker could take wait for a full one, a restarted engine without
//! requests, waiting requests that are lost.

use std::path::Path;

use covey_lab::live::client::{Chat, Client};
use covey_lab::live::gateway::{Addresses, Worker};
use covey_sim::workload::Message;

use super::gateway::{Gateway, worker};
use super::lockstep::{Burst, Lockstep};
use super::served::Served;
use crate::process::binary;

/// Twenty tokens, which take 0.2 s.
const ANSWER: &str =
    "Here is an answer that has eighty letters and takes as many bytes as it should be";

/// An engine that runs four requests at once.
async fn engine(id: &str, listen: &str) -> Served {
    Served::start(|args| {
        (args.id, args.listen) = (id.to_owned(), listen.parse().unwrap());
        (args.running_max, args.decode_step_ms) = (4, 10);
    })
    .await
}

fn conversation(system: &str, number: usize) -> Vec<Message> {
    let message = |role, content| Message { role, content };
    vec![
        message("system", system.to_owned()),
        message("user", format!("{number}: tell me something new")),
    ]
}

/// Starts a gateway in front of two engines that run four requests at once.
async fn start(covey: &Path) -> (Lockstep, Gateway) {
    let fleet = Lockstep::start(2, 4, 10).await;
    let workers = vec![
        worker("w0", &fleet.engines[0]),
        worker("w1", &fleet.engines[1]),
    ];
    (fleet, Gateway::start(covey, workers, &[]).await)
}

/// Sends requests with one long prefix at once.
async fn burst(fleet: &Lockstep, gateway: &Gateway, count: usize) -> Burst {
    let client = Client::new().unwrap();
    let system = "You answer in one sentence. ".repeat(200);
    let send = async |number| {
        let chat = Chat {
            model: "demo",
            messages: &conversation(&system, number),
            answer: ANSWER,
        };
        client.chat(&gateway.url(), chat).await.unwrap();
    };
    fleet.burst(count, send).await
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_spill_over_from_a_full_worker_that_has_their_prefix() {
    let covey = binary();
    let (fleet, gateway) = start(&covey).await;
    burst(&fleet, &gateway, 1).await;
    let steps = burst(&fleet, &gateway, 40).await;
    eprintln!("{steps:?}");
    assert!(steps.measured.first_token <= 1.15 * steps.ideal.first_token);
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_that_wait_for_full_workers_all_complete_without_idle_slots() {
    let covey = binary();
    let (fleet, gateway) = start(&covey).await;
    // The gateway learns from reports how many requests the engines run at once. Only then do requests wait in it.
    let mut bursts = 1..=10;
    while gateway.waited().await == 0.0 {
        let nth = bursts.next().expect("requests wait in the gateway");
        burst(&fleet, &gateway, 40 * nth).await;
    }
    let before = gateway.waited().await;
    let steps = burst(&fleet, &gateway, 200).await;
    eprintln!("{steps:?}");
    assert!(steps.measured.total <= 1.1 * steps.ideal.total);
    let waited = gateway.waited().await - before;
    assert!(waited > 100.0, "{waited} requests waited in the gateway");
    assert_eq!(gateway.metric("covey_gateway_waiting_requests").await, 0.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_engine_gets_new_conversations_at_once() {
    let covey = binary();
    let one = engine("w0", "127.0.0.1:0").await;
    // The system does not assign this port to other sockets while the engine is stopped.
    let address = Addresses::free(1).unwrap()[0].clients.to_string();
    let stopped = Worker {
        name: "w1".to_owned(),
        url: format!("http://{address}"),
        ..worker("w0", &one)
    };
    let gateway = Gateway::start(&covey, vec![worker("w0", &one), stopped], &[]).await;
    let client = Client::new().unwrap();
    // New conversations share a short system prompt, which only the first worker has.
    let ask = async |number: usize| {
        let messages = conversation(&"You answer in one sentence. ".repeat(16), number);
        client
            .chat(
                &gateway.url(),
                Chat {
                    model: "demo",
                    messages: &messages,
                    answer: "Yes, sir.",
                },
            )
            .await
            .unwrap();
    };
    // One after the other: the first worker is idle whenever a request comes.
    for number in 0..20 {
        ask(number).await;
    }
    let two = engine("w1", &address).await;
    // They take at least 2.4 seconds.
    for number in 20..100 {
        ask(number).await;
    }
    let served = two.metric("vllm:request_success_total").await;
    assert!(
        served >= 0.3 * 80.0,
        "the restarted engine got {served} of 80 requests"
    );
}
