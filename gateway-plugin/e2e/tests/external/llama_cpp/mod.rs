//! Three real `llama-server`s with default flags and a real model, behind three gateways that get only their URLs:
//! `make check-llama-cpp`.

mod router_mode;

use std::process::Command;

use serde_json::{Value, json};

use crate::kit::*;

const CONVERSATIONS: usize = 6;
const TURNS: usize = 5;
const TOPICS: [&str; CONVERSATIONS] = ["rivers", "bridges", "bees", "trains", "bread", "stars"];

async fn server(nth: usize) -> (Child, String) {
    let (dir, address) = (crate::tool("llama-cpp"), free_address().unwrap());
    let mut command = Command::new(dir.join("bin/llama-server"));
    command.arg("-m").arg(dir.join("smol.gguf"));
    command.args(["--port", &address.port().to_string()]);
    // By default, the idle threads of one server would take the cores of the others.
    command.env("OMP_WAIT_POLICY", "passive");
    let mut child =
        Child::start(&format!("w{nth}"), command, tempfile::tempdir().unwrap()).unwrap();
    child
        .wait_for_ok(&format!("http://{address}/health"))
        .await
        .unwrap();
    (child, format!("http://{address}"))
}

/// The first question has about 700 tokens. Sends each turn through the next gateway, and streams every second one. Returns the worker of each turn.
async fn converse(gateways: &[Process], conversation: usize) -> Vec<String> {
    let (mut messages, mut workers) = (Vec::new(), Vec::new());
    for turn in 0..TURNS {
        let topic = TOPICS[conversation];
        let fact =
            format!("Many people like {topic}, and some of them write books about {topic}. ");
        let question = fact.repeat(if turn == 0 { 45 } else { 0 })
            + &format!("Tell me fact {turn} about {topic}.");
        messages.push(json!({"role": "user", "content": question}));
        let body = json!({"model": "smol.gguf", "messages": messages, "max_tokens": 8, "stream": turn % 2 == 1});
        let response = gateways[(conversation + turn) % gateways.len()]
            .chat(&body)
            .await;
        workers.push(header(&response, "x-covey-worker").to_owned());
        let text = response.error_for_status().unwrap().text().await.unwrap();
        let content = |line: &str| {
            let event: Value = serde_json::from_str(line.trim_start_matches("data: ")).ok()?;
            let choice = &event["choices"][0];
            Some(
                choice["message"]["content"]
                    .as_str()
                    .or(choice["delta"]["content"].as_str())?
                    .to_owned(),
            )
        };
        messages.push(json!({"role": "assistant", "content": text.lines().filter_map(content).collect::<String>()}));
    }
    workers
}

#[tokio::test(flavor = "multi_thread")]
async fn follow_ups_stay_at_real_llama_servers() {
    let servers = futures_util::future::join_all((0..3).map(server)).await;
    let flags: Vec<_> = servers
        .iter()
        .map(|(_, url)| format!("--worker={url}"))
        .collect();
    // On a busy machine, a stream would get an early head, which names no worker.
    let late_head = "limits.keep_alive_interval = '0s'";
    let settings =
        Process::settings("gateway", &[]).with(&[NO_MODELS, late_head, &flags.join("\n")]);
    let mesh = Mesh::new().unwrap();
    let gateways = Process::members(&mesh, 3, &settings).await;
    let all =
        futures_util::future::join_all((0..CONVERSATIONS).map(|nth| converse(&gateways, nth)))
            .await;
    let pairs = all.iter().flat_map(|workers| workers.windows(2));
    let (stayed, total) = (
        pairs.clone().filter(|it| it[0] == it[1]).count(),
        pairs.count(),
    );
    let used = std::collections::BTreeSet::from_iter(all.iter().flatten()).len();
    let (_, doctor, _) = output_of(&mut covey(&["doctor", "--admin", &gateways[0].admin]));
    eprintln!(
        "{doctor}\n{stayed} of {total} follow-ups stayed at their worker; {used} workers were used"
    );
    assert!(stayed * 100 >= total * 95 && used == 3);
    assert_eq!(
        doctor
            .matches("engine: llama.cpp; models: smol.gguf; context length: 8192 tokens; slots: 4")
            .count(),
        3
    );
    assert!(doctor.contains("with reported cached tokens") && !doctor.contains("never reported"));
}
