//! The command line of the simulator.
//!
//! Exit codes: 0 success, 1 a failure or a result out of range, 2 wrong usage. Not here: the subcommands (`covey_sim`).

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use covey_sim::cli::serve::{self, ServeArgs};
use covey_sim::cli::{self, RunArgs, ScenariosArgs, ShrinkArgs, SwarmArgs};
use covey_sim::engine::http::{self, WorkerArgs};
use covey_sim::live::cpu::{self, CpuArgs};
use covey_sim::live::demo::{self, DemoArgs};
use covey_sim::live::envoy::{self, EnvoyArgs};
use covey_sim::live::events::{self, EventsArgs};
use covey_sim::live::race::{self, RaceArgs};
use covey_sim::live::soak::{self, SoakArgs};

/// Tries Covey out: an engine model, workloads, and a demo with real processes
#[derive(Parser)]
#[command(version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Measure the CPU time per request of Covey, nginx and other routers
    Cpu(Box<CpuArgs>),
    /// Compare gateways with and without the mesh, with real processes on this machine
    Demo(Box<DemoArgs>),
    /// Send requests through the real Envoy with Covey's pickers, and kill one of them
    Envoy(Box<EnvoyArgs>),
    /// Compare predictions from KV events with the engines' reports, while caches are full and processes fail
    Events(Box<EventsArgs>),
    /// Run long scenarios in virtual time: partitions, restarts, deployments and large fleets under load
    Scenarios(ScenariosArgs),
    /// Compare Covey with other routers under the same load, with real processes on this machine
    Race(Box<RaceArgs>),
    /// Run one plan of the deterministic simulator and print its result
    Run(RunArgs),
    /// Show a simulated run, or a recording of real gateways, on the dashboard's page
    Serve(ServeArgs),
    /// Find a smaller plan that violates the same invariant
    Shrink(ShrinkArgs),
    /// Run real processes for a long time with evictions and restarts, and check that a gateway does not leak
    Soak(Box<SoakArgs>),
    /// Run many seeds of the deterministic simulator
    Swarm(SwarmArgs),
    /// Serve the engine model over HTTP, like a vLLM worker
    Worker(WorkerArgs),
}

fn main() -> ExitCode {
    let command = Cli::parse().command;
    let is_cpu = matches!(command, Command::Cpu(_));
    let mut builder = if is_cpu {
        cpu::runtime()
    } else {
        tokio::runtime::Builder::new_multi_thread()
    };
    let runtime = builder
        .enable_all()
        .build()
        .expect("threads can be started");
    let ended = runtime.block_on(async {
        match command {
            Command::Cpu(args) => cpu::run(&args).await,
            Command::Demo(args) => demo::run(&args).await,
            Command::Envoy(args) => envoy::run(&args).await,
            Command::Events(args) => events::run(&args).await,
            Command::Scenarios(args) => cli::scenarios(&args),
            Command::Race(args) => race::run(&args).await,
            Command::Run(args) => cli::run(&args),
            Command::Serve(args) => serve::run(&args).await,
            Command::Shrink(args) => cli::shrink(&args),
            Command::Soak(args) => soak::run(&args).await,
            Command::Swarm(args) => cli::swarm(&args),
            Command::Worker(args) => http::run(&args).await.map(|()| ExitCode::SUCCESS),
        }
    });
    ended.unwrap_or_else(|why| {
        eprintln!("covey-sim: {why}");
        ExitCode::FAILURE
    })
}
