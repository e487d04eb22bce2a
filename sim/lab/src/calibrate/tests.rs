//! Calibrations of the engine model in virtual time.

use std::path::Path;

use covey_engine::{Engine, EngineConfig, Event, Job, RequestId};
use covey_mesh::input::MonoTime;
use covey_sim::kernel::Random;
use covey_sim::scenario::file::{Overrides, Scenario};
use futures_util::FutureExt as _;

use super::*;

const DURATION_S: f64 = 120.0;

/// The engine model behind a network with a delay of 3 to 4 ms.
struct Model {
    engine: Engine,
    now: MonoTime,
    context_tokens: u32,
    random: Random,
    runs: u32,
    /// Returns the factor by which the run with this number seems slower.
    slowdown: fn(u32) -> f64,
}

impl Target for Model {
    fn now_s(&self) -> f64 {
        self.now.us as f64 / 1e6
    }

    async fn run(&mut self, requests: &[Request]) -> anyhow::Result<Vec<Timeline>> {
        self.runs += 1;
        let (start_us, factor) = (self.now.us, (self.slowdown)(self.runs));
        let mut timelines: Vec<Timeline> = Vec::new();
        let mut awaited = requests.iter().filter(|it| !it.is_background).count();
        while awaited > 0 {
            let next = requests.get(timelines.len());
            let due = next.map(|it| MonoTime {
                us: start_us + (it.delay_s * 1e6) as u64,
            });
            self.now = due
                .into_iter()
                .chain(self.engine.next_deadline())
                .min()
                .expect("work");
            let now_s = factor * (self.now.us - start_us) as f64 / 1e6;
            self.engine.step(self.now);
            if let Some(request) = next.filter(|_| due == Some(self.now)) {
                assert!(request.prompt.len() as u32 + request.output_tokens <= self.context_tokens);
                let job = Job::new(
                    "",
                    &request.prompt,
                    &vec![1; request.output_tokens as usize],
                );
                self.engine
                    .submit(self.now, RequestId(timelines.len() as u64), job)
                    .expect("room");
                timelines.push(Timeline {
                    sent_s: now_s,
                    ..Timeline::default()
                });
            }
            while let Some(event) = self.engine.poll_event() {
                match event {
                    Event::Token {
                        id,
                        emitted: tokens,
                    } => {
                        let at_s = now_s + 0.003 + 0.001 * self.random.next_f64();
                        timelines[id.0 as usize]
                            .outputs
                            .push(Output { at_s, tokens });
                    }
                    Event::Finished { id } => {
                        awaited -= usize::from(!requests[id.0 as usize].is_background)
                    }
                    Event::Admitted { .. } => {}
                    Event::Preempted { .. } => panic!("the requests do not fit into the cache"),
                }
            }
        }
        for id in 0..requests.len() as u64 {
            self.engine.cancel(self.now, RequestId(id));
        }
        Ok(timelines)
    }
}

const KEYS: [&str; 7] = [
    "cache_tokens",
    "prefill_tokens_per_s",
    "attention_tokens",
    "decode_step",
    "decode_read_tokens_per_s",
    "chunk_tokens",
    "slots",
];

/// Values of [`KEYS`]. The first two are the defaults of a worker and of a scenario.
const ENGINES: [[u32; 7]; 6] = [
    [120_000, 8_000, 0, 12, 0, 96, 256],
    [400_000, 20_000, 64_000, 10, 20_000_000, 8_192, 256],
    [1_000_000, 76_000, 32_700, 5, 59_000_000, 16_384, 128],
    [200_000, 13_600, 131_400, 16, 0, 3_000, 48],
    [60_000, 3_000, 0, 25, 2_000_000, 512, 7],
    [16_000, 500, 2_000, 40, 100_000, 256, 4],
];

/// Returns the table of an engine, which must be a valid scenario and be ready in time.
fn calibrate(values: [u32; 7], context_tokens: u32, slowdown: fn(u32) -> f64) -> String {
    let [
        cache_tokens,
        prefill_tokens_per_s,
        attention_tokens,
        step_ms,
        read,
        chunk_tokens,
        slots,
    ] = values;
    let engine = Engine::new(EngineConfig {
        cache_tokens: cache_tokens.into(),
        prefill_tokens_per_s,
        attention_tokens,
        decode_step_us: u64::from(step_ms) * 1_000,
        decode_read_tokens_per_s: read.into(),
        chunk_tokens,
        running_max: slots as usize,
        has_events: false,
        ..EngineConfig::default()
    });
    let description = Description {
        context_tokens,
        cache_tokens: Some(cache_tokens),
        ..Description::default()
    };
    let mut procedure = Procedure {
        target: Model {
            engine,
            now: MonoTime { us: 0 },
            context_tokens,
            random: Random::new(1, "network"),
            runs: 0,
            slowdown,
        },
        description: &description,
        random: Random::new(1, "prompts"),
        duration_s: DURATION_S,
        progress: &|_| (),
    };
    let calibration = procedure.run().now_or_never().expect("no waiting");
    let table = calibration.expect("a result").table(&description);
    assert!(procedure.target.now_s() <= 1.1 * DURATION_S, "{table}");
    let scenario = Scenario::parse(&table, Path::new("table"), Overrides::default());
    assert!(scenario.is_ok(), "{table}");
    table
}

fn value(table: &str, key: &str) -> Option<f64> {
    let text = table
        .lines()
        .find_map(|line| line.strip_prefix(key)?.strip_prefix(" = "))?;
    text.replace(['_', '"', 'm', 's'], "").parse().ok()
}

fn assert_recovered(slowdown: fn(u32) -> f64) {
    for values in ENGINES {
        let table = calibrate(values, values[0], slowdown);
        for (key, expected) in KEYS.into_iter().zip(values.map(f64::from)) {
            let is_near = |found: f64| (found - expected).abs() <= 0.1 * expected;
            assert!(
                value(&table, key).is_some_and(is_near),
                "{key} is not {expected}:\n{table}"
            );
        }
    }
}

#[test]
fn parameters_are_recovered_within_a_tenth() {
    assert_recovered(|_| 1.0);
}

#[test]
fn occasional_slow_responses_do_not_change_the_result() {
    assert_recovered(|run| if run % 13 == 0 { 2.0 } else { 1.0 });
}

#[test]
fn constant_disturbance_causes_a_warning() {
    let table = calibrate(ENGINES[1], 32_768, |run| {
        Random::new(run.into(), "load").log_uniform(1.0, 20.0)
    });
    assert!(table.contains("the fit is poor"), "{table}");
}

#[test]
fn limits_that_were_not_reached_are_not_guessed() {
    for tokens in [CONTEXT_TOKENS_MIN, 8_192] {
        let table = calibrate([tokens, 2_000, 0, 10, 0, 8_192, 1_024], tokens, |_| 1.0);
        assert_eq!(
            ["chunk_tokens", "slots"].map(|key| value(&table, key)),
            [None; 2],
            "{table}"
        );
    }
}

#[test]
fn the_overhead_does_not_replace_the_rate() {
    // These fit exactly to an overhead of 0.34 s and 1,400 tokens/s, although no prompt was faster than 130 tokens/s.
    let samples = [(40.0, 0.43), (80.0, 0.63), (160.0, 1.37), (320.0, 4.23)];
    let samples = samples.map(|(tokens, seconds)| fit::Sample { tokens, seconds });
    let prefill = fit::Prefill::fit(&samples, 0.05, 0.06);
    assert!(prefill.per_token_s.recip() < 250.0, "{prefill:?}");
}

#[test]
fn a_slow_reader_does_not_double_the_slots() {
    let running = |response_s: f64| {
        timeline::concurrency(&[0.0, 0.01, 1.0, 1.01, 2.0].map(|start_s| {
            let output = |tokens| Output {
                at_s: start_s + response_s * f64::from(tokens) / 100.0,
                tokens,
            };
            Timeline {
                outputs: (1..=100).map(output).collect(),
                ..Timeline::default()
            }
        }))
    };
    assert_eq!([running(1.0), running(2.0)], [Some(2), None]);
}
