//! Hazards of groups and tiers: blocks that leak, requests that never finish, events that differ from the cache,
//! prefixes that are lost.

use std::collections::BTreeMap;

use covey_crdt::lane::Tier;
use covey_crdt::time::MonoTime;
use proptest::prelude::*;

use super::tests::check_conservation;
use super::*;

const BLOCK: u32 = 4;
const SLIDING: Group = Group::Sliding { window_tokens: 8 };

/// An engine with blocks of 4 tokens that computes 10 tokens per step, and the sum of its events.
struct Driver {
    engine: Engine,
    now: MonoTime,
    requests: u64,
    copies: BTreeMap<(Tier, u32, u64), u32>,
    events: Vec<KvEvent>,
}

fn config(groups: &[Group], blocks: u64, host_blocks: u64) -> EngineConfig {
    EngineConfig {
        cache_tokens: blocks * u64::from(BLOCK),
        block_tokens: BLOCK,
        groups: groups.to_vec(),
        host_tokens: host_blocks * u64::from(BLOCK),
        prefill_tokens_per_s: 1_000,
        decode_step_us: 10_000,
        ..EngineConfig::default()
    }
}

impl Driver {
    fn new(config: EngineConfig) -> Self {
        Self {
            engine: Engine::new(config),
            now: MonoTime::default(),
            requests: 0,
            copies: BTreeMap::new(),
            events: Vec::new(),
        }
    }

    fn submit(&mut self, job: Job) -> Result<(), Reject> {
        self.requests += 1;
        self.engine.submit(self.now, RequestId(self.requests), job)
    }

    /// Completes a step and compares the sum of the events with the cache. Returns `false` if the engine is idle.
    fn step(&mut self) -> bool {
        let Some(deadline) = self.engine.next_deadline() else {
            return false;
        };
        self.now = deadline;
        let mut contents = None;
        self.engine.step_observed(deadline, |engine| {
            let mut engine = engine.clone();
            engine.request_truth();
            contents = engine.poll_truth();
        });
        while let Some(batch) = self.engine.poll_kv() {
            batch.events.iter().for_each(|event| self.count(event));
            self.events.extend(batch.events);
        }
        if let Some(truth) = contents {
            let copies = |block: &KvBlock| ((block.tier, block.group, block.hash), block.copies);
            assert_eq!(self.copies, truth.blocks.iter().map(copies).collect());
        }
        check_conservation(self.engine.pool(), &self.engine.held_blocks());
        true
    }

    fn count(&mut self, event: &KvEvent) {
        let mut add = |key| *self.copies.entry(key).or_default() += 1;
        match event {
            KvEvent::Stored(stored) => {
                for hash in &stored.hashes {
                    add((Tier::Device, stored.group, *hash));
                }
            }
            KvEvent::Offloaded(block) => add((Tier::Host, block.group, block.hash)),
            KvEvent::Removed(removed) => {
                for hash in &removed.hashes {
                    let key = (removed.tier, removed.group, *hash);
                    *self.copies.get_mut(&key).expect("a stored block") -= 1;
                }
                self.copies.retain(|_, copies| *copies > 0);
            }
            KvEvent::Cleared => self.copies.retain(|(tier, ..), _| *tier == Tier::Host),
        }
    }

    /// Computes a prompt alone. Returns its cached tokens.
    fn complete(&mut self, prompt: &[u32]) -> u32 {
        self.submit(Job::new("", prompt, &[0])).expect("it fits");
        while self.step() {}
        let events: Vec<_> = std::iter::from_fn(|| self.engine.poll_event()).collect();
        let Some(Event::Admitted { cached_tokens, .. }) = events.first() else {
            panic!("{events:?}")
        };
        *cached_tokens
    }
}

/// Returns a prompt whose first `shared` tokens are those of all prompts, and whose other tokens are those of its
/// number.
fn prompt(number: u32, shared: u32, tokens: u32) -> Vec<u32> {
    let token = |at| if at < shared { at } else { number * 1_000 + at };
    (0..tokens).map(token).collect()
}

#[test]
fn a_shared_prefix_is_reusable_after_a_second_prompt_has_missed_it() {
    for group in [SLIDING, Group::Recurrent] {
        let mut driver = Driver::new(config(&[group, Group::Full], 100, 0));
        let cached = [1, 2, 3, 1].map(|number| driver.complete(&prompt(number, 21, 42)));
        assert_eq!(cached, [0, 0, 20, 40], "{group}");
    }
}

#[test]
fn blocks_that_are_not_retained_evict_nothing() {
    // Two prompts need 22 blocks for full attention. Without the blocks of their windows, 22 others would pass through
    // the pool.
    let mut driver = Driver::new(config(&[SLIDING, Group::Full], 31, 0));
    let cached = [1, 2, 1].map(|number| driver.complete(&prompt(number, 0, 42)));
    assert_eq!(cached, [0, 0, 40]);
}

#[test]
fn a_prompt_that_the_device_has_evicted_is_loaded_from_host_memory() {
    for groups in [
        &[Group::Full][..],
        &[SLIDING, Group::Full],
        &[Group::Recurrent, Group::Full],
    ] {
        for (host_blocks, expected) in [(100, 40), (0, 0)] {
            let mut driver = Driver::new(config(groups, 18, host_blocks));
            let cached = [1, 2, 3, 1].map(|number| driver.complete(&prompt(number, 0, 42)));
            assert_eq!(cached, [0, 0, 0, expected], "{groups:?}");
            let stats = driver.engine.stats();
            assert_eq!(
                (stats.hit_tokens, stats.external_hit_tokens),
                (0, u64::from(expected))
            );
        }
    }
}

fn with_store(groups: &[Group], store_tokens: u64) -> EngineConfig {
    EngineConfig {
        external_store: ExternalStore::with_capacity(store_tokens, BLOCK),
        external_store_tokens_per_s: Some(2_000),
        ..config(groups, 100, 0)
    }
}

#[test]
fn an_engine_loads_a_prompt_that_another_engine_saved() {
    for groups in [
        &[Group::Full][..],
        &[SLIDING, Group::Full],
        &[Group::Recurrent, Group::Full],
    ] {
        let config = with_store(groups, 400);
        assert_eq!(Driver::new(config.clone()).complete(&prompt(1, 0, 42)), 0);

        let mut other = Driver::new(config);
        assert_eq!(other.complete(&prompt(1, 0, 42)), 40, "{groups:?}");
        assert_eq!(other.now.us, 22_000, "20 ms to load and 2 ms to compute");

        // The loaded blocks are now on the device.
        other.complete(&prompt(1, 0, 42));
        let stats = other.engine.stats();
        assert_eq!((stats.hit_tokens, stats.queried_tokens), (40, 84));
        assert_eq!(
            (stats.external_hit_tokens, stats.external_queried_tokens),
            (40, 44)
        );
    }
}

#[test]
fn the_external_store_evicts_the_end_of_the_least_recent_prompt() {
    let config = with_store(&[Group::Full], 96);
    let on_new_engine = |number| Driver::new(config.clone()).complete(&prompt(number, 0, 42));
    assert_eq!([1, 2, 1, 3, 2].map(on_new_engine), [0, 0, 40, 0, 16]);
}

#[test]
fn a_prompt_is_not_shared_before_it_is_computed() {
    let config = with_store(&[Group::Full], 400);
    let mut busy = Driver::new(config.clone());
    busy.submit(Job::new("", &prompt(1, 0, 9), &[0]))
        .expect("the prompt should fit");

    assert_eq!(Driver::new(config).complete(&prompt(1, 0, 9)), 0);
}

#[test]
fn a_reset_keeps_host_memory() {
    let mut driver = Driver::new(config(&[Group::Full], 100, 100));
    driver.complete(&prompt(1, 0, 42));
    assert!(driver.engine.reset_cache(driver.now));
    assert_eq!(driver.complete(&prompt(1, 0, 42)), 40);
    assert_eq!(driver.engine.stats().external_hit_tokens, 40);
}

#[test]
fn host_memory_evicts_the_end_of_the_least_recent_prompt() {
    let mut driver = Driver::new(config(&[Group::Full], 11, 24));
    let cached = [1, 2, 3, 1].map(|number| driver.complete(&prompt(number, 0, 42)));
    assert_eq!(cached, [0, 0, 0, 16]);
}

#[test]
fn only_blocks_of_full_attention_are_described_and_some_come_before_their_parents() {
    let mut driver = Driver::new(EngineConfig {
        has_self_describing_events: true,
        prefill_tokens_per_s: 100_000,
        ..config(&[SLIDING, Group::Full], 100, 100)
    });
    driver.complete(&prompt(1, 0, 42));
    let (mut seen, mut early) = (Vec::new(), 0);
    for event in &driver.events {
        let KvEvent::Offloaded(block) = event else {
            continue;
        };
        assert_eq!(block.description.is_some(), block.group == 1);
        if let Some(description) = &block.description {
            early += usize::from(description.parent.is_some_and(|hash| !seen.contains(&hash)));
            seen.push(block.hash);
        }
    }
    assert!(seen.len() == 10 && early > 0, "{early} of {seen:?}");
}

#[test]
fn the_longest_request_that_fits_is_completed() {
    let config = config(&[SLIDING, Group::Recurrent, Group::Full], 20, 0);
    let tokens = u32::try_from(config.request_tokens_max()).expect("small");
    let mut driver = Driver::new(config);
    assert_eq!((tokens, driver.complete(&prompt(1, 0, tokens))), (48, 0));
    let too_long = Job::new("", &prompt(1, 0, tokens + 1), &[0]);
    assert!(matches!(
        driver.submit(too_long),
        Err(Reject::TooLong { .. })
    ));
}

fn group() -> impl Strategy<Value = Group> {
    prop_oneof![
        Just(Group::Full),
        Just(Group::Recurrent),
        (2_u32..14).prop_map(|window_tokens| Group::Sliding { window_tokens }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    /// Each job has a number, shared tokens, prompt tokens, output tokens, the steps until the next job, and a choice
    /// of rare cases.
    #[test]
    fn events_equal_the_cache_and_all_requests_end(
        groups in prop::collection::vec(group(), 1..4),
        blocks in 8_u64..40,
        host_blocks in 0_u64..30,
        jobs in prop::collection::vec((0_u32..3, 0_u32..30, 1_u32..40, 1_usize..12, 0_u32..6, 0_u64..8), 1..14),
    ) {
        let mut driver = Driver::new(config(&groups, blocks, host_blocks));
        let mut accepted = 0;
        for (number, shared, tokens, output, steps, rare) in jobs {
            let job = Job::new("", &prompt(number, shared, tokens), &vec![7; output]);
            accepted += u64::from(driver.submit(if rare == 0 { job.received() } else { job }).is_ok());
            (0..steps).for_each(|_| _ = driver.step());
            if rare == 1 {
                driver.engine.cancel(driver.now, RequestId(driver.requests));
            }
        }
        prop_assert!((0..2_000).any(|_| !driver.step()), "the engine does not become idle");
        let stats = driver.engine.stats();
        prop_assert_eq!((stats.finished + stats.cancelled, stats.blocks_used), (accepted, 0));
    }
}
