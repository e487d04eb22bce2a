//! `covey-sim live soak`: a long run with full caches, changing workers and restarts. It finds leaks of memory and of
//! open files.
//!
//! The first gateway is never restarted, so it is the one that is measured. Upholds: the memory of this program does
//! not depend on the number of requests.

mod churn;

mod usage;

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use futures_util::stream::{self, StreamExt as _};
use tokio::time::{Instant, sleep_until};

use self::churn::Churn;
use self::usage::{Growth, Usage};
use super::arm::Arm;
use super::client::{Client, Form};
use super::load::{Load, Pace, Player, Targets, arrivals};
use super::progress::Progress;
use super::report::{percent, print, print_json};
use super::setup::Setup;
use super::{Options, interruptible, up_to};
use covey_sim::workload::{Distribution, Kind, Shape, Workload};

/// The gateway that is measured.
const MEASURED: usize = 0;
/// Time in which the conversations of one round start. The usage is also measured once per round.
const ROUND: Duration = Duration::from_secs(10);
const ROUNDS_PER_MINUTE: usize = 6;
/// Largest number of rounds with unfinished conversations.
const ROUNDS_LIVE_MAX: usize = 6;
/// Rounds use these forms in round robin, so that both the text view and the token view are written.
const FORMS: [Form; 3] = [Form::Streamed, Form::TokenIds, Form::Whole];
/// Requests of a conversation.
const TURNS: usize = 4;
/// Short conversations: leaks depend on the number of requests, and CPU time on their size.
const SHAPE: Shape = Shape {
    shared: Distribution::constant(72),
    first: Distribution::uniform(143, 343),
    next: Distribution::uniform(87, 147),
    output: Distribution::uniform(3, 6),
    turns: Distribution::constant(TURNS as u64),
    ..Kind::ShortChat.shape().with_think_s(1.0)
};
/// Batches of KV events that engines keep for replays.
const REPLAY_STEPS: u32 = 1_000;
/// Errors of requests that are printed.
const ERRORS_QUOTED: usize = 20;

/// Arguments of `covey-sim live soak`.
#[derive(Args, Clone, Debug)]
#[command(
    mut_arg("gateways", |arg| arg.default_value("3")),
    mut_arg("workers", |arg| arg.default_value("3")),
    mut_arg("cache_tokens", |arg| arg.default_value("20000"))
)]
pub struct SoakArgs {
    /// Duration of the run
    #[arg(long, default_value_t = 90, value_parser = up_to(100_000))]
    minutes: usize,
    /// Requests per second, to all gateways together
    #[arg(long, default_value_t = 40, value_parser = up_to(10_000))]
    rate: usize,
    /// Binary of the engine models [default: this program]
    #[arg(long, value_name = "FILE")]
    engine: Option<PathBuf>,
    #[command(flatten, next_help_heading = "Fleet")]
    options: Options,
}

/// Sums over the finished rounds.
#[derive(Clone, Copy, Debug, Default)]
struct Totals {
    requests: usize,
    errors: usize,
    prompt_tokens: u64,
    cached_tokens: u64,
}

/// Runs the scenario and prints a line each minute. Exit code 1 if a request has failed or the gateway has grown.
///
/// # Errors
/// If a process cannot start or ends, or if a gateway refuses a change of the workers.
pub async fn run(args: &SoakArgs) -> Result<ExitCode, String> {
    if !cfg!(target_os = "linux") {
        return Err("this measurement needs Linux, which reports memory in /proc".to_owned());
    }
    let totals = RefCell::new(Totals::default());
    let usages = interruptible(soak(args, &totals)).await?;
    let Totals {
        requests, errors, ..
    } = totals.into_inner();
    let is_json = args.options.json;
    if is_json {
        print_json(&serde_json::json!({"requests": requests, "errors": errors, "usage": usages}))?;
    }
    let growth = Growth::in_last_third(&usages);
    let mut problems = growth.problems();
    problems.extend((errors > 0).then(|| format!("{errors} requests have failed")));
    print(
        &format!("\n{requests} requests, {errors} errors\n{growth}"),
        is_json,
    )?;
    for problem in &problems {
        print(&format!("FAILED: {problem}\n"), is_json)?;
    }
    Ok(ExitCode::from(u8::from(!problems.is_empty())))
}

/// Starts the processes and runs load, changes and measurements together. Returns the usage after each round.
async fn soak(args: &SoakArgs, totals: &RefCell<Totals>) -> Result<Vec<Usage>, String> {
    let setup = Setup {
        replay_steps: Some(REPLAY_STEPS),
        settings: &["engines.allowed_networks = ['127.0.0.0/8']"],
        ..Setup::new(&args.options, Arm::Mesh)
    };
    let own = std::env::current_exe()
        .map_err(|why| format!("the path of this program is unknown: {why}"))?;
    let client = Client::new()?;
    let mut churn = Churn::start(&setup, args.engine.as_ref().unwrap_or(&own), &client).await?;
    let (targets, process) = (
        churn.fleet.targets.clone(),
        churn.fleet.proc_directory(MEASURED),
    );
    print(
        &format!(
            "Gateway g{MEASURED} is measured and never restarted. Its dashboard: {}/\n\n",
            churn.fleet.admin(MEASURED)
        ),
        args.options.json,
    )?;
    let (started, rounds) = (Instant::now(), args.minutes * ROUNDS_PER_MINUTE);
    let measuring = measure(&process, started, rounds, totals, args.options.json);
    let playing = stream::iter(0..rounds).for_each_concurrent(ROUNDS_LIVE_MAX, async |round| {
        sleep_until(started + ROUND * round as u32).await;
        play(&load(args, round), &client, &targets, totals).await;
    });
    tokio::select! {
        (usages, ()) = async { tokio::join!(measuring, playing) } => usages,
        why = churn.run() => Err(why),
    }
}

/// Returns the conversations of a round. No other round has the same ones, so the engines evict all the time.
fn load(args: &SoakArgs, round: usize) -> Load {
    let seed = (args.options.seed << 32) ^ round as u64;
    let starts = arrivals(seed, args.rate as f64 / TURNS as f64, ROUND);
    Load {
        workload: Workload::new(&SHAPE, starts.len(), seed),
        pace: Pace::Open {
            starts,
            turn_min: Duration::ZERO,
        },
        form: FORMS[round % FORMS.len()],
        seed,
    }
}

/// Plays a round and adds its results to the totals.
async fn play(load: &Load, client: &Client, targets: &Targets, totals: &RefCell<Totals>) {
    let player = Player {
        load,
        client,
        targets,
        is_sticky: false,
        session_header: None,
        progress: &Progress::hidden(),
    };
    let (samples, errors) = player.play().await;
    let mut totals = totals.borrow_mut();
    let quoted = ERRORS_QUOTED.saturating_sub(totals.errors);
    for error in errors.iter().take(quoted) {
        eprintln!("error: {error}");
    }
    totals.requests += samples.len() + errors.len();
    totals.errors += errors.len();
    for sample in samples {
        totals.prompt_tokens += sample.reply.prompt_tokens;
        totals.cached_tokens += sample.reply.cached_tokens;
    }
}

/// Measures a process after each round, and prints a line each minute.
async fn measure(
    process: &Path,
    started: Instant,
    rounds: usize,
    totals: &RefCell<Totals>,
    is_json: bool,
) -> Result<Vec<Usage>, String> {
    print(
        "minute  resident MiB  open files  requests  errors  cached tokens\n",
        is_json,
    )?;
    let (mut usages, mut before) = (Vec::new(), Totals::default());
    for round in 1..=rounds {
        sleep_until(started + ROUND * round as u32).await;
        let usage = Usage::read(process, ROUND * round as u32)?;
        usages.push(usage);
        if round % ROUNDS_PER_MINUTE == 0 {
            let now = *totals.borrow();
            let cached_share = (now.cached_tokens - before.cached_tokens) as f64
                / (now.prompt_tokens - before.prompt_tokens).max(1) as f64;
            print(
                &format!(
                    "{:>6}  {:>12.1}  {:>10}  {:>8}  {:>6}  {:>13}\n",
                    round / ROUNDS_PER_MINUTE,
                    usage.resident_mib,
                    usage.open_files,
                    now.requests - before.requests,
                    now.errors - before.errors,
                    percent(cached_share),
                ),
                is_json,
            )?;
            before = now;
        }
    }
    Ok(usages)
}
