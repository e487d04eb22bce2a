//! `covey-live soak`: a soak test that looks for memory and file descriptor leaks. It runs for a long time with
//! full caches, periodic overload, and *churn*: workers that come and go, and process restarts.
//!
//! The first gateway is the one being measured, so it is never restarted. Load is generated in ten-second *rounds* and
//! only totals are kept, so this program's memory use does not grow with the number of requests.

mod churn;
mod usage;

use std::cell::RefCell;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::Args;
use covey_command_line::exit_code;
use covey_simulator::workload::{Distribution, Kind, Shape, Workload};
use covey_testbed::client::{Client, RequestFormat};
use covey_testbed::load::{BalancingPolicy, Load, LoadGenerator, Pacing, Targets};
use covey_testbed::method::{Method, next_to_this_program};
use covey_testbed::progress::Progress;
use covey_testbed::report::{percent, print, print_json};
use covey_testbed::setup::Setup;
use covey_testbed::{Options, interruptible, up_to};
use futures_util::stream::{self, StreamExt as _};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use self::churn::Churn;
use self::usage::{Growth, Usage};
use super::arrivals::arrivals;

/// The index of the gateway that is checked for leaks.
const MEASURED_GATEWAY: usize = 0;
/// The length of a round. Each round starts a batch of conversations, and samples resource usage once.
const ROUND_DURATION: Duration = Duration::from_secs(10);
const ROUNDS_PER_MINUTE: usize = 6;
/// How many rounds may have unfinished conversations at the same time.
const CONCURRENT_ROUNDS_MAX: usize = 6;
/// Rounds cycle through these request forms, to exercise both the text-based and the token-based cache index.
const REQUEST_FORMATS: [RequestFormat; 3] = [
    RequestFormat::Streamed,
    RequestFormat::TokenIds,
    RequestFormat::NonStreaming,
];
/// Requests per conversation.
const TURNS: usize = 4;
/// The steady load uses short conversations, because leaks grow with the request count but CPU cost with request size.
const SHAPE: Shape = Shape {
    shared_prefix: Distribution::constant(72),
    first_message: Distribution::uniform(143, 343),
    followup_message: Distribution::uniform(87, 147),
    output: Distribution::uniform(3, 6),
    turns: Distribution::constant(TURNS as u64),
    ..Kind::ShortChat.shape().with_think_s(1.0)
};
/// Rounds between overloads. The period divides 30 minutes, so the last third of a 90-minute run starts and ends at the
/// same point in the cycle.
const OVERLOAD_INTERVAL_ROUNDS: usize = 5 * ROUNDS_PER_MINUTE;
/// How long an overload lasts. During this time, agents send requests on top of the steady load.
const OVERLOAD_DURATION: Duration = Duration::from_secs(30);
/// The average length of an agent conversation, in tokens.
const AGENT_TOKENS: u64 = 2_000;
/// The agent conversations that cause an overload.
const AGENT: Shape = Shape {
    first_message: Distribution::uniform(1_200, 1_800),
    output: Distribution::uniform(20, 40),
    turns: Distribution::uniform(4, 10),
    ..SHAPE.with_think_s(0.3)
};
/// How many KV event batches engines keep for replay.
const REPLAY_STEPS: u32 = 1_000;
/// How many request errors are printed.
const ERRORS_SHOWN_MAX: usize = 20;

/// Arguments of `covey-live soak`.
#[derive(Args, Clone, Debug)]
#[command(
    mut_arg("gateways", |arg| arg.default_value("3")),
    mut_arg("workers", |arg| arg.default_value("3")),
    mut_arg("cache_tokens", |arg| arg.default_value("20000"))
)]
pub(crate) struct SoakArgs {
    /// Duration of the run
    #[arg(long, default_value_t = 90, value_parser = up_to(100_000))]
    minutes: usize,
    /// Total requests per second across all gateways
    #[arg(long, default_value_t = 40, value_parser = up_to(10_000))]
    rate: usize,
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
    /// How many overloads caused requests to queue at the measured gateway.
    overloads_with_queue: usize,
}

/// Runs the soak test and prints a line each minute. The exit code is 1 if a request failed, the gateway leaked, or the
/// overloads were too weak to exercise its queue.
///
/// # Errors
/// If a process fails to start or exits unexpectedly, or if a gateway refuses to add or remove a worker.
pub(super) async fn run(args: &SoakArgs) -> Result<ExitCode> {
    if !cfg!(target_os = "linux") {
        bail!("this measurement needs Linux, which reports memory in /proc");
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
    if errors > 0 {
        problems.push(format!("{errors} requests failed"));
    }
    if 2 * overloads_with_queue < overloads {
        problems.push("the queue was not tested, because most overloads left it empty".to_owned());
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
    Ok(exit_code(problems.is_empty()))
}

/// Starts the fleet, and runs the steady load, the overloads and the churn concurrently. Returns the measured gateway's
/// resource usage after each round.
async fn soak(args: &SoakArgs, totals: &RefCell<Totals>) -> Result<Vec<Usage>> {
    let setup = Setup {
        replay_steps: Some(REPLAY_STEPS),
        has_admission_control: true,
        settings: &["engines.allowed_networks = ['127.0.0.0/8']"],
        ..Setup::new(&args.options, Method::Covey)
    };
    let covey_sim = next_to_this_program("covey-sim")?;
    let client = Client::new()?;
    let mut churn = Churn::start(&setup, &covey_sim, &client).await?;

    let targets = churn.fleet.targets.clone();
    let process = churn.fleet.gateways[MEASURED_GATEWAY]
        .child
        .proc_directory();
    print(
        &format!(
            "Gateway g{MEASURED_GATEWAY} is measured and never restarted. Its dashboard: {}/\n\n",
            churn.fleet.admin_url(MEASURED_GATEWAY)
        ),
        args.options.json,
    )?;

    let started = Instant::now();
    let rounds = args.minutes * ROUNDS_PER_MINUTE;
    let measuring = measure(&process, started, rounds, totals, args.options.json);
    let sending =
        stream::iter(0..rounds).for_each_concurrent(CONCURRENT_ROUNDS_MAX, async |round| {
            sleep_until(started + ROUND_DURATION * round as u32).await;
            run_load(&load(args, round), &client, &targets, totals).await;
        });

    let metrics = format!("{}/metrics", churn.fleet.admin_url(MEASURED_GATEWAY));
    let overloading = async {
        // Skip a final partial period, because the idle connections left by a late overload would look like a leak.
        for period in 0..(rounds / OVERLOAD_INTERVAL_ROUNDS).max(1) {
            let round = period * OVERLOAD_INTERVAL_ROUNDS;
            sleep_until(started + ROUND_DURATION * round as u32).await;

            // Batch numbers start at `rounds`, so that the seeds differ from those of the steady load.
            let completed_load = overload(args, rounds + round);
            let cancelled_load = overload(args, rounds + round + 1);
            let ((), _, waiting) = tokio::join!(
                run_load(&completed_load, &client, &targets, totals),
                // The clients of `cancelled_load` disconnect while their requests are queued or running.
                timeout(
                    OVERLOAD_DURATION / 2,
                    run_load(&cancelled_load, &client, &targets, totals)
                ),
                timeout(
                    OVERLOAD_DURATION,
                    wait_for_queued_requests(&client, &metrics)
                ),
            );

            let mut totals = totals.borrow_mut();
            totals.overloads += 1;
            totals.overloads_with_queue += usize::from(waiting.is_ok());
        }
    };

    tokio::select! {
        (usages, (), ()) = async { tokio::join!(measuring, sending, overloading) } => usages,
        error = churn.run() => Err(error),
    }
}

/// Generates one round of steady load. Every round has different conversations, which keeps the engines evicting.
fn load(args: &SoakArgs, round: usize) -> Load {
    let seed = (args.options.seed << 32) ^ round as u64;
    let starts = arrivals(seed, args.rate as f64 / TURNS as f64, ROUND_DURATION);
    Load {
        workload: Workload::new(&SHAPE, starts.len(), seed),
        pacing: Pacing::Open {
            starts,
            turn_interval_min: Duration::ZERO,
        },
        request_format: REQUEST_FORMATS[round % REQUEST_FORMATS.len()],
        seed,
    }
}

/// Generates enough concurrent agent conversations to fill all caches. Each `batch` number gives different ones.
fn overload(args: &SoakArgs, batch: usize) -> Load {
    let seed = (args.options.seed << 32) ^ batch as u64;
    let concurrency =
        args.options.workers * args.options.cache_tokens.div_ceil(AGENT_TOKENS) as usize;

    Load {
        // A conversation takes about four seconds, so ten per client outlast the overload.
        workload: Workload::new(&AGENT, 10 * concurrency, seed),
        pacing: Pacing::Timed {
            concurrency,
            duration: OVERLOAD_DURATION,
        },
        request_format: RequestFormat::Streamed,
        seed,
    }
}

/// Polls a gateway's metrics until they show queued requests.
async fn wait_for_queued_requests(client: &Client, metrics_url: &str) {
    loop {
        let metrics = client
            .get_text(metrics_url, OVERLOAD_DURATION)
            .await
            .unwrap_or_default();
        if metrics
            .lines()
            .filter_map(queue_length)
            .any(|length| length > 0.0)
        {
            return;
        }
        sleep(Duration::from_secs(1)).await;
    }
}

/// Parses a Prometheus metrics line, if it reports the number of requests waiting for KV cache headroom.
fn queue_length(line: &str) -> Option<f64> {
    let labels_and_value = line.strip_prefix("covey_model_waiting_for_headroom_requests")?;
    labels_and_value.rsplit(' ').next()?.parse().ok()
}

/// Plays a load and adds its results to the totals. Prints only the first few errors of the whole soak test.
async fn run_load(load: &Load, client: &Client, targets: &Targets, totals: &RefCell<Totals>) {
    let generator = LoadGenerator {
        load,
        client,
        targets,
        balance: BalancingPolicy::Random,
        session_header: None,
        progress: &Progress::hidden(),
    };
    let (samples, errors) = generator.run().await;

    let mut totals = totals.borrow_mut();
    let errors_to_print = ERRORS_SHOWN_MAX.saturating_sub(totals.errors);
    for failure in errors.iter().take(errors_to_print) {
        let error = &failure.message;
        eprintln!("error: {error}");
    }

    totals.requests += samples.len() + errors.len();
    totals.errors += errors.len();
    for sample in samples {
        totals.prompt_tokens += sample.reply.prompt_tokens;
        totals.cached_tokens += sample.reply.cached_tokens;
    }
}

/// Samples resource usage from the `/proc/PID` directory `process` after each round, and returns the samples. Once a
/// minute, prints the usage together with that minute's traffic.
async fn measure(
    process: &Path,
    started: Instant,
    rounds: usize,
    totals: &RefCell<Totals>,
    is_json: bool,
) -> Result<Vec<Usage>> {
    print(
        "minute  resident MiB  open files  requests  errors  cache hit rate\n",
        is_json,
    )?;

    let mut usages = Vec::new();
    let mut before = Totals::default();
    for round in 1..=rounds {
        sleep_until(started + ROUND_DURATION * round as u32).await;
        let usage = Usage::read(process, ROUND_DURATION * round as u32)?;
        usages.push(usage);

        if round % ROUNDS_PER_MINUTE == 0 {
            let now = *totals.borrow();
            let cache_hit_rate = (now.cached_tokens - before.cached_tokens) as f64
                / (now.prompt_tokens - before.prompt_tokens).max(1) as f64;
            print(
                &format!(
                    "{:>6}  {:>12.1}  {:>10}  {:>8}  {:>6}  {:>14}\n",
                    round / ROUNDS_PER_MINUTE,
                    usage.resident_mib,
                    usage.open_files,
                    now.requests - before.requests,
                    now.errors - before.errors,
                    percent(cache_hit_rate),
                ),
                is_json,
            )?;
            before = now;
        }
    }
    Ok(usages)
}
