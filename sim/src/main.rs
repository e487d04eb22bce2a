//! The command line of the simulator.
//!
//! Exit codes: 0 success, 1 a failure or a missed expectation, 2 wrong usage or an invalid scenario.

use std::io::Write as _;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use covey_sim::cli::{self, PlayArgs, RunArgs, ScenariosArgs, ShrinkArgs, SwarmArgs};
use covey_sim::engine::http::{self, WorkerArgs};
use covey_sim::live::cpu::{self, CpuArgs};
use covey_sim::live::demo::{self, DemoArgs};
use covey_sim::live::envoy::{self, EnvoyArgs};
use covey_sim::live::events::{self, EventsArgs};
use covey_sim::live::race::{self, RaceArgs};
use covey_sim::live::soak::{self, SoakArgs};

/// Simulates a fleet of gateways and LLM workers: what Covey gains, and what faults do to requests
#[derive(Parser)]
#[command(
    version,
    disable_help_subcommand = true,
    after_help = "Start with: covey-sim run"
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Simulate a fleet with its traffic and faults, and compare routing methods
    Run(Box<RunArgs>),
    /// Play a recording of real gateways on the dashboard
    Play(PlayArgs),
    /// Compare gateways with and without the mesh, with real processes on this machine
    Demo(Box<DemoArgs>),
    /// Serve a simulated engine over HTTP, like a vLLM worker
    Worker(Box<WorkerArgs>),
    /// Measure real processes on this machine: other routers, CPU time, KV events, Envoy, leaks
    #[command(subcommand)]
    Live(Live),
    /// Check the invariants of the mesh under random faults, with many seeds
    Swarm(SwarmArgs),
    /// Find a smaller scenario that violates the same invariant
    Shrink(ShrinkArgs),
    /// Check the mesh in the built-in long scenarios: partitions, restarts, large fleets
    Scenarios(ScenariosArgs),
}

#[derive(Subcommand)]
enum Live {
    /// Compare Covey with other routers under the same load
    Race(Box<RaceArgs>),
    /// Measure the CPU time per request of Covey, nginx and other routers
    Cpu(Box<CpuArgs>),
    /// Compare predictions from KV events with the engines' reports, while caches are full and processes fail
    Events(Box<EventsArgs>),
    /// Send requests through the real Envoy with Covey's pickers, and kill one of them
    Envoy(Box<EnvoyArgs>),
    /// Run for a long time with evictions and restarts, and check that a gateway does not leak
    Soak(Box<SoakArgs>),
}

fn main() -> ExitCode {
    let command = Cli::parse().command;
    let is_cpu = matches!(command, Command::Live(Live::Cpu(_)));
    // These commands have the exit code 1 for a result, so a scenario that cannot run needs another one.
    let reads_scenario = matches!(command, Command::Run(_) | Command::Shrink(_));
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
            Command::Run(args) => cli::run(&args).await,
            Command::Play(args) => cli::play(&args).await,
            Command::Demo(args) => demo::run(&args).await,
            Command::Worker(args) => http::run(&args).await.map(|()| ExitCode::SUCCESS),
            Command::Live(Live::Race(args)) => race::run(&args).await,
            Command::Live(Live::Cpu(args)) => cpu::run(&args).await,
            Command::Live(Live::Events(args)) => events::run(&args).await,
            Command::Live(Live::Envoy(args)) => envoy::run(&args).await,
            Command::Live(Live::Soak(args)) => soak::run(&args).await,
            Command::Swarm(args) => cli::swarm(&args),
            Command::Shrink(args) => cli::shrink(&args),
            Command::Scenarios(args) => cli::scenarios(&args),
        }
    });
    ended.unwrap_or_else(|why| {
        // `eprintln!` would panic if the reader has closed the pipe.
        let _ = writeln!(std::io::stderr(), "covey-sim: {why}");
        ExitCode::from(if reads_scenario { 2 } else { 1 })
    })
}
