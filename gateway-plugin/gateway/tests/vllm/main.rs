//! Two real vLLM engines on the CPU behind three gateways of one mesh: `make check-vllm`. Not part of a plain `cargo test`,
//! because it needs an installation of vLLM.
//!
//! - `features` compares what the clients of OpenAI and Anthropic receive directly and through the gateways. Between both is a
//!   `relay` that keeps the engine's bytes.
//! - `token_ids` compares the gateway's token ids with the engine's.
//! - `conversations` compares predicted and reported cached tokens.
//! - `faults` resets the caches, and kills an engine.
//!
//! Not here: speed, because a tiny model on a CPU is not representative.

mod conversations;
mod engine;
#[path = "../it/fake.rs"]
#[expect(dead_code, reason = "shared with the `it` tests, which use all of it")]
mod fake;
mod faults;
mod features;
mod fleet;
#[path = "../it/gateway.rs"]
#[expect(dead_code, reason = "shared with the `it` tests, which use all of it")]
mod gateway;
#[path = "../it/process.rs"]
#[expect(dead_code, reason = "shared with the `it` tests, which use all of it")]
mod process;
mod relay;
mod report;
mod token_ids;

use std::path::PathBuf;

use crate::conversations::{Plan, run};
use crate::engine::{Engine, Model};
use crate::faults::mismatches;
use crate::fleet::Fleet;
use crate::relay::Relay;
use crate::report::Report;

#[tokio::test(flavor = "multi_thread")]
async fn gateways_and_real_engines_agree() {
    let python =
        PathBuf::from(std::env::var_os("COVEY_VLLM_PYTHON").expect("set by `make check-vllm`"));
    let logs = python.ancestors().nth(2).expect("a virtual environment");
    let (mut report, model) = (Report::new(), Model::write());
    report.progress(&format!(
        "starting two engines, which log to {}",
        logs.join("w0.log").display()
    ));
    let mut engines = ["w0", "w1"].map(|name| Engine::start(&python, &model, logs, name));
    for engine in &mut engines {
        engine.ready().await;
    }
    report.progress("both engines are ready");
    token_ids::compare(&mut report, &engines[0], &model).await;

    let direct = features::run(&python, &[engines[0].url()]).await;
    engines[0].reset().await;
    let relays = [
        Relay::start(&engines[0].url()).await,
        Relay::start(&engines[1].url()).await,
    ];
    let relayed = Fleet::start(&engines, &relays.each_ref().map(Relay::url), &model).await;
    let proxied = features::run(&python, &relayed.urls()).await;
    features::compare(&mut report, &direct, &proxied, &relays);
    drop(relayed);

    let fleet = Fleet::start(&engines, &engines.each_ref().map(Engine::url), &model).await;
    let room = Plan {
        name: "room",
        first: 0,
        conversations: 30,
        turns: 6,
        words: 20,
        parallel: 4,
    };
    let turns = run(&fleet.urls(), room).await;
    report.add(
        "exact predictions with room in the cache",
        0.99,
        turns.len(),
        &mismatches(&turns),
    );
    let eviction = Plan {
        name: "eviction",
        first: 0,
        conversations: 60,
        turns: 4,
        words: 150,
        parallel: 14,
    };
    let turns = run(&fleet.urls(), eviction).await;
    let evicted = turns
        .iter()
        .flatten()
        .filter(|turn| turn.is_evicted)
        .count();
    report.progress(&format!(
        "{evicted} of {} requests had lost a part of their cached prompt",
        turns.len()
    ));
    report.add(
        "exact predictions under heavy eviction",
        0.95,
        turns.len(),
        &mismatches(&turns),
    );

    faults::reset(&mut report, &engines, &fleet).await;
    faults::restart(&mut report, &mut engines, &fleet).await;
    assert!(report.finish(), "a target is missed: see the table");
}
