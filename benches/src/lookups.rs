//! Lookups. Before a row is measured, Covey and the rival must return equal results for its prompts.

use std::sync::atomic::{AtomicBool, Ordering};

use covey_crdt::change::Coverage;

use crate::gateway::Gateway;
use crate::prompt::{Prompt, SHARED};
use crate::report::Report;
use crate::subject::{Pairs, Reader, Rival, Subject};
use crate::timing::{alternate, median, quantile, timed};
use crate::workload::{EVENT, LONG, WORKERS, Workload, prompts, store};

const CALLS: usize = 10_000;
/// Blocks of one of the 21 turns of a conversation.
const TURN: usize = (LONG - SHARED) / 21;
/// Bytes that are written before a cold lookup, to displace the index from the processor's caches.
const DISPLACED_BYTES: usize = 64 << 20;

type Method = fn(&dyn Reader, &[Prompt]) -> f64;

/// Returns the times of calls for the prompts in a scattered order.
fn times(prompts: &[Prompt], call: impl Fn(&Prompt, &mut Pairs)) -> Vec<f64> {
    let mut pairs = Pairs::new();
    let time = |nth: usize| {
        let prompt = &prompts[nth * 31 % prompts.len()];
        pairs.clear();
        timed(|| call(prompt, &mut pairs))
    };
    (0..CALLS).map(time).collect()
}

pub(crate) fn warm(reader: &dyn Reader, prompts: &[Prompt]) -> f64 {
    median(times(prompts, |prompt, pairs| {
        reader.look_up(prompt, pairs)
    }))
}

fn listed(reader: &dyn Reader, prompts: &[Prompt]) -> f64 {
    median(times(prompts, |prompt, pairs| reader.list(prompt, pairs)))
}

fn cold(reader: &dyn Reader, prompts: &[Prompt]) -> f64 {
    let (mut other, mut pairs) = (vec![1_u8; DISPLACED_BYTES], Pairs::with_capacity(WORKERS));
    median(prompts.iter().take(60).map(|prompt| {
        std::hint::black_box(&mut other)
            .iter_mut()
            .step_by(64)
            .for_each(|byte| *byte += 1);
        pairs.clear();
        // A gateway has just hashed the prompt and read the clock.
        let prompt = prompt.clone();
        timed(|| ());
        timed(|| reader.look_up(&prompt, &mut pairs))
    }))
}

fn answers(reader: &dyn Reader, prompts: &[Prompt]) -> Vec<Pairs> {
    let answer = |prompt| {
        let mut pairs = Pairs::new();
        reader.list(prompt, &mut pairs);
        pairs.sort_unstable();
        pairs
    };
    prompts.iter().map(answer).collect()
}

/// Returns the 99th percentile of lookups while another thread stores and removes blocks at full speed.
fn with_writer(subject: &mut dyn Subject, read: &[Prompt], written: &[Prompt]) -> f64 {
    let (reader, is_done) = (subject.reader(), AtomicBool::new(false));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for (nth, prompt) in written
                .iter()
                .enumerate()
                .cycle()
                .take_while(|_| !is_done.load(Ordering::Relaxed))
            {
                subject.store(nth % WORKERS, prompt, SHARED..SHARED + EVENT);
                subject.remove(nth % WORKERS, prompt, SHARED..SHARED + EVENT);
            }
        });
        let p99 = quantile(
            99,
            (0..30).flat_map(|_| times(read, |prompt, pairs| reader.look_up(prompt, pairs))),
        );
        is_done.store(true, Ordering::Relaxed);
        p99
    })
}

/// Stores conversations in which each turn replaces the last blocks of the one before, as a template does that drops
/// reasoning. Returns their last prompts.
fn store_edited(subject: &mut dyn Subject) -> Vec<Prompt> {
    let mut all = prompts(5, 200, SHARED);
    for turn in 0..20 {
        for (worker, prompt) in all.iter_mut().enumerate() {
            let new = SHARED + turn * TURN..SHARED + (turn + 1) * TURN + 8;
            *prompt = prompt.branch(new.start, 5 << 24 | turn << 8 | worker, new.end);
            subject.store(worker, prompt, new);
        }
    }
    all
}

pub(crate) fn measure(report: &mut Report, rival: Option<Rival>) {
    let workload = Workload::new();
    let Workload { short, long, .. } = &workload;
    let mut whole = Gateway::with(&workload, Coverage::Placed, LONG);
    let [grown, mut events] =
        [Coverage::Placed, Coverage::Stored].map(|kind| Gateway::with(&workload, kind, EVENT));
    let mut rival = rival.map(|rival| workload.in_rival(rival));
    let theirs = rival.as_ref().map(|rival| rival.reader());
    let mut row = |name: &str, gateway: &Gateway, prompts: &[Prompt], method: Method| {
        let ours = gateway.reader();
        let mut readers: Vec<&dyn Reader> = [&*ours].into_iter().chain(theirs.as_deref()).collect();
        assert!(
            readers
                .iter()
                .all(|reader| answers(*reader, prompts) == answers(&*ours, prompts)),
            "{name} differs"
        );
        let ns = alternate(&mut readers, |reader| [method(*reader, prompts)]);
        report.add(name, "ns", ns[0][0], ns.get(1).map(|rival| rival[0]));
    };
    let branches = |shared| {
        (1..)
            .zip(long)
            .map(|(nth, prompt)| prompt.branch(shared, nth, LONG))
            .collect::<Vec<_>>()
    };
    row("lookup_128_steps", &whole, short, warm);
    row("lookup_128_pairs", &whole, short, listed);
    row("lookup_1250", &whole, long, warm);
    row("lookup_1250_grown", &grown, long, warm);
    row("lookup_1250_events", &events, long, warm);
    row("lookup_1250_partial", &whole, &branches(LONG / 2), warm);
    row("lookup_none", &whole, &branches(0), warm);

    let (huge, before, next) = (
        prompts(3, 100, 5_000),
        prompts(4, 200, SHARED + 20 * TURN),
        prompts(4, 200, LONG),
    );
    let mut edited = Vec::new();
    for subject in [&mut whole as &mut dyn Subject, &mut events]
        .into_iter()
        .chain(rival.as_deref_mut())
    {
        store(subject, huge.iter().enumerate(), EVENT);
        store(subject, before.iter().enumerate(), TURN);
        edited = store_edited(subject);
    }
    row("lookup_5000_events", &events, &huge, warm);
    row("lookup_turn21", &whole, &next, warm);
    row("lookup_turn21_cold", &whole, &next, cold);
    row("lookup_turn21_edited", &whole, &edited, warm);
    let mut both = Gateway::with(&workload, Coverage::Stored, EVENT);
    workload
        .held()
        .into_iter()
        .for_each(|(worker, prompt)| _ = both.place(worker, &prompt.blocks));
    row("lookup_1250_events_and_placements", &both, long, warm);

    let written = prompts(6, 2_000, SHARED + EVENT);
    let mut subjects: Vec<_> = [&mut events as &mut dyn Subject]
        .into_iter()
        .chain(rival.as_deref_mut())
        .collect();
    let ns = alternate(&mut subjects, |subject| {
        [with_writer(*subject, long, &written)]
    });
    report.add(
        "lookup_1250_writer_p99",
        "ns",
        ns[0][0],
        ns.get(1).map(|rival| rival[0]),
    );
}
