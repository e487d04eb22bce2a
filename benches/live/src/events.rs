//! `covey-live events`: checks that gateways track engine caches correctly while caches are full and processes
//! fail.
//!
//! Engines publish a *KV event* whenever they store or evict cache blocks. The benchmark compares the cache hits that
//! gateways predict from these events with the hits that engines report. It also compares each gateway's view of a
//! cache with the actual contents.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use covey_simulator::workload::{Kind, Workload};
use covey_testbed::client::{Client, RequestFormat};
use covey_testbed::fault::Fault;
use covey_testbed::fleet::{Fleet, engine_flags};
use covey_testbed::launch::Engine;
use covey_testbed::load::{Load, Pacing};
use covey_testbed::method::Method;
use covey_testbed::report::{Run, finish, table};
use covey_testbed::setup::Setup;
use covey_testbed::{Options, interruptible, up_to};

use super::states::Recorder;

/// The delay between the starts of the initial conversations.
const RAMP: Duration = Duration::from_millis(50);

/// Arguments of `covey-live events`.
#[derive(Args, Clone, Debug)]
#[command(
    mut_arg("gateways", |arg| arg.default_value("4")),
    mut_arg("workers", |arg| arg.default_value("2")),
    mut_arg("cache_tokens", |arg| arg.default_value("40000"))
)]
pub(crate) struct EventsArgs {
    /// Faults to inject. Each gets a separate run, following a run without faults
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
    /// Number of concurrent conversations. By default, their prompts do not fit in the caches
    #[arg(long, default_value_t = 60, value_parser = up_to(10_000))]
    live: usize,
    /// Number of KV event batches that each engine keeps for replay
    #[arg(long, default_value_t = 10_000)]
    replay_steps: u32,
    /// Omit the run without a fault
    #[arg(long)]
    faults_only: bool,
    #[command(flatten, next_help_heading = "Fleet")]
    options: Options,
}

/// Runs the benchmark and prints its results. The exit code is 1 if a check failed.
///
/// # Errors
/// If a process cannot start or the gateways do not recover from a fault.
pub(super) async fn run(args: &EventsArgs) -> Result<ExitCode> {
    let runs = interruptible(measure_all(args)).await?;
    finish(&format!("\n{}", table(&runs)), &runs, args.options.json)
}

/// Runs the same load once without a fault, unless `--faults-only` is set, and then once per fault.
async fn measure_all(args: &EventsArgs) -> Result<Vec<Run>> {
    let seed = args.options.seed;
    let shape = Kind::ShortChat.shape().with_think_s(1.0);
    let load = Load {
        workload: Workload::new(&shape, args.sessions, seed),
        pacing: Pacing::Closed {
            concurrency: args.live,
            ramp: RAMP,
        },
        request_format: RequestFormat::TokenIds,
        seed,
    };
    let mut setup = Setup {
        replay_steps: Some(args.replay_steps),
        ..Setup::new(&args.options, Method::Covey)
    };

    let mut runs = Vec::new();
    if !args.faults_only {
        runs.push(measure(&setup, &load).await?);
    }
    for &fault in &args.faults {
        setup.fault = Some(fault);
        runs.push(measure(&setup, &load).await?);
    }
    Ok(runs)
}

/// Measures one run, and checks the gateways' views of the caches against the engines' complete event histories.
async fn measure(setup: &Setup<'_>, load: &Load) -> Result<Run> {
    let mut engines = Vec::new();
    let mut histories = Vec::new();
    for index in 0..setup.options.workers {
        let flags = engine_flags(setup, &format!("w{index}"))?;
        let engine =
            Engine::start(&[&flags], |worker| histories.push(worker.keep_history())).await?;
        engines.push(engine);
    }
    let mut fleet = Fleet::with_engines(engines, setup, &Client::new()?).await?;

    let recorder = Recorder::start(&fleet);
    let mut run = setup.measure_on(&mut fleet, load).await?;
    let comparison = recorder.finish(&fleet, &histories).await;

    if let Some(mismatch) = comparison.mismatches.first() {
        run.problems.push(mismatch.clone());
    }
    run.view_comparison = Some(comparison);
    Ok(run)
}
