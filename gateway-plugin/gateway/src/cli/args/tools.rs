//! Flags of the operator commands. Doc comments on fields become the `--help` text and the command reference.

use std::num::NonZeroU32;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use covey_command_line::{ADMIN_DEFAULT, ADMIN_VARIABLE};
use covey_router::Endpoint;

use crate::config::quantity::{parse_duration, parse_duration_or_zero};

/// The `--admin` flag, shared by all commands that query gateways.
#[derive(Debug, Args)]
pub struct AdminArgs {
    /// Gateway admin addresses (repeatable or comma-separated). Commands that need only one gateway use the first.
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

/// Flags shared by the commands whose subcommands can change the mesh's state.
#[derive(Debug, Args)]
pub struct AccessArgs {
    /// Any gateway in the mesh.
    #[command(flatten)]
    pub gateways: AdminArgs,
    /// File containing the admin token (see `admin.token_file`). By default, admin ports on a loopback address need no
    /// token.
    #[arg(
        long,
        global = true,
        env = "COVEY_ADMIN_TOKEN_FILE",
        value_name = "FILE"
    )]
    pub token_file: Option<PathBuf>,
    /// How long to wait for a response (seconds, or with a unit: ms, s, m, h).
    #[arg(long, global = true, default_value = "3s", value_parser = parse_duration, value_name = "TIME")]
    pub timeout: Duration,
}

/// Flags of `covey status`.
#[derive(Debug, Args)]
pub struct StatusArgs {
    /// The gateway to query.
    #[command(flatten)]
    pub gateways: AdminArgs,
    /// Print a JSON object instead of text.
    #[arg(long)]
    pub json: bool,
    /// How long to wait for a response (seconds, or with a unit: ms, s, m, h).
    #[arg(long, default_value = "3s", value_parser = parse_duration, value_name = "TIME")]
    pub timeout: Duration,
}

/// Flags of `covey diff`.
#[derive(Debug, Args)]
pub struct DiffArgs {
    /// The two gateways to compare.
    #[command(flatten)]
    pub gateways: AdminArgs,
    /// Positional shorthand for --admin.
    #[arg(hide = true, value_name = "ADDR:PORT")]
    pub addresses: Vec<String>,
    /// Print a JSON object instead of text.
    #[arg(long)]
    pub json: bool,
    /// Delay between reads, which lets in-flight updates arrive (seconds, or with a unit: ms, s, m, h). Each gateway is
    /// read 2 to 6 times.
    #[arg(long, default_value = "500ms", value_parser = parse_duration, value_name = "TIME")]
    pub settle: Duration,
    /// How long to wait for a gateway's complete state (seconds, or with a unit: ms, s, m, h).
    #[arg(long, default_value = "5s", value_parser = parse_duration, value_name = "TIME")]
    pub timeout: Duration,
}

/// Flags of `covey doctor`.
#[derive(Debug, Args)]
pub struct DoctorArgs {
    /// Positional shorthand for --admin.
    #[arg(hide = true, value_name = "ADDR:PORT")]
    pub address: Option<String>,
    /// The gateway to query.
    #[command(flatten)]
    pub gateways: AdminArgs,
    /// How long to wait for a response (seconds, or with a unit: ms, s, m, h).
    #[arg(long, default_value = "3s", value_parser = parse_duration, value_name = "TIME")]
    pub timeout: Duration,
    /// Print a JSON object instead of text.
    #[arg(long)]
    pub json: bool,
    /// Replay the KV events and requests in this file, which may be gzip-compressed. Needs no gateway or engine.
    #[arg(long, help_heading = "Replay a capture", value_name = "FILE")]
    pub capture: Option<PathBuf>,
    /// File of separately recorded requests, which are merged with the events by timestamp.
    #[arg(
        long,
        requires = "capture",
        help_heading = "Replay a capture",
        value_name = "FILE"
    )]
    pub requests: Option<PathBuf>,
    /// Chunk size for models with chunked local attention, which KV events do not report. Default: the size stored in
    /// the capture.
    #[arg(
        long,
        requires = "capture",
        help_heading = "Replay a capture",
        value_name = "TOKENS"
    )]
    pub chunk_tokens: Option<NonZeroU32>,
    /// Flags for recording a capture.
    #[command(flatten)]
    pub recording: RecordArgs,
}

/// Flags of `covey doctor --record`.
#[derive(Debug, Args)]
#[command(next_help_heading = "Record a capture")]
pub struct RecordArgs {
    /// Send 24 probe requests to a worker and save them with its KV events to this new file (compressed if the name
    /// ends in .gz). The events contain the token IDs of all prompts that the engine has served.
    #[arg(long, requires = "worker", conflicts_with_all = ["capture", "json"], value_name = "FILE")]
    pub record: Option<PathBuf>,
    /// URL of the worker to record, or its ID in the --config file.
    #[arg(long, requires = "record", value_name = "URL|ID")]
    pub worker: Option<String>,
    /// Gateway configuration file from which to read the worker's KV event endpoints and API key. Default:
    /// ./covey.toml, if --worker is an ID.
    #[arg(long, requires = "record", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// The worker's KV event endpoint. Default: taken from --config, or else reported by the worker.
    #[arg(long, requires = "record", value_parser = Endpoint::parse, value_name = "tcp://HOST:PORT")]
    pub events: Option<Endpoint>,
    /// The worker's endpoint for replaying earlier KV events.
    #[arg(long, requires = "events", value_parser = Endpoint::parse, value_name = "tcp://HOST:PORT")]
    pub replay: Option<Endpoint>,
    /// How long to wait for KV events after each request (seconds, or with a unit: ms, s, m, h).
    #[arg(long, default_value = "100ms", value_parser = parse_duration, value_name = "TIME")]
    pub pause: Duration,
}

/// Flags of `covey explain`.
#[derive(Debug, Args)]
pub struct ExplainArgs {
    /// Request ID, from the x-request-id response header.
    #[arg(value_name = "ID", value_parser = NonEmptyStringValueParser::new())]
    pub id: String,
    /// The gateways to try, in order. Each one searches its entire mesh.
    #[command(flatten)]
    pub gateways: AdminArgs,
    /// Print a JSON object instead of text.
    #[arg(long)]
    pub json: bool,
    /// How long to wait for each gateway's response (seconds, or with a unit: ms, s, m, h).
    #[arg(long, default_value = "3s", value_parser = parse_duration, value_name = "TIME")]
    pub timeout: Duration,
}

/// Flags of `covey trace`.
#[derive(Debug, Args)]
pub struct TraceArgs {
    /// Trace file to create, with one JSON line per request.
    #[arg(default_value = "trace.jsonl", value_name = "FILE")]
    pub file: PathBuf,
    /// The gateways to record. A host name expands to all of its addresses.
    #[command(flatten)]
    pub gateways: AdminArgs,
    /// How long to record (seconds, or with a unit: ms, s, m, h). Default: until Ctrl-C.
    #[arg(long = "for", value_parser = parse_duration, value_name = "TIME")]
    pub duration: Option<Duration>,
    /// Record only this base model and its adapters. Default: all models.
    #[arg(long, value_name = "NAME")]
    pub model: Option<String>,
    /// File containing the admin token (see `admin.token_file`). By default, admin ports on a loopback address need no
    /// token.
    #[arg(long, env = "COVEY_ADMIN_TOKEN_FILE", value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// How long to wait for each gateway to start recording (seconds, or with a unit: ms, s, m, h).
    #[arg(long, default_value = "3s", value_parser = parse_duration, value_name = "TIME")]
    pub timeout: Duration,
}

/// Flags of `covey workers`.
#[derive(Debug, Args)]
pub struct WorkersArgs {
    /// The subcommand to run.
    #[command(subcommand)]
    pub command: WorkersCommand,
    /// How to reach the admin API.
    #[command(flatten)]
    pub access: AccessArgs,
}

/// A `covey workers` subcommand.
#[derive(Debug, Subcommand)]
pub enum WorkersCommand {
    /// List the workers with their state, load and models.
    List {
        /// Print a JSON array instead of text.
        #[arg(long)]
        json: bool,
    },
    /// Add a worker to all gateways, or return a drained worker to service.
    Add {
        /// URL of the new worker, or the ID of a drained worker.
        #[arg(value_name = "[ID=]URL")]
        worker: String,
        /// The new worker's zone, which is required if the gateway has one. Gateways in other zones use the worker only
        /// if their configuration lists this zone.
        #[arg(long, value_name = "NAME")]
        zone: Option<String>,
    },
    /// Stop routing new requests to a worker. In-flight requests finish, and the gateways remember what it has cached.
    /// The drain lasts until you run `add` or the engine restarts.
    Drain(DrainArgs),
    /// Like `drain`, but the worker stays out until you run `enable`, even if its engine or the gateways restart.
    /// Gateways of release 0.1.0 ignore this state, but cannot erase it.
    Disable(DrainArgs),
    /// Return a disabled worker to service.
    Enable {
        /// ID of the worker to enable.
        #[arg(value_name = "ID")]
        worker: String,
    },
    /// Discard what all gateways know about a worker's cache, and apply its current cache size. Use this after raising
    /// `engines.capacity_tokens`, or after a cache reset that the gateways missed. A drained worker stays drained.
    Forget {
        /// IDs of the workers whose caches to forget.
        #[arg(value_name = "ID", required = true)]
        workers: Vec<String>,
    },
    /// Remove a worker immediately and forget what it has cached. If the worker is listed in a gateway's configuration,
    /// remove it there instead.
    Remove {
        /// ID of the worker to remove.
        #[arg(value_name = "ID")]
        worker: String,
    },
}

/// Arguments of `covey workers drain` and `covey workers disable`.
#[derive(Debug, Args)]
pub struct DrainArgs {
    /// ID of the worker.
    #[arg(value_name = "ID")]
    pub worker: String,
    /// How long the worker keeps serving conversations that it already has cached (seconds, or with a unit: ms, s,
    /// m, h).
    #[arg(long, default_value = "0s", value_parser = parse_duration_or_zero, value_name = "TIME")]
    pub grace: Duration,
    /// Wait until the grace period is over and the worker is idle, so that it is safe to stop.
    #[arg(long)]
    pub wait: bool,
}
