//! `covey-sim live race`: Covey and other routers under the same load, in an open loop.

use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, ValueEnum};

use super::arm::{Arm, installed};
use super::client::Form;
use super::load::{Load, Pace, arrivals};
use super::report::{Run, finish, percent, table};
use super::setup::Setup;
use super::{Options, interruptible, optimum};
use covey_sim::workload::{self, Workload};

/// Kind of the conversations.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Kind {
    /// Agents: long first requests, about eight requests
    Agentic,
    /// People: short messages, few requests
    Chat,
}

/// Arguments of `covey-sim live race`.
#[derive(Args, Clone, Debug)]
#[command(mut_arg("gateways", |arg| arg.default_value("3")), mut_arg("cache_tokens", |arg| arg.default_value("240000")))]
pub struct RaceArgs {
    /// Gateways to compare, in this order. Those that are not installed are skipped
    #[arg(
        long,
        value_delimiter = ',',
        value_enum,
        default_value = "mesh,vllm-router,vllm-sessions,sglang-router,sglang-sessions"
    )]
    arms: Vec<Arm>,
    /// Kind of the conversations
    #[arg(long, value_enum, default_value = "agentic")]
    workload: Kind,
    /// Conversations that start per second, on average
    #[arg(long, default_value_t = 4.0)]
    rate: f64,
    /// Seconds in which conversations start
    #[arg(long, default_value_t = 45, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    seconds: u64,
    /// Milliseconds between two requests of a conversation, in addition to a random pause of 1.5 s on average
    #[arg(long, default_value_t = 2_000)]
    turn_ms: u64,
    #[command(flatten, next_help_heading = "Fleet")]
    options: Options,
}

/// Runs the race and prints its results. Exit code 1 if a check has failed.
///
/// # Errors
/// If a process cannot start.
pub async fn run(args: &RaceArgs) -> Result<ExitCode, String> {
    if !(0.01..=1_000.0).contains(&args.rate) {
        return Err(format!(
            "--rate is {}; it must be between 0.01 and 1000",
            args.rate
        ));
    }
    let seed = args.options.seed;
    let starts = arrivals(seed, args.rate, Duration::from_secs(args.seconds));
    let kind = match args.workload {
        Kind::Agentic => workload::Kind::CodingAgents,
        Kind::Chat => workload::Kind::ShortChat,
    };
    let workload = Workload::new(&kind.shape().with_think_s(1.5), starts.len(), seed);
    let pace = Pace::Open {
        starts,
        turn_min: Duration::from_millis(args.turn_ms),
    };
    let load = Load {
        workload,
        pace,
        form: Form::Streamed,
        seed,
    };
    let runs = interruptible(async {
        let mut runs = Vec::new();
        for arm in installed(&args.arms, &args.options) {
            runs.push(
                Setup {
                    has_cpu_time: true,
                    ..Setup::new(&args.options, arm)
                }
                .measure(&load)
                .await?,
            );
        }
        optimum::add(&mut runs, &load, &args.options)?;
        Ok(runs)
    });
    let runs = runs.await?;
    let Options {
        gateways, workers, ..
    } = args.options;
    let text = format!(
        "\n{workers} engines; {gateways} gateways, but only one of a router that does not share its state\n{}\n{}",
        table(&runs),
        summary(&runs)
    );
    finish(&text, &runs, args.options.json)
}

/// Compares Covey with the best of the others.
fn summary(runs: &[Run]) -> String {
    let covey = runs
        .iter()
        .find(|run| run.name == "mesh")
        .and_then(|run| run.followup_cached_share);
    let others = runs
        .iter()
        .filter(|run| !["mesh", "optimum"].contains(&run.name.as_str()));
    let others = others.filter_map(|run| Some((run.followup_cached_share?, &run.title)));
    let best = others.max_by(|one, other| one.0.total_cmp(&other.0));
    covey.zip(best).map_or_else(String::new, |(covey, (share, title))| {
        format!(
            "With Covey, engines had {} of the follow-up prompts in their caches, with {title} {}.\n",
            percent(covey),
            percent(share)
        )
    })
}
