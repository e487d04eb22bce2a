//! `covey-live streams`: measures memory per stream and CPU time per token for Covey and nginx, using many slow
//! streams.
//!
//! Each stream has separate HTTP/1.1 connections and independent timing, so a gateway cannot batch tokens. Kernel
//! socket memory is not counted.

use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::Args;
use covey_testbed::launch::{self, Gateway, Settings};
use covey_testbed::method::{Method, on_path};
use covey_testbed::{command, interruptible, up_to};
use covey_worker::stub::StubWorkers;
use futures_util::stream::{self, StreamExt as _};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::costs::{self, Cost, CostArgs, Costs};
use super::streaming_chat::Chat;

const WORKERS: usize = 8;
/// How many streams may be waiting for their first token at the same time.
const CONCURRENT_OPENS_MAX: usize = 32;
/// The response length, chosen so that no stream ends during a measurement.
const OUTPUT_TOKENS: usize = 500_000;

/// Arguments of `covey-live streams`.
#[derive(Args, Clone, Debug)]
pub(crate) struct StreamsArgs {
    /// Number of concurrent streams
    #[arg(long, default_value_t = 1_000, value_parser = up_to(2_000))]
    streams: usize,
    /// Tokens per second in each stream
    #[arg(long, default_value_t = 10, value_parser = up_to(100))]
    tokens_per_s: usize,
    /// Size of each prompt
    #[arg(long, default_value_t = 2_000, value_parser = up_to(1_000_000))]
    prompt_bytes: usize,
    #[command(flatten)]
    costs: CostArgs,
}

/// Measures each program in turn, and prints the results.
///
/// # Errors
/// If a process cannot start, or a stream fails.
pub(super) async fn run(args: &StreamsArgs) -> Result<ExitCode> {
    costs::prepare()?;
    args.costs.finish(&interruptible(measure_all(args)).await?)
}

/// Measures each Covey binary, and then nginx if it is installed, in front of the same stub workers.
async fn measure_all(args: &StreamsArgs) -> Result<Vec<Costs>> {
    let token_interval = Duration::from_secs(1) / args.tokens_per_s as u32;
    let workers = StubWorkers::start(covey_testbed::MODEL, WORKERS, token_interval)
        .await
        .context("cannot bind a worker's listener")?;
    let settings = Settings::new("gateway", &workers.urls);

    let mut results = Vec::new();
    for (name, program) in args.costs.programs()? {
        let mut gateway = Gateway::start(name, command(program), &settings)?;
        gateway.ready().await?;
        results.push(measure(args, name, &gateway).await?);
    }

    if let Some(program) = on_path("nginx") {
        let mut nginx = Method::Nginx.start_third_party(command(program), &workers.urls)?;
        let url = format!("http://{}/readiness", nginx.listen);
        nginx.child.wait_for_ok(&url).await?;
        results.push(measure(args, "nginx", &nginx).await?);
    } else {
        eprintln!("SKIPPED: nginx is not on the PATH");
    }
    Ok(results)
}

/// Opens all streams through `gateway`, and measures its memory growth and CPU time while tokens flow.
async fn measure(args: &StreamsArgs, name: &'static str, gateway: &Gateway) -> Result<Costs> {
    let child = &gateway.child;
    let request_error = |error: reqwest::Error| child.error(&format!("failed a request ({error})"));
    let http = launch::http().build().map_err(request_error)?;

    // Warm up first, so that paging in the gateway's code is not counted as stream memory.
    let warm_up = Chat {
        number: 0,
        prompt_bytes: args.prompt_bytes,
        output_tokens: 2,
    };
    let response = warm_up
        .send(&http, gateway.listen)
        .await
        .map_err(request_error)?;
    response.bytes().await.map_err(request_error)?;
    let idle_kib = child.resident_kib()?;

    let newlines = Arc::new(AtomicUsize::new(0));
    let mut readers = JoinSet::new();
    let requests = stream::iter(1..=args.streams).map(|number| {
        let chat = Chat {
            number,
            prompt_bytes: args.prompt_bytes,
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

    let start_s = child.cpu_s().unwrap_or_default();
    newlines.store(0, Ordering::Relaxed);
    sleep(args.costs.duration()).await;
    let cpu_s = child.cpu_s().unwrap_or_default() - start_s;
    // Each token is one server-sent event, which consists of a data line and a blank line.
    let tokens = newlines.load(Ordering::Relaxed) as f64 / 2.0;
    if readers.try_join_next().is_some() {
        return Err(child.error("closed a stream early"));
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

/// Reads a response until it ends, and counts its newlines.
async fn count_newlines(mut response: reqwest::Response, newlines: Arc<AtomicUsize>) {
    while let Ok(Some(data)) = response.chunk().await {
        let count = data.iter().filter(|byte| **byte == b'\n').count();
        newlines.fetch_add(count, Ordering::Relaxed);
    }
}
