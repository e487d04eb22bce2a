//! Three real vLLM engines with two models on the CPU behind three gateways of one mesh: `make check-vllm`. Not part of a plain `cargo test`,
//! because it needs an installation of vLLM.
//!
//! - `features` compares what the clients of OpenAI and Anthropic receive directly and through the gateways. Between both is a
//!   `relay` that keeps the engine's bytes.
//! - `token_ids` compares the gateway's token ids with the engine's.
//! - `conversations` compares predicted and reported cached tokens.
//! - `pools` sends requests for both models. No setting names a model.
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
mod pools;
#[path = "../it/process.rs"]
#[expect(dead_code, reason = "shared with the `it` tests, which use all of it")]
mod process;
mod relay;
mod report;
mod token_ids;

use std::path::{Path, PathBuf};

use crate::conversations::{Plan, run};
use crate::engine::{Engine, Model, OTHER_MODEL};
use crate::faults::mismatches;
use crate::fleet::{Endpoints, Fleet};
use crate::gateway::MODEL;
use crate::relay::Relay;
use crate::report::Report;

#[tokio::test(flavor = "multi_thread")]
async fn gateways_and_real_engines_agree() {
    let python =
        PathBuf::from(std::env::var_os("COVEY_VLLM_PYTHON").expect("set by `make check-vllm`"));
    let logs = python.ancestors().nth(2).expect("a virtual environment");
    let mut report = Report::new();
    let (model, other) = (Model::write(MODEL, 1), Model::write(OTHER_MODEL, 2));
    report.progress(&format!(
        "starting three engines, which log to {}",
        logs.join("w0.log").display()
    ));
    let mut engines = [("w0", &model), ("w1", &model), ("w2", &other)]
        .map(|(name, model)| Engine::start(&python, model, logs, name));
    for engine in &mut engines {
        engine.ready().await;
    }
    report.progress("all engines are ready");
    token_ids::compare(&mut report, &engines[0], &model).await;

    compare_features(&mut report, &python, &engines, &model).await;

    let fleet = Fleet::start(
        &engines,
        &engines.each_ref().map(Engine::url),
        &model,
        Endpoints::Reported,
    )
    .await;
    pools::check(&mut report, &fleet).await;
    let room = Plan {
        name: "room",
        model: MODEL,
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
        model: MODEL,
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

/// Uses the clients directly at the first engine, and then through gateways and relays.
async fn compare_features(report: &mut Report, python: &Path, engines: &[Engine], model: &Model) {
    let direct = features::run(python, &[engines[0].url()]).await;
    engines[0].reset().await;
    let mut relays = Vec::new();
    for engine in engines {
        relays.push(Relay::start(&engine.url()).await);
    }
    let urls: Vec<String> = relays.iter().map(Relay::url).collect();
    let fleet = Fleet::start(engines, &urls, model, Endpoints::Configured).await;
    let proxied = features::run(python, &fleet.urls()).await;
    features::compare(report, &direct, &proxied, &relays);
}
