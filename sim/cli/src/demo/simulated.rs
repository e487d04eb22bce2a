//! Repeats the demo in the simulator, to validate the simulator against real processes.
//!
//! The simulation runs twice: once from the same generated workload as the demo, and once from the trace that
//! `covey trace` recorded during the demo.

use std::path::Path;

use anyhow::Result;
use covey_simulator::compare::compare;
use covey_simulator::scenario::file::{Overrides, Scenario};
use covey_testbed::Options;
use covey_testbed::report::{Quantiles, Run, percent};

/// The largest acceptable absolute difference between the simulated and real cache hit rates.
const HIT_RATE_DIFFERENCE_MAX: f64 = 0.02;
/// The largest acceptable relative error in the median time to first token (TTFT).
const TTFT_DIFFERENCE_MAX: f64 = 0.2;

/// Renders a scenario file that matches the demo, with `sessions` conversations of which `clients` run concurrently.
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

    // Size the prefill chunks so that each takes as long as one decode step.
    let chunk_tokens = (u64::from(*prefill_tokens_per_s) * decode_step_ms / 1_000).max(1);

    format!(
        "gateways = {gateways}
        workers = {workers}
        seed = {seed}
        workload = {{ kind = 'coding-agents', clients = {clients}, total_sessions = {sessions}, bytes_per_token = 4, streaming = true }}
        warmup = '0s'
        seeds = 1
        slo = {{ ttft = '1s', ttft_per_1000_tokens = '62.5ms', tpot = '50ms' }}
        compare = ['covey']
        [engine]
        cache_tokens = {cache_tokens}
        prefill_tokens_per_s = {prefill_tokens_per_s}
        decode_step = '{decode_step_ms}ms'
        chunk_tokens = {chunk_tokens}
        omit_cached_tokens = false
        attention_tokens = 0
        decode_read_tokens_per_s = 0"
    )
}

/// Simulates `scenario`, replacing its workload with `trace` if one is given. Significant differences from the `real`
/// run are listed in the result's `problems`.
///
/// # Errors
/// If the scenario or the trace is invalid.
pub(super) fn run(scenario: &str, trace: Option<&Path>, real: &Run) -> Result<Run> {
    let overrides = Overrides {
        trace,
        ..Overrides::default()
    };
    let scenario = Scenario::parse(scenario, Path::new("the demo"), overrides)?;
    let comparison = compare(&scenario, &|_, _| ())?;

    // The scenario has only one method. Take its metrics over the whole run.
    let whole_run = comparison.methods[0].mean.whole;
    let name = if trace.is_some() {
        "replayed"
    } else {
        "simulated"
    };
    let ttft_s = whole_run.ttft_median_s.zip(whole_run.ttft_p99_s);
    let mut run = Run {
        title: name.to_owned(),
        name: name.to_owned(),
        requests: Some(whole_run.requests as usize),
        errors: Some((whole_run.errors + whole_run.unfinished) as usize),
        cache_hit_rate: whole_run.cache_hit_rate,
        followup_cache_hit_rate: whole_run.followup_cache_hit_rate,
        ttft_ms: ttft_s.map(|(p50, p99)| Quantiles {
            p50: p50 * 1e3,
            p99: p99 * 1e3,
        }),
        ..Run::default()
    };
    run.problems = differences(&run, real);
    Ok(run)
}

/// Describes each metric on which the simulation deviates too far from the real run.
fn differences(simulated: &Run, real: &Run) -> Vec<String> {
    let mut problems = Vec::new();
    if (simulated.requests, simulated.errors) != (real.requests, real.errors) {
        problems.push("the request or error count differs from the real run".to_owned());
    }

    if let Some(simulated_rate) = simulated.cache_hit_rate
        && let Some(real_rate) = real.cache_hit_rate
        && (simulated_rate - real_rate).abs() > HIT_RATE_DIFFERENCE_MAX
    {
        problems.push(format!(
            "the cache hit rate is {} instead of {}",
            percent(simulated_rate),
            percent(real_rate)
        ));
    }

    if let Some(simulated_ttft) = simulated.ttft_ms
        && let Some(real_ttft) = real.ttft_ms
        && (simulated_ttft.p50 / real_ttft.p50 - 1.0).abs() > TTFT_DIFFERENCE_MAX
    {
        problems.push(format!(
            "the median TTFT is {:.0} ms instead of {:.0} ms; a busy machine may have slowed the real run",
            simulated_ttft.p50, real_ttft.p50
        ));
    }
    problems
}
