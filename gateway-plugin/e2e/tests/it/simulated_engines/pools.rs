//! Several models behind three gateway processes that know only the URLs of their workers.
//!
//! `cargo test -p covey-e2e --test it simulated_engines::pools:: -- --nocapture` prints the measurements.

use std::time::Duration;

use covey_simulator::workload::Message;
use covey_testbed::client::{Chat, Client};
use tokio::task::JoinSet;

use crate::kit::*;

/// Each worker computes a prompt in 0.1 s, and four responses at once.
const WORKER: &str = "--prefill-tokens-per-s=4000\n--running-max=4";
/// Clients of the overloaded pool: five for each slot.
const CLIENTS: usize = 40;
/// Requests for each median.
const SAMPLES: usize = 25;

#[tokio::test(flavor = "multi_thread")]
async fn a_mixed_fleet_fails_no_request_and_keeps_its_conversations() {
    let workers = mixed_fleet::workers().await;
    let mesh = Mesh::new().unwrap();
    let gateways = Process::members(&mesh, 3, &Served::settings("gateway", &workers)).await;
    mixed_fleet::check(
        "gateways",
        &workers,
        &Vec::from_iter(gateways.iter().map(|it| it.url(""))),
    )
    .await;
}

/// Sends a new prompt of 400 tokens. Returns the time to first token.
async fn ask(
    client: &Client,
    urls: &[String],
    model: &str,
    number: usize,
    answer_tokens: usize,
) -> Duration {
    let messages = [Message {
        role: "user",
        content: format!("{number:07} ").repeat(195),
    }];
    let chat = Chat {
        model,
        messages: &messages,
        expected_response: &"yes ".repeat(answer_tokens),
    };
    client
        .chat(&urls[number % urls.len()], chat)
        .await
        .unwrap()
        .ttft
}

/// Returns the median time to first token of the pools `b` and `c`, in milliseconds.
async fn medians_ms(client: &Client, urls: &[String], first: usize) -> [f64; 2] {
    let median_ms = async |model| {
        let mut times = Vec::new();
        for number in first..first + SAMPLES {
            times.push(ask(client, urls, model, number, 2).await);
        }
        times.sort();
        1_000.0 * times[SAMPLES / 2].as_secs_f64()
    };
    tokio::join!(median_ms("b"), median_ms("c")).into()
}

/// Sends requests to the pool `a`, until the task is dropped.
async fn overload(client: Client, urls: Vec<String>) {
    let mut clients = JoinSet::new();
    for first in 0..CLIENTS {
        let (client, urls) = (client.clone(), urls.clone());
        clients.spawn(async move {
            for number in (first..).step_by(CLIENTS) {
                ask(&client, &urls, "a", number, 20).await;
            }
        });
    }
    clients.join_all().await;
}

/// The medians depend on the machine, so only counts are checked. The target is a growth of at most
/// 10 %.
#[tokio::test(flavor = "multi_thread")]
async fn an_overloaded_pool_makes_no_request_of_other_pools_wait() {
    let workers = Served::fleet(6, |nth| {
        // The pool `a` is slower than any machine that runs this test.
        let (model, step_ms) = [("a", 100), ("b", 10), ("c", 10)][nth / 2];
        format!("--model={model}\n--decode-step-ms={step_ms}\n{WORKER}")
    })
    .await;
    let waiting = "covey_model_waiting_requests{model=\"a\"}";
    let mesh = Mesh::new().unwrap();
    let settings = Served::settings("gateway", &workers).with(&[ADMISSION_CONTROL]);
    let gateways = Process::members(&mesh, 3, &settings).await;
    let (client, urls) = (
        Client::new().unwrap(),
        Vec::from_iter(gateways.iter().map(|it| it.url(""))),
    );
    let before = medians_ms(&client, &urls, 0).await;
    let load = tokio::spawn(overload(client.clone(), urls.clone()));
    for gateway in &gateways {
        gateway.until_above(waiting, 0.0).await;
    }
    let during = medians_ms(&client, &urls, SAMPLES).await;

    let (mut backlog, mut queue_ms) = (0.0, Vec::new());
    for gateway in &gateways {
        backlog += gateway.metric(waiting).await;
        let report = gateway.json("/decisions?last=4096").await;
        for decision in report["decisions"].as_array().unwrap() {
            if workers[2..]
                .iter()
                .any(|worker| decision["chosen"]["worker"] == *worker.engine.args.id)
            {
                queue_ms.push(decision["queue_ms"].as_u64().unwrap_or_default());
            }
        }
    }
    load.abort();
    for (model, (before, during)) in ["b", "c"].into_iter().zip(before.into_iter().zip(during)) {
        let growth = 100.0 * (during / before - 1.0);
        eprintln!(
            "pool {model}: median time to first token {before:.1} ms, with pool a overloaded {during:.1} ms ({growth:+.1} %)"
        );
    }
    eprintln!("pool a: {backlog} requests wait in the gateways");
    assert!(backlog > 0.0, "the pool is not overloaded");
    assert_eq!(queue_ms, [0; 4 * SAMPLES]);
}
