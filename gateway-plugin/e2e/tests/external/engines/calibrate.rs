//! Calibrates a real engine. Then conversations run through a gateway, and in the simulator with the measured table.
//!
//! Only the cached share must agree. Times depend on the other work of the machine, so their errors are only printed.

use std::path::Path;
use std::process::Stdio;

use covey_simulator::compare::{Period, compare};
use covey_simulator::kernel::Random;
use covey_simulator::scenario::file::{Overrides, Scenario};
use covey_simulator_cli::calibrate::{Endpoint, Request, Target as _, Timeline, random_tokens};
use serde_json::json;

use super::engine::Engine;
use super::fleet::{Endpoints, Fleet, Setup};
use super::installation::{BLOCK_TOKENS, Installation, Options};
use super::model::Model;
use super::report::Report;
use crate::kit::*;

/// Fewer than 100, so that the 99th percentile is the last request.
const REQUESTS: usize = 90;
const CACHED_DIFFERENCE_MAX: f64 = 0.03;

/// A request of a conversation. Responses are not part of later prompts, because a trace cannot know them.
struct Turn {
    /// Arrival, in mean gaps between requests.
    at: f64,
    blocks: Vec<u64>,
    output_tokens: u32,
}

pub(crate) async fn check(report: &mut Report, installation: &Installation) {
    let model = Model::wide();
    // The conversations need more than twice as many blocks.
    let options = Options {
        cache_blocks: 448,
        ..Options::new(&model)
    };
    let engines = Engine::start_all(installation, &[options]).await;
    let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_covey-sim-under-test"));
    command
        .args(["calibrate", &engines[0].url()])
        .stdout(Stdio::piped());
    let output = command.spawn().unwrap().wait_with_output().await.unwrap();
    assert!(output.status.success());
    let table = String::from_utf8(output.stdout).unwrap();
    report.progress(&format!("calibrated:\n{table}"));

    // Below saturation, the throughput would only repeat the rate of arrivals.
    let per_s = compare_runs(report, &engines, &table, "overload", 20.0).await;
    compare_runs(report, &engines, &table, "half load", per_s / 2.0).await;
}

/// Runs and simulates the conversations at a rate of requests. Returns the real throughput.
async fn compare_runs(
    report: &mut Report,
    engines: &[Engine],
    table: &str,
    name: &str,
    per_s: f64,
) -> f64 {
    let turns = turns();
    engines[0].reset().await;
    let setup = Setup {
        gateways: 1,
        tokenizer: None,
        endpoints: Endpoints::None,
        extra: &[],
    };
    let fleet = Fleet::start(engines, setup).await;
    let tokens = |id: &u64| random_tokens(&mut Random::new(*id, "block"), BLOCK_TOKENS as u32);
    let request = |turn: &Turn| Request {
        delay_s: turn.at / per_s,
        ..Request::new(
            turn.blocks.iter().flat_map(tokens).collect(),
            turn.output_tokens,
        )
    };
    let requests: Vec<_> = turns.iter().map(request).collect();
    let mut gateway = Endpoint::new(&fleet.urls()[0], Some(MODEL), None).unwrap();
    let real = measured(&requests, &gateway.run(&requests).await.unwrap());
    let simulated = simulate(&turns, per_s, table);
    assert_eq!(
        (simulated.requests, simulated.errors),
        (REQUESTS as f64, 0.0)
    );

    report.progress(&format!(
        "{name}, {per_s:.2} requests/s: real, simulated, error"
    ));
    let row = |what: &str, of: &dyn Fn(&Period) -> Option<f64>| {
        let (real, simulated) = (of(&real).unwrap(), of(&simulated).unwrap());
        let percent = 100.0 * (simulated / real - 1.0);
        eprintln!("        {what:<34}{real:>9.4}{simulated:>9.4}{percent:>+7.1} %");
        (real, simulated)
    };
    let cached = row("cache hit rate", &|it| it.cache_hit_rate);
    row("median TTFT, s", &|it| it.ttft_median_s);
    row("mean TTFT, s", &|it| it.ttft_mean_s);
    row("p99 of TTFT, s", &|it| it.ttft_p99_s);
    row("median time per output token, s", &|it| it.tpot_median_s);
    // In an overload, the last request waits longest. So this is the time until all requests have a first token.
    let span_s = |it: &Period| Some(requests[REQUESTS - 1].delay_s + it.ttft_p99_s?);
    let (throughput, _) = row("requests/s", &|it| Some(REQUESTS as f64 / span_s(it)?));
    let failure =
        ((cached.0 - cached.1).abs() > CACHED_DIFFERENCE_MAX).then(|| format!("{cached:?}"));
    report.add(
        &format!("calibrate: simulated cached share within 3 points, {name}"),
        1.0,
        1,
        failure.as_slice(),
    );
    throughput
}

/// Returns Poisson arrivals of 12 simultaneous conversations. Each starts with one of three system prompts.
fn turns() -> Vec<Turn> {
    let mut random = Random::new(1, "conversations");
    let (mut conversations, mut at) = (vec![Vec::new(); 12], 0.0);
    let turn = |_| {
        let blocks = &mut conversations[random.index(12)];
        if blocks.is_empty() || blocks.len() > 56 {
            let system = random.below(3);
            *blocks = (8 * system..8 * (system + 1)).collect();
        }
        blocks.extend((0..random.between(4, 20)).map(|_| random.next_u64()));
        let turn = Turn {
            at,
            blocks: blocks.clone(),
            output_tokens: random.between(10, 50) as u32,
        };
        at += random.exponential(1.0);
        turn
    };
    (0..REQUESTS).map(turn).collect()
}

fn measured(requests: &[Request], timelines: &[Timeline]) -> Period {
    let sorted = |of: fn(&Timeline) -> f64| {
        let mut values: Vec<f64> = timelines.iter().map(of).collect();
        values.sort_by(f64::total_cmp);
        values
    };
    let ttfts_s = sorted(Timeline::ttft_s);
    let steps_s = sorted(|it| {
        (it.last_token_s() - it.first_token_s()) / f64::from(it.outputs.last().unwrap().tokens - 1)
    });
    let cached_tokens: u64 = timelines.iter().map(|it| it.cached_tokens).sum();
    let prompt_tokens: usize = requests.iter().map(|it| it.prompt.len()).sum();
    Period {
        cache_hit_rate: Some(cached_tokens as f64 / prompt_tokens as f64),
        ttft_mean_s: Some(ttfts_s.iter().sum::<f64>() / REQUESTS as f64),
        ttft_median_s: Some(ttfts_s[(REQUESTS - 1) / 2]),
        ttft_p99_s: ttfts_s.last().copied(),
        tpot_median_s: Some(steps_s[(REQUESTS - 1) / 2]),
        ..Period::default()
    }
}

fn simulate(turns: &[Turn], per_s: f64, table: &str) -> Period {
    let line = |turn: &Turn| {
        let line = json!({
            "timestamp": 1e3 * turn.at / per_s, "hash_ids": turn.blocks,
            "input_length": turn.blocks.len() * BLOCK_TOKENS, "output_length": turn.output_tokens,
        });
        line.to_string() + "\n"
    };
    let trace = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&trace, turns.iter().map(line).collect::<String>()).unwrap();
    let text = format!(
        "gateways = 1\nworkers = 1\ncompare = ['covey']\nwarmup = '0s'\nseeds = 1\n{table}"
    );
    let overrides = Overrides {
        trace: Some(trace.path()),
        ..Overrides::default()
    };
    let scenario = Scenario::parse(&text, Path::new("calibrated"), overrides).unwrap();
    compare(&scenario, &|_, _| ()).unwrap().methods[0]
        .mean
        .whole
}
