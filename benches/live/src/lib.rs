//! `covey-live`: the benchmarks that run real gateway processes. Only Covey's developers need them, so they are not
//! shipped. `make benchmark-build` builds the program.

mod admission;
mod arrivals;
mod costs;
mod cpu;
mod envoy;
mod events;
mod hyper_proxy;
mod idle;
mod lookup;
mod network;
mod routers;
mod scaling;
mod soak;
mod states;
mod streaming_chat;
mod streams;

use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::{Parser, Subcommand};
use covey_command_line::COULD_NOT_RUN;
use tokio::runtime::Builder;

/// Runs `covey-live` with the process's arguments, and returns an exit code as defined in [`covey_command_line`].
#[must_use]
pub fn main() -> ExitCode {
    let cli: Cli = covey_command_line::parse();
    cli.command.run().unwrap_or_else(|error| {
        eprintln!("covey-live: {error:#}");
        ExitCode::from(COULD_NOT_RUN)
    })
}

/// Benchmarks Covey and other routers with real processes on this machine
#[derive(Parser)]
#[command(name = "covey-live", disable_help_subcommand = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

/// A benchmark.
#[derive(Subcommand)]
enum Command {
    /// Compare Covey with other routers under the same load
    Benchmark(Box<routers::BenchmarkArgs>),
    /// Play the admission control scenarios with real processes, and check Covey's targets
    Admission(Box<admission::AdmissionArgs>),
    /// Measure CPU time per request for Covey, nginx and other routers
    Cpu(Box<cpu::CpuArgs>),
    /// Run the minimal proxy that `cpu` and `streams` measure
    #[command(hide = true)]
    HyperProxy(hyper_proxy::HyperProxyArgs),
    /// Measure the CPU time and memory of whole streamed requests for Covey, nginx and a minimal proxy
    Streams(Box<streams::StreamsArgs>),
    /// Measure the overhead of an idle mesh on its gateways and workers
    Idle(Box<idle::IdleArgs>),
    /// Measure the library's lookup of 20,000 token IDs, directly and by way of JSON
    Lookup,
    /// Compare the simulator's mesh traffic and delays with real gateways behind a UDP relay
    Network(network::NetworkArgs),
    /// Compare predictions from KV events with the engines' reports, while caches are full and processes fail
    Events(Box<events::EventsArgs>),
    /// Send requests through a real Envoy that uses Covey pickers, and kill one picker
    Envoy(Box<envoy::EnvoyArgs>),
    /// Check a gateway for leaks in a long run with overloads and restarts
    Soak(Box<soak::SoakArgs>),
}

impl Command {
    /// Runs the benchmark to completion on a new Tokio runtime.
    fn run(&self) -> Result<ExitCode> {
        // The CPU benchmarks need a runtime that stays off the core reserved for the gateway.
        let mut builder = if matches!(self, Self::Cpu(_) | Self::Streams(_)) {
            cpu::runtime()
        } else if matches!(self, Self::HyperProxy(_)) {
            Builder::new_current_thread()
        } else {
            Builder::new_multi_thread()
        };
        let runtime = builder
            .enable_all()
            .build()
            .context("cannot start the async runtime")?;

        runtime.block_on(async {
            match self {
                Self::Benchmark(args) => routers::run(args).await,
                Self::Admission(args) => admission::run(args).await,
                Self::Cpu(args) => cpu::run(args).await,
                Self::HyperProxy(args) => hyper_proxy::run(args).await,
                Self::Streams(args) => streams::run(args).await,
                Self::Idle(args) => idle::run(args).await,
                Self::Lookup => lookup::run().await,
                Self::Network(args) => network::run(args).await,
                Self::Events(args) => events::run(args).await,
                Self::Envoy(args) => envoy::run(args).await,
                Self::Soak(args) => soak::run(args).await,
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use covey_command_line::{command, violations};

    use super::*;

    #[test]
    fn all_commands_follow_the_convention() {
        let program = command::<Cli>();
        assert_eq!(violations(&program, &["features"]), [""; 0]);
        program.debug_assert();
    }
}
