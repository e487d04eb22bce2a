//! Stores and removals, and the conversion of an engine's events to ops.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use covey_crdt::change::Coverage;
use covey_crdt::hash::HashKey;
use covey_crdt::id::ModelName;
use covey_crdt::lattice::Merged;
use covey_events::{EngineCache, Event};

use crate::gateway::Gateway;
use crate::prompt::{Prompt, SHARED};
use crate::report::Report;
use crate::subject::{Pairs, Rival, Subject};
use crate::timing::{alternate, median, quantile, timed};
use crate::workload::{EVENT, LONG, WORKERS, Workload, prompts};

/// The first and the second event of a new prompt.
pub(crate) const FIRST: Range<usize> = SHARED..SHARED + EVENT;
pub(crate) const SECOND: Range<usize> = FIRST.end..FIRST.end + EVENT;
const READERS: usize = 4;

const CHANGES: [&str; 6] = [
    "store_64",
    "store_64_append",
    "store_64_second_holder",
    "store_1",
    "remove_1",
    "remove_64",
];

/// Returns the median time of each of [`CHANGES`].
fn changes(subject: &mut dyn Subject, new: &[Prompt]) -> [f64; 6] {
    let (all, last) = (|| new.iter().enumerate(), SECOND.end..SECOND.end + 1);
    let mut store = |next: usize, blocks: Range<usize>| {
        median(
            all()
                .map(|(nth, prompt)| subject.store((nth + next) % WORKERS, prompt, blocks.clone())),
        )
    };
    let [branch, append, second, one] = [
        store(0, FIRST),
        store(0, SECOND),
        store(1, FIRST),
        store(0, last.clone()),
    ];
    let mut remove = |blocks: Range<usize>| {
        median(all().map(|(nth, prompt)| subject.remove(nth % WORKERS, prompt, blocks.clone())))
    };
    [branch, append, second, one, remove(last), remove(SECOND)]
}

/// Returns the median times for placing a long prompt again: from its hashes through the node, and from the tip of its
/// op in a replica alone.
fn retouches(workload: &Workload) -> [f64; 2] {
    let (mut gateway, held) = (
        Gateway::with(workload, Coverage::Placed, EVENT),
        workload.held(),
    );
    let long = held
        .iter()
        .filter(|(_, prompt)| prompt.blocks.len() == LONG)
        .cycle()
        .take(5_000);
    let whole = median(
        long.clone()
            .map(|(worker, prompt)| gateway.place(*worker, &prompt.blocks)),
    );
    let ops: Vec<_> = long
        .zip(1..)
        .map(|((worker, prompt), ms)| gateway.touch(*worker, &prompt.blocks, ms))
        .collect();
    let mut replica = gateway.node.replica().clone();
    [
        whole,
        median(
            ops.iter()
                .map(|op| timed(|| assert_eq!(replica.apply(op), Ok(Merged::Changed)))),
        ),
    ]
}

/// Stores at full speed while more readers than cores are busy. Returns the 99th percentile in nanoseconds, and the
/// largest age of the readers' view in milliseconds.
fn with_readers(workload: &Workload) -> [f64; 2] {
    let mut gateway = Gateway::with(workload, Coverage::Placed, EVENT);
    let (reader, is_done, new) = (
        gateway.reader(),
        AtomicBool::new(false),
        prompts(4, 30_000, FIRST.end),
    );
    let (mut published_at, mut age) = (Instant::now(), Duration::ZERO);
    std::thread::scope(|scope| {
        for _ in 0..READERS {
            scope.spawn(|| {
                let prompts = workload
                    .long
                    .iter()
                    .cycle()
                    .take_while(|_| !is_done.load(Ordering::Relaxed));
                prompts.for_each(|prompt| reader.look_up(prompt, &mut Pairs::new()));
            });
        }
        let store = |(nth, prompt)| {
            if gateway.is_published {
                published_at = Instant::now();
            }
            let ns = gateway.store(nth % WORKERS, prompt, FIRST);
            age = age.max(published_at.elapsed());
            ns
        };
        let p99 = quantile(99, new.iter().enumerate().map(store));
        is_done.store(true, Ordering::Relaxed);
        [p99, age.as_secs_f64() * 1e3]
    })
}

/// Returns the tables of an engine that has the shared prefix.
pub(crate) fn engine_cache() -> EngineCache {
    let mut cache = EngineCache::new(
        ModelName::new("bench").expect("a name"),
        HashKey::ZERO,
        None,
    );
    cache.apply(&[Prompt::new(0, SHARED).stored(0..SHARED)]);
    cache
}

pub(crate) fn measure(report: &mut Report, rival: Option<Rival>) {
    let (workload, new) = (Workload::new(), prompts(3, 1_500, SECOND.end + 1));
    // Each round has new indexes, because a capacity never grows again.
    let mut kinds: Vec<_> = [Ok(Coverage::Placed), Ok(Coverage::Stored)]
        .into_iter()
        .chain(rival.map(Err))
        .collect();
    let ns = alternate(&mut kinds, |kind| match *kind {
        Ok(coverage) => changes(&mut Gateway::with(&workload, coverage, EVENT), &new),
        Err(rival) => changes(&mut *workload.in_rival(rival), &new),
    });
    for (ours, suffix) in ns.iter().zip(["", "_event"]) {
        for (nth, name) in CHANGES.iter().enumerate() {
            report.add(
                &format!("{name}{suffix}"),
                "ns",
                ours[nth],
                ns.get(2).map(|rival| rival[nth]),
            );
        }
    }

    let [whole, by_tip] = alternate(&mut [()], |()| retouches(&workload))[0];
    report.add("retouch_1250", "ns", whole, None);
    report.add("retouch_1250_by_tip", "ns", by_tip, None);
    let [p99, age_ms] = alternate(&mut [()], |()| with_readers(&workload))[0];
    report.add("store_64_busy_readers_p99", "ns", p99, None);
    report.add("view_age_busy_readers_max", "ms", age_ms, None);

    let mut cache = engine_cache();
    let mut ingest = |name, event: fn(&Prompt) -> Event| {
        let ns = new
            .iter()
            .take(500)
            .map(|prompt| [event(prompt)])
            .map(|events| timed(|| cache.apply(&events)));
        report.add(name, "ns", median(ns), None);
    };
    ingest("ingest_store_64", |prompt| prompt.stored(FIRST));
    ingest("ingest_remove_1", |prompt| {
        prompt.removed(FIRST.end - 1..FIRST.end)
    });
    ingest("ingest_remove_63", |prompt| {
        prompt.removed(FIRST.start..FIRST.end - 1)
    });
}
