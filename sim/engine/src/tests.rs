//! Hazards of the engine model: wrong order of eviction, wrong number of hits, lost blocks, wrong times.

use covey_crdt::time::MonoTime;
use proptest::prelude::*;

use super::*;

const STEP_US: u64 = 10_000;

fn config(cache_tokens: u64) -> EngineConfig {
    EngineConfig {
        cache_tokens,
        prefill_tokens_per_s: 3_200,
        decode_step_us: STEP_US,
        ..EngineConfig::default()
    }
}

/// Returns a job. Each letter is one block of the prompt, and the response has `answer` blocks of `x`.
fn job(blocks: &str, answer: usize) -> Job {
    let prompt: String = blocks
        .chars()
        .flat_map(|letter| std::iter::repeat_n(letter, 64))
        .collect();
    Job::text("", &prompt, &"x".repeat(64 * answer))
}

/// Returns a job that has no block in common with jobs of other numbers.
fn unrelated(number: u64, prompt_tokens: u32, output_tokens: u32) -> Job {
    let ids: Vec<_> = (0..prompt_tokens)
        .map(|nth| number as u32 * 1_000_000 + nth)
        .collect();
    Job::new("", &ids, &vec![7; output_tokens as usize])
}

fn at(step: u64) -> MonoTime {
    MonoTime { us: step * STEP_US }
}

fn events(engine: &mut Engine) -> Vec<Event> {
    std::iter::from_fn(|| engine.poll_event()).collect()
}

/// Runs until the engine is idle. Returns the events and the end of the last step.
fn drain(engine: &mut Engine) -> (Vec<Event>, MonoTime) {
    let mut last = MonoTime::default();
    while let Some(deadline) = engine.next_deadline() {
        engine.step(deadline);
        last = deadline;
    }
    (events(engine), last)
}

fn cached_tokens(events: &[Event], wanted: u64) -> Option<u32> {
    events.iter().find_map(|event| match *event {
        Event::Admitted { id, cached_tokens } if id.0 == wanted => Some(cached_tokens),
        Event::Admitted { .. }
        | Event::Token { .. }
        | Event::Preempted { .. }
        | Event::Finished { .. } => None,
    })
}

#[test]
fn the_last_prompt_token_is_always_computed() {
    let mut engine = Engine::new(config(1_600));
    for (id, cached) in [(1, 0), (2, 16 * 3)] {
        engine
            .submit(at(100 * id), RequestId(id), job("abcd", 1))
            .expect("it fits");
        let (events, _) = drain(&mut engine);
        assert_eq!(
            cached_tokens(&events, id),
            Some(cached),
            "all blocks except the last one are reused"
        );
    }
}

#[test]
fn the_next_turn_reuses_the_response_except_its_last_token() {
    let mut engine = Engine::new(config(1_600));
    engine
        .submit(at(0), RequestId(1), job("ab", 2))
        .expect("it fits");
    drain(&mut engine);
    engine
        .submit(at(500), RequestId(2), job("abxxc", 1))
        .expect("it fits");
    let (events, _) = drain(&mut engine);
    assert_eq!(
        cached_tokens(&events, 2),
        Some(16 * 3),
        "two blocks of the prompt and one of the response; the second one is not full"
    );
}

#[test]
fn prefill_has_the_configured_rate_and_decoding_takes_one_step_per_token() {
    let mut engine = Engine::new(config(16_000));
    engine
        .submit(at(0), RequestId(1), unrelated(1, 3_200, 5))
        .expect("it fits");
    let mut first = None;
    while let Some(deadline) = engine.next_deadline() {
        engine.step(deadline);
        if events(&mut engine).contains(&Event::Token {
            id: RequestId(1),
            emitted: 1,
        }) {
            first = Some(deadline);
        }
        if engine.next_deadline().is_none() {
            assert_eq!(deadline, at(104), "one second of prefill, then four tokens");
        }
    }
    assert_eq!(first, Some(at(100)));
}

#[test]
fn queued_prefills_share_one_rate() {
    let mut engine = Engine::new(config(16_000));
    for id in 1..=4 {
        engine
            .submit(at(0), RequestId(id), unrelated(id, 800, 1))
            .expect("it fits");
    }
    let (_, last) = drain(&mut engine);
    assert_eq!(last, at(100));
}

#[test]
fn fractions_of_a_token_are_not_lost() {
    let slow = EngineConfig {
        prefill_tokens_per_s: 150,
        ..config(1_600)
    };
    let mut engine = Engine::new(slow);
    engine
        .submit(at(0), RequestId(1), unrelated(1, 30, 1))
        .expect("it fits");
    assert_eq!(drain(&mut engine).1, at(20), "1.5 tokens per step");
}

#[test]
fn blocks_that_two_requests_compute_have_two_copies() {
    let mut engine = Engine::new(config(1_600));
    engine
        .submit(at(0), RequestId(1), job("abcd", 1))
        .expect("it fits");
    engine
        .submit(at(0), RequestId(2), job("abcd", 1))
        .expect("it fits");
    let (events, _) = drain(&mut engine);
    assert_eq!(
        cached_tokens(&events, 2),
        Some(48),
        "only the last block is computed again"
    );
    let fourth = job("abcd", 1).chain(16)[3].key;
    assert_eq!(
        engine
            .pool()
            .contents()
            .filter(|(_, content)| content.key == fourth)
            .count(),
        2
    );
}

#[test]
fn cancelled_requests_release_blocks_in_the_same_order() {
    let order = |abort: bool| {
        let mut engine = Engine::new(config(160));
        engine
            .submit(at(0), RequestId(1), job("ab", 1))
            .expect("it fits");
        if abort {
            engine.step(at(2));
            assert!(engine.cancel(at(2), RequestId(1)));
            assert_eq!(engine.next_deadline(), None, "the engine is idle");
        } else {
            drain(&mut engine);
        }
        let order: Vec<_> = engine
            .pool()
            .eviction_order()
            .map(|block| block.0)
            .collect();
        order
    };
    let (ended, aborted) = (order(false), order(true));
    assert_eq!(
        &ended[7..],
        [2, 1, 0],
        "the last block first, after blocks that were never used"
    );
    assert_eq!(
        &aborted[7..],
        [2, 1, 0],
        "including the block of its second token"
    );
}

#[test]
fn a_request_waits_until_another_one_releases_its_blocks() {
    let mut engine = Engine::new(config(96));
    engine
        .submit(at(0), RequestId(1), job("abcd", 1))
        .expect("it fits");
    engine
        .submit(at(0), RequestId(2), job("efgh", 1))
        .expect("it fits, later");
    engine.step(at(3));
    assert_eq!((engine.stats().running, engine.stats().waiting), (1, 1));
    let (events, _) = drain(&mut engine);
    let ended = events
        .iter()
        .position(|event| *event == Event::Finished { id: RequestId(1) });
    let began = events.iter().position(|event| {
        matches!(
            event,
            Event::Admitted {
                id: RequestId(2),
                ..
            }
        )
    });
    assert!(ended < began && began.is_some());
    assert_eq!(engine.stats().finished, 2);
}

#[test]
fn the_latest_request_is_preempted_if_no_block_is_free_and_completes_later() {
    let mut engine = Engine::new(config(96));
    engine
        .submit(at(0), RequestId(1), job("a", 3))
        .expect("it fits");
    engine
        .submit(at(0), RequestId(2), job("b", 3))
        .expect("it fits");
    let (events, _) = drain(&mut engine);
    assert!(events.contains(&Event::Preempted { id: RequestId(2) }));
    for id in [1, 2] {
        let tokens = events
            .iter()
            .filter(|event| matches!(event, Event::Token { id: of, .. } if of.0 == id))
            .count();
        assert_eq!(tokens, 48, "each token is generated once");
    }
    assert_eq!(
        engine.stats().queried_tokens,
        32,
        "the second admission does not count"
    );
}

#[test]
fn requests_that_do_not_fit_are_rejected() {
    let mut engine = Engine::new(EngineConfig {
        waiting_max: 1,
        running_max: 1,
        ..config(96)
    });
    let refused = engine
        .submit(at(0), RequestId(1), job("abcdef", 1))
        .expect_err("seven blocks of six");
    assert_eq!(
        refused,
        Reject::TooLong {
            tokens: 112,
            tokens_max: 96
        }
    );
    for id in 1..=2 {
        engine
            .submit(at(0), RequestId(id), job("a", 1))
            .expect("one runs, one waits");
    }
    assert_eq!(
        engine.submit(at(0), RequestId(3), job("a", 1)),
        Err(Reject::Busy { waiting: 1 })
    );
}

proptest! {
    #[test]
    fn all_requests_get_their_tokens_and_all_blocks_are_released(
        jobs in prop::collection::vec((prop::collection::vec(0_u8..3, 1..6), 0_usize..80, 0_u64..30, 0_u64..60), 1..20),
    ) {
        let mut engine = Engine::new(config(128));
        let mut now = 0;
        let mut seen = Vec::new();
        let mut cancelled = Vec::new();
        for (serial, (letters, answer, gap, cancel)) in jobs.iter().enumerate() {
            now += gap;
            let text: String = letters.iter().flat_map(|letter| std::iter::repeat_n(char::from(b'a' + letter), 64)).collect();
            let job = Job::text("", &text, &"y".repeat(*answer));
            let id = RequestId(serial as u64);
            if engine.submit(at(now), id, job).is_err() { cancelled.push(id); }
            if *cancel < 10 && serial > 0 {
                let victim = RequestId(cancel % serial as u64);
                if engine.cancel(at(now), victim) { cancelled.push(victim); }
            }
            check_conservation(engine.pool(), &engine.held_blocks());
            seen.extend(events(&mut engine));
        }
        while let Some(deadline) = engine.next_deadline() {
            engine.step(deadline);
            check_conservation(engine.pool(), &engine.held_blocks());
            seen.extend(events(&mut engine));
        }
        prop_assert_eq!(engine.pool().free_blocks(), engine.pool().size());
        for (serial, (letters, answer, _, _)) in jobs.iter().enumerate() {
            let id = RequestId(serial as u64);
            let prompt = u32::try_from(letters.len()).expect("short") * BLOCK_TOKENS;
            if let Some(cached) = cached_tokens(&seen, id.0) {
                prop_assert!(cached < prompt && cached.is_multiple_of(BLOCK_TOKENS));
            }
            if cancelled.contains(&id) { continue; }
            let tokens: Vec<_> = seen.iter().filter_map(|event| match event {
                Event::Token { id: of, emitted } if *of == id => Some(*emitted),
                Event::Token { .. } | Event::Admitted { .. } | Event::Preempted { .. } | Event::Finished { .. } => None,
            }).collect();
            let expected = tokens_in(*answer).max(1);
            prop_assert_eq!(tokens, (1..=expected).collect::<Vec<_>>());
            let finished = seen.contains(&Event::Finished { id });
            prop_assert!(finished);
        }
    }
}

/// Checks that each block is free or has the right number of references.
pub(crate) fn check_conservation(pool: &BlockPool, held: &[Vec<BlockId>]) {
    let free: std::collections::BTreeSet<_> = pool.eviction_order().collect();
    assert_eq!(free.len(), pool.free_blocks() as usize);
    for block in (0..pool.size()).map(BlockId) {
        let holders = held
            .iter()
            .flatten()
            .filter(|&&other| other == block)
            .count();
        assert_eq!(
            pool.refs(block) as usize,
            holders,
            "references of {block:?}"
        );
        assert_eq!(
            free.contains(&block),
            holders == 0,
            "a block is either free or referenced: {block:?}"
        );
    }
}
