//! Commands and flags of `covey`.

mod tools;

use std::path::PathBuf;

use clap::{Parser, Subcommand};

pub use self::tools::{
    AdminArgs, DiffArgs, DoctorArgs, ExplainArgs, RecordArgs, StatusArgs, TraceArgs, WorkersArgs,
    WorkersCommand,
};
use super::gateway::GatewayArgs;
use super::init::InitArgs;
use super::picker::PickerArgs;

/// Covey: a coverage mesh for LLM gateways.
#[derive(Debug, Parser)]
#[command(name = "covey", max_term_width = 110)]
pub struct Cli {
    /// The command.
    #[command(subcommand)]
    pub command: Command,
}

/// A command.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create the secret, the hash key and the configuration of a new mesh. It never overwrites a file.
    Init(InitArgs),
    /// Run an OpenAI-compatible gateway. It sends each request to the worker that has most of its prompt cached.
    Gateway(Box<GatewayArgs>),
    /// Run an endpoint picker for Envoy. It has the same mesh and settings as a gateway.
    Picker(Box<PickerArgs>),
    /// Show whether requests are served and the mesh has converged, all incidents, and what the mesh gains.
    Status(StatusArgs),
    /// Compare the coverage of two gateways, and explain the differences. Name both with --admin.
    Diff(DiffArgs),
    /// Compare predicted with reported cached tokens of each worker, and name the cause of differences. It can also
    /// record a capture of one worker, and replay it.
    Doctor(DoctorArgs),
    /// Show why a request was sent to its worker. Name all gateways that may have handled it with --admin.
    Explain(ExplainArgs),
    /// Record the requests of gateways for the simulator: times, lengths and keyed hashes, and no text. Name all
    /// gateways with --admin; a host name stands for all its addresses.
    Trace(TraceArgs),
    /// List the workers, or add, drain and remove one on all gateways while they run.
    Workers(WorkersArgs),
    /// Print the hash key that gateways derive from a mesh secret. With it in `mesh.hash_key_file`, the secret can be
    /// rotated without a loss of coverage.
    HashKey {
        /// File with the secret with which the gateways were started.
        #[arg(value_name = "FILE")]
        secret_file: PathBuf,
    },
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command_line::{command, violations};

    #[test]
    fn all_commands_follow_the_convention() {
        let covey = command::<Cli>();
        assert_eq!(violations(&covey, &[]), [""; 0]);
        let ask_no_gateway = ["init", "gateway", "picker", "hash-key"];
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
            assert_eq!(args.gateways.admin, ["a:1", "b:2"]);
        }
    }
}
