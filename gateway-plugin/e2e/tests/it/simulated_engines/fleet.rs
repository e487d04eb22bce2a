//! Hazards of a whole fleet, with eight gateway processes in one mesh before six workers: agents that do not stream
//! lose their cache, and gateways that wait for full engines leave slots idle.

use std::time::Duration;

use covey_simulator::workload::Message;
use covey_testbed::client::{Chat, Client};
use futures_util::future::join_all;
use serde_json::{Value, json};

use super::feeds::post;
use super::lockstep::{Lockstep, WAITED};
use crate::kit::*;

const GATEWAYS: usize = 8;
const WORKERS: usize = 6;

/// On a busy machine, two unoptimized meshes of this size lose links faster than they can connect.
static ONE_FLEET: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// Plays a conversation without pauses. Each turn uses another gateway. Returns the number of follow-ups, and the
/// number of those that reached the worker of the previous turn.
async fn agent(number: usize, turns: usize, gateways: &[Process]) -> (usize, usize) {
    // Agents start one after the other, because queues would affect the selection of workers otherwise.
    pace(Duration::from_millis(100) * number as u32).await;
    let mut messages = vec![
        json!({"role": "system", "content": format!("You are agent {number}. ").repeat(1_000)}),
    ];
    let (mut last, mut same) = (String::new(), 0);
    for turn in 0..turns {
        messages
            .push(json!({"role": "user", "content": format!("Result of step {turn}: {}", "all is well. ".repeat(20))}));
        let gateway = &gateways[(number + 3 * turn) % gateways.len()];
        let body = json!({"model": "demo", "messages": messages, "max_tokens": 16});
        let answered = post(gateway, "/v1/chat/completions", &body).await;
        let message: &Value = &answered.body["choices"][0]["message"];
        messages.push(json!({"role": "assistant", "content": message["content"]}));
        same += usize::from(answered.engine == last);
        last = answered.engine;
    }
    (turns - 1, same)
}

#[tokio::test(flavor = "multi_thread")]
async fn agents_that_do_not_stream_find_their_cache_through_every_gateway() {
    let _alone = ONE_FLEET.lock().await;
    let workers = Served::fleet(WORKERS, |_| {
        "--decode-step-ms=5\n--prefill-tokens-per-s=16000".into()
    })
    .await;
    let mesh = Mesh::new().unwrap();
    let gateways = Process::members(&mesh, GATEWAYS, &Served::settings("gateway", &workers)).await;
    let agents = join_all((0..24).map(|number| agent(number, 20, &gateways))).await;
    let (all, same) = agents
        .iter()
        .fold((0, 0), |(all, same), agent| (all + agent.0, same + agent.1));
    let share = same as f64 / all as f64;
    eprintln!(
        "{:.1} % of {all} follow-ups reached the worker that has their prompt",
        100.0 * share
    );
    // A busy machine delays a few records. Without records, one of six would reach it.
    assert!(share >= 0.9, "{same} of {all}");
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_wait_for_full_engines_without_idle_slots() {
    let _alone = ONE_FLEET.lock().await;
    let client = Client::new().unwrap();
    // Six workers with eight slots, 0.8 s for each request: 60 requests per second.
    let fleet = Lockstep::start(WORKERS, 8, 40).await;
    let mesh = Mesh::new().unwrap();
    let gateways = Process::members(
        &mesh,
        GATEWAYS,
        &Served::settings("gateway", &fleet.engines).with(&[ADMISSION_CONTROL]),
    )
    .await;
    let send = async |number: usize| {
        let chat = Chat {
            model: "demo",
            messages: &[Message {
                role: "user",
                content: format!("Request {number}"),
            }],
            expected_response: "Here is an answer that has eighty letters and takes as many bytes as it should be",
        };
        let url = gateways[number % GATEWAYS].url("");
        client.chat(&url, chat).await.unwrap();
    };
    // The gateways learn from reports how many requests the engines run at once. Only then do requests wait in them.
    // A burst lasts for several reports.
    let waited = async || join_all(gateways.iter().map(|it| it.metric(WAITED))).await;
    let mut bursts = 1..=10;
    let steps = loop {
        bursts.next().expect("requests wait in every gateway");
        let before = waited().await;
        let steps = fleet.burst(600, send).await;
        if waited()
            .await
            .iter()
            .zip(before)
            .all(|(now, before)| *now > before)
        {
            break steps;
        }
    };
    eprintln!("{steps:?}");
    assert!(steps.measured.total <= 1.15 * steps.ideal.total);
}
