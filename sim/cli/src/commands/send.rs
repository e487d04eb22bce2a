//! `covey-sim live send`: sends agent conversations to gateways that are already running.
//!
//! The workers must be simulated engines (`covey-sim worker`), because each request dictates its response text and the
//! client verifies that text. `make check-sidecars` uses this command.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use covey_simulator::workload::{Kind, Workload};
use covey_testbed::client::{Client, RequestFormat};
use covey_testbed::load::{BalancingPolicy, Load, LoadGenerator, Pacing, Targets};
use covey_testbed::progress::Progress;
use covey_testbed::report::{Run, finish, table};
use covey_testbed::run::ERRORS_SHOWN_MAX;
use covey_testbed::{MODEL, interruptible, up_to};
use tokio::time::Instant;

/// The delay between the starts of the initial conversations.
const RAMP: Duration = Duration::from_millis(200);
/// The column heading in the results table.
const TITLE: &str = "your gateways";

/// Arguments of `covey-sim live send`.
#[derive(Args, Clone, Debug)]
pub struct SendArgs {
    /// Gateway, such as `http://127.0.0.1:8080` (repeatable). Each request goes to a random one
    #[arg(long, required = true, value_name = "URL")]
    gateway: Vec<String>,
    /// Model name
    #[arg(long, default_value = MODEL, value_name = "NAME")]
    model: String,
    /// API key to send with each request. Default: none
    #[arg(
        long,
        env = "COVEY_SIM_API_KEY",
        hide_env_values = true,
        value_name = "KEY"
    )]
    api_key: Option<String>,
    /// Header in which to send a session ID, such as x-session-id. Default: none
    #[arg(long, value_name = "NAME")]
    session_header: Option<String>,
    /// Number of conversations
    #[arg(long, default_value_t = 64, value_parser = up_to(100_000))]
    sessions: usize,
    /// Number of concurrent conversations
    #[arg(long, default_value_t = 16, value_parser = up_to(10_000))]
    live: usize,
    /// Mean pause between a response and the next request, in milliseconds
    #[arg(long, default_value_t = 500, value_parser = up_to(3_600_000))]
    think_ms: usize,
    /// Random seed for prompts, responses, pauses and each request's gateway
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Print the results as JSON; the text report then goes to standard error
    #[arg(long)]
    json: bool,
}

/// Sends the conversations and prints the results. The exit code is 1 if a request failed.
///
/// # Errors
/// If the command is interrupted, or cannot print.
pub async fn send(args: &SendArgs) -> Result<ExitCode> {
    let think_s = args.think_ms as f64 / 1_000.0;
    let shape = Kind::CodingAgents.shape().with_think_s(think_s);
    let load = Load {
        workload: Workload::new(&shape, args.sessions, args.seed),
        pacing: Pacing::Closed {
            concurrency: args.live,
            ramp: RAMP,
        },
        request_format: RequestFormat::ProxyCompatible,
        seed: args.seed,
    };

    let urls = args
        .gateway
        .iter()
        .map(|url| url.trim_end_matches('/').to_owned());
    let generator = LoadGenerator {
        load: &load,
        client: &Client::new()?.with_key(args.api_key.as_deref()),
        targets: &Targets {
            model: args.model.clone(),
            ..Targets::new(urls.collect())
        },
        balance: BalancingPolicy::Random,
        session_header: args.session_header.as_deref(),
        progress: &Progress::new(TITLE, load.workload.requests()),
    };

    let started = Instant::now();
    let (samples, errors) = interruptible(async { Ok(generator.run().await) }).await?;

    let runs = [Run {
        title: TITLE.to_owned(),
        name: "gateways".to_owned(),
        problems: errors
            .iter()
            .take(ERRORS_SHOWN_MAX)
            .map(|error| error.message.clone())
            .collect(),
        ..Run::from_samples(&samples, errors.len(), started.elapsed().as_secs_f64())
    }];
    finish(&table(&runs), &runs, args.json)
}
