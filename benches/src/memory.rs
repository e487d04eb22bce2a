//! Memory: the growth of the resident set. Each index is measured in a separate process.

use std::ops::Range;
use std::process::{Command, Stdio};

use covey_crdt::change::Coverage;
use covey_mesh::limits::{LOG_AGE_MS, Sizes};

use crate::gateway::Gateway;
use crate::lookups::warm;
use crate::prompt::{Prompt, SHARED};
use crate::report::Report;
use crate::subject::{Pairs, Rival, Subject};
use crate::timing::{median, timed};
use crate::workload::{EVENT, LONG, PAIRS, Random, WORKERS, Workload};
use crate::writes::{FIRST, SECOND, engine_cache};

/// Prompts of the churn, and those that are cached at the same time. Every fourth has a second holder for its first
/// event.
const CHURN: usize = 20_000;
const LIVE: usize = 1_500;
const LIVE_PAIRS: usize = LIVE * 2 * EVENT + LIVE / 4 * EVENT;
/// The large fleet: each worker has the shared prefix and 25 prompts, 30,000 blocks in total.
const FLEET_WORKERS: usize = 2_000;
const FLEET_PROMPTS: usize = 25;
const FLEET_PROMPT_BLOCKS: usize = SHARED + (30_000 - SHARED) / FLEET_PROMPTS;

/// The allocator keeps some MB of free memory by default, which is as much as the whole index of the workload. These
/// settings apply to Covey and to the rival.
const EXACT_ALLOCATOR: [(&str, &str); 2] =
    [("MIMALLOC_PURGE_DELAY", "0"), ("MIMALLOC_ALLOW_THP", "0")];

/// Returns the size of the resident set without files, in bytes.
fn resident() -> f64 {
    let status =
        std::fs::read_to_string("/proc/self/status").expect("memory is measured on Linux only");
    let kib = status.lines().find_map(|line| {
        line.strip_prefix("RssAnon:")?
            .split_whitespace()
            .next()?
            .parse::<f64>()
            .ok()
    });
    kib.expect("the kernel reports RssAnon") * 1_024.0
}

/// Runs a case in a new process. Returns its results.
fn spawn(case: &str, environment: &[(&str, &str)]) -> Vec<f64> {
    let mut command = Command::new(std::env::current_exe().expect("this program has a path"));
    let output = command
        .args(["--resident", case])
        .envs(environment.iter().copied())
        .stderr(Stdio::inherit())
        .output();
    serde_json::from_slice(&output.expect("this program can start itself").stdout)
        .expect("the case prints its results")
}

pub(crate) fn measure(report: &mut Report, rival: Option<Rival>) {
    let theirs = rival.map(|_| spawn("rival", &EXACT_ALLOCATOR));
    for (case, names) in [
        ("placed", ["fresh", "churned"]),
        ("stored", ["events", "events_churned"]),
    ] {
        for (variant, suffix) in [("", ""), ("-logs", "_with_logs")] {
            let ours = spawn(&format!("{case}{variant}"), &EXACT_ALLOCATOR);
            for (nth, name) in names.iter().enumerate() {
                report.add(
                    &format!("bytes_per_pair_{name}{suffix}"),
                    "bytes",
                    ours[nth],
                    theirs.as_ref().map(|all| all[nth]),
                );
            }
        }
    }
    report.add(
        "ingest_bytes_per_block",
        "bytes",
        spawn("ingest", &EXACT_ALLOCATOR)[0],
        None,
    );
}

pub(crate) fn measure_fleet(report: &mut Report) {
    for (case, suffix) in [("fleet-placed", ""), ("fleet-stored", "_events")] {
        let rows = [
            ("fleet_rss", "MB"),
            ("fleet_lookup_warm", "ns"),
            ("fleet_lookup_random", "ns"),
        ];
        for ((name, unit), value) in rows.into_iter().zip(spawn(case, &[])) {
            report.add(&format!("{name}{suffix}"), unit, value, None);
        }
    }
}

/// Prints the results of a case.
pub(crate) fn run(case: &str, rival: Option<Rival>) -> Result<(), String> {
    let results = match (case, rival) {
        ("placed" | "placed-logs", _) => of_placements(case.ends_with("logs")),
        ("stored" | "stored-logs", _) => {
            of_events(&mut gateway(Coverage::Stored, case.ends_with("logs")))
        }
        ("rival", Some(rival)) => of_events(&mut *(rival.new)()),
        ("ingest", _) => vec![of_ingest()],
        ("fleet-placed", _) => of_fleet(Coverage::Placed),
        ("fleet-stored", _) => of_fleet(Coverage::Stored),
        _ => return Err(format!("there is no case {case:?}")),
    };
    println!("{results:?}");
    Ok(())
}

/// Returns a gateway that retains ops as usual, or none. The size of the logs depends on the rate of ops, not on the
/// number of pairs.
fn gateway(coverage: Coverage, has_logs: bool) -> Gateway {
    let mut gateway = Gateway::new(coverage, WORKERS);
    gateway.node.set_sizes(Sizes {
        log_age_ms: if has_logs { LOG_AGE_MS } else { 0 },
        ..Sizes::default()
    });
    gateway
}

/// Returns the prompt of a round of the churn, and its events with their workers.
fn churn(
    round: usize,
) -> (
    Prompt,
    impl DoubleEndedIterator<Item = (usize, Range<usize>)>,
) {
    let events = [(round % WORKERS, FIRST), (round % WORKERS, SECOND)];
    let second = round
        .is_multiple_of(4)
        .then_some(((round + 1 + round / WORKERS) % WORKERS, FIRST));
    (
        Prompt::new(3 << 24 | round, SECOND.end),
        events.into_iter().chain(second),
    )
}

/// Returns the bytes per pair, fresh and after churn.
fn of_events(subject: &mut dyn Subject) -> Vec<f64> {
    let (workload, before) = (Workload::new(), resident());
    workload.store(subject, EVENT);
    let fresh = (resident() - before) / PAIRS as f64;
    for round in 0..CHURN {
        let (prompt, events) = churn(round);
        events.for_each(|(worker, blocks)| _ = subject.store(worker, &prompt, blocks));
        if let Some((prompt, events)) = round.checked_sub(LIVE).map(churn) {
            events
                .rev()
                .for_each(|(worker, blocks)| _ = subject.remove(worker, &prompt, blocks));
        }
    }
    vec![fresh, (resident() - before) / (PAIRS + LIVE_PAIRS) as f64]
}

/// As [`of_events`]. Capacities remove the old prompts of the churn. Those of the workload are used again, so that they
/// stay.
fn of_placements(has_logs: bool) -> Vec<f64> {
    let (mut gateway, workload, before) = (
        gateway(Coverage::Placed, has_logs),
        Workload::new(),
        resident(),
    );
    workload.store(&mut gateway, EVENT);
    let fresh = (resident() - before) / PAIRS as f64;
    (0..WORKERS).for_each(|worker| _ = gateway.limit(worker, (LIVE_PAIRS / WORKERS).cast_signed()));
    for round in 0..CHURN {
        let (prompt, events) = churn(round);
        events.for_each(|(worker, blocks)| _ = gateway.store(worker, &prompt, blocks));
        if round.is_multiple_of(LIVE * 2 / 3) {
            workload
                .held()
                .into_iter()
                .for_each(|(worker, prompt)| _ = gateway.place(worker, &prompt.blocks));
        }
    }
    vec![fresh, (resident() - before) / gateway.pairs() as f64]
}

fn fleet_prompt(worker: usize, nth: usize) -> Prompt {
    Prompt::new(4 << 24 | worker << 8 | nth, FLEET_PROMPT_BLOCKS)
}

/// Returns the bytes per block in the tables of 60 engines with 10,000 to 80,000 blocks, after each has replaced its
/// blocks twice.
fn of_ingest() -> f64 {
    let (before, own, sizes) = (resident(), SHARED..FLEET_PROMPT_BLOCKS, 8..68);
    let engine = |prompts: usize| {
        let mut cache = engine_cache();
        for nth in 0..3 * prompts {
            cache.apply(
                nth.checked_sub(prompts)
                    .map(|old| fleet_prompt(prompts, old).removed(own.clone()))
                    .as_slice(),
            );
            cache.apply(&[fleet_prompt(prompts, nth).stored(own.clone())]);
        }
        cache
    };
    let engines: Vec<_> = sizes.clone().map(engine).collect();
    (resident() - before) / (engines.len() * SHARED + sizes.sum::<usize>() * own.len()) as f64
}

/// Returns the whole resident set in MB after all prompts were replaced once, and the times of lookups.
fn of_fleet(coverage: Coverage) -> Vec<f64> {
    let (mut gateway, own) = (
        Gateway::new(coverage, FLEET_WORKERS),
        SHARED..FLEET_PROMPT_BLOCKS,
    );
    for worker in 0..FLEET_WORKERS {
        gateway.limit(worker, 30_000);
        gateway.store(worker, &Prompt::new(0, SHARED), 0..SHARED);
    }
    for nth in 0..2 * FLEET_PROMPTS {
        for worker in 0..FLEET_WORKERS {
            if let (Some(old), Coverage::Stored) = (nth.checked_sub(FLEET_PROMPTS), coverage) {
                gateway.remove(worker, &fleet_prompt(worker, old), own.clone());
            }
            let prompt = fleet_prompt(worker, nth);
            for from in own.clone().step_by(LONG / 4) {
                gateway.store(worker, &prompt, from..own.end.min(from + LONG / 4));
            }
        }
    }
    assert_eq!(gateway.pairs(), 60_000_000);
    let (megabytes, reader, mut random) = (resident() / 1e6, gateway.reader(), Random(3));
    let mut cached = std::iter::repeat_with(|| {
        fleet_prompt(
            random.below(FLEET_WORKERS),
            FLEET_PROMPTS + random.below(FLEET_PROMPTS),
        )
    });
    let few: Vec<Prompt> = cached.by_ref().take(200).collect();
    let any = median(
        cached
            .take(10_000)
            .map(|prompt| timed(|| reader.look_up(&prompt, &mut Pairs::new()))),
    );
    vec![megabytes, warm(&*reader, &few), any]
}
