//! The `covey-sim live` commands that only Covey's developers need.
//!
//! This module is behind the `benchmarks` Cargo feature, which `make benchmark-build` enables.

mod admission;
mod arrivals;
mod costs;
mod cpu;
mod envoy;
mod events;
mod hyper_proxy;
mod idle;
mod routers;
mod scaling;
mod soak;
mod states;
mod streaming_chat;
mod streams;

use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::Subcommand;
use tokio::runtime::Builder;

/// A developer benchmark.
#[derive(Subcommand)]
pub enum Command {
    /// Compare Covey with other routers under the same load
    Benchmark(Box<routers::BenchmarkArgs>),
    /// Play the admission control scenarios with real processes, and check Covey's targets
    Admission(Box<admission::AdmissionArgs>),
    /// Measure CPU time per request for Covey, nginx and other routers
    Cpu(Box<cpu::CpuArgs>),
    /// Run the minimal proxy that `cpu` measures
    #[command(hide = true)]
    HyperProxy(hyper_proxy::HyperProxyArgs),
    /// Measure memory per stream and CPU time per token for Covey and nginx, with many slow streams
    Streams(Box<streams::StreamsArgs>),
    /// Measure the overhead of an idle mesh on its gateways and workers
    Idle(Box<idle::IdleArgs>),
    /// Compare predictions from KV events with the engines' reports, while caches are full and processes fail
    Events(Box<events::EventsArgs>),
    /// Send requests through a real Envoy that uses Covey pickers, and kill one picker
    Envoy(Box<envoy::EnvoyArgs>),
    /// Check a gateway for leaks in a long run with overloads and restarts
    Soak(Box<soak::SoakArgs>),
}

impl Command {
    /// Runs the benchmark to completion on a new Tokio runtime.
    pub(crate) fn run(&self) -> Result<ExitCode> {
        // The CPU benchmark needs a runtime that stays off the core reserved for the gateway.
        let mut builder = if matches!(self, Self::Cpu(_)) {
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
                Self::Events(args) => events::run(args).await,
                Self::Envoy(args) => envoy::run(args).await,
                Self::Soak(args) => soak::run(args).await,
            }
        })
    }
}
