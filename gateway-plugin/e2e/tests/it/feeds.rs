//! KV events with real gateway processes: two gateways read the events of a worker, and both use them for predictions.
//! If the one that publishes them in the mesh dies, no event is lost.

use serde_json::Value;

use crate::captures::lines;
use crate::kit::*;

async fn feed(process: &Process) -> Value {
    process.json("/feeds").await[0].take()
}

async fn until_feeds(
    what: &str,
    processes: &[&Process],
    wanted: impl Fn(&[Value]) -> bool,
) -> Vec<Value> {
    let read = async || futures_util::future::join_all(processes.iter().map(|it| feed(it))).await;
    until_read(what, read, |feeds| wanted(feeds)).await
}

async fn predicted(process: &Process, tokens: impl IntoIterator<Item = u32>) -> Option<u64> {
    let prompt: Vec<u32> = tokens.into_iter().collect();
    let body =
        serde_json::json!({ "model": "test-model", "prompt": prompt, "max_tokens": 1 }).to_string();
    let response = response_of(process.post("/v1/completions").body(body)).await;
    header(&response, "x-covey-predicted-tokens").parse().ok()
}

/// Waits until KV events predict these tokens of a prompt. `/feeds` can show a change before the index has it.
async fn until_events_predict(process: &Process, prompt: std::ops::Range<u32>, tokens: u64) {
    let read = async || {
        predicted(process, prompt.clone()).await;
        // The whole prediction would include the placement of the previous try.
        process.json("/decisions?last=1").await["decisions"][0]["sources"]["event_tokens"].take()
    };
    until_read("the events are used", read, |it| *it == tokens).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_standby_publishes_events_after_the_publisher_has_died() {
    let mesh = Mesh::new().unwrap();
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let mut engine = Publisher::start().await;
    let events = format!("w0.events = '{}'", engine.endpoint);
    let start = async |name| Process::start(&worker, &[&mesh.add_member(name), &events]).await;
    let one = start("one").await;

    let two = start("two").await;
    let roles = |feeds: &[Value]| {
        let mut roles: Vec<String> = feeds.iter().map(|feed| feed["role"].to_string()).collect();
        roles.sort();
        roles == ["\"publisher\"", "\"standby\""]
            && feeds.iter().all(|feed| feed["trouble"].is_null())
    };
    let feeds = until_feeds("two read the worker", &[&one, &two], roles).await;
    until_subscribed(&engine, 2).await;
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
    for gateway in [&one, &two] {
        // The pool takes the block size of the events at its next tick. This prompt places only the first block.
        let read = async || predicted(gateway, 100..105).await;
        until_read("the block size is known", read, |it| *it == Some(4)).await;
    }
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
    // After the publisher has died, the standby publishes the next events.
    let (dead, left) = if feeds[0]["role"] == "publisher" {
        (one, two)
    } else {
        (two, one)
    };
    drop(dead);
    engine
        .publish(&[serde_json::json!(["BlockRemoved", [102], "GPU"])])
        .await;
    engine.stored(200, 2).await;
    until_feeds("the standby published", &[&left], at(3, 4)).await;
    until_events_predict(&left, 200..209, 8).await;

    // An operator removes the coverage. The feed continues without its old blocks.
    let forget = |worker: &str| {
        let url = left.admin_url("/workers/forget");
        client()
            .post(url)
            .json(&serde_json::json!({ "worker": worker }))
            .send()
    };
    assert_eq!(forget("w9").await.expect("answered").status(), 404);
    let plain = left
        .admin_post("/workers/forget")
        .body("{\"worker\":\"w0\"}")
        .send()
        .await;
    assert_eq!(
        plain.expect("answered").status(),
        415,
        "web pages of other sites could send this"
    );
    assert_eq!(forget("w0").await.expect("answered").status(), 202);
    let has = |blocks: u64| {
        move |feeds: &[Value]| {
            feeds
                .iter()
                .all(|feed| feed["blocks"] == blocks && feed["position"].as_u64() >= Some(3))
        }
    };
    until_feeds("the old blocks are gone", &[&left], has(0)).await;
    engine.stored(300, 1).await;
    until_feeds("only the new block is known", &[&left], has(1)).await;
}

/// Publishes batches to a mesh of three gateways. Returns the prediction of the gateway that does not subscribe. This
/// is the first request, so no placement can hide missing coverage.
async fn predicted_without_subscription(payloads: Vec<Vec<u8>>, prompt: Vec<u32>) -> Option<u64> {
    let mesh = Mesh::new().unwrap();
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let mut engine = Publisher::start().await;
    let events = format!("w0.events = '{}'", engine.endpoint);
    let start = async |name| Process::start(&worker, &[&mesh.add_member(name), &events]).await;
    let one = start("one").await;
    until_subscribed(&engine, 1).await;
    for payload in payloads {
        engine.send(payload).await;
    }
    let has_all = |feeds: &[Value]| feeds.iter().all(|feed| feed["position"] == engine.seq);
    until_feeds("the batches are applied", &[&one], has_all).await;

    let all = [&one, &start("two").await, &start("three").await];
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
