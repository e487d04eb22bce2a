//! A gateway with its own tokenizer, worker list and routing policy needs two calls per request: `lookup` and `record`.
//!
//! Each input line holds the token IDs of one prompt. The program prints the worker that it would choose, and how many
//! of the tokens that worker can reuse.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::error::Error;
use std::io::{BufRead, Write, stdin, stdout};

use covey::{
    Config, End, EngineMetrics, Member, MeshSettings, ModelName, Prompt, SecretFile, WorkerSpec,
    WorkerStatus,
};

/// The program contacts no worker, so it pretends that the latest requests are still running.
const IN_FLIGHT_MAX: usize = 16;
/// How many more requests than the least busy worker a worker may have, and still be chosen for its cache.
const IMBALANCE_MAX: u32 = 4;

/// The policy is yours. This one takes the longest prefix among the eligible workers that are not too busy. Without the
/// limit on the load, a shared system prompt would draw every request to one worker.
fn choose(mut workers: Vec<WorkerStatus>) -> Option<WorkerStatus> {
    workers.retain(|status| status.eligibility.is_ok());
    let fewest_requests = workers.iter().map(|status| status.requests).min()?;

    workers.retain(|status| status.requests <= fewest_requests + IMBALANCE_MAX);
    workers.sort_by_key(|status| status.requests);
    workers
        .into_iter()
        .min_by_key(|status| Reverse(status.reusable_tokens))
}

fn main() -> Result<(), Box<dyn Error>> {
    let args: Vec<_> = std::env::args().skip(1).collect();
    run(&args, stdin().lock(), stdout())
}

/// Joins the mesh, routes each prompt in `input`, and leaves the mesh again.
pub(crate) fn run(
    args: &[String],
    input: impl BufRead,
    mut output: impl Write,
) -> Result<(), Box<dyn Error>> {
    let [seed, secret_file, model, urls] = args else {
        return Err("usage: mesh_only SEED SECRET_FILE MODEL URL,URL,…".into());
    };

    let secret_file = SecretFile::read(secret_file.as_ref())?;
    let net = secret_file.net_config("127.0.0.1:0".parse()?, vec![seed.clone()]);

    let workers: Vec<_> = urls
        .split(',')
        .map(WorkerSpec::parse)
        .collect::<Result<_, _>>()?;
    let mut config = Config::new(workers.clone());
    config.mesh = MeshSettings::new("mesh-only", net, secret_file.hash_key())?;
    config.models = vec![ModelName::new(model)?];
    config.tokens.block_tokens = Some(16); // Must match the engines' block size.

    let member = Member::start(config)?;
    for worker in &workers {
        member.report_metrics(
            &worker.id,
            EngineMetrics::default().with_cache_tokens(1_000_000),
        );
    }
    while !member.is_ready() {
        std::thread::sleep(std::time::Duration::from_millis(10));
    }

    let mut in_flight = VecDeque::new();
    for line in input.lines() {
        let tokens: Vec<u32> = line?
            .split_whitespace()
            .map(str::parse)
            .collect::<Result<_, _>>()?;
        let lookup = member.lookup(Prompt::tokens(model, &tokens));
        let Some(chosen) = choose(lookup.workers()) else {
            writeln!(output, "no worker is eligible")?;
            continue;
        };

        let mut lease = member.record(&lookup, &chosen.worker)?;
        // A real gateway would send the request here. If that failed, it would just drop the lease.
        lease.first_token();
        writeln!(output, "{} {}", chosen.worker, chosen.reusable_tokens)?;

        in_flight.push_back(lease);
        if in_flight.len() > IN_FLIGHT_MAX
            && let Some(oldest) = in_flight.pop_front()
        {
            oldest.finish(End::Completed);
        }
    }

    member.leave().wait();
    Ok(())
}
