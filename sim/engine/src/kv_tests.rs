//! Hazards of KV events: missing copies, batches at the wrong time, content that does not match the position.

use covey_crdt::time::MonoTime;

use super::*;

const STEP_US: u64 = 10_000;

/// Returns an engine that computes two blocks per step.
fn engine(cache_tokens: u64) -> Engine {
    let config = EngineConfig {
        cache_tokens,
        prefill_tokens_per_s: 3_200,
        decode_step_us: STEP_US,
        ..EngineConfig::default()
    };
    Engine::new(config)
}

fn job(blocks: &str, answer: usize) -> Job {
    let prompt: String = blocks
        .chars()
        .flat_map(|letter| std::iter::repeat_n(letter, 64))
        .collect();
    Job::text("", &prompt, &"x".repeat(64 * answer))
}

fn at(step: u64) -> MonoTime {
    MonoTime { us: step * STEP_US }
}

fn batches(engine: &mut Engine) -> Vec<KvBatch> {
    std::iter::from_fn(|| engine.poll_kv()).collect()
}

fn drain(engine: &mut Engine) -> Vec<KvBatch> {
    while let Some(deadline) = engine.next_deadline() {
        engine.step(deadline);
    }
    batches(engine)
}

fn truth(engine: &mut Engine) -> Option<KvTruth> {
    engine.request_truth();
    engine.poll_truth()
}

fn stored(batch: &KvBatch) -> Vec<&KvStored> {
    fn stored(event: &KvEvent) -> Option<&KvStored> {
        match event {
            KvEvent::Stored(stored) => Some(stored),
            KvEvent::Offloaded(_) | KvEvent::Removed(_) | KvEvent::Cleared => None,
        }
    }
    batch.events.iter().filter_map(stored).collect()
}

#[test]
fn a_step_publishes_one_batch_at_its_end() {
    let mut engine = engine(1_600);
    engine
        .submit(at(0), RequestId(1), job("abcd", 1))
        .expect("it fits");
    assert_eq!(batches(&mut engine), [], "the step has not ended");
    engine.step(at(1));
    let first = batches(&mut engine);
    engine.step(at(2));
    let second = batches(&mut engine);
    assert_eq!((first.len(), first[0].seq, first[0].at), (1, 0, at(1)));
    assert_eq!((second.len(), second[0].seq, second[0].at), (1, 1, at(2)));
    let (first, second) = (stored(&first[0])[0], stored(&second[0])[0]);
    assert_eq!((first.hashes.len(), first.parent), (2, None));
    assert_eq!(
        (second.hashes.len(), second.parent),
        (2, Some(first.hashes[1]))
    );
    assert_eq!(
        first.tokens,
        [
            [u32::from_le_bytes(*b"aaaa"); 16],
            [u32::from_le_bytes(*b"bbbb"); 16]
        ]
        .concat()
    );
}

#[test]
fn blocks_of_the_response_are_reported_when_they_are_full() {
    let mut engine = engine(1_600);
    engine
        .submit(at(0), RequestId(1), job("a", 2))
        .expect("it fits");
    let batches = drain(&mut engine);
    assert_eq!(
        batches.len(),
        2,
        "one block of the prompt and one of the response; the other one is not full"
    );
    let answer = stored(&batches[1])[0];
    assert_eq!(answer.tokens, [u32::from_le_bytes(*b"xxxx"); 16]);
    assert_eq!(answer.parent, Some(stored(&batches[0])[0].hashes[0]));
    assert_eq!(batches[1].at, at(17), "sixteen tokens after the first");
}

#[test]
fn prompts_shorter_than_a_block_are_not_reported() {
    let mut engine = engine(1_600);
    engine
        .submit(at(0), RequestId(1), Job::text("", "short", "too"))
        .expect("it fits");
    assert_eq!(drain(&mut engine), []);
}

#[test]
fn each_copy_is_reported_when_it_is_stored_and_evicted() {
    let mut engine = engine(6 * 16);
    for id in [1, 2] {
        engine
            .submit(at(0), RequestId(id), job("ab", 1))
            .expect("it fits");
    }
    let batches_seen = drain(&mut engine);
    let names: Vec<_> = batches_seen
        .iter()
        .flat_map(stored)
        .flat_map(|stored| stored.hashes.clone())
        .collect();
    assert_eq!(
        names.len(),
        3,
        "the second request computes its last block again: {names:?}"
    );
    assert_eq!(names[1], names[2], "with the same hash");
    let mut copies: Vec<_> = truth(&mut engine)
        .expect("idle")
        .blocks
        .iter()
        .map(|block| block.copies)
        .collect();
    copies.sort_unstable();
    assert_eq!(copies, [1, 2]);

    engine
        .submit(at(100), RequestId(3), job("cdefgh", 0))
        .expect("it takes every block");
    let batches_seen = drain(&mut engine);
    let mut gone = removed(&batches_seen);
    gone.sort_unstable();
    let mut came = names;
    came.sort_unstable();
    assert_eq!(gone, came, "each copy has one removal");
}

fn removed(batches: &[KvBatch]) -> Vec<u64> {
    let removed = |event: &KvEvent| match event {
        KvEvent::Removed(removed) => Some(removed.hashes[0]),
        KvEvent::Stored(_) | KvEvent::Offloaded(_) | KvEvent::Cleared => None,
    };
    batches
        .iter()
        .flat_map(|batch| &batch.events)
        .filter_map(removed)
        .collect()
}

#[test]
fn a_reset_is_reported_with_the_next_step_and_fails_while_blocks_are_in_use() {
    let mut engine = engine(1_600);
    engine
        .submit(at(0), RequestId(1), job("ab", 1))
        .expect("it fits");
    engine.step(at(1));
    assert!(!engine.reset_cache(at(1)), "blocks are in use");
    assert_eq!(drain(&mut engine).len(), 1);
    let before = truth(&mut engine).expect("idle");
    assert!(engine.reset_cache(at(100)));
    assert_eq!(drain(&mut engine), [], "an idle engine publishes nothing");
    assert_eq!(
        truth(&mut engine),
        Some(before.clone()),
        "the content matches the published batches"
    );

    engine
        .submit(at(200), RequestId(2), job("ab", 1))
        .expect("it fits");
    assert_eq!(truth(&mut engine), Some(before), "until the step ends");
    let batches_seen = drain(&mut engine);
    assert_eq!(batches_seen[0].events[0], KvEvent::Cleared);
    assert_eq!(
        stored(&batches_seen[0])[0].hashes.len(),
        2,
        "no block was reused"
    );
    assert_eq!(truth(&mut engine).expect("idle").position, 2);
}

#[test]
fn a_step_without_requests_reports_its_stored_blocks() {
    let mut engine = engine(1_600);
    engine
        .submit(at(0), RequestId(1), job("ab", 1))
        .expect("it fits");
    assert!(engine.cancel(at(0), RequestId(1)));
    assert_eq!(truth(&mut engine), None, "the step has not ended");
    engine.request_truth();
    let batches_seen = drain(&mut engine);
    assert_eq!((batches_seen.len(), batches_seen[0].at), (1, at(1)));
    let truth = engine.poll_truth().expect("the step ended");
    assert_eq!((truth.position, truth.blocks.len()), (1, 2));
}

#[test]
fn engines_have_different_hashes_for_equal_blocks() {
    let names = |seed| {
        let mut engine = Engine::new(EngineConfig {
            hash_seed: seed,
            ..EngineConfig::default()
        });
        engine
            .submit(at(0), RequestId(1), job("ab", 1))
            .expect("it fits");
        drain(&mut engine)
            .iter()
            .flat_map(stored)
            .flat_map(|stored| stored.hashes.clone())
            .collect::<Vec<_>>()
    };
    assert_eq!(names(1), names(1));
    assert!(names(1).iter().all(|name| !names(2).contains(name)));
}
