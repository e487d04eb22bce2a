//! Twice as many agents as the cache of a real engine holds, with and without admission control.
//!
//! The engine omits `cached_tokens` and publishes no KV events, so the gateways and this test both rely on its metrics.

use std::time::Instant;

use super::engine::Engine;
use super::fleet::{Endpoints, Fleet, Setup};
use super::installation::{BLOCK_TOKENS, Installation, Options};
use super::model::Model;
use super::report::Report;
use crate::kit::*;

const CACHE_BLOCKS: usize = 288;
const PROMPT_BYTES: usize = 3_000;
const RUNNING: &str = "vllm:num_requests_running";

/// The gateways' setting and the length of one measurement.
struct Phase {
    setting: &'static str,
    warmup_turns: u64,
    measured_turns: u64,
}

/// The cache thrashes from the second round of turns, so a short run is enough.
const WITHOUT_ADMISSION: Phase = Phase {
    setting: "admission_control.'*' = false",
    warmup_turns: 24,
    measured_turns: 48,
};

/// The first agents all start before the gateways know that conversations return, so the warm-up is longer.
const WITH_ADMISSION: Phase = Phase {
    setting: "admission_control.'*' = true",
    warmup_turns: 120,
    measured_turns: 120,
};

struct Measurement {
    computed_tokens_per_turn: f64,
    turns_per_minute: f64,
}

pub(crate) async fn check(report: &mut Report, installation: &Installation) {
    let model = Model::wide();
    let options = Options {
        cache_blocks: CACHE_BLOCKS,
        has_default_reporting: true,
        ..Options::new(&model)
    };
    let engines = Engine::start_all(installation, &[options]).await;
    let engine = &engines[0];

    let (tokens, reported_uncached) = Agents::start(&[engine.url()], MODEL, 1, PROMPT_BYTES)
        .mean_tokens(6)
        .await;
    assert_eq!(
        reported_uncached, tokens,
        "the engine should omit `cached_tokens`"
    );
    let clients = 2 * CACHE_BLOCKS * BLOCK_TOKENS / tokens as usize;
    report.progress(&format!("{clients} agents with prompts of {tokens} tokens"));

    let off = measure(report, engine, clients, &WITHOUT_ADMISSION).await;
    let on = measure(report, engine, clients, &WITH_ADMISSION).await;

    let ratio = on.computed_tokens_per_turn / off.computed_tokens_per_turn;
    let failure = (ratio > 0.5).then(|| format!("{ratio:.2} times as many tokens"));
    report.add(
        "admission halves the computed prompt tokens",
        1.0,
        1,
        failure.as_slice(),
    );

    let ratio = on.turns_per_minute / off.turns_per_minute;
    let failure = (ratio < 1.0).then(|| format!("{ratio:.2} times as many turns"));
    report.add(
        "admission completes at least as many turns",
        1.0,
        1,
        failure.as_slice(),
    );
}

/// Runs agents through two new gateways.
async fn measure(report: &Report, engine: &Engine, clients: usize, phase: &Phase) -> Measurement {
    let is_idle = |running: &f64| *running == 0.0;
    until_read(RUNNING, async || engine.metric(RUNNING).await, is_idle).await;

    let setup = Setup {
        gateways: 2,
        tokenizer: None,
        endpoints: Endpoints::None,
        extra: &[phase.setting],
    };
    let fleet = Fleet::start(std::slice::from_ref(engine), setup).await;
    let mut agents = Agents::start(&fleet.urls(), MODEL, clients, PROMPT_BYTES);
    agents.mean_tokens(phase.warmup_turns).await;

    let started = Instant::now();
    let computed_before = computed_tokens(engine).await;
    agents.mean_tokens(phase.measured_turns).await;
    let minutes = started.elapsed().as_secs_f64() / 60.0;
    let computed = computed_tokens(engine).await - computed_before;
    assert!(computed > 0.0, "the engine should count its prompt tokens");

    let computed_tokens_per_turn = computed / phase.measured_turns as f64;
    let turns_per_minute = phase.measured_turns as f64 / minutes;
    report.progress(&format!(
        "{}: {computed_tokens_per_turn:.0} prompt tokens computed per turn, {turns_per_minute:.0} turns per minute",
        phase.setting
    ));
    Measurement {
        computed_tokens_per_turn,
        turns_per_minute,
    }
}

/// Returns the prompt tokens that have missed the cache since the engine started.
async fn computed_tokens(engine: &Engine) -> f64 {
    let cached = engine.metric("vllm:prompt_tokens_cached_total").await;
    engine.metric("vllm:prompt_tokens_total").await - cached
}
