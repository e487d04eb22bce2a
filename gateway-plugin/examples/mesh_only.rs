//! Only the mesh, for a gateway with its own tokens, workers and policy. Each line of the input has the token IDs of a
//! prompt. For each, the program prints a worker and its cached tokens.

use std::error::Error;
use std::io::{BufRead, Write, stdin, stdout};

use covey::{Coverage, MeshSettings, NetConfig, WorkerSpec, derive_hash_key, load_secret};

fn main() -> Result<(), Box<dyn Error>> {
    let args: Vec<_> = std::env::args().skip(1).collect();
    run(&args, stdin().lock(), stdout())
}

pub(crate) fn run(
    args: &[String],
    input: impl BufRead,
    mut output: impl Write,
) -> Result<(), Box<dyn Error>> {
    let [seed, secret_file, model, urls] = args else {
        return Err("usage: mesh_only SEED SECRET_FILE MODEL URL,URL,…".into());
    };
    let secret = load_secret(secret_file.as_ref())?;
    let hash_key = derive_hash_key(&secret); // As `covey gateway` without `mesh.hash_key_file`.
    let net = NetConfig::new("127.0.0.1:0".parse()?, vec![seed.clone()], secret);
    let coverage = Coverage::start(MeshSettings::new("mesh-only", net, hash_key)?)?;
    let hasher = coverage.hasher(model, 16)?; // The block size of the engines.
    let workers: Vec<_> = urls
        .split(',')
        .map(WorkerSpec::parse)
        .collect::<Result<_, _>>()?;
    for worker in &workers {
        coverage.add_worker(worker.id.clone(), 1_000_000); // The size of its cache, in tokens.
    }
    while !coverage.is_ready() {
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    for (line, next) in input.lines().zip(workers.iter().cycle()) {
        let tokens: Result<Vec<u32>, _> = line?.split_whitespace().map(str::parse).collect();
        let prompt = hasher.hash(&tokens?);
        // The policy: the longest prefix, or else round robin.
        let best = coverage.holders(&prompt).into_iter().next();
        let (worker, cached) =
            best.map_or((next.id.clone(), 0), |it| (it.worker, it.cached_tokens));
        writeln!(output, "{worker} {cached}")?; // A gateway sends the request here.
        coverage.place(&worker, &prompt);
    }
    coverage.leave().wait();
    Ok(())
}
