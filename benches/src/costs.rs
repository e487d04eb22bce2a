//! Performance regression check: counts instructions per operation with Valgrind, and compares them with
//! `benches/costs.json`. Unlike timings, instruction counts do not depend on the machine's load.
//!
//! Each *case* runs in a child process. A number in a case name is a block count for index operations, and a worker
//! count for decisions and admissions. Cases with `_event` in their name fill the index from KV events. The others use
//! *placements*, the gateway's record of where it routed each prompt.

mod callgrind;
mod committed;
mod proxy;

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};
use covey_crdt::change::Coverage;
use covey_mesh::host::Host;
use covey_mesh::output::Output;

use self::committed::{CommittedCounts, Counts, percent_change};
use crate::admissions::Admissions;
use crate::curve::Pool;
use crate::decisions::Decisions;
use crate::gateway::Gateway;
use crate::peers::GatewayPair;
use crate::prompt::Prompt;
use crate::requests::Requests;
use crate::subject::{Matches, Subject};
use crate::workload::{EVENT_BLOCKS, LONG_BLOCKS, WORKERS, Workload, prompts};
use crate::writes::{FIRST_EVENT, engine_cache};

const COSTS_PATH: &str = "benches/costs.json";
/// Operations per case.
const CALLS: usize = 400;
/// A routing decision among 40 workers in one pool.
const FEW_WORKERS: &str = "decision_40";
/// A routing decision among 2,000 workers in 50 pools.
const MANY_WORKERS: &str = "decision_2000_in_50";
/// A routing decision among 2,000 workers in one pool.
const LARGE_POOL: &str = "decision_2000";
/// A routing decision based on KV events, for a model with one lane (attention group).
const ONE_LANE: &str = "decision_240_1_lane";
/// Like [`ONE_LANE`], for a hybrid model with six lanes.
const SIX_LANES: &str = "decision_240_6_lanes";
/// Like [`SIX_LANES`], with prompts a quarter as long.
const SIX_LANES_SHORT: &str = "decision_240_6_lanes_short";
/// An admission with 40 workers and 100 queued requests.
const SHORT_QUEUE: &str = "admission_40";
/// An admission with 2,000 workers and 10,000 queued requests.
const LONG_QUEUE: &str = "admission_2000";

/// Scalability limits. In each entry, the first case may cost at most this many times as much as the second.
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

/// Runs `work` with instruction counting on. Valgrind finds this function by name, so it must not be inlined.
#[inline(never)]
fn counted(work: &mut dyn FnMut()) {
    work();
    // Prevents a tail call, which would run `work` outside this function's frame.
    std::hint::black_box(());
}

/// Counts [`CALLS`] calls, including dropping their results. `call` receives the call's index.
fn count_each<T>(mut call: impl FnMut(usize) -> T) {
    counted(&mut || (0..CALLS).for_each(|index| drop(std::hint::black_box(call(index)))));
}

/// Sets up a case and runs its operations. Any mesh timers that become due during the operations are counted too.
pub(crate) fn run(case: &str) -> Result<()> {
    let workload = Workload::new();
    let new_prompts = prompts(3, CALLS, FIRST_EVENT.end);
    let coverage = if case.contains("_event") {
        Coverage::Stored
    } else {
        Coverage::Placed
    };
    let mut gateway = Gateway::with_workload(&workload, coverage, EVENT_BLOCKS);
    let reader = gateway.reader();

    match case {
        "lookup_none" => {
            let uncached = Prompt::default().branch(0, 1, LONG_BLOCKS);
            count_each(|_| reader.look_up(&uncached, &mut Matches::new()));
        }
        "lookup_128" => {
            count_each(|index| reader.look_up(&workload.short[index], &mut Matches::new()))
        }
        "lookup_1250" | "lookup_1250_events" => {
            count_each(|index| reader.look_up(&workload.long[index], &mut Matches::new()))
        }

        "store_64" | "store_64_event" => {
            count_each(|index| gateway.store(index % WORKERS, &new_prompts[index], FIRST_EVENT))
        }
        "remove_64" | "remove_64_event" => count_chunk_removals(&mut gateway, &workload),
        "remove_1_event" => count_block_removals(&mut gateway, &workload),
        "retouch_1250" => count_repeated_placements(&mut gateway, &workload),
        "ingest_store_64" => count_ingestion(&new_prompts),
        "push_and_apply_op" => count_replication(),
        "curve_1250" => count_curve(),

        "request_20k" => count_requests(&workload),
        SHORT_QUEUE => count_admissions(40, 100),
        LONG_QUEUE => count_admissions(2_000, 10_000),
        FEW_WORKERS => count_decisions(1, 40),
        MANY_WORKERS => count_decisions(50, 40),
        LARGE_POOL => count_decisions(1, 2_000),
        ONE_LANE => count_event_decisions(1, LONG_BLOCKS),
        SIX_LANES => count_event_decisions(6, LONG_BLOCKS),
        SIX_LANES_SHORT => count_event_decisions(6, LONG_BLOCKS / 4),

        _ => bail!("unknown case {case:?}"),
    }
    Ok(())
}

/// Counts removing one event's worth of blocks from the end of a long prompt.
fn count_chunk_removals(gateway: &mut Gateway, workload: &Workload) {
    const WARM_UP_ROUNDS: usize = 3;
    let assignments = workload.assignments();

    // Unused blocks are queued before they are freed. Fill that queue first, so that the count includes freeing.
    let mut end = LONG_BLOCKS;
    for _ in 0..WARM_UP_ROUNDS {
        for &(worker, prompt) in &assignments[..CALLS] {
            gateway.remove(worker, prompt, end - EVENT_BLOCKS..end);
        }
        end -= EVENT_BLOCKS;
    }

    count_each(|index| {
        let (worker, prompt) = assignments[index];
        gateway.remove(worker, prompt, end - EVENT_BLOCKS..end)
    });
}

/// Counts removing the last block of a long prompt.
fn count_block_removals(gateway: &mut Gateway, workload: &Workload) {
    let assignments = workload.assignments();
    count_each(|index| {
        let (worker, prompt) = assignments[index];
        gateway.remove(worker, prompt, LONG_BLOCKS - 1..LONG_BLOCKS)
    });
}

/// Counts placing a long prompt on a worker that already has it.
fn count_repeated_placements(gateway: &mut Gateway, workload: &Workload) {
    let assignments = workload.assignments();
    count_each(|index| {
        let (worker, prompt) = assignments[index];
        gateway.place(worker, &prompt.blocks)
    });
}

/// Counts a KV event subscriber's work for one store event.
fn count_ingestion(prompts: &[Prompt]) {
    let mut cache = engine_cache();
    let batches: Vec<_> = prompts
        .iter()
        .map(|prompt| [prompt.store_event(FIRST_EVENT)])
        .collect();
    count_each(|index| cache.apply(&batches[index]));
}

/// Counts creating a placement on one gateway and applying it on another.
fn count_replication() {
    let (mut pair, next_prompts) = GatewayPair::with_conversations(CALLS);
    counted(&mut || {
        pair.replicate_turns(&next_prompts);
    });
}

/// Counts the cache curve estimator's work per placement, after it has seen the conversations' earlier turns.
fn count_curve() {
    const WARM_UP_CALLS: usize = 5 * CALLS;

    let mut pool = Pool::new(32);
    let mut changes = pool.run_conversations((WARM_UP_CALLS + CALLS) as u64);

    let mut measured = changes.split_off(WARM_UP_CALLS).into_iter();
    for change in changes {
        pool.host.on(Output::Changed(change));
    }

    count_each(|_| {
        let change = measured
            .next()
            .expect("there should be one change per call");
        pool.host.on(Output::Changed(change))
    });
}

/// Counts hashing, routing and finishing a 20,000-token request.
fn count_requests(workload: &Workload) {
    let requests = Requests::new(workload);
    let tokens = workload.long[0].tokens(0..LONG_BLOCKS);
    count_each(|_| requests.serve(&tokens));
}

fn count_admissions(workers: usize, queue_length: usize) {
    let mut pool = Admissions::new(workers, queue_length);
    count_each(|_| pool.admit_one());
}

fn count_decisions(pools: usize, pool_workers: usize) {
    let decisions = Decisions::new(pools, pool_workers, CALLS);
    count_each(|index| decisions.route(index));
}

fn count_event_decisions(lanes: u8, prompt_blocks: usize) {
    let window_groups = lanes - 1;
    let decisions = Decisions::with_events(WORKERS, window_groups, prompt_blocks, CALLS);
    count_each(|index| decisions.route(index));
}

/// Runs a case under Valgrind, and returns its instructions per operation. The profile is left next to `program`, for
/// inspection with `callgrind_annotate`.
fn profile_case(program: &Path, case: &str) -> Result<u64> {
    let profile = program.with_file_name(format!("{case}.callgrind"));
    let status = callgrind::command(&profile)
        .arg("--toggle-collect=*costs::counted*")
        .arg(program)
        .args(["--count", case])
        .status()
        .context("cannot start valgrind")?;

    let total = callgrind::total_instructions(&profile).unwrap_or(0);
    ensure!(
        status.success() && total > 0,
        "valgrind counted no instructions for {case} ({status})"
    );
    Ok(total / CALLS as u64)
}

/// Returns the compiler version and CPU architecture. Counts are only comparable if both match.
fn platform() -> String {
    let version = Command::new("rustc")
        .arg("--version")
        .output()
        .map(|output| output.stdout)
        .unwrap_or_default();
    let version = String::from_utf8_lossy(&version);
    format!("{} on {}", version.trim(), std::env::consts::ARCH)
}

/// Checks [`RATIOS_MAX`], which limits how costs grow with fleet size, queue length, prompt length and lane count.
fn check_ratios(counts: &Counts) -> Result<()> {
    for (case, reference, ratio_max) in RATIOS_MAX {
        let ratio = counts[case] as f64 / counts[reference] as f64;
        println!("{case} / {reference} = {ratio:.3} (at most {ratio_max})");
        ensure!(
            ratio <= ratio_max,
            "{case} takes more than {ratio_max} times the instructions of {reference}"
        );
    }
    Ok(())
}

/// Counts all cases, prints how they compare with the committed counts, and checks the ratios between them.
fn measure(committed: &CommittedCounts) -> Result<Counts> {
    println!(
        "{:<26} {:>9} {:>12} {:>12}",
        "instructions", "now", "vs committed", "vs lowest"
    );

    let mut counts = Counts::new();
    let program =
        std::env::current_exe().context("cannot determine the path of this executable")?;
    for case in CASES {
        let instructions = profile_case(&program, case)?;
        print_row(case, instructions, committed);
        counts.insert(case.to_owned(), instructions);
    }

    // The proxy cases run the real gateway binary, which is built into the same directory.
    let build_directory = program
        .parent()
        .expect("the executable should have a parent directory");
    for (case, instructions) in proxy::count_all(build_directory)? {
        print_row(case, instructions, committed);
        counts.insert(case.to_owned(), instructions);
    }

    check_ratios(&counts)?;
    Ok(counts)
}

fn print_row(case: &str, instructions: u64, committed: &CommittedCounts) {
    let change = percent_change(instructions, committed.instructions.get(case));
    let growth = percent_change(instructions, committed.lowest.get(case));
    println!("{case:<26} {instructions:>9} {change:>+10.1} % {growth:>+10.1} %");
}

fn read_committed() -> Result<CommittedCounts> {
    let text =
        std::fs::read_to_string(COSTS_PATH).with_context(|| format!("cannot read {COSTS_PATH}"))?;
    serde_json::from_str(&text).with_context(|| format!("cannot parse {COSTS_PATH}"))
}

/// Measures all cases and updates the committed counts. An increase beyond the tolerance requires a `reason`.
pub(crate) fn write(reason: &str) -> Result<()> {
    let committed = read_committed()?;
    let counts = measure(&committed)?;

    let updated = serde_json::json!(committed.updated(&platform(), &counts, reason)?);
    std::fs::write(COSTS_PATH, format!("{updated:#}\n"))
        .with_context(|| format!("cannot write {COSTS_PATH}"))
}

/// Measures all cases, and fails if any differs from its committed count by more than the tolerance.
pub(crate) fn check() -> Result<()> {
    let committed = read_committed()?;
    let counts = measure(&committed)?;
    committed.check(&platform(), &counts)
}
