//! Commands and flags of `covey`.

mod tools;

use clap::{Parser, Subcommand};

pub use self::tools::{
    DiffArgs, DoctorArgs, ExplainArgs, RecordArgs, StatusArgs, TraceArgs, WorkersArgs,
    WorkersCommand,
};
use super::gateway::GatewayArgs;
use super::indexer::IndexerArgs;
use super::picker::PickerArgs;

/// Covey: a coverage mesh for LLM gateways.
#[derive(Debug, Parser)]
#[command(name = "covey", version, max_term_width = 110)]
pub struct Cli {
    /// The command.
    #[command(subcommand)]
    pub command: Command,
}

/// A command.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run an OpenAI-compatible gateway. It sends each request to the worker that has most of its prompt cached.
    Gateway(Box<GatewayArgs>),
    /// Run an endpoint picker for Envoy. It has the same mesh and settings as a gateway.
    Picker(Box<PickerArgs>),
    /// Run a prefix index for SGLang's router, next to it. It has the settings of a gateway, and a separate mesh.
    Indexer(Box<IndexerArgs>),
    /// Show the state of the mesh. Exit code 0: converged, 1: converging or degraded, 2: diverged or partitioned, 3:
    /// unknown.
    Status(StatusArgs),
    /// Compare the coverage of two gateways. Exit code 0: equal, 1: the differences have a known cause, 2: coverage is lost,
    /// 3: a gateway did not respond.
    Diff(DiffArgs),
    /// Compare predicted with reported cached tokens of each worker, and name the cause of differences. It can also
    /// record a capture of one worker, and replay it. Exit code 0: no problem, 1: there are problems, 3: the gateway, the worker
    /// or a file cannot be read.
    Doctor(DoctorArgs),
    /// Show why a request was sent to its worker. Exit code 0: shown, 3: no gateway has the request.
    Explain(ExplainArgs),
    /// Record the requests of gateways for the simulator: times, lengths and keyed hashes, and no text. Exit code 0: recorded, 1:
    /// requests were dropped or a gateway was lost, 3: a gateway or the file cannot be used.
    Trace(TraceArgs),
    /// List the workers, or add, drain and remove one on all gateways while they run. Exit code 0: done, 3: nothing has changed.
    Workers(WorkersArgs),
}
