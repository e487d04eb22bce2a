//! Benchmarks with real processes on this machine: gateways of Covey, other routers or nginx in front of engine models.
//!
//! `run` measures one fleet (`fleet`) under one load (`load`), with at most one fault (`fault`). `report` prints the
//! same table for all scenarios: [`demo`], [`race`], [`cpu`], [`events`] and [`envoy`]. The engine models are tasks of
//! this process. [`soak`] uses the same fleet and load for a long run, with engine models as processes. [`external`]
//! sends such a load to gateways that run already. [`idle`] and [`streams`] measure costs with workers that have no
//! engine model.
//!
//! Upholds: dropping a fleet ends all its processes.

mod arm;
pub mod client;
mod costs;
pub mod cpu;
pub mod demo;
pub mod envoy;
pub mod events;
pub mod external;
mod fault;
mod fleet;
mod haproxy;
pub mod idle;
mod load;
mod optimum;
mod progress;
pub mod race;
mod recovery;
mod report;
mod run;
mod scaling;
mod setup;
mod simulated;
pub mod soak;
mod states;
mod streaming_chat;
pub mod streams;
mod switch;
mod tracer;

use std::ffi::OsStr;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use clap::Args;
use clap::builder::RangedU64ValueParser;
use tokio::time::Instant;

use crate::launch::Wait;

use covey_worker::http::shutdown_signal;

/// Model name of the engines.
const MODEL: &str = "demo";
/// Pause between two checks of a condition.
const POLL: Duration = Duration::from_millis(20);

/// Arguments of all scenarios.
#[derive(Args, Clone, Debug)]
struct Options {
    /// Number of gateways
    #[arg(long, default_value_t = 8, value_parser = up_to(64))]
    gateways: usize,
    /// Number of engines
    #[arg(long, default_value_t = 6, value_parser = up_to(64))]
    workers: usize,
    /// KV cache of each engine, in tokens
    #[arg(long, default_value_t = 120_000)]
    cache_tokens: u64,
    /// Prompt tokens that an engine computes per second
    #[arg(long, default_value_t = 16_000)]
    prefill_tokens_per_s: u32,
    /// Milliseconds in which an engine generates one token for each running request
    #[arg(long, default_value_t = 10)]
    decode_step_ms: u64,
    /// Determines prompts, responses, pauses and the gateway of each request
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Print the results as JSON; their text then goes to standard error
    #[arg(long)]
    json: bool,
    /// Binary of the gateway [default: `covey` next to this program]
    #[arg(long, value_name = "FILE", env = "COVEY_BINARY")]
    covey: Option<PathBuf>,
    /// Directory with the programs vllm-router and sglang-router
    #[arg(long, value_name = "DIR")]
    routers: Option<PathBuf>,
}

/// Returns a parser for numbers from 1 to `max`.
fn up_to(max: u64) -> RangedU64ValueParser<usize> {
    RangedU64ValueParser::new().range(1..=max)
}

/// Runs a scenario. If the process receives a signal to stop, the scenario is dropped, which ends its processes.
async fn interruptible<T>(scenario: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    tokio::select! {
        result = scenario => result,
        () = shutdown_signal() => Err("interrupted".to_owned()),
    }
}

/// Returns the command for a program. It has its own process group, so that only this program receives Ctrl-C.
fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (key, _) in std::env::vars_os() {
        // These are settings of the user's own gateways.
        if key.to_string_lossy().starts_with("COVEY_") {
            command.env_remove(key);
        }
    }
    command.process_group(0);
    command
}

/// Returns the time until a condition holds.
async fn until(condition: &str, holds: impl AsyncFnMut() -> bool) -> Result<Duration, String> {
    let started = Instant::now();
    Wait::PRECISE.until(condition, holds, |it| *it).await?;
    Ok(started.elapsed())
}
