//! Measurements with real processes on this machine: Covey or other routers in front of simulated engines.
//!
//! A *run* measures one *fleet* of gateways and engines under one *load*, with at most one injected *fault*. The run's
//! *method* determines which router the fleet uses. Dropping a fleet stops all of its processes.
//!
//! [`demo`] compares several methods, and [`external`] sends load to gateways that are already running. The
//! developer-only commands are in the `benchmarks` module, behind the Cargo feature of the same name.

#[cfg(feature = "benchmarks")]
pub mod benchmarks;
pub mod client;
pub mod demo;
pub mod external;
mod fault;
mod fleet;
mod haproxy;
mod load;
mod method;
mod optimum;
mod progress;
mod recovery;
mod report;
mod run;
mod setup;
mod simulated;
mod tracer;
mod vllm_admission;

use std::ffi::OsStr;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::Args;
use clap::builder::RangedU64ValueParser;
use covey_worker::http::shutdown_signal;
use tokio::time::Instant;

use crate::launch::Wait;

/// The model that the simulated engines serve.
const MODEL: &str = "demo";
/// How often a run checks whether it is time to inject the fault.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Arguments common to all commands that start a fleet.
#[derive(Args, Clone, Debug)]
struct Options {
    /// Number of gateways
    #[arg(long, default_value_t = 8, value_parser = up_to(64))]
    gateways: usize,
    /// Number of engines
    #[arg(long, default_value_t = 6, value_parser = up_to(64))]
    workers: usize,
    /// KV cache size per engine, in tokens
    #[arg(long, default_value_t = 120_000)]
    cache_tokens: u64,
    /// Prefill rate per engine, in tokens per second
    #[arg(long, default_value_t = 16_000)]
    prefill_tokens_per_s: u32,
    /// Duration of a decode step, which generates one token per running request, in milliseconds
    #[arg(long, default_value_t = 10)]
    decode_step_ms: u64,
    /// Random seed for prompts, responses, pauses and each request's gateway
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Print the results as JSON; the text report then goes to standard error
    #[arg(long)]
    json: bool,
    /// Path to the gateway binary [default: `covey` next to this program]
    #[arg(long, value_name = "FILE", env = "COVEY_BINARY")]
    covey: Option<PathBuf>,
    /// Directory that contains vllm-router and sglang-router
    #[arg(long, value_name = "DIR")]
    routers: Option<PathBuf>,
}

/// Returns a parser for numbers from 1 to `max`.
fn up_to(max: u64) -> RangedU64ValueParser<usize> {
    RangedU64ValueParser::new().range(1..=max)
}

/// Runs `future` until it completes or a shutdown signal arrives. Dropping the future stops the processes it started.
async fn interruptible<T>(future: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::select! {
        result = future => result,
        () = shutdown_signal() => bail!("interrupted"),
    }
}

/// Builds a command that runs in a new process group, so that Ctrl-C reaches only `covey-sim` and not the child.
fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (key, _) in std::env::vars_os() {
        // `COVEY_*` variables are meant for the user's real gateways, and must not reconfigure the measured ones.
        if key.to_string_lossy().starts_with("COVEY_") {
            command.env_remove(key);
        }
    }
    command.process_group(0);
    command
}

/// Polls until `condition` returns true, and returns how long that took. `description` appears in the timeout error.
async fn until(description: &str, condition: impl AsyncFnMut() -> bool) -> Result<Duration> {
    let started = Instant::now();
    Wait::PRECISE
        .until(description, condition, |is_met| *is_met)
        .await?;
    Ok(started.elapsed())
}
