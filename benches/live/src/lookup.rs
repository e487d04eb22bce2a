//! `covey-live lookup`: measures [`Member::lookup`], from a slice of token IDs to the list of holders, and
//! to the eligibility and load of every worker.
//!
//! The baseline writes the same IDs as a JSON request, and looks that up. Both ways take turns, so that machine noise
//! affects them equally. This is not part of `covey-benches`, because a member needs the mesh's networking crates.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use covey::{
    Api, Config, End, EngineMetrics, Lookup, Member, ModelName, Prompt, WorkerId, WorkerSpec,
};
use covey_crdt::table::mix;
use covey_testbed::report::print;
use serde::Serialize;
use tokio::time::{sleep, timeout};

const MODEL: &str = "model";
const WORKERS: usize = 240;
const BLOCK_TOKENS: u32 = 16;
const PROMPT_TOKENS: usize = 20_000;
/// Every worker has this system prompt cached, so every lookup returns all workers.
const SHARED_TOKENS: usize = 2_000;
const VOCABULARY: u64 = 128_000;
const LOOKUPS: usize = 10_000;
/// The longest time that a lookup may take, as a share of the baseline's.
const RATIO_MAX: f64 = 0.25;

/// The body of a request to `/v1/completions`.
#[derive(Serialize)]
struct Body<'a> {
    model: &'a str,
    prompt: &'a [u32],
}

/// Prints the latency of both ways, and fails if their ratio exceeds [`RATIO_MAX`].
///
/// # Errors
/// If the member does not start, or a lookup misses a holder.
pub(super) async fn run() -> Result<ExitCode> {
    let member = timeout(Duration::from_secs(60), start_member())
        .await
        .context("the member did not record the prompts in time")??;

    let mut direct_times = Vec::new();
    let mut json_times = Vec::new();
    let mut status_times = Vec::new();
    for index in 0..LOOKUPS {
        let tokens = conversation(index % WORKERS);
        direct_times.push(time(|| member.lookup(Prompt::tokens(MODEL, &tokens)))?);

        // Use another conversation, whose index entries are not in the CPU's caches yet either.
        let tokens = conversation((index + WORKERS / 2) % WORKERS);
        json_times.push(time(|| look_up_as_json(&member, &tokens))?);

        let tokens = conversation((index + WORKERS / 4) % WORKERS);
        status_times.push(time(|| {
            let lookup = member.lookup(Prompt::tokens(MODEL, &tokens));
            std::hint::black_box(lookup.workers());
            lookup
        })?);
    }

    let direct_median = report("token IDs", direct_times)?;
    report("with `workers`", status_times)?;
    let json_median = report("by way of JSON", json_times)?;
    let ratio = direct_median.div_duration_f64(json_median);
    let line = format!("ratio of the medians: {ratio:.3} (at most {RATIO_MAX})\n");
    print(&line, false)?;

    Ok(if ratio <= RATIO_MAX {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Starts a standalone member, each of whose workers has one conversation cached.
async fn start_member() -> Result<Member> {
    let workers: Vec<_> = (0..WORKERS)
        .map(|number| WorkerId::new(&format!("worker-{number}"), 0))
        .collect::<Result<_, _>>()?;
    let mut config = Config::new(workers.iter().cloned().map(WorkerSpec::new).collect());
    config.models = vec![ModelName::new(MODEL)?];
    config.tokens.block_tokens = Some(BLOCK_TOKENS);

    let member = Member::start(config)?;
    for worker in &workers {
        member.report_metrics(
            worker,
            EngineMetrics::default().with_cache_tokens(1_000_000),
        );
    }
    while !member.is_ready() {
        sleep(Duration::from_millis(10)).await;
    }

    for (number, worker) in workers.iter().enumerate() {
        let lookup = member.lookup(Prompt::tokens(MODEL, &conversation(number)));
        member.record(&lookup, worker)?.finish(End::Completed);
    }

    // The mesh thread applies the placements in order.
    let last = conversation(WORKERS - 1);
    while !is_complete(&member.lookup(Prompt::tokens(MODEL, &last))) {
        sleep(Duration::from_millis(10)).await;
    }
    Ok(member)
}

/// Returns the token IDs of a conversation: the system prompt, followed by its own tokens.
fn conversation(number: usize) -> Vec<u32> {
    let token_at = |position| {
        let owner = if position < SHARED_TOKENS { 0 } else { number };
        let seed = owner * PROMPT_TOKENS + position;
        (mix(seed as u64) % VOCABULARY) as u32
    };
    (0..PROMPT_TOKENS).map(token_at).collect()
}

fn look_up_as_json(member: &Member, tokens: &[u32]) -> Lookup {
    let body = Body {
        model: MODEL,
        prompt: tokens,
    };
    let json = serde_json::to_vec(&body).expect("strings and integers should be serializable");
    member.lookup(member.router().read(Some(Api::Completions), &json))
}

/// Returns whether a lookup has found all workers, and one of them has the whole prompt cached but for its last block.
fn is_complete(lookup: &Lookup) -> bool {
    let reusable_tokens = PROMPT_TOKENS as u64 - u64::from(BLOCK_TOKENS);
    lookup.holders.len() == WORKERS && lookup.holders[0].cached_tokens == reusable_tokens
}

/// Returns how long a lookup takes, and checks its result.
fn time(look_up: impl FnOnce() -> Lookup) -> Result<Duration> {
    let started_at = Instant::now();
    let lookup = look_up();
    let elapsed = started_at.elapsed();

    ensure!(is_complete(&lookup), "a lookup missed a holder");
    Ok(elapsed)
}

/// Prints the median and the 99th percentile of `times`, and returns the median.
fn report(name: &str, mut times: Vec<Duration>) -> Result<Duration> {
    times.sort_unstable();
    let median = times[times.len() / 2];
    let p99 = times[times.len() * 99 / 100];

    let line = format!("{name:<16} median {median:>9.1?}   p99 {p99:>9.1?}\n");
    print(&line, false)?;
    Ok(median)
}
