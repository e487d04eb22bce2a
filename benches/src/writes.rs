//! Benchmarks index updates.
//!
//! Updates come either from *placements*, the gateway's record of where it routed each prompt, or from the engines' KV
//! events. Each update is an *op* that is applied to the *replica*, the gateway's copy of the replicated state, and
//! then published to readers. A number in a row name is a block count.

use std::ops::Range;

use covey_crdt::change::Coverage;
use covey_crdt::hash::HashKey;
use covey_crdt::id::ModelName;
use covey_events::EngineCache;

use crate::gateway::Gateway;
use crate::prompt::{Prompt, SHARED_BLOCKS};
use crate::report::Report;
use crate::subject::{Baseline, Subject};
use crate::timing::{compare_many, median};
use crate::workload::{EVENT_BLOCKS, WORKERS, Workload, prompts};

/// The blocks in a new prompt's first KV event, right after the shared prefix.
pub(crate) const FIRST_EVENT: Range<usize> = SHARED_BLOCKS..SHARED_BLOCKS + EVENT_BLOCKS;
/// The blocks in a new prompt's second KV event.
pub(crate) const SECOND_EVENT: Range<usize> = FIRST_EVENT.end..FIRST_EVENT.end + EVENT_BLOCKS;
/// The single block that follows both events.
const LAST_BLOCK: Range<usize> = SECOND_EVENT.end..SECOND_EVENT.end + 1;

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

/// Reports [`UPDATE_ROWS`] for placements and for KV events, each next to the baseline index.
pub(crate) fn measure(report: &Report, baseline: Option<Baseline>) {
    let workload = Workload::new();
    let new_prompts = prompts(3, 1_500, LAST_BLOCK.end);

    let mut kinds = vec![
        IndexKind::Covey(Coverage::Placed),
        IndexKind::Covey(Coverage::Stored),
    ];
    kinds.extend(baseline.map(IndexKind::Baseline));

    // Every round needs a fresh index, because removing placements permanently lowers a worker's capacity.
    let results = compare_many(&mut kinds, |kind| match *kind {
        IndexKind::Covey(coverage) => {
            let mut gateway = Gateway::with_workload(&workload, coverage, EVENT_BLOCKS);
            time_updates(&mut gateway, &new_prompts)
        }
        IndexKind::Baseline(baseline) => {
            time_updates(&mut *workload.load_baseline(baseline), &new_prompts)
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

/// Returns a KV event subscriber's view of an engine that has cached the shared prefix.
pub(crate) fn engine_cache() -> EngineCache {
    let model = ModelName::new("bench").expect("the model name should be valid");
    let mut cache = EngineCache::new(model, HashKey::ZERO, None);
    cache.apply(&[Prompt::new(0, SHARED_BLOCKS).store_event(0..SHARED_BLOCKS)]);
    cache
}
