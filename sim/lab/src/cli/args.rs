//! The commands of `covey-sim`. They follow the convention of [`covey_gateway::command_line`].

use clap::{Parser, Subcommand};

use super::{CalibrateArgs, PlanArgs, PlayArgs, RunArgs, ScenariosArgs, ShrinkArgs, SwarmArgs};
use crate::live::cpu::CpuArgs;
use crate::live::demo::DemoArgs;
use crate::live::envoy::EnvoyArgs;
use crate::live::events::EventsArgs;
use crate::live::external::SendArgs;
use crate::live::idle::IdleArgs;
use crate::live::race::RaceArgs;
use crate::live::soak::SoakArgs;
use crate::live::streams::StreamsArgs;
use covey_worker::http::WorkerArgs;

/// Simulates a fleet of gateways and LLM workers: what Covey gains, and what faults do to requests
#[derive(Parser)]
#[command(
    name = "covey-sim",
    disable_help_subcommand = true,
    after_help = "Start with: covey-sim run"
)]
pub struct Cli {
    /// The command.
    #[command(subcommand)]
    pub command: Command,
}

/// A command.
#[derive(Subcommand)]
pub enum Command {
    /// Simulate a fleet with its traffic and faults, and compare routing methods
    Run(Box<RunArgs>),
    /// Find the fewest workers, or the highest load, that meet an SLO
    Plan(PlanArgs),
    /// Play a recording of real gateways on the dashboard
    Play(PlayArgs),
    /// Measure an idle engine, and print its `[engine]` table for scenario files
    Calibrate(CalibrateArgs),
    /// Compare Covey with a stick table in calm traffic and in overload, with real gateways on this machine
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

/// A command of `covey-sim live`.
#[derive(Subcommand)]
pub enum Live {
    /// Compare Covey with other routers under the same load
    Race(Box<RaceArgs>),
    /// Measure the CPU time per request of Covey, nginx and other routers
    Cpu(Box<CpuArgs>),
    /// Measure the memory per stream and the CPU time per token of Covey and nginx, with many slow streams
    Streams(Box<StreamsArgs>),
    /// Start a mesh, and measure what it costs its gateways and workers without requests
    Idle(Box<IdleArgs>),
    /// Compare predictions from KV events with the engines' reports, while caches are full and processes fail
    Events(Box<EventsArgs>),
    /// Send requests through the real Envoy with Covey's pickers, and kill one of them
    Envoy(Box<EnvoyArgs>),
    /// Send conversations of agents to running gateways of any kind, in front of `covey-sim worker`
    Send(Box<SendArgs>),
    /// Run for a long time with overloads and restarts, and check that a gateway does not leak
    Soak(Box<SoakArgs>),
}

#[cfg(test)]
mod tests {
    use covey_gateway::command_line::{command, violations};

    use super::*;

    #[test]
    fn all_commands_follow_the_convention() {
        let program = command::<Cli>();
        assert_eq!(violations(&program, &["features"]), [""; 0]);
        program.debug_assert();
    }
}
