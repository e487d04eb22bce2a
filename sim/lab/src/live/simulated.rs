//! The demo in the simulator, to check the simulator against real processes.
//!
//! It runs twice: with the sessions from which the demo has rendered its texts, and with the trace that `covey trace`
//! has recorded.

use std::path::Path;

use super::Options;
use super::report::{Quantiles, Run, percent};
use covey_sim::compare::compare;
use covey_sim::scenario::file::{Overrides, Scenario};

/// Largest difference of the cached shares.
const CACHED_DIFFERENCE_MAX: f64 = 0.02;
/// Largest difference of the median times to first token, divided by the real one.
const TTFT_DIFFERENCE_MAX: f64 = 0.2;

/// Returns the scenario file of a demo with the mesh.
pub(super) fn scenario(options: &Options, clients: usize, sessions: usize) -> String {
    let Options {
        gateways,
        workers,
        cache_tokens,
        prefill_tokens_per_s,
        decode_step_ms,
        seed,
        ..
    } = options;
    let chunk_tokens = (u64::from(*prefill_tokens_per_s) * decode_step_ms / 1_000).max(1);
    format!(
        "gateways = {gateways}
        workers = {workers}
        seed = {seed}
        workload = {{ kind = 'coding-agents', clients = {clients}, total_sessions = {sessions}, bytes_per_token = 4, streaming = true }}
        warmup = '0s'
        seeds = 1
        compare = ['mesh']
        [engine]
        cache_tokens = {cache_tokens}
        prefill_tokens_per_s = {prefill_tokens_per_s}
        decode_step = '{decode_step_ms}ms'
        chunk_tokens = {chunk_tokens}
        attention_tokens = 0
        decode_read_tokens_per_s = 0"
    )
}

/// Simulates a scenario with its sessions, or with a trace instead. Differences from the real run are problems.
///
/// # Errors
/// If the scenario or the trace is invalid.
pub(super) fn run(scenario: &str, trace: Option<&Path>, real: &Run) -> Result<Run, String> {
    let overrides = Overrides {
        trace,
        ..Overrides::default()
    };
    let scenario = Scenario::parse(scenario, Path::new("the demo"), overrides);
    let comparison = compare(&scenario.map_err(|why| why.to_string())?, &|_, _| ())?;
    let whole = comparison.methods[0].mean.whole;
    let name = trace.map_or("simulated", |_| "replayed");
    let ttft_s = whole.ttft_median_s.zip(whole.ttft_p99_s);
    let mut run = Run {
        title: name.to_owned(),
        name: name.to_owned(),
        requests: Some(whole.requests as usize),
        errors: Some((whole.errors + whole.unfinished) as usize),
        cached_share: whole.cached,
        followup_cached_share: whole.cached_followups,
        ttft_ms: ttft_s.map(|(p50, p99)| Quantiles {
            p50: p50 * 1e3,
            p99: p99 * 1e3,
        }),
        ..Run::default()
    };
    run.problems = differences(&run, real);
    Ok(run)
}

fn differences(simulated: &Run, real: &Run) -> Vec<String> {
    let mut problems = Vec::new();
    if (simulated.requests, simulated.errors) != (real.requests, real.errors) {
        problems.push("the numbers of requests or errors differ from the real ones".to_owned());
    }
    if let Some((share, real)) = simulated.cached_share.zip(real.cached_share)
        && (share - real).abs() > CACHED_DIFFERENCE_MAX
    {
        let (share, real) = (percent(share), percent(real));
        problems.push(format!("{share} are cached instead of {real}"));
    }
    if let Some((ms, real)) = simulated.ttft_ms.zip(real.ttft_ms)
        && (ms.p50 / real.p50 - 1.0).abs() > TTFT_DIFFERENCE_MAX
    {
        problems.push(format!(
            "the first token comes after {:.0} ms instead of {:.0} ms; a busy machine delays the real one",
            ms.p50, real.p50
        ));
    }
    problems
}
