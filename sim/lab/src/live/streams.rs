//! `covey-sim live streams`: memory per stream and CPU time per token of Covey and nginx, with many slow streams.
//!
//! Each stream has its own HTTP/1.1 connections and its own clock, so a gateway cannot combine tokens. The memory of the
//! kernel's sockets is not counted.

use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use clap::Args;
use futures_util::stream::{self, StreamExt as _};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::arm::{Arm, on_path};
use super::costs::{self, Cost, CostArgs, Costs};
use super::streaming_chat::Chat;
use super::{command, interruptible, up_to};
use crate::launch::{self, Gateway, Settings};
use covey_worker::stub::StubWorkers;

const WORKERS: usize = 8;
/// Requests that wait for their first token at the same time.
const OPENING_MAX: usize = 32;
/// No stream ends within a measurement.
const OUTPUT_TOKENS: usize = 500_000;

/// Arguments of `covey-sim live streams`.
#[derive(Args, Clone, Debug)]
pub struct StreamsArgs {
    /// Simultaneous streams
    #[arg(long, default_value_t = 1_000, value_parser = up_to(2_000))]
    streams: usize,
    /// Tokens of each stream per second
    #[arg(long, default_value_t = 10, value_parser = up_to(100))]
    tokens_per_s: usize,
    /// Size of each prompt
    #[arg(long, default_value_t = 2_000, value_parser = up_to(1_000_000))]
    prompt_bytes: usize,
    #[command(flatten)]
    costs: CostArgs,
}

/// Measures one program after the other, and prints the results.
///
/// # Errors
/// If a process cannot start, or a stream fails.
pub async fn run(args: &StreamsArgs) -> Result<ExitCode, String> {
    costs::prepare()?;
    args.costs.finish(&interruptible(measure_all(args)).await?)
}

async fn measure_all(args: &StreamsArgs) -> Result<Vec<Costs>, String> {
    let token_interval = Duration::from_secs(1) / args.tokens_per_s as u32;
    let workers = StubWorkers::start(super::MODEL, WORKERS, token_interval)
        .await
        .map_err(|error| format!("a worker cannot listen: {error}"))?;
    let (settings, mut all) = (Settings::new("gateway", &workers.urls), Vec::new());
    for (name, program) in args.costs.programs()? {
        let mut gateway = Gateway::start(name, command(program), &settings)?;
        gateway.ready().await?;
        all.push(measure(args, name, &gateway).await?);
    }
    if let Some(program) = on_path("nginx") {
        let mut nginx = Arm::Nginx.start_other(command(program), &workers.urls)?;
        let url = format!("http://{}/readiness", nginx.listen);
        nginx.child.until_ok(&url).await?;
        all.push(measure(args, "nginx", &nginx).await?);
    } else {
        eprintln!("SKIPPED: nginx is not on the PATH");
    }
    Ok(all)
}

async fn measure(
    args: &StreamsArgs,
    name: &'static str,
    gateway: &Gateway,
) -> Result<Costs, String> {
    let (child, http) = (&gateway.child, launch::http().build());
    let failed = |why: reqwest::Error| child.error(&format!("has failed a request ({why})"));
    let http = http.map_err(failed)?;
    let open = |number, output_tokens| {
        let chat = Chat {
            number,
            prompt_bytes: args.prompt_bytes,
            output_tokens,
        };
        chat.send(&http, gateway.listen)
    };
    // The first request loads code, which is no cost of a stream.
    open(0, 2)
        .await
        .map_err(failed)?
        .bytes()
        .await
        .map_err(failed)?;
    let idle_kib = child.resident_kib()?;

    let (line_ends, mut readers) = (Arc::new(AtomicUsize::new(0)), JoinSet::new());
    let requests = stream::iter(1..=args.streams).map(|number| open(number, OUTPUT_TOKENS));
    let mut responses = requests.buffer_unordered(OPENING_MAX);
    while let Some(response) = responses.next().await {
        readers.spawn(read(response.map_err(failed)?, Arc::clone(&line_ends)));
    }

    let start_s = child.cpu_s().unwrap_or_default();
    line_ends.store(0, Ordering::Relaxed);
    sleep(args.costs.duration()).await;
    let cpu_s = child.cpu_s().unwrap_or_default() - start_s;
    // An event is one line and an empty one.
    let tokens = line_ends.load(Ordering::Relaxed) as f64 / 2.0;
    if readers.try_join_next().is_some() {
        return Err(child.error("has ended a stream"));
    }
    let kib = (child.resident_kib()? - idle_kib) / args.streams as f64;
    let rate = tokens / args.costs.duration().as_secs_f64();
    let values = vec![
        Cost::new("stream_kib", "memory per stream, KiB", kib),
        Cost::new(
            "token_cpu_us",
            "CPU time per token, µs",
            cpu_s * 1e6 / tokens,
        ),
        Cost::new("tokens_per_s", "tokens/s", rate),
    ];
    Ok(Costs { name, values })
}

async fn read(mut response: reqwest::Response, line_ends: Arc<AtomicUsize>) {
    while let Ok(Some(data)) = response.chunk().await {
        let count = data.iter().filter(|byte| **byte == b'\n').count();
        line_ends.fetch_add(count, Ordering::Relaxed);
    }
}
