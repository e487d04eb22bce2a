//! Hazards of full engines: no spill-over, requests that a free worker could take wait for a full one, a restarted engine without
//! requests, waiting requests that are lost.

use std::time::{Duration, Instant};

use covey_sim::bench::client::{Chat, Client};
use covey_sim::bench::gateway::Worker;
use covey_sim::workload::Message;
use futures_util::future::join_all;

use crate::demo::covey;
use crate::gateway::{Gateway, worker};
use crate::worker::Served;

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

/// Sends requests with one long prefix at once, each to the address that `at` returns. Returns the mean time to the first token and
/// the time until all are complete.
async fn burst(count: usize, at: impl Fn(usize) -> String) -> (Duration, Duration) {
    let client = Client::new().unwrap();
    let system = "You answer in one sentence. ".repeat(200);
    let start = Instant::now();
    let requests = (0..count).map(|number| {
        let (client, base, messages) = (&client, at(number), conversation(&system, number));
        async move {
            let chat = Chat {
                model: "demo",
                messages: &messages,
                answer: ANSWER,
            };
            client.chat(&base, chat).await.unwrap().ttft
        }
    });
    let ttfts = join_all(requests).await;
    (
        ttfts.iter().sum::<Duration>() / count as u32,
        start.elapsed(),
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_spill_over_from_a_full_worker_that_has_their_prefix() {
    let Some(covey) = covey() else { return };
    let direct = [
        engine("w0", "127.0.0.1:0").await,
        engine("w1", "127.0.0.1:0").await,
    ];
    let (in_turn, _) = burst(40, |number| direct[number % 2].base.clone()).await;
    let (one, two) = (
        engine("w0", "127.0.0.1:0").await,
        engine("w1", "127.0.0.1:0").await,
    );
    let gateway = Gateway::start(&covey, vec![worker("w0", &one), worker("w1", &two)], &[]).await;
    burst(1, |_| gateway.url()).await;
    let (mean, _) = burst(40, |_| gateway.url()).await;
    assert!(
        mean <= in_turn.mul_f64(1.15),
        "{mean:?} to the first token, in turn {in_turn:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_that_wait_for_full_workers_all_complete_without_idle_slots() {
    let Some(covey) = covey() else { return };
    let direct = [
        engine("w0", "127.0.0.1:0").await,
        engine("w1", "127.0.0.1:0").await,
    ];
    let (_, in_turn) = burst(200, |number| direct[number % 2].base.clone()).await;
    let (one, two) = (
        engine("w0", "127.0.0.1:0").await,
        engine("w1", "127.0.0.1:0").await,
    );
    let gateway = Gateway::start(&covey, vec![worker("w0", &one), worker("w1", &two)], &[]).await;
    // The gateway learns from reports how many requests the engines run at once.
    burst(40, |_| gateway.url()).await;
    // Other programs can only make a burst slower, so one that is fast enough shows that no slot was idle.
    let mut took = Duration::MAX;
    for _ in 0..4 {
        if took > in_turn.mul_f64(1.1) {
            (_, took) = burst(200, |_| gateway.url()).await;
        }
    }
    assert!(
        took <= in_turn.mul_f64(1.1),
        "{took:?}, in turn {in_turn:?}"
    );
    let metrics = gateway.page("/metrics").await;
    let value = |name: &str| {
        let line = metrics
            .lines()
            .find(|line| line.starts_with(name))
            .unwrap_or_else(|| panic!("no {name}"));
        line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()
    };
    let waited = value("covey_gateway_waited_seconds_count");
    assert!(waited > 100.0, "{waited} requests waited in the gateway");
    assert_eq!(value("covey_gateway_waiting_requests "), 0.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_engine_gets_new_conversations_at_once() {
    let Some(covey) = covey() else { return };
    let one = engine("w0", "127.0.0.1:0").await;
    let address = std::net::TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap()
        .to_string();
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
    let healthy = Instant::now();
    let mut number = 20;
    while healthy.elapsed() < Duration::from_secs(3) {
        ask(number).await;
        number += 1;
    }
    let served = |metrics: f64| metrics / (number - 20) as f64;
    let share = served(two.metric("vllm:request_success_total").await);
    assert!(
        share >= 0.3,
        "the restarted engine got {:.0} % of {} requests",
        100.0 * share,
        number - 20
    );
}
