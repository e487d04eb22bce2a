//! Runs Covey or other routers as real processes on this machine, in front of simulated engines. The demo, the
//! developer benchmarks and the end-to-end tests all use this crate.
//!
//! A *run* measures one *fleet* of gateways and engines under one *load*, with at most one injected *fault*. The run's
//! *method* determines which router the fleet uses. Dropping a fleet stops all of its processes.
//!
//! [`setup`] describes a run, and [`run`] executes it. Tests that arrange their own processes use [`launch`].

pub mod client;
pub mod fault;
pub mod fleet;
mod haproxy;
pub mod launch;
pub mod load;
pub mod method;
pub mod optimum;
pub mod progress;
pub mod recovery;
pub mod report;
pub mod run;
pub mod setup;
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
pub const MODEL: &str = "demo";
/// How often a run checks whether it is time to inject the fault.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Arguments common to all commands that start a fleet.
#[derive(Args, Clone, Debug)]
pub struct Options {
    /// Number of gateways
    #[arg(long, default_value_t = 8, value_parser = up_to(64))]
    pub gateways: usize,
    /// Number of engines
    #[arg(long, default_value_t = 6, value_parser = up_to(64))]
    pub workers: usize,
    /// KV cache size per engine, in tokens
    #[arg(long, default_value_t = 120_000)]
    pub cache_tokens: u64,
    /// Prefill rate per engine, in tokens per second
    #[arg(long, default_value_t = 16_000)]
    pub prefill_tokens_per_s: u32,
    /// Duration of a decode step, which generates one token per running request, in milliseconds
    #[arg(long, default_value_t = 10)]
    pub decode_step_ms: u64,
    /// Random seed for prompts, responses, pauses and each request's gateway
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Print the results as JSON; the text report then goes to standard error
    #[arg(long)]
    pub json: bool,
    /// Path to the gateway binary [default: `covey` next to this program]
    #[arg(long, value_name = "FILE", env = "COVEY_BINARY")]
    pub covey: Option<PathBuf>,
    /// Directory that contains vllm-router and sglang-router
    #[arg(long, value_name = "DIR")]
    pub routers: Option<PathBuf>,
}

/// Returns a parser for numbers from 1 to `max`.
pub fn up_to(max: u64) -> RangedU64ValueParser<usize> {
    RangedU64ValueParser::new().range(1..=max)
}

/// Runs `future` until it completes or a shutdown signal arrives. Dropping the future stops the processes it started.
pub async fn interruptible<T>(future: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::select! {
        result = future => result,
        () = shutdown_signal() => bail!("interrupted"),
    }
}

/// Builds a command that runs in a new process group, so that Ctrl-C reaches only `covey-sim` and not the child.
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (key, _) in std::env::vars_os() {
        // `COVEY_*` variables are meant for the user's real gateways, and must not reconfigure the measured ones.
        if key.to_string_lossy().starts_with("COVEY_") {
            command.env_remove(key);
        }
    }
    command.env_remove("RUST_LOG");
    command.process_group(0);
    command
}

/// Like [`command`], but pins the program to the first core. Needs Linux.
pub fn pinned_command(program: impl AsRef<OsStr>) -> Command {
    let mut pinned = command("taskset");
    pinned.args(["-c", "0"]).arg(program);
    pinned
}

/// Polls until `condition` returns true, and returns how long that took. `description` appears in the timeout error.
pub async fn until(description: &str, condition: impl AsyncFnMut() -> bool) -> Result<Duration> {
    let started = Instant::now();
    Wait::PRECISE
        .until(description, condition, |is_met| *is_met)
        .await?;
    Ok(started.elapsed())
}
