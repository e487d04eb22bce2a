//! Prefill and decode at different engines, as vLLM and SGLang organize it, with engine models on both sides.

use covey_testbed::launch::Engine;
use serde_json::{Value, json};

use super::feeds::post;
use crate::kit::*;

/// A prompt of 250 blocks that no other number has in common.
fn prompt(number: u32, turns: usize) -> Value {
    let text = format!("{number} ").repeat(2_000);
    let turn = |nth: usize| json!({"role": if nth.is_multiple_of(2) { "user" } else { "assistant" }, "content": format!("{text}{nth}")});
    json!({"model": "demo", "max_tokens": 8, "messages": (0..turns).map(turn).collect::<Vec<_>>()})
}

async fn run(transfer: &str) {
    let role = |nth: usize| if nth < 2 { "prefill" } else { "decode" };
    let (mut engines, mut settings) = (Vec::new(), format!("engines.transfer = '{transfer}'\n"));
    for nth in 0..4 {
        let mode = (transfer == "sglang").then(|| format!("--disaggregation-mode={}", role(nth)));
        let flags = [
            FAST_ENGINE,
            &format!("--id=w{nth}"),
            &mode.unwrap_or_default(),
        ];
        let engine = Engine::spawn(covey_sim(&[]), &flags).await.unwrap();
        settings += &format!("w{nth}.role = '{}'\n", role(nth));
        if role(nth) == "prefill" {
            // The engine model offers KV blocks on its only port.
            settings += &format!("w{nth}.bootstrap_port = {}\n", engine.address().port());
        }
        engines.push(engine);
    }
    let urls: Vec<_> = engines.iter().map(Engine::url).collect();
    let gateway = Process::at(&urls, &[&settings, NO_MODELS, FAST_PROBES]).await;
    for turns in [1, 3, 5] {
        for number in 0..6 {
            let blocks = gateway.metric("covey_mesh_blocks").await;
            let answered = post(&gateway, "/v1/chat/completions", &prompt(number, turns)).await;
            // With SGLang, the client can have its response while the request still is load of the prefill worker.
            gateway.until_above("covey_mesh_blocks", blocks).await;
            assert!(
                ["w2", "w3"].contains(&answered.engine.as_str()),
                "{} answered",
                answered.engine
            );
            let tokens = answered.body["usage"]["prompt_tokens"].as_u64().unwrap();
            assert_eq!(
                answered.reported,
                tokens - 1,
                "the decode worker received the prompt"
            );
            let is_follow_up = answered.predicted > tokens / 5;
            assert_eq!(
                is_follow_up,
                turns > 1,
                "{} of {tokens} tokens predicted in turn {turns}",
                answered.predicted
            );
        }
    }
    // Only prefill workers have coverage.
    let state = gateway.json("/mesh/state").await;
    let rows = state["workers"].as_array().unwrap().iter();
    let holders = rows.filter(|row| !row["holders"].as_array().unwrap().is_empty());
    let holders: Vec<_> = holders.map(|row| row["name"].as_str().unwrap()).collect();
    assert!(
        !holders.is_empty() && holders.iter().all(|name| ["w0", "w1"].contains(name)),
        "{holders:?}"
    );
    // A prefill worker is killed while requests run.
    let requests = (0..20).map(async |number| post(&gateway, CHAT, &prompt(100 + number, 1)).await);
    let kill = async {
        pace(std::time::Duration::from_millis(20)).await;
        engines[0].kill().unwrap();
    };
    futures_util::future::join(futures_util::future::join_all(requests), kill).await;
}

#[tokio::test]
async fn vllm_transfers_the_prompt_after_it_was_computed() {
    run("vllm").await;
}

#[tokio::test]
async fn sglang_transfers_the_prompt_while_both_engines_have_the_request() {
    run("sglang").await;
}
