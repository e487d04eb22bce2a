//! Flags of the commands for operators. Most of them request data from running gateways.

use std::num::NonZeroU32;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use covey_router::Endpoint;

use crate::command_line::{ADMIN_DEFAULT, ADMIN_VARIABLE};
use crate::config::quantity::{parse_duration, parse_duration_or_zero};

/// The flag `--admin` of all commands that ask gateways.
#[derive(Debug, Args)]
pub struct AdminArgs {
    /// Admin addresses of gateways (repeatable or comma-separated). A command that needs one gateway asks the first.
    #[arg(
        long,
        global = true,
        env = ADMIN_VARIABLE,
        value_delimiter = ',',
        default_value = ADMIN_DEFAULT,
        value_name = "ADDR:PORT"
    )]
    pub admin: Vec<String>,
}

impl AdminArgs {
    /// Returns the first address.
    #[must_use]
    pub fn first(&self) -> &str {
        self.admin.first().map_or(ADMIN_DEFAULT, String::as_str)
    }
}

/// Flags of `covey status`.
#[derive(Debug, Args)]
pub struct StatusArgs {
    /// Admin address of the gateway.
    #[command(flatten)]
    pub gateways: AdminArgs,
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
    /// The two gateways.
    #[command(flatten)]
    pub gateways: AdminArgs,
    /// Short form of --admin.
    #[arg(hide = true, value_name = "ADDR:PORT")]
    pub addresses: Vec<String>,
    /// Print one JSON object instead of text.
    #[arg(long)]
    pub json: bool,
    /// Pause between two readings of the gateways, so that ops in flight can arrive. There are 2 to 6 readings
    /// (seconds, or with a unit: ms, s, m, h).
    #[arg(long, default_value = "500ms", value_parser = parse_duration, value_name = "TIME")]
    pub settle: Duration,
    /// Time limit for one reading of a gateway (seconds, or with a unit: ms, s, m, h).
    #[arg(long, default_value = "5s", value_parser = parse_duration, value_name = "TIME")]
    pub timeout: Duration,
}

/// Flags of `covey doctor`.
#[derive(Debug, Args)]
pub struct DoctorArgs {
    /// Short form of --admin.
    #[arg(hide = true, value_name = "ADDR:PORT")]
    pub address: Option<String>,
    /// Admin address of the gateway.
    #[command(flatten)]
    pub gateways: AdminArgs,
    /// Time limit for the response (seconds, or with a unit: ms, s, m, h).
    #[arg(long, default_value = "3s", value_parser = parse_duration, value_name = "TIME")]
    pub timeout: Duration,
    /// Print one JSON object instead of text.
    #[arg(long)]
    pub json: bool,
    /// Replay the KV events and requests in this file, without a gateway or an engine. It can be compressed with gzip.
    #[arg(long, help_heading = "Replay a capture", value_name = "FILE")]
    pub capture: Option<PathBuf>,
    /// Requests that were recorded separately from the events. Their times place them between the events.
    #[arg(
        long,
        requires = "capture",
        help_heading = "Replay a capture",
        value_name = "FILE"
    )]
    pub requests: Option<PathBuf>,
    /// Chunk size of a model with chunked local attention, which events do not contain. Default: that in the capture.
    #[arg(
        long,
        requires = "capture",
        help_heading = "Replay a capture",
        value_name = "TOKENS"
    )]
    pub chunk_tokens: Option<NonZeroU32>,
    /// The flags of a recording.
    #[command(flatten)]
    pub recording: RecordArgs,
}

/// Flags of `covey doctor --record`.
#[derive(Debug, Args)]
#[command(next_help_heading = "Record a capture")]
pub struct RecordArgs {
    /// Send 24 probe requests to a worker, and write them with its KV events to this new file (compressed if it ends in
    /// .gz). The events contain the token IDs of all prompts that the engine has served.
    #[arg(long, requires = "worker", conflicts_with_all = ["capture", "json"], value_name = "FILE")]
    pub record: Option<PathBuf>,
    /// The worker: its URL, or its ID in --config.
    #[arg(long, requires = "record", value_name = "URL|ID")]
    pub worker: Option<String>,
    /// Configuration file of a gateway, for the endpoints of the events and the key of the workers.
    #[arg(long, requires = "record", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Endpoint of the worker's KV events. Default: that in --config, or the one that the worker reports.
    #[arg(long, requires = "record", value_parser = Endpoint::parse, value_name = "tcp://HOST:PORT")]
    pub events: Option<Endpoint>,
    /// Endpoint at which the worker replays its earlier events.
    #[arg(long, requires = "events", value_parser = Endpoint::parse, value_name = "tcp://HOST:PORT")]
    pub replay: Option<Endpoint>,
    /// Time after each request in which its events must arrive (seconds, or with a unit: ms, s, m, h).
    #[arg(long, default_value = "100ms", value_parser = parse_duration, value_name = "TIME")]
    pub pause: Duration,
}

/// Flags of `covey explain`.
#[derive(Debug, Args)]
pub struct ExplainArgs {
    /// The x-request-id of the response.
    #[arg(value_name = "ID", value_parser = NonEmptyStringValueParser::new())]
    pub id: String,
    /// Admin addresses of the gateways that may have handled the request (repeatable or comma-separated).
    #[command(flatten)]
    pub gateways: AdminArgs,
    /// Print one JSON object instead of text.
    #[arg(long)]
    pub json: bool,
    /// Time limit for the response of each gateway (seconds, or with a unit: ms, s, m, h).
    #[arg(long, default_value = "3s", value_parser = parse_duration, value_name = "TIME")]
    pub timeout: Duration,
}

/// Flags of `covey trace`.
#[derive(Debug, Args)]
pub struct TraceArgs {
    /// The file to create. It gets one JSON line for each request.
    #[arg(default_value = "trace.jsonl", value_name = "FILE")]
    pub file: PathBuf,
    /// Admin addresses of all gateways (repeatable or comma-separated). A host name stands for all its addresses.
    #[command(flatten)]
    pub gateways: AdminArgs,
    /// Length of the recording (seconds, or with a unit: ms, s, m, h). Default: until Ctrl-C.
    #[arg(long = "for", value_parser = parse_duration, value_name = "TIME")]
    pub duration: Option<Duration>,
    /// Record only this base model, with its adapters. Default: all models.
    #[arg(long, value_name = "NAME")]
    pub model: Option<String>,
    /// File with the gateways' admin token (setting `admin.token_file`). Default: none, which is enough at a loopback
    /// address.
    #[arg(long, env = "COVEY_ADMIN_TOKEN_FILE", value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// Time limit for the first response of each gateway (seconds, or with a unit: ms, s, m, h).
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
    #[command(flatten)]
    pub gateways: AdminArgs,
    /// File with the gateway's admin token (setting `admin.token_file`). Default: none, which is enough at a loopback
    /// address.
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
    /// Send no new requests to a worker from any gateway. Requests in flight continue, and its coverage stays. It gets
    /// requests again after `add`, or when its engine restarts.
    Drain {
        /// ID of the worker.
        #[arg(value_name = "ID")]
        worker: String,
        /// Time for which the conversations in its cache can continue there (seconds, or with a unit: ms, s, m, h).
        #[arg(long, default_value = "0s", value_parser = parse_duration_or_zero, value_name = "TIME")]
        grace: Duration,
        /// Return when the grace period has passed and the worker has no requests. It can then be stopped.
        #[arg(long)]
        wait: bool,
    },
    /// Remove a worker and its coverage immediately. If a gateway has it in its configuration, remove it there.
    Remove {
        /// ID of the worker.
        #[arg(value_name = "ID")]
        worker: String,
    },
}
