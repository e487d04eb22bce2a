//! Benchmarks index lookups, which find the workers that have cached a prefix of a prompt.
//!
//! Covey learns cache contents either from *placements*, its record of where it routed each prompt, or from the
//! engines' KV events. Both sources are measured. Before timing a row, the benchmark checks that Covey and the baseline
//! index return the same results.

use std::sync::atomic::{AtomicBool, Ordering};

use covey_crdt::change::Coverage;

use crate::gateway::Gateway;
use crate::prompt::{Prompt, SHARED_BLOCKS};
use crate::report::Report;
use crate::subject::{Baseline, Matches, Reader, Subject};
use crate::timing::{compare, median, percentile, timed};
use crate::workload::{
    EVENT_BLOCKS, LONG_BLOCKS, WORKERS, Workload, prompt_seed, prompts, store_interleaved,
};

const CALLS: usize = 10_000;
/// A prime stride that makes consecutive lookups touch unrelated parts of the index.
const SCATTER_STRIDE: usize = 31;
const CONVERSATIONS: usize = 200;
/// Turns of a conversation that precede the measured one.
const EARLIER_TURNS: usize = 20;
const TURN_BLOCKS: usize = (LONG_BLOCKS - SHARED_BLOCKS) / (EARLIER_TURNS + 1);
/// Blocks at the end of a turn that the next turn replaces in an edited conversation.
const EDITED_BLOCKS: usize = 8;

const COLD_CALLS: usize = 60;
/// Size of the buffer that is written before a cold lookup, to flush the index from the CPU caches.
const FLUSH_BYTES: usize = 64 << 20;
const CACHE_LINE_BYTES: usize = 64;
/// Rounds of [`CALLS`] lookups that run against a concurrent writer.
const CONTENDED_ROUNDS: usize = 30;

/// A way to time lookups. Returns the median in nanoseconds.
type Timer = fn(&dyn Reader, &[Prompt]) -> f64;

/// Measures all lookup rows. A number in a row name is the prompt length in blocks.
pub(crate) fn measure(report: &Report, baseline: Option<Baseline>) {
    let workload = Workload::new();
    let Workload { short, long, .. } = &workload;
    // Load the workload in three ways: as whole placements, as growing placements, and as KV events.
    let mut with_placements = Gateway::with_workload(&workload, Coverage::Placed, LONG_BLOCKS);
    let with_grown_placements = Gateway::with_workload(&workload, Coverage::Placed, EVENT_BLOCKS);
    let mut events = Gateway::with_workload(&workload, Coverage::Stored, EVENT_BLOCKS);
    let mut baseline = baseline.map(|baseline| workload.load_baseline(baseline));
    let rows = Rows {
        report,
        baseline: baseline.as_ref().map(|index| index.reader()),
    };

    rows.add("lookup_128_steps", &with_placements, short, time_warm);
    rows.add("lookup_128_pairs", &with_placements, short, time_listing);
    rows.add("lookup_1250", &with_placements, long, time_warm);
    rows.add("lookup_1250_grown", &with_grown_placements, long, time_warm);
    rows.add("lookup_1250_events", &events, long, time_warm);
    rows.add(
        "lookup_1250_partial",
        &with_placements,
        &diverging_after(long, LONG_BLOCKS / 2),
        time_warm,
    );
    rows.add(
        "lookup_none",
        &with_placements,
        &diverging_after(long, 0),
        time_warm,
    );

    // Add very long prompts and multi-turn conversations to each index.
    let huge_prompts = prompts(3, 100, 5_000);
    let histories = prompts(
        4,
        CONVERSATIONS,
        SHARED_BLOCKS + EARLIER_TURNS * TURN_BLOCKS,
    );
    let next_turns = prompts(4, CONVERSATIONS, LONG_BLOCKS);
    let mut edited = Vec::new();
    let gateways: [&mut dyn Subject; 2] = [&mut with_placements, &mut events];
    for subject in gateways.into_iter().chain(baseline.as_deref_mut()) {
        store_interleaved(subject, huge_prompts.iter().enumerate(), EVENT_BLOCKS);
        store_interleaved(subject, histories.iter().enumerate(), TURN_BLOCKS);
        edited = store_edited_conversations(subject);
    }

    rows.add("lookup_5000_events", &events, &huge_prompts, time_warm);
    rows.add("lookup_turn21", &with_placements, &next_turns, time_warm);
    rows.add(
        "lookup_turn21_cold",
        &with_placements,
        &next_turns,
        time_cold,
    );
    rows.add("lookup_turn21_edited", &with_placements, &edited, time_warm);

    let mut with_events_and_placements =
        Gateway::with_workload(&workload, Coverage::Stored, EVENT_BLOCKS);
    with_events_and_placements.place_all(&workload);
    rows.add(
        "lookup_1250_events_and_placements",
        &with_events_and_placements,
        long,
        time_warm,
    );

    let written = prompts(6, 2_000, SHARED_BLOCKS + EVENT_BLOCKS);
    let mut subjects: Vec<&mut dyn Subject> = vec![&mut events];
    subjects.extend(baseline.as_deref_mut());
    let times = compare(&mut subjects, |subject| {
        p99_with_writer(*subject, long, &written)
    });
    report.add(
        "lookup_1250_writer_p99",
        "ns",
        times[0],
        times.get(1).copied(),
    );
}

/// Adds report rows that compare a gateway's lookups with the baseline's.
struct Rows<'a> {
    report: &'a Report,
    baseline: Option<Box<dyn Reader>>,
}

impl Rows<'_> {
    /// Checks that both indexes agree on `prompts`, then times them.
    fn add(&self, name: &str, gateway: &Gateway, prompts: &[Prompt], timer: Timer) {
        let covey = gateway.reader();
        let mut readers = vec![&*covey];

        if let Some(baseline) = self.baseline.as_deref() {
            for prompt in prompts {
                assert_eq!(
                    sorted_matches(&*covey, prompt),
                    sorted_matches(baseline, prompt),
                    "the indexes disagree in {name}"
                );
            }
            readers.push(baseline);
        }

        let times = compare(&mut readers, |reader| timer(*reader, prompts));
        self.report.add(name, "ns", times[0], times.get(1).copied());
    }
}

fn sorted_matches(reader: &dyn Reader, prompt: &Prompt) -> Matches {
    let mut matches = Matches::new();
    reader.list(prompt, &mut matches);
    matches.sort_unstable();
    matches
}

/// Returns long prompts that match `prompts` for only their first `common_blocks` blocks.
fn diverging_after(prompts: &[Prompt], common_blocks: usize) -> Vec<Prompt> {
    (1..)
        .zip(prompts)
        .map(|(seed, prompt)| prompt.branch(common_blocks, seed, LONG_BLOCKS))
        .collect()
}

/// Calls `look_up` [`CALLS`] times, visiting the prompts in scattered order. Returns each call's time in nanoseconds.
fn time_calls(prompts: &[Prompt], look_up: impl Fn(&Prompt, &mut Matches)) -> Vec<f64> {
    let mut matches = Matches::new();
    let mut times = Vec::with_capacity(CALLS);

    for call in 0..CALLS {
        let prompt = &prompts[call * SCATTER_STRIDE % prompts.len()];
        matches.clear();
        times.push(timed(|| look_up(prompt, &mut matches)));
    }
    times
}

/// Returns the median lookup time with warm CPU caches, in nanoseconds.
fn time_warm(reader: &dyn Reader, prompts: &[Prompt]) -> f64 {
    median(time_calls(prompts, |prompt, matches| {
        reader.look_up(prompt, matches)
    }))
}

/// Like [`time_warm`], but includes listing every matching worker.
fn time_listing(reader: &dyn Reader, prompts: &[Prompt]) -> f64 {
    median(time_calls(prompts, |prompt, matches| {
        reader.list(prompt, matches)
    }))
}

/// Returns the median lookup time when the index is not in the CPU caches, in nanoseconds.
fn time_cold(reader: &dyn Reader, prompts: &[Prompt]) -> f64 {
    let mut flush_buffer = vec![1_u8; FLUSH_BYTES];
    let mut matches = Matches::with_capacity(WORKERS);

    median(prompts.iter().take(COLD_CALLS).map(|prompt| {
        let buffer = std::hint::black_box(&mut flush_buffer);
        for byte in buffer.iter_mut().step_by(CACHE_LINE_BYTES) {
            *byte += 1;
        }
        matches.clear();

        // A real gateway would have just hashed the prompt and read the clock, so warm up both.
        let prompt = prompt.clone();
        timed(|| ());

        timed(|| reader.look_up(&prompt, &mut matches))
    }))
}

/// Returns the p99 time for looking up the `read` prompts, while another thread stores and removes the `written`
/// prompts as fast as it can.
fn p99_with_writer(subject: &mut dyn Subject, read: &[Prompt], written: &[Prompt]) -> f64 {
    let reader = subject.reader();
    let is_done = AtomicBool::new(false);

    std::thread::scope(|scope| {
        scope.spawn(|| {
            let blocks = SHARED_BLOCKS..SHARED_BLOCKS + EVENT_BLOCKS;
            for (index, prompt) in written.iter().enumerate().cycle() {
                if is_done.load(Ordering::Relaxed) {
                    break;
                }
                subject.store(index % WORKERS, prompt, blocks.clone());
                subject.remove(index % WORKERS, prompt, blocks.clone());
            }
        });

        let times = (0..CONTENDED_ROUNDS)
            .flat_map(|_| time_calls(read, |prompt, matches| reader.look_up(prompt, matches)));
        let p99 = percentile(99, times);
        is_done.store(true, Ordering::Relaxed);
        p99
    })
}

/// Stores conversations in which each turn replaces the end of the previous one, as happens when a chat template drops
/// earlier reasoning. Returns each conversation's final prompt.
fn store_edited_conversations(subject: &mut dyn Subject) -> Vec<Prompt> {
    const SERIES: usize = 5;
    let mut conversations = prompts(SERIES, CONVERSATIONS, SHARED_BLOCKS);

    for turn in 0..EARLIER_TURNS {
        let start = SHARED_BLOCKS + turn * TURN_BLOCKS;
        let end = start + TURN_BLOCKS + EDITED_BLOCKS;
        for (worker, prompt) in conversations.iter_mut().enumerate() {
            let unique_seed = prompt_seed(SERIES, turn << 8 | worker);
            *prompt = prompt.branch(start, unique_seed, end);
            subject.store(worker, prompt, start..end);
        }
    }
    conversations
}
