//! Measures the index's memory use as growth of the resident set. Each case runs in a fresh process.
//!
//! Results are per *pair*, meaning one block cached on one worker. They are taken after loading the workload, and again
//! after *churn*, which stores and evicts many more prompts. Covey learns about blocks either from *placements*, its
//! record of where it routed each prompt, or from the engines' KV events.

use std::ops::Range;
use std::process::{Command, Stdio};

use covey_crdt::change::Coverage;
use covey_events::EngineCache;
use covey_mesh::limits::{LOG_AGE_MAX, Sizes};
use covey_mesh::time::millis;

use crate::gateway::Gateway;
use crate::prompt::{Prompt, SHARED_BLOCKS};
use crate::report::Report;
use crate::subject::{Baseline, Subject};
use crate::workload::{EVENT_BLOCKS, LONG_BLOCKS, PAIRS, WORKERS, Workload, prompt_seed};
use crate::writes::{FIRST_EVENT, SECOND_EVENT, engine_cache};

/// Number of prompts that churn stores.
const CHURN_PROMPTS: usize = 20_000;
/// Number of churn prompts that are cached at the same time.
const LIVE_PROMPTS: usize = 1_500;
/// One in this many churn prompts is partly cached on a second worker.
const SECOND_WORKER_PERIOD: usize = 4;
const LIVE_PAIRS: usize = (2 * LIVE_PROMPTS + LIVE_PROMPTS / SECOND_WORKER_PERIOD) * EVENT_BLOCKS;

/// Size of the large fleet, in which each worker caches the shared prefix and [`FLEET_PROMPTS`] prompts.
const FLEET_WORKERS: usize = 2_000;
const FLEET_PROMPTS: usize = 25;
const FLEET_CACHE_BLOCKS: usize = 30_000;
/// The blocks of a fleet prompt that follow the shared prefix.
const FLEET_SUFFIX: Range<usize> =
    SHARED_BLOCKS..SHARED_BLOCKS + (FLEET_CACHE_BLOCKS - SHARED_BLOCKS) / FLEET_PROMPTS;

/// Makes mimalloc return freed memory immediately, for both Covey and the baseline. By default it keeps several
/// megabytes, which is as much as the workload's whole index.
const EXACT_ALLOCATOR: [(&str, &str); 2] =
    [("MIMALLOC_PURGE_DELAY", "0"), ("MIMALLOC_ALLOW_THP", "0")];

/// Reports bytes per pair for placements and for KV events, each with and without replication logs.
pub(crate) fn measure(report: &Report, baseline: Option<Baseline>) {
    let baseline_results = baseline
        .is_some()
        .then(|| run_in_child("baseline", &EXACT_ALLOCATOR));

    // Each case yields two rows: before and after churn.
    let cases = [
        ("placed", ["fresh", "churned"]),
        ("placed-logs", ["fresh_with_logs", "churned_with_logs"]),
        ("stored", ["events", "events_churned"]),
        (
            "stored-logs",
            ["events_with_logs", "events_churned_with_logs"],
        ),
    ];
    for (case, rows) in cases {
        let results = run_in_child(case, &EXACT_ALLOCATOR);
        for (index, row) in rows.iter().enumerate() {
            let name = format!("bytes_per_pair_{row}");
            let baseline = baseline_results.as_ref().map(|results| results[index]);
            report.add(&name, "bytes", results[index], baseline);
        }
    }

    let results = run_in_child("ingest", &EXACT_ALLOCATOR);
    report.add("ingest_bytes_per_block", "bytes", results[0], None);
}

/// Reports total memory for the large fleet, with default allocator settings.
pub(crate) fn measure_fleet(report: &Report) {
    for (case, row) in [
        ("fleet-placed", "fleet_rss"),
        ("fleet-stored", "fleet_rss_events"),
    ] {
        report.add(row, "MB", run_in_child(case, &[])[0], None);
    }
}

/// Calls [`run`] in a new process, and returns the numbers that it prints.
fn run_in_child(case: &str, environment: &[(&str, &str)]) -> Vec<f64> {
    let output = Command::new(
        std::env::current_exe().expect("the path of this executable should be available"),
    )
    .args(["--resident", case])
    .envs(environment.iter().copied())
    .stderr(Stdio::inherit())
    .output()
    .expect("this executable should be able to start itself");

    serde_json::from_slice(&output.stdout)
        .expect("the benchmark case should print its results as JSON")
}

/// Runs one case in this process, and prints its results as a JSON array.
pub(crate) fn run(case: &str, baseline: Option<Baseline>) -> anyhow::Result<()> {
    let keeps_logs = case.ends_with("-logs");
    let results = match (case, baseline) {
        ("placed" | "placed-logs", _) => placement_bytes(new_gateway(Coverage::Placed, keeps_logs)),
        ("stored" | "stored-logs", _) => {
            event_bytes(&mut new_gateway(Coverage::Stored, keeps_logs))
        }
        ("baseline", Some(baseline)) => event_bytes(&mut *(baseline.new)()),
        ("ingest", _) => vec![subscriber_bytes_per_block()],
        ("fleet-placed", _) => vec![fleet_megabytes(Coverage::Placed)],
        ("fleet-stored", _) => vec![fleet_megabytes(Coverage::Stored)],
        _ => anyhow::bail!("unknown case {case:?}"),
    };

    println!("{results:?}");
    Ok(())
}

/// Returns this process's anonymous resident memory, which excludes mapped files.
fn resident_bytes() -> f64 {
    let status =
        std::fs::read_to_string("/proc/self/status").expect("memory benchmarks require Linux");
    let value = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:"))
        .expect("the kernel should report RssAnon");

    let kib: f64 = value
        .trim_end_matches("kB")
        .trim()
        .parse()
        .expect("RssAnon should be a number");
    kib * 1_024.0
}

/// Creates an empty gateway. Replication logs are optional, because their size depends on the write rate rather than on
/// the number of pairs.
fn new_gateway(coverage: Coverage, keeps_logs: bool) -> Gateway {
    let mut gateway = Gateway::new(coverage, WORKERS);
    gateway.node.set_sizes(Sizes {
        log_age_ms: if keeps_logs { millis(LOG_AGE_MAX) } else { 0 },
        ..Sizes::default()
    });
    gateway
}

/// The prompt that one round of churn stores.
struct ChurnPrompt {
    prompt: Prompt,
    /// The worker that caches the whole prompt, in two events.
    worker: usize,
    /// A worker that only caches the first event's blocks.
    second_worker: Option<usize>,
}

impl ChurnPrompt {
    fn new(round: usize) -> Self {
        let has_second_worker = round.is_multiple_of(SECOND_WORKER_PERIOD);
        Self {
            prompt: Prompt::new(prompt_seed(3, round), SECOND_EVENT.end),
            worker: round % WORKERS,
            second_worker: has_second_worker.then_some((round + 1 + round / WORKERS) % WORKERS),
        }
    }

    fn store(&self, subject: &mut dyn Subject) {
        subject.store(self.worker, &self.prompt, FIRST_EVENT);
        subject.store(self.worker, &self.prompt, SECOND_EVENT);
        if let Some(worker) = self.second_worker {
            subject.store(worker, &self.prompt, FIRST_EVENT);
        }
    }

    fn remove(&self, subject: &mut dyn Subject) {
        if let Some(worker) = self.second_worker {
            subject.remove(worker, &self.prompt, FIRST_EVENT);
        }
        subject.remove(self.worker, &self.prompt, SECOND_EVENT);
        subject.remove(self.worker, &self.prompt, FIRST_EVENT);
    }
}

/// Returns the bytes per pair before and after churn, for an index that is fed by KV events.
fn event_bytes(subject: &mut dyn Subject) -> Vec<f64> {
    let workload = Workload::new();
    let start_bytes = resident_bytes();
    workload.store(subject, EVENT_BLOCKS);
    let fresh = (resident_bytes() - start_bytes) / PAIRS as f64;

    for round in 0..CHURN_PROMPTS {
        ChurnPrompt::new(round).store(subject);
        if let Some(oldest) = round.checked_sub(LIVE_PROMPTS) {
            ChurnPrompt::new(oldest).remove(subject);
        }
    }

    let churned = (resident_bytes() - start_bytes) / (PAIRS + LIVE_PAIRS) as f64;
    vec![fresh, churned]
}

/// Returns the bytes per pair before and after churn, for a gateway that is fed by placements.
fn placement_bytes(mut gateway: Gateway) -> Vec<f64> {
    let workload = Workload::new();
    let start_bytes = resident_bytes();
    workload.store(&mut gateway, EVENT_BLOCKS);
    let fresh = (resident_bytes() - start_bytes) / PAIRS as f64;

    // Placements are never removed explicitly. Instead, a capacity limit evicts the least recently used ones.
    for worker in 0..WORKERS {
        gateway.set_spare_capacity(worker, (LIVE_PAIRS / WORKERS).cast_signed());
    }

    for round in 0..CHURN_PROMPTS {
        ChurnPrompt::new(round).store(&mut gateway);
        // Refresh the workload's prompts before they become old enough to be evicted.
        if round.is_multiple_of(LIVE_PROMPTS * 2 / 3) {
            gateway.place_all(&workload);
        }
    }

    let churned = (resident_bytes() - start_bytes) / gateway.pairs() as f64;
    vec![fresh, churned]
}

/// Returns a prompt that is unique to `worker` and `index`, apart from the shared prefix.
fn fleet_prompt(worker: usize, index: usize) -> Prompt {
    Prompt::new(prompt_seed(4, worker << 8 | index), FLEET_SUFFIX.end)
}

/// Returns the bytes per block in the tables that a KV event subscriber keeps, averaged over 60 engines with 10,000 to
/// 80,000 blocks each.
fn subscriber_bytes_per_block() -> f64 {
    let prompt_counts = 8..68;
    let start_bytes = resident_bytes();
    let caches: Vec<_> = prompt_counts.clone().map(churned_engine_cache).collect();

    let blocks = caches.len() * SHARED_BLOCKS + prompt_counts.sum::<usize>() * FLEET_SUFFIX.len();
    (resident_bytes() - start_bytes) / blocks as f64
}

/// Returns a subscriber's tables for an engine that holds `prompt_count` prompts and has replaced all of them twice.
fn churned_engine_cache(prompt_count: usize) -> EngineCache {
    // Every engine has a different size, so the size also serves as its worker number.
    let worker = prompt_count;
    let mut cache = engine_cache();

    for index in 0..3 * prompt_count {
        if let Some(oldest) = index.checked_sub(prompt_count) {
            cache.apply(&[fleet_prompt(worker, oldest).remove_event(FLEET_SUFFIX)]);
        }
        cache.apply(&[fleet_prompt(worker, index).store_event(FLEET_SUFFIX)]);
    }
    cache
}

/// Returns the resident set in MB, after every worker of the large fleet has filled its cache and then replaced all its
/// prompts.
fn fleet_megabytes(coverage: Coverage) -> f64 {
    const CHUNK_BLOCKS: usize = LONG_BLOCKS / 4;

    let mut gateway = Gateway::new(coverage, FLEET_WORKERS);
    for worker in 0..FLEET_WORKERS {
        gateway.set_spare_capacity(worker, FLEET_CACHE_BLOCKS.cast_signed());
        gateway.store(worker, &Prompt::new(0, SHARED_BLOCKS), 0..SHARED_BLOCKS);
    }

    for index in 0..2 * FLEET_PROMPTS {
        for worker in 0..FLEET_WORKERS {
            // KV events report evictions explicitly, whereas the capacity limit evicts placements.
            if coverage == Coverage::Stored && index >= FLEET_PROMPTS {
                let oldest = fleet_prompt(worker, index - FLEET_PROMPTS);
                gateway.remove(worker, &oldest, FLEET_SUFFIX);
            }

            let prompt = fleet_prompt(worker, index);
            for start in FLEET_SUFFIX.step_by(CHUNK_BLOCKS) {
                let end = FLEET_SUFFIX.end.min(start + CHUNK_BLOCKS);
                gateway.store(worker, &prompt, start..end);
            }
        }
    }

    assert_eq!(gateway.pairs(), FLEET_WORKERS * FLEET_CACHE_BLOCKS);
    resident_bytes() / 1e6
}
