//! Calibrations of the engine model in virtual time.

use std::path::Path;

use covey_engine::{Engine, EngineConfig, Event, Job, RequestId, StepCosts};
use covey_mesh::input::MonoTime;
use covey_simulator::kernel::Random;
use covey_simulator::scenario::file::{Overrides, Scenario};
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

impl Model {
    fn new(config: EngineConfig, context_tokens: u32, slowdown: fn(u32) -> f64) -> Self {
        Self {
            engine: Engine::new(config),
            now: MonoTime { us: 0 },
            context_tokens,
            random: Random::new(1, "network"),
            runs: 0,
            slowdown,
        }
    }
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

/// Returns an engine with these values of [`KEYS`].
fn engine(values: [u32; 7]) -> EngineConfig {
    let [
        cache_tokens,
        prefill_tokens_per_s,
        attention_tokens,
        step_ms,
        read,
        chunk_tokens,
        slots,
    ] = values;
    EngineConfig {
        cache_tokens: cache_tokens.into(),
        prefill_tokens_per_s,
        attention_tokens,
        decode_step_us: u64::from(step_ms) * 1_000,
        decode_read_tokens_per_s: read.into(),
        chunk_tokens,
        running_max: slots as usize,
        has_events: false,
        ..EngineConfig::default()
    }
}

/// Returns the table of an engine, which must be a valid scenario and be ready in time.
fn calibrate(config: EngineConfig, context_tokens: u32, slowdown: fn(u32) -> f64) -> String {
    let description = Description {
        context_tokens,
        cache_tokens: Some(config.cache_tokens as u32),
        ..Description::default()
    };
    let mut procedure = Procedure {
        target: Model::new(config, context_tokens, slowdown),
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
    text.replace(['_', '"', 'm', 's', '%'], "").parse().ok()
}

fn assert_recovered(slowdown: fn(u32) -> f64) {
    for values in ENGINES {
        let table = calibrate(engine(values), values[0], slowdown);
        for key in ["decode_per_request", "expert_read"] {
            assert_eq!(value(&table, key), Some(0.0), "{table}");
        }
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

/// Returns two dense and three mixture-of-experts engines with overheads.
fn engines_with_costs() -> [EngineConfig; 5] {
    let dense = |step_overhead_us, decode_per_request_us, request_overhead_us| StepCosts {
        step_overhead_us,
        decode_per_request_us,
        request_overhead_us,
        ..StepCosts::default()
    };
    let moe = |expert_read_us, active_experts_ppm| StepCosts {
        expert_read_us,
        active_experts_ppm,
        ..dense(2_000, 40, 30_000)
    };

    [
        (
            [300_000, 19_000, 60_000, 11, 20_000_000, 8_192, 256],
            dense(4_000, 60, 100_000),
        ),
        (
            [100_000, 6_000, 0, 20, 5_000_000, 2_048, 32],
            dense(0, 300, 20_000),
        ),
        (
            [900_000, 50_000, 40_000, 2, 60_000_000, 8_192, 256],
            moe(16_000, 31_250),
        ),
        (
            [400_000, 30_000, 30_000, 4, 25_000_000, 2_048, 128],
            moe(25_000, 62_500),
        ),
        (
            [200_000, 12_000, 90_000, 3, 15_000_000, 512, 64],
            moe(20_000, 250_000),
        ),
    ]
    .map(|(values, costs)| EngineConfig {
        costs,
        ..engine(values)
    })
}

/// Returns `real` with all timing parameters replaced by those in a calibrated table.
fn with_timing_from(table: &str, real: &EngineConfig) -> EngineConfig {
    let number = |key| value(table, key).unwrap_or_else(|| panic!("no {key}:\n{table}"));
    let time_us = |key| (number(key) * 1e3).round() as u64;

    EngineConfig {
        prefill_tokens_per_s: number("prefill_tokens_per_s") as u32,
        attention_tokens: number("attention_tokens") as u32,
        chunk_tokens: number("chunk_tokens") as u32,
        decode_step_us: time_us("decode_step"),
        decode_read_tokens_per_s: number("decode_read_tokens_per_s") as u64,
        costs: StepCosts {
            step_overhead_us: time_us("step_overhead"),
            decode_per_request_us: time_us("decode_per_request"),
            expert_read_us: time_us("expert_read"),
            active_experts_ppm: (number("active_experts") * 1e4) as u32,
            // The test's network adds its delay again.
            request_overhead_us: time_us("request_overhead") - 3_500,
        },
        ..real.clone()
    }
}

/// Returns the total TTFT and decode time of staggered requests, whose steps mix prefill and decoding.
fn latencies_s(config: &EngineConfig, count: u32, prompt_tokens: u32) -> [f64; 2] {
    let mut random = Random::new(2, "prompts");
    let requests: Vec<_> = (0..count)
        .map(|index| Request {
            delay_s: 0.002 * f64::from(index),
            ..Request::new(random_tokens(&mut random, prompt_tokens), 200)
        })
        .collect();

    let mut model = Model::new(config.clone(), u32::MAX, |_| 1.0);
    let result = model.run(&requests).now_or_never().expect("no waiting");
    let timelines = result.expect("responses");
    let decode_s = |timeline: &Timeline| timeline.last_token_s() - timeline.first_token_s();
    [
        timelines.iter().map(Timeline::ttft_s).sum(),
        timelines.iter().map(decode_s).sum(),
    ]
}

#[test]
fn dense_and_moe_engines_are_predicted_on_loads_that_were_not_measured() {
    let noise: fn(u32) -> f64 = |run| Random::new(run.into(), "noise").log_uniform(0.98, 1.02);

    for (slowdown, tolerance) in [(noise, 0.1), (|_| 1.0, 0.05)] {
        for real in engines_with_costs() {
            let table = calibrate(real.clone(), 65_536, slowdown);
            let fitted = with_timing_from(&table, &real);

            for (count, tokens) in [(1, 300), (3, 20_000), (24, 3_000), (200, 900)] {
                let expected = latencies_s(&real, count, tokens);
                let predicted = latencies_s(&fitted, count, tokens);
                for (predicted_s, expected_s) in predicted.into_iter().zip(expected) {
                    assert!(
                        (predicted_s / expected_s - 1.0).abs() < tolerance,
                        "{count} × {tokens} tokens: {predicted:?} is not {expected:?}\n{table}"
                    );
                }
            }
        }
    }
}

#[test]
fn each_cost_is_attributed_to_its_own_key() {
    for real in engines_with_costs() {
        let table = calibrate(real.clone(), 65_536, |_| 1.0);
        let fitted = with_timing_from(&table, &real).costs;
        let real = real.costs;

        for (found, expected) in [
            (fitted.decode_per_request_us, real.decode_per_request_us),
            (fitted.expert_read_us, real.expert_read_us),
            (
                fitted.active_experts_ppm.into(),
                real.active_experts_ppm.into(),
            ),
            (fitted.request_overhead_us, real.request_overhead_us),
        ] {
            assert!(
                found.abs_diff(expected) <= expected / 10,
                "{real:?}\n{table}"
            );
        }

        // The network's jitter of 1 ms limits the resolution.
        let error_us = fitted.step_overhead_us.abs_diff(real.step_overhead_us);
        assert!(error_us <= 1_000, "{real:?}\n{table}");
    }
}

#[test]
fn constant_disturbance_causes_a_warning() {
    let table = calibrate(engine(ENGINES[1]), 32_768, |run| {
        Random::new(run.into(), "load").log_uniform(1.0, 20.0)
    });
    assert!(table.contains("the fit is poor"), "{table}");
}

#[test]
fn limits_that_were_not_reached_are_not_guessed() {
    for tokens in [CONTEXT_TOKENS_MIN, 8_192] {
        let table = calibrate(
            engine([tokens, 2_000, 0, 10, 0, 8_192, 1_024]),
            tokens,
            |_| 1.0,
        );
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
