//! Instructions per operation, counted by Valgrind and compared with `benches/costs.json`. Unlike times, they do not
//! depend on the load of the machine.

mod baseline;
mod callgrind;
mod proxy;

use std::path::Path;
use std::process::Command;

use covey_crdt::change::Coverage;
use covey_crdt::keyspace::Unit;
use covey_mesh::host::Host;
use covey_mesh::output::Output;

use self::baseline::{Baseline, Counts, percent};
use crate::admissions::Admissions;
use crate::curve::Pool;
use crate::decisions::Decisions;
use crate::gateway::Gateway;
use crate::peers::Pair;
use crate::prompt::{BLOCK_TOKENS, Prompt};
use crate::requests::Requests;
use crate::subject::{Pairs, Subject};
use crate::workload::{EVENT, LONG, WORKERS, Workload, prompts};
use crate::writes::{FIRST, engine_cache};

const BASELINE: &str = "benches/costs.json";
/// Operations of each case.
const CALLS: usize = 400;
/// Decisions among 40 workers in one pool, and among 2,000 workers in 50 pools and in one.
const FEW_WORKERS: &str = "decision_40";
const MANY_WORKERS: &str = "decision_2000_in_50";
const LARGE_POOL: &str = "decision_2000";
/// Decisions by KV events among 240 workers: with one lane, with six, and with six and a prompt of a quarter of the
/// length.
const ONE_LANE: &str = "decision_240_1_lane";
const SIX_LANES: &str = "decision_240_6_lanes";
const SIX_LANES_SHORT: &str = "decision_240_6_lanes_short";
/// One admission with 40 workers and 100 waiting requests, and with 2,000 and 10,000.
const SHORT_QUEUE: &str = "admission_40";
const LONG_QUEUE: &str = "admission_2000";
/// Two cases, and the largest ratio of their instructions.
const RATIOS_MAX: [(&str, &str, f64); 5] = [
    (LONG_QUEUE, SHORT_QUEUE, 2.0),
    (LARGE_POOL, FEW_WORKERS, 1.5),
    (MANY_WORKERS, FEW_WORKERS, 1.1),
    (SIX_LANES, ONE_LANE, 2.0),
    (SIX_LANES, SIX_LANES_SHORT, 1.1),
];
const CASES: [&str; 22] = [
    "lookup_none",
    "lookup_128",
    "lookup_1250",
    "lookup_1250_events",
    "store_64",
    "store_64_event",
    "remove_64",
    "remove_64_event",
    "remove_1_event",
    "retouch_1250",
    "ingest_store_64",
    "push_and_apply_op",
    "request_20k",
    "curve_1250",
    FEW_WORKERS,
    MANY_WORKERS,
    LARGE_POOL,
    ONE_LANE,
    SIX_LANES,
    SIX_LANES_SHORT,
    SHORT_QUEUE,
    LONG_QUEUE,
];

/// Valgrind counts the instructions within this function.
#[inline(never)]
fn counted(work: &mut dyn FnMut()) {
    work();
    std::hint::black_box(());
}

fn count_each<T>(mut call: impl FnMut(usize) -> T) {
    counted(&mut || (0..CALLS).for_each(|nth| drop(std::hint::black_box(call(nth)))));
}

/// Counts placements in a cache curve that knows their conversations.
fn count_curve() {
    let (mut pool, mut changes) = (Pool::new(32), Vec::new());
    pool.converse(6 * CALLS as u64, |_, change| changes.push(change));
    let mut last = changes.split_off(5 * CALLS).into_iter();
    for change in changes {
        pool.host.on(Output::Changed(change));
    }
    count_each(|_| {
        pool.host
            .on(Output::Changed(last.next().expect("one for each call")))
    });
}

fn count_admissions(workers: usize, waiting: usize) {
    let mut pool = Admissions::new(workers, waiting);
    count_each(|_| pool.admit_one());
}

/// Runs the operations of a case. The timers of the node count, too.
pub(crate) fn run(case: &str) -> Result<(), String> {
    let (workload, new) = (Workload::new(), prompts(3, CALLS, FIRST.end));
    let coverage = if case.contains("_event") {
        Coverage::Stored
    } else {
        Coverage::Placed
    };
    let mut gateway = Gateway::with(&workload, coverage, EVENT);
    let reader = gateway.reader();
    match case {
        "lookup_none" => {
            let other = Prompt::default().branch(0, 1, LONG);
            count_each(|_| reader.look_up(&other, &mut Pairs::new()));
        }
        "lookup_128" => count_each(|nth| reader.look_up(&workload.short[nth], &mut Pairs::new())),
        "lookup_1250" | "lookup_1250_events" => {
            count_each(|nth| reader.look_up(&workload.long[nth], &mut Pairs::new()))
        }
        "store_64" | "store_64_event" => {
            count_each(|nth| gateway.store(nth % WORKERS, &new[nth], FIRST))
        }
        "remove_64" | "remove_64_event" => {
            let held = workload.held();
            let mut remove =
                |nth: usize, from| gateway.remove(held[nth].0, held[nth].1, from..from + EVENT);
            // The queue of unused blocks is filled first, so that freeing them counts.
            (0..3 * CALLS)
                .for_each(|nth| _ = remove(nth % CALLS, LONG - EVENT * (1 + nth / CALLS)));
            count_each(|nth| remove(nth, LONG - 4 * EVENT));
        }
        "remove_1_event" => {
            let held = workload.held();
            count_each(|nth| gateway.remove(held[nth].0, held[nth].1, LONG - 1..LONG));
        }
        "retouch_1250" => {
            let held = workload.held();
            count_each(|nth| gateway.place(held[nth].0, &held[nth].1.blocks));
        }
        "ingest_store_64" => {
            let (mut cache, events) = (
                engine_cache(),
                new.iter()
                    .map(|prompt| [prompt.stored(FIRST)])
                    .collect::<Vec<_>>(),
            );
            count_each(|nth| cache.apply(&events[nth]));
        }
        "push_and_apply_op" => {
            let (mut pair, all) = Pair::with_conversations(CALLS);
            counted(&mut || _ = pair.next_turns(&all));
        }
        SHORT_QUEUE => count_admissions(40, 100),
        LONG_QUEUE => count_admissions(2_000, 10_000),
        "curve_1250" => count_curve(),
        "request_20k" => {
            let (requests, tokens) = (
                Requests::new(&workload, Unit::Tokens, BLOCK_TOKENS),
                workload.long[0].tokens(0..LONG),
            );
            count_each(|_| requests.serve(&tokens));
        }
        FEW_WORKERS | MANY_WORKERS | LARGE_POOL => {
            let pools = if case == MANY_WORKERS { 50 } else { 1 };
            let pool_workers = if case == LARGE_POOL { 2_000 } else { 40 };
            let decisions = Decisions::new(pools, pool_workers, CALLS);
            count_each(|nth| decisions.route(nth));
        }
        ONE_LANE | SIX_LANES | SIX_LANES_SHORT => {
            let windows = if case == ONE_LANE { 0 } else { 5 };
            let blocks = if case == SIX_LANES_SHORT {
                LONG / 4
            } else {
                LONG
            };
            let decisions = Decisions::with_events(240, windows, blocks, CALLS);
            count_each(|nth| decisions.route(nth));
        }
        _ => return Err(format!("there is no case {case:?}")),
    }
    Ok(())
}

/// Returns the instructions of one operation. The profile stays next to the program, for `callgrind_annotate`.
fn count(program: &Path, case: &str) -> Result<u64, String> {
    let profile = program.with_file_name(format!("{case}.callgrind"));
    let status = callgrind::command(&profile)
        .arg("--toggle-collect=*costs::counted*")
        .arg(program)
        .args(["--count", case])
        .status()
        .map_err(|error| format!("cannot start valgrind: {error}"))?;

    let total = callgrind::total_instructions(&profile);
    let total = total.filter(|total| status.success() && *total > 0);
    total
        .map(|total| total / CALLS as u64)
        .ok_or_else(|| format!("valgrind counted nothing for {case} ({status})"))
}

/// Returns what the counts depend on besides the code.
fn platform() -> String {
    let version = Command::new("rustc")
        .arg("--version")
        .output()
        .map(|output| output.stdout)
        .unwrap_or_default();
    format!(
        "{} on {}",
        String::from_utf8_lossy(&version).trim(),
        std::env::consts::ARCH
    )
}

/// Checks that the cost of a decision does not depend on the workers of other pools or on the length of the prompt,
/// and little on the lanes.
fn check_decisions(counts: &Counts) -> Result<(), String> {
    for (case, other, ratio_max) in RATIOS_MAX {
        let ratio = counts[case] as f64 / counts[other] as f64;
        println!("{case} / {other} = {ratio:.3} (at most {ratio_max})");
        if ratio > ratio_max {
            return Err(format!(
                "{case} takes more than {ratio_max} times the instructions of {other}"
            ));
        }
    }
    Ok(())
}

/// Counts all cases, prints them next to the baseline, and checks their ratios.
fn measure() -> Result<(Baseline, Counts), String> {
    let text = std::fs::read_to_string(BASELINE)
        .map_err(|error| format!("cannot read {BASELINE}: {error}"))?;
    let baseline: Baseline =
        serde_json::from_str(&text).map_err(|error| format!("cannot read {BASELINE}: {error}"))?;
    println!(
        "{:<26} {:>9} {:>12} {:>12}",
        "instructions", "now", "to baseline", "to lowest"
    );

    let mut counts = Counts::new();
    let mut record = |case: &str, now: u64| {
        let change = percent(now, baseline.instructions.get(case));
        let growth = percent(now, baseline.lowest.get(case));
        println!("{case:<26} {now:>9} {change:>+10.1} % {growth:>+10.1} %");
        counts.insert(case.to_owned(), now);
    };

    let program =
        std::env::current_exe().map_err(|error| format!("cannot find this program: {error}"))?;
    for case in CASES {
        record(case, count(&program, case)?);
    }

    let build_directory = program.parent().expect("a program is in a directory");
    for (case, instructions) in proxy::count_all(build_directory)? {
        record(case, instructions);
    }

    check_decisions(&counts)?;
    Ok((baseline, counts))
}

pub(crate) fn write(reason: &str) -> Result<(), String> {
    let (baseline, counts) = measure()?;
    let baseline = serde_json::json!(baseline.updated(&platform(), &counts, reason)?);
    std::fs::write(BASELINE, format!("{baseline:#}\n"))
        .map_err(|error| format!("cannot write {BASELINE}: {error}"))
}

pub(crate) fn check() -> Result<(), String> {
    let (baseline, counts) = measure()?;
    baseline.check(&platform(), &counts)
}
