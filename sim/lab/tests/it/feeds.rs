//! KV events with real gateway processes: two gateways read the events of a worker, and both use them for predictions. If the one that
//! publishes them in the mesh dies, no event is lost.

use std::time::Duration;

use serde_json::Value;
use zeromq::ZmqMessage;

use crate::captures::lines;
use crate::fake::{FakeWorker, chat_json};
use crate::gateway::{client, secret};
use crate::process::Process;
use crate::publisher::Publisher;

/// Publishes KV events in the array format of vLLM.
pub(crate) struct Engine {
    socket: Publisher,
    pub(crate) endpoint: String,
    seq: u64,
}

type Stored<'a> = (
    &'a str,
    Vec<u64>,
    Option<u64>,
    Vec<u32>,
    u32,
    Option<u32>,
    &'a str,
);

impl Engine {
    pub(crate) async fn start() -> Self {
        let (socket, endpoint) = Publisher::bind().await;
        Self {
            socket,
            endpoint,
            seq: 0,
        }
    }

    async fn publish(&mut self, payload: Vec<u8>) {
        let mut message = ZmqMessage::from("kv");
        message.push_back(self.seq.to_be_bytes().to_vec().into());
        message.push_back(payload.into());
        self.seq += 1;
        self.socket.send(message).await.expect("it sends");
    }

    /// Publishes that blocks of four tokens were stored. The first one is at the start of a prompt.
    pub(crate) async fn stored(&mut self, first: u32, blocks: u64) {
        let tokens = (first..first + 4 * blocks as u32).collect();
        let hashes = (u64::from(first)..u64::from(first) + blocks).collect();
        let event: Stored<'_> = ("BlockStored", hashes, None, tokens, 4, None, "GPU");
        self.publish(rmp_serde::to_vec(&(1.0f64, vec![event])).expect("it encodes"))
            .await;
    }

    async fn removed(&mut self, hash: u64) {
        let event = ("BlockRemoved", vec![hash], "GPU");
        self.publish(rmp_serde::to_vec(&(2.0f64, vec![event])).expect("it encodes"))
            .await;
    }
}

async fn feed(process: &Process) -> Value {
    let text = client()
        .get(format!("http://{}/feeds", process.admin))
        .send()
        .await
        .expect("answered");
    let feeds: Value = serde_json::from_str(&text.text().await.expect("a body")).expect("JSON");
    feeds[0].clone()
}

async fn until_feeds(
    what: &str,
    processes: &[&Process],
    wanted: impl Fn(&[Value]) -> bool,
) -> Vec<Value> {
    let started = std::time::Instant::now();
    loop {
        let mut feeds = Vec::new();
        for process in processes {
            feeds.push(feed(process).await);
        }
        if wanted(&feeds) {
            return feeds;
        }
        assert!(
            started.elapsed() < Duration::from_secs(30),
            "timed out: {what}: {feeds:?}"
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn predicted(process: &Process, tokens: impl IntoIterator<Item = u32>) -> Option<u64> {
    let prompt: Vec<u32> = tokens.into_iter().collect();
    let body =
        serde_json::json!({ "model": "test-model", "prompt": prompt, "max_tokens": 1 }).to_string();
    let url = format!("http://{}/v1/completions", process.listen);
    let sent = client()
        .post(url)
        .body(body)
        .send()
        .await
        .expect("answered");
    sent.headers()
        .get("x-covey-predicted-tokens")?
        .to_str()
        .ok()?
        .parse()
        .ok()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_standby_publishes_events_after_the_publisher_has_died() {
    let secret = secret();
    let path = secret.path.to_str().expect("a path");
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let mut engine = Engine::start().await;
    let events = format!("w0.events = '{}'", engine.endpoint);
    let start = |name: &str, seeds: &[&str]| {
        let flags = [
            "--mesh-name",
            name,
            "--mesh-secret-file",
            path,
            "--mesh-listen",
            "127.0.0.1:0",
        ];
        Process::start(&worker, &[&flags[..], &[&*events], seeds].concat())
    };
    let one = start("one", &[]);
    let udp = one
        .banner
        .split(" udp ")
        .nth(1)
        .and_then(|rest| rest.split(' ').next())
        .expect("an address")
        .to_owned();
    let two = start("two", &["--mesh-seeds", &udp]);
    let roles = |feeds: &[Value]| {
        let mut roles: Vec<String> = feeds.iter().map(|feed| feed["role"].to_string()).collect();
        roles.sort();
        roles == ["\"publisher\"", "\"standby\""]
            && feeds.iter().all(|feed| feed["trouble"].is_null())
    };
    let feeds = until_feeds("two read the worker", &[&one, &two], roles).await;
    engine.socket.subscribed(2).await;
    engine.stored(100, 3).await;
    let at = |position: u64, blocks: u64| {
        move |feeds: &[Value]| {
            feeds.iter().all(|feed| {
                feed["position"] == position
                    && feed["blocks"] == blocks
                    && feed["is_complete"] == true
            })
        }
    };
    until_feeds("both replicas have the batch", &[&one, &two], at(1, 3)).await;
    assert_eq!(
        predicted(&one, 100..117).await,
        Some(12),
        "three blocks of four tokens"
    );
    // The first request counts, too: as a pending prompt, and as a placement.
    assert!(
        predicted(&two, 100..117)
            .await
            .is_some_and(|tokens| tokens >= 12)
    );
    assert_eq!(predicted(&two, 500..517).await, Some(0));
    // An operator removes the coverage. The engine has not restarted, so the publisher publishes its blocks again.
    let forget = |worker: &str| {
        let url = format!("http://{}/workers/forget", one.admin);
        client()
            .post(url)
            .json(&serde_json::json!({ "worker": worker }))
            .send()
    };
    assert_eq!(forget("w9").await.expect("answered").status(), 404);
    let plain = client()
        .post(format!("http://{}/workers/forget", one.admin))
        .body("{\"worker\":\"w0\"}")
        .send()
        .await;
    assert_eq!(
        plain.expect("answered").status(),
        415,
        "web pages of other sites could send this"
    );
    // The first probe of the worker can have started a generation already.
    let before = feed(&one).await["generation"].as_u64();
    assert_eq!(forget("w0").await.expect("answered").status(), 202);
    let again = |feeds: &[Value]| {
        at(1, 3)(feeds)
            && feeds
                .iter()
                .all(|feed| feed["generation"].as_u64() > before)
    };
    until_feeds("both replicas have the blocks again", &[&one, &two], again).await;
    // The earlier prompts can still be pending, so this one has another fourth block.
    let other = (100..112).chain(900..905);
    assert_eq!(predicted(&two, other).await, Some(12));
    // After the publisher has died, the standby publishes the next events.
    let (dead, left) = if feeds[0]["role"] == "publisher" {
        (one, two)
    } else {
        (two, one)
    };
    drop(dead);
    engine.removed(102).await;
    engine.stored(200, 2).await;
    until_feeds("the standby published", &[&left], at(3, 4)).await;
    assert_eq!(predicted(&left, 200..209).await, Some(8));
}

/// Publishes batches to a mesh of three gateways. Returns the prediction of the gateway that does not subscribe. This is the first
/// request, so no placement can hide missing coverage.
async fn predicted_without_subscription(payloads: Vec<Vec<u8>>, prompt: Vec<u32>) -> Option<u64> {
    let secret = secret();
    let path = secret.path.to_str().expect("a path");
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let mut engine = Engine::start().await;
    let events = format!("w0.events = '{}'", engine.endpoint);
    let start = |name: &str, seeds: &[&str]| {
        let flags = [
            "--mesh-name",
            name,
            "--mesh-secret-file",
            path,
            "--mesh-listen",
            "127.0.0.1:0",
            &events,
        ];
        Process::start(&worker, &[&flags[..], seeds].concat())
    };
    let one = start("one", &[]);
    engine.socket.subscribed(1).await;
    for payload in payloads {
        engine.publish(payload).await;
    }
    let has_all = |feeds: &[Value]| feeds.iter().all(|feed| feed["position"] == engine.seq);
    until_feeds("the batches are applied", &[&one], has_all).await;
    let udp = one
        .banner
        .split(" udp ")
        .nth(1)
        .and_then(|rest| rest.split(' ').next())
        .expect("an address");
    let all = [
        &one,
        &start("two", &["--mesh-seeds", udp]),
        &start("three", &["--mesh-seeds", udp]),
    ];
    let other = |feeds: &[Value]| feeds.iter().position(|feed| feed["state"].is_null());
    let feeds = until_feeds("all have the batches", &all, |feeds| {
        has_all(feeds) && other(feeds).is_some()
    })
    .await;
    predicted(all[other(&feeds).expect("two gateways subscribe")], prompt).await
}

#[tokio::test(flavor = "multi_thread")]
async fn recorded_events_of_hybrid_models_are_found_by_a_gateway_that_does_not_subscribe() {
    let payload = |event: &Value| {
        let hex = event["frames_hex"][2].as_str().expect("a payload");
        (0..hex.len())
            .step_by(2)
            .map(|at| u8::from_str_radix(&hex[at..at + 2], 16).expect("a byte"))
            .collect()
    };
    // Full attention is group 5 of Gemma 3 and group 3 of Qwen3.5.
    for (capture, extension, time, cached) in [
        ("gemma3_bs32", "jsonl", "t0", "num_cached_tokens"),
        ("qwen35_real", "jsonl.gz", "t", "cached"),
    ] {
        let [events, requests] =
            ["events", "requests"].map(|part| lines(format!("{capture}.{part}.{extension}")));
        let hit = requests
            .iter()
            .find(|request| request[cached] != 0)
            .expect("a cache hit");
        let payloads = events
            .iter()
            .filter(|event| event["t"].as_f64() < hit[time].as_f64())
            .map(payload)
            .collect();
        let prompt = serde_json::from_value(hit["prompt_token_ids"].clone()).expect("token ids");
        assert_eq!(
            predicted_without_subscription(payloads, prompt).await,
            hit[cached].as_u64(),
            "{capture}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn all_kinds_of_full_attention_count_and_continue_in_host_memory() {
    let stored = |group: u32, kind: &str, medium: &str, blocks: u32| {
        serde_json::json!({
            "type": "BlockStored", "block_hashes": Vec::from_iter(1..=blocks), "token_ids": Vec::from_iter(0..4 * blocks),
            "block_size": 4, "medium": medium, "group_idx": group, "kv_cache_spec_kind": kind,
        })
    };
    for (group, kind) in [(1, "sink_full_attention"), (63, "mla_attention")] {
        let events = [stored(group, kind, "GPU", 2), stored(group, kind, "CPU", 3)];
        let payload = rmp_serde::to_vec(&(1.0f64, &events[..])).expect("it encodes");
        assert_eq!(
            predicted_without_subscription(vec![payload], (0..17).collect()).await,
            Some(12),
            "{kind}"
        );
    }
}
