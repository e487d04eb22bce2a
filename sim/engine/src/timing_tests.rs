//! Hazards of the engines of plans: wrong times, rejected long prompts, and estimates that differ from the later
//! course.

use covey_crdt::time::MonoTime;
use proptest::prelude::*;

use super::tests::check_conservation;
use super::*;

const BLOCK: u32 = 100;

/// Returns an engine that computes one token per millisecond, and decodes in no time.
fn queue() -> EngineConfig {
    EngineConfig {
        prefill_tokens_per_s: 1_000,
        attention_tokens: 0,
        chunk_tokens: 70,
        decode_step_us: 0,
        decode_read_tokens_per_s: 0,
        block_tokens: BLOCK,
        rejects_long_requests: false,
        reports_each_token: false,
        ..EngineConfig::default()
    }
}

fn job(blocks: &[u64], prompt_tokens: u32, output_tokens: u32) -> Job {
    let ids = BlockIds {
        prefix_ids: blocks.into(),
        request_index: blocks.iter().sum(),
        block_tokens: BLOCK,
    };
    Job::from_blocks(ids, prompt_tokens, output_tokens)
}

/// The course of a request. Times are in microseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Course {
    cached_tokens: u32,
    first_token_us: u64,
    finished_us: u64,
}

struct Driver {
    engine: Engine,
    courses: Vec<Course>,
}

impl Driver {
    fn new(plan: &EngineConfig, cache_tokens: u64) -> Self {
        Self {
            engine: Engine::new(EngineConfig {
                cache_tokens,
                ..plan.clone()
            }),
            courses: Vec::new(),
        }
    }

    fn submit(&mut self, us: u64, job: Job) {
        self.run_until(us);
        let id = RequestId(self.courses.len() as u64);
        self.courses.push(Course::default());
        self.engine.submit(MonoTime { us }, id, job).expect("room");
    }

    fn run_until(&mut self, until_us: u64) {
        while let Some(now) = self.engine.next_deadline().filter(|at| at.us <= until_us) {
            self.engine.step(now);
            check_conservation(self.engine.pool(), &self.engine.held_blocks());
            while let Some(event) = self.engine.poll_event() {
                match event {
                    Event::Admitted { id, cached_tokens } => {
                        self.courses[id.0 as usize].cached_tokens = cached_tokens;
                    }
                    Event::Token { id, .. } => self.courses[id.0 as usize].first_token_us = now.us,
                    Event::Finished { id } => self.courses[id.0 as usize].finished_us = now.us,
                    Event::Preempted { .. } => {}
                }
            }
        }
    }

    /// Returns the cached tokens and the times of the first and the last token of each request.
    fn finish(&mut self) -> Vec<(u32, u64, u64)> {
        self.run_until(u64::MAX);
        assert_eq!(self.engine.backlog(), Backlog::default());
        let row = |it: &Course| (it.cached_tokens, it.first_token_us, it.finished_us);
        self.courses.iter().map(row).collect()
    }
}

/// Returns an engine with a 10 ms step, whose prompts take almost no time.
fn with_costs(costs: StepCosts) -> Driver {
    let config = EngineConfig {
        prefill_tokens_per_s: 1_000_000,
        chunk_tokens: 8_192,
        decode_step_us: 10_000,
        costs,
        ..queue()
    };
    Driver::new(&config, 100_000)
}

/// Returns the duration of a step in which `requests` requests decode.
fn decode_step_us(costs: StepCosts, requests: u64) -> u64 {
    let mut driver = with_costs(costs);
    for request in 0..requests {
        driver.submit(0, job(&[request + 1], 10, 500));
    }

    driver.run_until(1_000_000);
    let start = driver
        .engine
        .next_deadline()
        .expect("a step should be running");
    driver.run_until(start.us);
    driver
        .engine
        .next_deadline()
        .expect("a step should be running")
        .us
        - start.us
}

#[test]
fn each_decoding_request_lengthens_the_step() {
    let costs = StepCosts {
        step_overhead_us: 2_000,
        decode_per_request_us: 50,
        ..StepCosts::default()
    };
    assert_eq!(decode_step_us(costs, 1), 12_050);
    assert_eq!(decode_step_us(costs, 40), 14_000);
}

#[test]
fn a_step_reads_only_the_experts_that_its_tokens_select() {
    let costs = StepCosts {
        expert_read_us: 16_000,
        active_experts_ppm: 500_000,
        ..StepCosts::default()
    };
    let steps_us = [1, 2, 3, 100].map(|requests| decode_step_us(costs, requests));
    assert_eq!(steps_us, [18_000, 22_000, 24_000, 26_000]);

    // Prompt tokens select experts too.
    let mut driver = with_costs(costs);
    driver.submit(0, job(&[1], 100, 1));
    assert_eq!(driver.finish(), [(0, 26_000, 26_000)]);
}

#[test]
fn the_request_overhead_delays_only_its_own_request() {
    let mut driver = with_costs(StepCosts {
        request_overhead_us: 25_000,
        ..StepCosts::default()
    });
    driver.submit(0, job(&[1], 10, 11));
    // This request is ready at 66 ms, and joins the step that starts at 75 ms.
    driver.submit(41_000, job(&[2], 10, 1));

    assert_eq!(driver.finish(), [(0, 35_000, 135_000), (0, 85_000, 85_000)]);
}

#[test]
fn without_decoding_the_engine_is_a_queue_in_front_of_its_rate() {
    let mut driver = Driver::new(&queue(), 1_000);
    driver.submit(0, job(&[1, 2, 3], 250, 60));
    let second = job(&[1, 2, 4], 300, 1);
    assert_eq!(driver.engine.hit(&second).device_tokens, 200);
    driver.submit(100_000, second);
    let backlog = Backlog {
        queued_tokens: (250 - 70) + 100,
        context_tokens: 550,
        requests: 2,
    };
    assert_eq!(driver.engine.backlog(), backlog);
    driver.submit(100_000, job(&[1, 2, 3], 250, 1));
    driver.submit(900_000, job(&[1, 2, 3], 310, 1));
    let expected = [
        (0, 250_000, 250_000),
        (200, 350_000, 350_000),
        // Only whole blocks are reused.
        (200, 400_000, 400_000),
        // The first response has filled the third block.
        (300, 910_000, 910_000),
    ];
    assert_eq!(driver.finish(), expected);
}

#[test]
fn later_tokens_of_a_prompt_take_longer() {
    let plan = EngineConfig {
        attention_tokens: 500,
        ..queue()
    };
    let mut driver = Driver::new(&plan, 2_000);
    driver.submit(0, job(&[], 1_000, 1));
    // The mean position is 499.5.
    assert_eq!(driver.finish(), [(0, 1_999_000, 1_999_000)]);
}

#[test]
fn a_prefill_slows_decoding_requests_and_their_context_slows_each_step() {
    let plan = EngineConfig {
        chunk_tokens: 200,
        decode_step_us: 10_000,
        decode_read_tokens_per_s: 1_000_000,
        ..queue()
    };
    let mut alone = Driver::new(&plan, 2_000);
    alone.submit(0, job(&[1], 100, 4));
    let read_us = 101 + 102 + 103;
    assert_eq!(alone.finish(), [(0, 100_000, 130_000 + read_us)]);
    let mut shared = Driver::new(&plan, 2_000);
    shared.submit(0, job(&[1], 100, 4));
    shared.submit(1, job(&[2], 400, 1));
    assert_eq!(shared.finish()[0], (0, 100_000, 510_000 + read_us));
}

#[test]
fn a_prompt_longer_than_the_cache_keeps_its_start() {
    let mut driver = Driver::new(&queue(), 200);
    driver.submit(0, job(&[1, 2, 3, 4], 450, 200));
    driver.submit(0, job(&[1, 2, 3, 4], 450, 1));
    let expected = [(0, 450_000, 450_000), (200, 700_000, 700_000)];
    assert_eq!(driver.finish(), expected);
}

#[test]
fn a_load_from_host_memory_takes_a_quarter_of_the_time() {
    let mut plan = queue();
    plan.host_tokens = 10 * u64::from(BLOCK);
    let mut driver = Driver::new(&plan, 300);
    driver.submit(0, job(&[1, 2], 210, 1));
    driver.submit(0, job(&[3, 4, 5], 300, 1));
    driver.submit(1_000_000, job(&[1, 2], 210, 1));
    assert_eq!(driver.finish()[2], (200, 1_060_000, 1_060_000));
}

#[test]
fn an_engine_without_events_collects_no_changes() {
    let mut driver = Driver::new(&queue(), 300);
    driver.engine = Engine::new(EngineConfig {
        has_events: false,
        cache_tokens: 300,
        ..queue()
    });
    driver.submit(0, job(&[1, 2], 210, 1));
    assert!(!driver.engine.pool().has_changes());
    driver.finish();
    assert_eq!(driver.engine.poll_kv(), None);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn requests_of_any_length_finish_and_an_idle_engine_predicts_their_hits(
        jobs in prop::collection::vec((0_u64..3, 1_u32..1_500, 1_u32..250, any::<bool>()), 1..12),
        groups in prop::sample::subsequence(
            vec![Group::Full, Group::Sliding { window_tokens: 150 }, Group::Recurrent], 1..=3),
        host_blocks in prop::sample::select(vec![0_u64, 12]),
        decode_step_us in prop::sample::select(vec![0, 1_000]),
        cache_tokens in 100_u64..2_500,
    ) {
        let host_tokens = host_blocks * u64::from(BLOCK);
        let mut driver = Driver::new(&EngineConfig { decode_step_us, groups, host_tokens, ..queue() }, cache_tokens);
        let (mut now_us, mut predicted) = (1, Vec::new());
        for (session, prompt_tokens, output_tokens, waits) in jobs {
            let blocks: Vec<u64> = (0..18).map(|at| if at < 2 { at } else { session * 100 + at }).collect();
            let job = job(&blocks, prompt_tokens, output_tokens);
            now_us += if waits { 100_000_000 } else { 0 };
            driver.run_until(now_us);
            predicted.push(waits.then(|| driver.engine.hit(&job).tokens()));
            driver.submit(now_us, job);
        }
        for ((cached_tokens, _, finished_us), predicted) in driver.finish().into_iter().zip(predicted) {
            prop_assert!(finished_us > 0);
            prop_assert_eq!(predicted.unwrap_or(cached_tokens), cached_tokens);
        }
    }
}
