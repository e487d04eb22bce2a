//! Flags of the commands for operators. All of them request data from running gateways.
//!
//! Not here: the gateway's own flags.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};

use crate::config::quantity::parse_duration;

/// Flags of `covey status`.
#[derive(Debug, Args)]
pub struct StatusArgs {
    /// Admin address of the gateway.
    #[arg(
        long,
        env = "COVEY_ADMIN",
        default_value = "127.0.0.1:9080",
        value_name = "ADDR:PORT"
    )]
    pub admin: String,
    /// Print one JSON object instead of text.
    #[arg(long)]
    pub json: bool,
    /// Time limit for the response (seconds, or with a unit: ms, s, m, h).
    #[arg(long, default_value = "3s", value_parser = parse_duration, value_name = "TIME")]
    pub timeout: Duration,
}

/// Flags of `covey diff`.
#[derive(Debug, Args)]
pub struct DiffArgs {
    /// Admin address of the first gateway.
    #[arg(value_name = "ADDR:PORT")]
    pub one: String,
    /// Admin address of the second gateway.
    #[arg(value_name = "ADDR:PORT")]
    pub other: String,
    /// Print one JSON object instead of text.
    #[arg(long)]
    pub json: bool,
    /// Pause between two readings of the gateways, so that ops in flight can arrive. There are 2 to 6 readings (seconds, or
    /// with a unit: ms, s, m, h).
    #[arg(long, default_value = "500ms", value_parser = parse_duration, value_name = "TIME")]
    pub settle: Duration,
    /// Time limit for one reading of a gateway (seconds, or with a unit: ms, s, m, h).
    #[arg(long, default_value = "5s", value_parser = parse_duration, value_name = "TIME")]
    pub timeout: Duration,
}

/// Flags of `covey doctor`.
#[derive(Debug, Args)]
pub struct DoctorArgs {
    /// Admin address of the gateway.
    #[arg(
        env = "COVEY_ADMIN",
        default_value = "127.0.0.1:9080",
        value_name = "ADDR:PORT"
    )]
    pub admin: String,
    /// Time limit for the response (seconds, or with a unit: ms, s, m, h).
    #[arg(long, default_value = "3s", value_parser = parse_duration, value_name = "TIME")]
    pub timeout: Duration,
    /// Also write the report to this file, as one JSON object.
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
}

/// Flags of `covey explain`.
#[derive(Debug, Args)]
pub struct ExplainArgs {
    /// The x-request-id of the response.
    #[arg(value_name = "ID", value_parser = NonEmptyStringValueParser::new())]
    pub id: String,
    /// Admin addresses of the gateways that may have handled the request (repeatable or comma-separated).
    #[arg(
        long,
        env = "COVEY_ADMIN",
        value_delimiter = ',',
        default_value = "127.0.0.1:9080",
        value_name = "ADDR:PORT"
    )]
    pub admin: Vec<String>,
    /// Print one JSON object instead of text.
    #[arg(long)]
    pub json: bool,
    /// Time limit for the response of each gateway (seconds, or with a unit: ms, s, m, h).
    #[arg(long, default_value = "3s", value_parser = parse_duration, value_name = "TIME")]
    pub timeout: Duration,
}

/// Flags of `covey workers`.
#[derive(Debug, Args)]
pub struct WorkersArgs {
    /// The command.
    #[command(subcommand)]
    pub command: WorkersCommand,
    /// Admin address of one of the gateways.
    #[arg(
        long,
        global = true,
        env = "COVEY_ADMIN",
        default_value = "127.0.0.1:9080",
        value_name = "ADDR:PORT"
    )]
    pub admin: String,
    /// File with the gateway's admin token (setting `admin.token_file`). Default: none, which is enough at a loopback address.
    #[arg(
        long,
        global = true,
        env = "COVEY_ADMIN_TOKEN_FILE",
        value_name = "FILE"
    )]
    pub token_file: Option<PathBuf>,
    /// Time limit for the response (seconds, or with a unit: ms, s, m, h).
    #[arg(long, global = true, default_value = "3s", value_parser = parse_duration, value_name = "TIME")]
    pub timeout: Duration,
}

/// A command of `covey workers`.
#[derive(Debug, Subcommand)]
pub enum WorkersCommand {
    /// Show the workers of a gateway.
    List {
        /// Print one JSON array instead of text.
        #[arg(long)]
        json: bool,
    },
    /// Use a new worker, or one that was drained, on all gateways.
    Add {
        /// The worker, or the ID of one that was drained.
        #[arg(value_name = "[ID=]URL")]
        worker: String,
    },
    /// Send no new requests to a worker from any gateway. Requests in flight continue, and its coverage stays. It gets requests
    /// again after `add`, or when its engine restarts.
    Drain {
        /// ID of the worker.
        #[arg(value_name = "ID")]
        worker: String,
    },
    /// Remove a worker and its coverage immediately. If a gateway has it in its configuration, remove it there.
    Remove {
        /// ID of the worker.
        #[arg(value_name = "ID")]
        worker: String,
    },
}
