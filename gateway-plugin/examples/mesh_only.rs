//! A gateway with its own tokenizer, worker list and routing policy needs two calls per request: `lookup` and `record`.
//!
//! Each input line holds the token IDs of one prompt. The program prints the worker that it would choose, and how many
//! of the tokens that worker can reuse.

use std::error::Error;
use std::io::{BufRead, Write, stdin, stdout};

use covey::{
    Config, End, EngineMetrics, Member, MeshSettings, ModelName, Prompt, SecretFile, UnknownWorker,
    WorkerId, WorkerSpec,
};

/// Routes one prompt, and returns its worker with the tokens that it can reuse there.
fn route(
    member: &Member,
    prompt: Prompt<'_>,
    next_in_turn: &WorkerId,
) -> Result<(WorkerId, u64), UnknownWorker> {
    let lookup = member.lookup(prompt);

    // The policy is yours. This one takes the longest prefix, and falls back to round robin.
    let (worker, reused_tokens) = match lookup.holders.first() {
        Some(best) => (&best.worker, best.tokens()),
        None => (next_in_turn, 0),
    };

    let lease = member.record(&lookup, worker)?;
    // A real gateway would send the request here. If that failed, it would just drop the lease.
    lease.finish(End::Completed);

    Ok((worker.clone(), reused_tokens))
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

    for (line, next) in input.lines().zip(workers.iter().cycle()) {
        let tokens: Vec<u32> = line?
            .split_whitespace()
            .map(str::parse)
            .collect::<Result<_, _>>()?;
        let (worker, reused_tokens) = route(&member, Prompt::tokens(model, &tokens), &next.id)?;
        writeln!(output, "{worker} {reused_tokens}")?;
    }

    member.leave().wait();
    Ok(())
}
