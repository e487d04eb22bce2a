//! Prefill and decode at different engines, as vLLM and SGLang organize it, with engine models on both sides.

use std::process::Stdio;

use covey::Role;
use covey_engine::http::Mode;
use covey_lab::live::gateway::Worker;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};

use super::gateway::{Gateway, worker};
use super::served::Served;
use crate::process::binary;

/// A prompt of 250 blocks that no other number has in common.
fn prompt(number: u32, turns: usize) -> Value {
    let text = format!("{number} ").repeat(2_000);
    let turn = |nth: usize| json!({"role": if nth.is_multiple_of(2) { "user" } else { "assistant" }, "content": format!("{text}{nth}")});
    json!({"model": "demo", "max_tokens": 8, "messages": (0..turns).map(turn).collect::<Vec<_>>()})
}

/// Starts a prefill worker that can be killed.
async fn process(mode: Option<Mode>) -> (Child, Worker) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_covey-sim"));
    command.args([
        "worker",
        "--id",
        "w0",
        "--decode-step-ms",
        "1",
        "--prefill-tokens-per-s",
        "1000000",
    ]);
    if mode.is_some() {
        command.args(["--disaggregation-mode", "prefill"]);
    }
    let mut child = command
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut line = String::new();
    BufReader::new(child.stdout.take().unwrap())
        .read_line(&mut line)
        .await
        .unwrap();
    let url = line
        .trim()
        .strip_prefix("worker listens on ")
        .unwrap()
        .to_owned();
    let worker = Worker {
        name: "w0".to_owned(),
        url,
        events: None,
        replay: None,
        ranks: 1,
        role: Role::Prefill,
    };
    (child, worker)
}

async fn run(mode: Option<Mode>) {
    let covey = binary();
    let (mut killed, first) = process(mode).await;
    let (mut served, mut workers) = (Vec::new(), vec![first]);
    for nth in 1..4 {
        let role = if nth < 2 { Role::Prefill } else { Role::Decode };
        let mode = mode.map(|_| if nth < 2 { Mode::Prefill } else { Mode::Decode });
        let engine = Served::start(|args| {
            args.disaggregation_mode = mode;
            args.id = format!("w{nth}");
        })
        .await;
        workers.push(Worker {
            role,
            ..worker(&format!("w{nth}"), &engine)
        });
        served.push(engine);
    }
    let transfer = if mode.is_some() { "'sglang'" } else { "'vllm'" };
    let gateway = Gateway::start(
        &covey,
        workers,
        &[("engines.transfer", transfer.to_owned())],
    )
    .await;
    for turns in [1, 3, 5] {
        for number in 0..6 {
            let answered = gateway
                .post("/v1/chat/completions", &prompt(number, turns))
                .await;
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
    let state: Value = serde_json::from_str(&gateway.page("/mesh/state").await).unwrap();
    let rows = state["workers"].as_array().unwrap().iter();
    let holders = rows.filter(|row| !row["holders"].as_array().unwrap().is_empty());
    let holders: Vec<_> = holders.map(|row| row["name"].as_str().unwrap()).collect();
    assert!(
        !holders.is_empty() && holders.iter().all(|name| ["w0", "w1"].contains(name)),
        "{holders:?}"
    );
    // A prefill worker is killed while requests run.
    let requests = (0..20).map(|number| {
        let gateway = &gateway;
        async move {
            gateway
                .post("/v1/chat/completions", &prompt(100 + number, 1))
                .await
        }
    });
    let kill = async {
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        killed.kill().await.unwrap();
    };
    futures_util::future::join(futures_util::future::join_all(requests), kill).await;
}

#[tokio::test]
async fn vllm_transfers_the_prompt_after_it_was_computed() {
    run(None).await;
}

#[tokio::test]
async fn sglang_transfers_the_prompt_while_both_engines_have_the_request() {
    run(Some(Mode::Prefill)).await;
}
