//! `covey-live streams`: measures the CPU time of whole streamed requests, using many slow streams. It compares Covey
//! with nginx and the minimal hyper proxy, and also reports the CPU time per token and the memory per stream.
//!
//! Each stream has separate HTTP/1.1 connections and independent timing, so a gateway cannot batch tokens. Kernel
//! socket memory is not counted. Clients, workers and the gateway are placed on cores as in [`super::cpu`].

use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use clap::Args;
use covey_testbed::launch::{self, Gateway, Settings};
use covey_testbed::method::{Method, on_path};
use covey_testbed::{interruptible, pinned_command, up_to};
use covey_worker::stub::StubWorkers;
use futures_util::stream::{self, StreamExt as _};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::costs::{self, Cost, CostArgs, Costs};
use super::cpu::without_parking;
use super::streaming_chat::Chat;

const WORKERS: usize = 8;
/// How many streams may be waiting for their first token at the same time.
const CONCURRENT_OPENS_MAX: usize = 32;
const PROMPT_BYTES: usize = 2_000;
const OUTPUT_TOKENS: usize = 500;
const TOKEN_CPU_KEY: &str = "token_cpu_us";

/// Arguments of `covey-live streams`.
#[derive(Args, Clone, Debug)]
#[command(mut_arg("seconds", |arg| arg.default_value("50")))]
pub(crate) struct StreamsArgs {
    /// Number of concurrent streams
    #[arg(long, default_value_t = 1_000, value_parser = up_to(2_000))]
    streams: usize,
    /// Tokens per second in each stream
    #[arg(long, default_value_t = 10, value_parser = up_to(100))]
    tokens_per_s: usize,
    /// How often to measure each program. The report shows each median
    #[arg(long, default_value_t = 5, value_parser = up_to(100))]
    runs: usize,
    /// Skip nginx and the hyper proxy
    #[arg(long)]
    covey_only: bool,
    #[command(flatten)]
    costs: CostArgs,
}

impl StreamsArgs {
    /// Returns whether the requests can end within `--seconds`. Otherwise, only the cost per token is measured.
    const fn has_whole_requests(&self) -> bool {
        self.costs.duration().as_secs() as usize * self.tokens_per_s >= OUTPUT_TOKENS
    }
}

/// Measures each program in turn, and prints the results.
///
/// # Errors
/// If a process cannot start, or a stream fails.
pub(super) async fn run(args: &StreamsArgs) -> Result<ExitCode> {
    costs::prepare()?;
    let mut results = without_parking(interruptible(measure_medians(args))).await?;
    add_ratio(
        &mut results,
        "nginx",
        "token_cpu_to_nginx",
        "CPU time per token / nginx",
    );
    add_ratio(
        &mut results,
        "hyper",
        "token_cpu_to_hyper",
        "CPU time per token / hyper",
    );

    eprintln!(
        "\n{} concurrent requests, each for {OUTPUT_TOKENS} streamed tokens",
        args.streams
    );
    args.costs.finish(&results)
}

/// Repeats all measurements in turn, so that a slow period affects the programs alike. Keeps the median of each value.
async fn measure_medians(args: &StreamsArgs) -> Result<Vec<Costs>> {
    let mut rounds = Vec::new();
    for round in 1..=args.runs {
        eprintln!("run {round} of {}", args.runs);
        rounds.push(measure_all(args).await?);
    }

    let mut medians = rounds[0].clone();
    for (program, costs) in medians.iter_mut().enumerate() {
        for (row, cost) in costs.values.iter_mut().enumerate() {
            let mut values: Vec<_> = rounds
                .iter()
                .map(|round| round[program].values[row].value)
                .collect();
            values.sort_by(f64::total_cmp);
            cost.value = values[values.len() / 2];
        }
    }
    Ok(medians)
}

/// Appends each program's CPU time per token relative to that of `reference`, if it was measured.
fn add_ratio(results: &mut [Costs], reference: &str, key: &'static str, label: &'static str) {
    let Some(reference) = results.iter().find(|costs| costs.name == reference) else {
        return;
    };
    let reference_us = reference.value(TOKEN_CPU_KEY);

    for costs in results {
        let ratio = costs.value(TOKEN_CPU_KEY) / reference_us;
        costs.values.push(Cost::new(key, label, ratio));
    }
}

/// Measures each Covey binary, the hyper proxy, and nginx if it is installed, in front of the same stub workers.
async fn measure_all(args: &StreamsArgs) -> Result<Vec<Costs>> {
    let token_interval = Duration::from_secs(1) / args.tokens_per_s as u32;
    let workers = StubWorkers::start(covey_testbed::MODEL, WORKERS, token_interval)
        .await
        .context("cannot bind a worker's listener")?;
    let settings = Settings::new("gateway", &workers.urls);

    let mut results = Vec::new();
    for (name, program) in args.costs.programs()? {
        let mut gateway = Gateway::start(name, pinned_command(program), &settings)?;
        gateway.ready().await?;
        results.push(measure(args, name, &gateway).await?);
    }

    if args.covey_only {
        return Ok(results);
    }

    let hyper = std::env::current_exe()?;
    for (method, program) in [
        (Method::Hyper, Some(hyper)),
        (Method::Nginx, on_path("nginx")),
    ] {
        let Some(program) = program else {
            eprintln!("SKIPPED: {} is not on the PATH", method.title());
            continue;
        };

        let mut proxy = method.start_third_party(pinned_command(program), &workers.urls)?;
        let url = format!("http://{}/readiness", proxy.listen);
        proxy.child.wait_for_ok(&url).await?;
        results.push(measure(args, method.title(), &proxy).await?);
    }
    Ok(results)
}

/// Sends all requests through `gateway` at once, and measures its memory growth and CPU time.
async fn measure(args: &StreamsArgs, name: &'static str, gateway: &Gateway) -> Result<Costs> {
    let child = &gateway.child;
    let request_error = |error: reqwest::Error| child.error(&format!("failed a request ({error})"));
    let http = launch::http().build().map_err(request_error)?;

    // Warm up first, so that paging in the gateway's code is not counted as stream memory.
    let warm_up = Chat {
        number: 0,
        prompt_bytes: PROMPT_BYTES,
        output_tokens: 2,
    };
    let response = warm_up
        .send(&http, gateway.listen)
        .await
        .map_err(request_error)?;
    response.bytes().await.map_err(request_error)?;
    let idle_kib = child.resident_kib()?;

    let cpu_s = || child.cpu_s().unwrap_or_default();
    let idle_cpu_s = cpu_s();
    let newlines = Arc::new(AtomicUsize::new(0));
    // Each token is one server-sent event, which consists of a data line and a blank line.
    let events = || newlines.load(Ordering::Relaxed) / 2;

    let mut readers = JoinSet::new();
    let requests = stream::iter(1..=args.streams).map(|number| {
        let chat = Chat {
            number,
            prompt_bytes: PROMPT_BYTES,
            output_tokens: OUTPUT_TOKENS,
        };
        chat.send(&http, gateway.listen)
    });
    let mut responses = requests.buffer_unordered(CONCURRENT_OPENS_MAX);
    while let Some(response) = responses.next().await {
        readers.spawn(count_newlines(
            response.map_err(request_error)?,
            Arc::clone(&newlines),
        ));
    }

    // The cost per token is measured while all streams are open.
    let opened_at = Instant::now();
    let opened_cpu_s = cpu_s();
    let opened_events = events();
    if readers.try_join_next().is_some() {
        return Err(child.error("ended a stream before all were open"));
    }
    let first_end = timeout(args.costs.duration(), readers.join_next()).await;
    let tokens = (events() - opened_events) as f64;
    let rate = tokens / opened_at.elapsed().as_secs_f64();
    let token_cpu_us = (cpu_s() - opened_cpu_s) * 1e6 / tokens;
    let stream_kib = (child.resident_kib()? - idle_kib) / args.streams as f64;
    eprintln!("  {name}: {token_cpu_us:.1} µs per token");

    let mut values = Vec::new();
    if args.has_whole_requests() || first_end.is_ok() {
        readers.join_all().await;
        if events() < args.streams * OUTPUT_TOKENS {
            return Err(child.error("closed a stream early"));
        }
    }
    if args.has_whole_requests() {
        let cpu_ms = (cpu_s() - idle_cpu_s) * 1e3 / args.streams as f64;
        values.push(Cost::new(
            "request_cpu_ms",
            "CPU time per request, ms",
            cpu_ms,
        ));
    }

    values.extend([
        Cost::new("stream_kib", "memory per stream, KiB", stream_kib),
        Cost::new("tokens_per_s", "tokens/s", rate),
        Cost::new(TOKEN_CPU_KEY, "CPU time per token, µs", token_cpu_us),
    ]);
    Ok(Costs { name, values })
}

/// Reads a response until it ends, and counts its newlines.
async fn count_newlines(mut response: reqwest::Response, newlines: Arc<AtomicUsize>) {
    while let Ok(Some(data)) = response.chunk().await {
        let count = data.iter().filter(|byte| **byte == b'\n').count();
        newlines.fetch_add(count, Ordering::Relaxed);
    }
}
