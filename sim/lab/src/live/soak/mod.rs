//! `covey-sim live soak`: a long run with full caches, periods of overload, changing workers and restarts. It finds
//! leaks of memory and of open files.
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
use tokio::time::{Instant, sleep, sleep_until, timeout};

use self::churn::Churn;
use self::usage::{Growth, Usage};
use super::arm::Arm;
use super::client::{Client, Form};
use super::load::{Balance, Load, Pace, Player, Targets, arrivals};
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
/// Rounds from one overload to the next. A third of 90 minutes has whole periods, so its ends are comparable.
const OVERLOAD_EVERY: usize = 5 * ROUNDS_PER_MINUTE;
/// Time in which agents send requests in addition to the steady load.
const OVERLOAD: Duration = Duration::from_secs(30);
/// Tokens of an agent's conversation, on average.
const AGENT_TOKENS: u64 = 2_000;
const AGENT: Shape = Shape {
    first: Distribution::uniform(1_200, 1_800),
    output: Distribution::uniform(20, 40),
    turns: Distribution::uniform(4, 10),
    ..SHAPE.with_think_s(0.3)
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
    overloads: usize,
    /// Those in which requests have waited at the measured gateway.
    overloads_with_queue: usize,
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
        requests,
        errors,
        overloads,
        overloads_with_queue,
        ..
    } = totals.into_inner();
    let is_json = args.options.json;
    if is_json {
        print_json(
            &serde_json::json!({"requests": requests, "errors": errors, "overloads": overloads_with_queue, "usage": usages}),
        )?;
    }
    let growth = Growth::in_last_third(&usages);
    let mut problems = growth.problems();
    problems.extend((errors > 0).then(|| format!("{errors} requests have failed")));
    if 2 * overloads_with_queue < overloads {
        problems.push("most overloads have not filled the queue, so it was not tested".to_owned());
    }
    print(
        &format!(
            "\n{requests} requests, {errors} errors. Requests waited in {overloads_with_queue} of {overloads} overloads.\n{growth}"
        ),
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
    let metrics = format!("{}/metrics", churn.fleet.admin(MEASURED));
    let overloading = async {
        // Only whole periods: the idle connections after a late overload would look like a leak.
        for period in 0..(rounds / OVERLOAD_EVERY).max(1) {
            let round = period * OVERLOAD_EVERY;
            sleep_until(started + ROUND * round as u32).await;
            let [patient, impatient] = [0, 1].map(|nth| agents(args, rounds + round + nth));
            let ((), _, waiting) = tokio::join!(
                play(&patient, &client, &targets, totals),
                // These clients disconnect while their requests wait or run.
                timeout(OVERLOAD / 2, play(&impatient, &client, &targets, totals)),
                timeout(OVERLOAD, until_requests_wait(&client, &metrics)),
            );
            totals.borrow_mut().overloads += 1;
            totals.borrow_mut().overloads_with_queue += usize::from(waiting.is_ok());
        }
    };
    tokio::select! {
        (usages, (), ()) = async { tokio::join!(measuring, playing, overloading) } => usages,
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

/// Returns agents whose conversations alone fill all caches. `number` makes them differ from all others.
fn agents(args: &SoakArgs, number: usize) -> Load {
    let seed = (args.options.seed << 32) ^ number as u64;
    let live = args.options.workers * args.options.cache_tokens.div_ceil(AGENT_TOKENS) as usize;
    Load {
        // A conversation takes some four seconds.
        workload: Workload::new(&AGENT, 10 * live, seed),
        pace: Pace::Timed {
            live,
            duration: OVERLOAD,
        },
        form: Form::Streamed,
        seed,
    }
}

async fn until_requests_wait(client: &Client, metrics: &str) {
    let shows_queue = |line: &str| {
        let count = line.strip_prefix("covey_model_waiting_for_headroom_requests");
        count.and_then(|it| it.rsplit(' ').next()?.parse().ok()) > Some(0.0)
    };
    while !client
        .page(metrics, OVERLOAD)
        .await
        .is_ok_and(|page| page.lines().any(shows_queue))
    {
        sleep(Duration::from_secs(1)).await;
    }
}

/// Plays a round and adds its results to the totals.
async fn play(load: &Load, client: &Client, targets: &Targets, totals: &RefCell<Totals>) {
    let player = Player {
        load,
        client,
        targets,
        balance: Balance::Random,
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
