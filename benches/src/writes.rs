//! Benchmarks index updates, and the ingestion of KV events.
//!
//! Updates come either from *placements*, the gateway's record of where it routed each prompt, or from the engines' KV
//! events. Each update is an *op* that is applied to the *replica*, the gateway's copy of the replicated state, and
//! then published to readers. A number in a row name is a block count.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use covey_crdt::change::Coverage;
use covey_crdt::hash::HashKey;
use covey_crdt::id::ModelName;
use covey_crdt::lattice::Merged;
use covey_events::{EngineCache, Event};

use crate::gateway::Gateway;
use crate::prompt::{Prompt, SHARED_BLOCKS};
use crate::report::Report;
use crate::subject::{Baseline, Matches, Reader, Subject};
use crate::timing::{compare_many, median, median_of_rounds, percentile, timed};
use crate::workload::{EVENT_BLOCKS, LONG_BLOCKS, WORKERS, Workload, prompts};

/// The blocks in a new prompt's first KV event, right after the shared prefix.
pub(crate) const FIRST_EVENT: Range<usize> = SHARED_BLOCKS..SHARED_BLOCKS + EVENT_BLOCKS;
/// The blocks in a new prompt's second KV event.
pub(crate) const SECOND_EVENT: Range<usize> = FIRST_EVENT.end..FIRST_EVENT.end + EVENT_BLOCKS;
/// The single block that follows both events.
const LAST_BLOCK: Range<usize> = SECOND_EVENT.end..SECOND_EVENT.end + 1;
const READER_THREADS: usize = 4;

/// Row names for the results of [`time_updates`].
const UPDATE_ROWS: [&str; 6] = [
    "store_64",
    "store_64_append",
    "store_64_second_holder",
    "store_1",
    "remove_1",
    "remove_64",
];

#[derive(Clone, Copy)]
enum IndexKind {
    Covey(Coverage),
    Baseline(Baseline),
}

/// Measures all write rows: plain updates, repeated placements, updates under read load, and event ingestion.
pub(crate) fn measure(report: &mut Report, baseline: Option<Baseline>) {
    let workload = Workload::new();
    let new_prompts = prompts(3, 1_500, LAST_BLOCK.end);
    measure_updates(report, baseline, &workload, &new_prompts);

    let [full_path_ns, replica_ns] = median_of_rounds(|| time_repeated_placements(&workload));
    report.add("retouch_1250", "ns", full_path_ns, None);
    report.add("retouch_1250_by_tip", "ns", replica_ns, None);

    let [p99_ns, staleness_ms] = median_of_rounds(|| time_stores_with_readers(&workload));
    report.add("store_64_busy_readers_p99", "ns", p99_ns, None);
    report.add("view_age_busy_readers_max", "ms", staleness_ms, None);

    measure_ingestion(report, &new_prompts[..500]);
}

/// Reports [`UPDATE_ROWS`] for placements and for KV events, each next to the baseline index.
fn measure_updates(
    report: &mut Report,
    baseline: Option<Baseline>,
    workload: &Workload,
    new_prompts: &[Prompt],
) {
    let mut kinds = vec![
        IndexKind::Covey(Coverage::Placed),
        IndexKind::Covey(Coverage::Stored),
    ];
    kinds.extend(baseline.map(IndexKind::Baseline));

    // Every round needs a fresh index, because removing placements permanently lowers a worker's capacity.
    let results = compare_many(&mut kinds, |kind| match *kind {
        IndexKind::Covey(coverage) => {
            let mut gateway = Gateway::with_workload(workload, coverage, EVENT_BLOCKS);
            time_updates(&mut gateway, new_prompts)
        }
        IndexKind::Baseline(baseline) => {
            time_updates(&mut *workload.load_baseline(baseline), new_prompts)
        }
    });

    let baseline_times = results.get(2);
    for (times, suffix) in results.iter().zip(["", "_event"]) {
        for (row, name) in UPDATE_ROWS.iter().enumerate() {
            let baseline_ns = baseline_times.map(|times| times[row]);
            report.add(&format!("{name}{suffix}"), "ns", times[row], baseline_ns);
        }
    }
}

/// Stores new prompts piece by piece, then removes their ends. Returns the median time for each of [`UPDATE_ROWS`].
fn time_updates(subject: &mut dyn Subject, prompts: &[Prompt]) -> [f64; 6] {
    [
        time_each(prompts, |worker, prompt| {
            subject.store(worker, prompt, FIRST_EVENT)
        }),
        time_each(prompts, |worker, prompt| {
            subject.store(worker, prompt, SECOND_EVENT)
        }),
        // A second worker stores blocks that the index already knows.
        time_each(prompts, |worker, prompt| {
            subject.store((worker + 1) % WORKERS, prompt, FIRST_EVENT)
        }),
        time_each(prompts, |worker, prompt| {
            subject.store(worker, prompt, LAST_BLOCK)
        }),
        time_each(prompts, |worker, prompt| {
            subject.remove(worker, prompt, LAST_BLOCK)
        }),
        time_each(prompts, |worker, prompt| {
            subject.remove(worker, prompt, SECOND_EVENT)
        }),
    ]
}

/// Assigns the prompts to workers round robin, and returns the median of the times that `update` reports.
fn time_each(prompts: &[Prompt], mut update: impl FnMut(usize, &Prompt) -> f64) -> f64 {
    let assignments = (0..WORKERS).cycle().zip(prompts);
    median(assignments.map(|(worker, prompt)| update(worker, prompt)))
}

/// Places long prompts that are already in the index, which only refreshes their timestamps. Returns the median time
/// for the full path through the gateway, and for applying a ready-made op to a bare replica.
fn time_repeated_placements(workload: &Workload) -> [f64; 2] {
    let mut gateway = Gateway::with_workload(workload, Coverage::Placed, EVENT_BLOCKS);
    let mut assignments = workload.assignments();
    assignments.retain(|(_, prompt)| prompt.blocks.len() == LONG_BLOCKS);
    let placements = assignments.iter().cycle().take(5_000);

    let full_path_ns = median(
        placements
            .clone()
            .map(|(worker, prompt)| gateway.place(*worker, &prompt.blocks)),
    );

    // Increasing timestamps ensure that every op changes the replica.
    let ops: Vec<_> = placements
        .zip(1..)
        .map(|((worker, prompt), after_ms)| gateway.placement_op(*worker, &prompt.blocks, after_ms))
        .collect();
    let mut replica = gateway.node.replica().clone();
    let replica_ns = median(
        ops.iter()
            .map(|op| timed(|| assert_eq!(replica.apply(op), Ok(Merged::Changed)))),
    );

    [full_path_ns, replica_ns]
}

/// Stores prompts as fast as possible while several threads run lookups. Returns the p99 store time in nanoseconds, and
/// the longest time in milliseconds for which an update stayed invisible to the readers.
fn time_stores_with_readers(workload: &Workload) -> [f64; 2] {
    let mut gateway = Gateway::with_workload(workload, Coverage::Placed, EVENT_BLOCKS);
    let reader = gateway.reader();
    let new_prompts = prompts(4, 30_000, FIRST_EVENT.end);
    let is_done = AtomicBool::new(false);

    std::thread::scope(|scope| {
        for _ in 0..READER_THREADS {
            scope.spawn(|| look_up_until(&is_done, &*reader, &workload.long));
        }

        let mut times = Vec::with_capacity(new_prompts.len());
        let mut up_to_date_at = Instant::now();
        let mut staleness_max = Duration::ZERO;
        for (index, prompt) in new_prompts.iter().enumerate() {
            if gateway.is_published {
                up_to_date_at = Instant::now();
            }
            times.push(gateway.store(index % WORKERS, prompt, FIRST_EVENT));
            staleness_max = staleness_max.max(up_to_date_at.elapsed());
        }

        is_done.store(true, Ordering::Relaxed);
        [percentile(99, times), staleness_max.as_secs_f64() * 1e3]
    })
}

fn look_up_until(is_done: &AtomicBool, reader: &dyn Reader, prompts: &[Prompt]) {
    for prompt in prompts.iter().cycle() {
        if is_done.load(Ordering::Relaxed) {
            break;
        }
        reader.look_up(prompt, &mut Matches::new());
    }
}

/// Reports how long a subscriber takes to process a store event, the removal of one block, and the removal of the rest.
fn measure_ingestion(report: &mut Report, prompts: &[Prompt]) {
    let mut cache = engine_cache();
    let Range { start, end } = FIRST_EVENT;

    let stores = prompts.iter().map(|prompt| prompt.store_event(start..end));
    let median_ns = time_events(&mut cache, stores);
    report.add("ingest_store_64", "ns", median_ns, None);

    for blocks in [end - 1..end, start..end - 1] {
        let name = format!("ingest_remove_{}", blocks.len());
        let removals = prompts
            .iter()
            .map(|prompt| prompt.remove_event(blocks.clone()));
        report.add(&name, "ns", time_events(&mut cache, removals), None);
    }
}

/// Applies each event as a separate batch, and returns the median time in nanoseconds.
fn time_events(cache: &mut EngineCache, events: impl Iterator<Item = Event>) -> f64 {
    median(events.map(|event| timed(|| cache.apply(std::slice::from_ref(&event)))))
}

/// Returns a KV event subscriber's view of an engine that has cached the shared prefix.
pub(crate) fn engine_cache() -> EngineCache {
    let model = ModelName::new("bench").expect("the model name should be valid");
    let mut cache = EngineCache::new(model, HashKey::ZERO, None);
    cache.apply(&[Prompt::new(0, SHARED_BLOCKS).store_event(0..SHARED_BLOCKS)]);
    cache
}
