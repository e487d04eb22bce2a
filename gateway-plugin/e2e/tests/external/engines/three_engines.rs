//! Three vLLM engines with two models behind three gateways.
//!
//! - [`features`] compares what the clients of OpenAI and Anthropic receive directly and through the gateways. Between
//!   both is a [`Relay`] that keeps the engine's bytes.
//! - [`token_ids`] compares the gateway's token ids with the engine's.
//! - [`super::conversations`] compares predicted and reported cached tokens, with the engine's own replies and short
//!   pauses.
//! - [`pools`] sends requests for both models. No setting names a model.
//! - [`faults`] resets the caches, and kills an engine.

use super::cache_history::CacheHistory;
use super::conversations::{Plan, run, run_limited};
use super::engine::Engine;
use super::faults::mismatches;
use super::fleet::{Endpoints, Fleet, Setup};
use super::installation::{BLOCK_TOKENS, Installation, Options};
use super::model::{Model, OTHER_MODEL};
use super::relay::Relay;
use super::report::Report;
use super::{faults, features, pools, token_ids};
use crate::kit::*;

pub(crate) async fn check(report: &mut Report, installation: &Installation) {
    let (model, other) = (Model::text(MODEL, 1), Model::text(OTHER_MODEL, 2));
    let options = [&model, &model, &other].map(|model| Options {
        cache_blocks: 1_024,
        ..Options::new(model)
    });
    let mut engines = Engine::start_all(installation, &options).await;
    report.progress("all engines are ready");
    token_ids::compare(report, &engines[0], &model).await;

    let block_tokens = format!("tokens.block_tokens = {BLOCK_TOKENS}");
    let setup = Setup {
        gateways: 3,
        tokenizer: Some(&model),
        endpoints: Endpoints::Reported,
        extra: &["tokens.trust_request_chat_template = true", &block_tokens],
    };
    compare_features(report, installation, &engines, setup).await;

    let fleet = Fleet::start(&engines, setup).await;
    pass_self_checks(&fleet).await;
    pools::check(report, &fleet).await;
    compare_predictions(report, &fleet).await;
    let history = CacheHistory::record(installation, &engines[..2]);
    compare_under_eviction(report, &fleet, history).await;
    faults::reset(report, &engines, &fleet).await;
    faults::restart(report, &mut engines, &fleet).await;
}

/// Uses the clients directly at the first engine, and then through gateways and relays.
async fn compare_features(
    report: &mut Report,
    installation: &Installation,
    engines: &[Engine],
    mut setup: Setup<'_>,
) {
    let python = installation.python();
    let direct = features::run(&python, &[engines[0].url()]).await;
    engines[0].reset().await;
    let mut relays = Vec::new();
    for engine in engines {
        relays.push(Relay::start(&engine.url()).await);
    }
    let urls: Vec<String> = relays.iter().map(Relay::url).collect();
    setup.endpoints = Endpoints::Configured;
    let fleet = Fleet::start_at(engines, &urls, setup).await;
    let proxied = features::run(&python, &fleet.urls()).await;
    features::compare(report, &direct, &proxied, &relays);
}

/// Sends a first chat for each model to each gateway. Until its self-check has passed, a gateway only estimates cached
/// tokens.
async fn pass_self_checks(fleet: &Fleet) {
    for model in [MODEL, OTHER_MODEL] {
        let plan = Plan {
            name: "first",
            model,
            first: 0,
            conversations: fleet.gateways.len(),
            turns: 1,
            words: 40,
            parallel: 1,
        };
        assert!(run(&fleet.urls(), plan).await.iter().all(Result::is_ok));
    }
    pace(super::rounds::PAUSE).await;
}

async fn compare_predictions(report: &mut Report, fleet: &Fleet) {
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
}

/// Runs more conversations than the caches hold, with so many requests in flight that the engines are often full.
async fn compare_under_eviction(report: &mut Report, fleet: &Fleet, mut history: CacheHistory) {
    let eviction = Plan {
        name: "eviction",
        model: MODEL,
        first: 0,
        conversations: 60,
        turns: 4,
        words: 150,
        parallel: 24,
    };
    let mut turns = run_limited(&fleet.urls(), eviction, 14).await;
    let total = turns.len();

    // Otherwise, a gateway that always predicts a hit could pass.
    let losses = turns
        .iter()
        .flatten()
        .filter(|turn| turn.is_evicted && turn.mismatch().is_none())
        .count();
    let summary = format!(
        "{losses} of {total} requests had lost a part of their prompt before they were routed"
    );
    report.progress(&summary);
    report.add(
        "runs under heavy eviction with more than 5 % of predicted losses",
        1.0,
        1,
        (losses * 20 <= total).then_some(summary).as_slice(),
    );

    turns.retain(|turn| {
        !turn
            .as_ref()
            .is_ok_and(|turn| turn.mismatch().is_some() && history.confirms(turn))
    });
    report.progress(&format!(
        "{} requests lost a part of their prompt after a correct prediction",
        total - turns.len()
    ));
    report.add(
        "exact predictions under heavy eviction",
        0.95,
        total,
        &mismatches(&turns),
    );
}
