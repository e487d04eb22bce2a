//! The subcommands of `covey`. Doc comments here become the `--help` text and the command reference.

mod tools;

use clap::{Parser, Subcommand};

pub use self::tools::{
    AccessArgs, AdminArgs, DiffArgs, DoctorArgs, DrainArgs, ExplainArgs, RecordArgs, StatusArgs,
    TraceArgs, WorkersArgs, WorkersCommand,
};
use super::gateway::GatewayArgs;
use super::init::InitArgs;
use super::picker::PickerArgs;
use super::rotate_secret::RotateSecretArgs;

/// Covey: a KV-cache-aware gateway mesh for LLM inference.
#[derive(Debug, Parser)]
#[command(name = "covey", max_term_width = 110)]
pub struct Cli {
    /// The subcommand to run.
    #[command(subcommand)]
    pub command: Command,
}

/// A `covey` subcommand.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Set up mesh mode: create covey.toml and the secret file for a new mesh. Never overwrites existing files.
    Init(InitArgs),
    /// Run an OpenAI-compatible gateway that routes requests by cached prompt prefix and worker load. A secret file
    /// turns on mesh mode.
    Gateway(Box<GatewayArgs>),
    /// Run an endpoint picker (EPP) for Envoy, using the same mesh and settings as a gateway.
    Picker(Box<PickerArgs>),
    /// Show whether requests are succeeding and the gateways are in sync, along with incidents, latency and cache hit
    /// rates.
    Status(StatusArgs),
    /// Compare two gateways' coverage and explain any differences. Pass both addresses to --admin.
    Diff(DiffArgs),
    /// Diagnose configuration, worker and cache prediction problems, and suggest fixes. Can also record a worker's KV
    /// events and replay them offline.
    Doctor(DoctorArgs),
    /// Show what a request's client got, and why it was routed to its worker. You can ask any gateway in the mesh.
    Explain(ExplainArgs),
    /// Record live traffic for the simulator as timings, lengths and keyed hashes, without any prompt text. Pass every
    /// gateway to --admin; a host name expands to all of its addresses.
    Trace(TraceArgs),
    /// List workers, or add, drain, disable or remove a worker across the mesh without a restart.
    Workers(WorkersArgs),
    /// Replace the secret in a mesh's secret file, in three steps. The gateways need no restart and keep their coverage.
    RotateSecret(RotateSecretArgs),
}

#[cfg(test)]
mod tests {
    use super::*;
    use covey_command_line::{command, violations};

    #[test]
    fn all_commands_follow_the_convention() {
        let covey = command::<Cli>();
        assert_eq!(violations(&covey, &[]), [""; 0]);
        let ask_no_gateway = ["init", "gateway", "picker", "rotate-secret"];
        for tool in covey.get_subcommands() {
            let has_admin = tool.get_arguments().any(|it| it.get_id() == "admin");
            assert_ne!(
                has_admin,
                ask_no_gateway.contains(&tool.get_name()),
                "{tool}"
            );
        }
        covey.debug_assert();
    }

    #[test]
    fn the_admin_flag_can_precede_or_follow_a_command_of_workers() {
        for flags in [["--admin=a:1,b:2", "list"], ["list", "--admin=a:1,b:2"]] {
            let cli = Cli::parse_from([["covey", "workers"], flags].concat());
            let Command::Workers(args) = cli.command else {
                panic!("another command");
            };
            assert_eq!(args.access.gateways.admin, ["a:1", "b:2"]);
        }
    }
}
