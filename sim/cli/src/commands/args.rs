//! The command tree of `covey-sim`, which follows the conventions in [`covey_command_line`].

use clap::{Parser, Subcommand};
use covey_worker::http::WorkerArgs;

use super::send::SendArgs;
use super::{CalibrateArgs, PlanArgs, PlayArgs, RunArgs, ScenariosArgs, ShrinkArgs, SwarmArgs};
use crate::demo::DemoArgs;

/// Simulates gateways, LLM workers and the network between them, to show what Covey gains and what delays, packet loss and faults cost
#[derive(Parser)]
#[command(
    name = "covey-sim",
    disable_help_subcommand = true,
    after_help = "Start with: covey-sim run"
)]
pub struct Cli {
    /// The subcommand to run.
    #[command(subcommand)]
    pub command: Command,
}

/// A subcommand of `covey-sim`.
#[derive(Subcommand)]
pub enum Command {
    /// Simulate a fleet with its traffic, network and faults, and compare routing methods
    Run(Box<RunArgs>),
    /// Find the fewest workers, or the highest load, that meet an SLO
    Plan(PlanArgs),
    /// Play a recording of real gateways on the dashboard
    Play(PlayArgs),
    /// Measure an idle engine, and print its `[engine]` table for scenario files
    Calibrate(CalibrateArgs),
    /// Compare real gateways with and without the mesh on this machine, then partition them and restart one
    Demo(Box<DemoArgs>),
    /// Serve a simulated engine over HTTP, like a vLLM worker
    Worker(Box<WorkerArgs>),
    /// Send load to real gateways and measure the results
    #[command(subcommand)]
    Live(Live),
    /// Check the mesh's invariants under random faults, across many seeds
    Swarm(SwarmArgs),
    /// Find a smaller scenario that violates the same invariant
    Shrink(ShrinkArgs),
    /// Check the mesh in the built-in long scenarios: partitions, restarts, large fleets
    Scenarios(ScenariosArgs),
}

/// A subcommand of `covey-sim live`.
#[derive(Subcommand)]
pub enum Live {
    /// Send agent conversations to any running gateways whose workers are `covey-sim worker` processes
    Send(Box<SendArgs>),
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
