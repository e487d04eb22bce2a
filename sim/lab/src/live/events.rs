//! `covey-sim live events`: gateways that read the engines' KV events, while caches are full and while processes fail.
//!
//! It compares the cached tokens that gateways predict with those that engines report, and the states that gateways
//! show with the engines' caches.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;

use super::arm::Arm;
use super::client::Form;
use super::fault::Fault;
use super::load::{Load, Pace};
use super::report::{finish, table};
use super::setup::Setup;
use super::{Options, interruptible, up_to};
use covey_sim::workload::{Kind, Workload};

/// Time between the starts of the first conversations.
const RAMP: Duration = Duration::from_millis(50);

/// Arguments of `covey-sim live events`.
#[derive(Args, Clone, Debug)]
#[command(
    mut_arg("gateways", |arg| arg.default_value("4")),
    mut_arg("workers", |arg| arg.default_value("2")),
    mut_arg("cache_tokens", |arg| arg.default_value("40000"))
)]
pub struct EventsArgs {
    /// Faults. Each has a separate run, after a run without a fault
    #[arg(
        long,
        value_delimiter = ',',
        value_enum,
        default_value = "kill-subscriber,restart-engine"
    )]
    faults: Vec<Fault>,
    /// Number of conversations
    #[arg(long, default_value_t = 300, value_parser = up_to(100_000))]
    sessions: usize,
    /// Conversations at the same time. Their prompts do not fit into the caches
    #[arg(long, default_value_t = 60, value_parser = up_to(10_000))]
    live: usize,
    /// Batches of KV events that engines keep for replays
    #[arg(long, default_value_t = 10_000)]
    replay_steps: u32,
    /// Omit the run without a fault
    #[arg(long)]
    faults_only: bool,
    #[command(flatten, next_help_heading = "Fleet")]
    options: Options,
}

/// Runs the scenario and prints its results. Exit code 1 if a check has failed.
///
/// # Errors
/// If a process cannot start or the gateways do not recover from a fault.
pub async fn run(args: &EventsArgs) -> Result<ExitCode, String> {
    let seed = args.options.seed;
    let shape = Kind::ShortChat.shape().with_think_s(1.0);
    let (workload, pace) = (
        Workload::new(&shape, args.sessions, seed),
        Pace::Closed {
            live: args.live,
            ramp: RAMP,
        },
    );
    let load = Load {
        workload,
        pace,
        form: Form::TokenIds,
        seed,
    };
    let faults = (!args.faults_only)
        .then_some(None)
        .into_iter()
        .chain(args.faults.iter().copied().map(Some));
    let runs = interruptible(async {
        let mut runs = Vec::new();
        for fault in faults {
            let replay_steps = Some(args.replay_steps);
            let setup = Setup {
                fault,
                replay_steps,
                ..Setup::new(&args.options, Arm::Mesh)
            };
            runs.push(setup.measure(&load).await?);
        }
        Ok(runs)
    });
    let runs = runs.await?;
    finish(&format!("\n{}", table(&runs)), &runs, args.options.json)
}
