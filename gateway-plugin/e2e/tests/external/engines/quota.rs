//! Compares the tokens that a stream without usage is charged against `tokens_per_minute` with vLLM's own count.
//!
//! The charge is the drop in `x-ratelimit-remaining-tokens` plus the refill. A full token bucket would discard its refill,
//! and a stream on a CPU can take longer than the minute in which a bucket fills. So the check keeps the bucket partly
//! empty with ballast: requests to a scripted worker, whose usage is known. A stream with usage validates this method.

use std::time::{Duration, Instant};

use reqwest::RequestBuilder;
use serde_json::{Value, json};

use super::engine::Engine;
use super::installation::{Installation, Options};
use super::model::Model;
use super::report::Report;
use crate::kit::*;

const KEY: &str = "key-with-a-token-quota";
const TOKENS_PER_MINUTE: f64 = 3_000.0;
const OUTPUT_TOKENS: u32 = 200;
/// Largest relative error of a charge that the gateway estimates, and of one that the engine reports.
const ESTIMATE_TOLERANCE: f64 = 0.3;
const USAGE_TOLERANCE: f64 = 0.05;

const BALLAST_MODEL: &str = "ballast";
const BALLAST_TOKENS: u32 = 1_000;
/// Remaining tokens above which ballast is added.
const BALLAST_THRESHOLD: f64 = 2_400.0;
/// Pause before each reading. A gateway settles a charge shortly after the client has received the response.
const READING_PAUSE: Duration = Duration::from_millis(500);

struct Case {
    name: &'static str,
    path: &'static str,
    body: Value,
    tolerance: f64,
}

impl Case {
    fn chat(name: &'static str, path: &'static str, topic: &str) -> Self {
        let content = format!("Write a long essay about {topic}.");
        Self::new(name, path).with("messages", json!([{"role": "user", "content": content}]))
    }

    fn completion(name: &'static str, path: &'static str, topic: &str) -> Self {
        Self::new(name, path).with("prompt", json!(format!("The history of {topic} begins")))
    }

    fn new(name: &'static str, path: &'static str) -> Self {
        let body = json!({
            "model": MODEL, "stream": true, "seed": 1, "temperature": 0.7,
            "min_tokens": OUTPUT_TOKENS, "max_tokens": OUTPUT_TOKENS,
        });
        Self {
            name,
            path,
            body,
            tolerance: ESTIMATE_TOLERANCE,
        }
    }

    fn with(mut self, field: &str, value: Value) -> Self {
        self.body[field] = value;
        self
    }
}

fn cases() -> Vec<Case> {
    let control = Case::chat("with usage (control)", CHAT, "rivers")
        .with("stream_options", json!({"include_usage": true}));
    // vLLM holds back as much text as the longest stop string has.
    let long_stop = json!("z".repeat(4_000));
    vec![
        Case {
            tolerance: USAGE_TOLERANCE,
            ..control
        },
        Case::chat("plain stream", CHAT, "railways"),
        Case::chat("stream_interval 9999", CHAT, "cooking").with("stream_interval", json!(9_999)),
        Case::chat("four tokens per event", CHAT, "climate change")
            .with("stream_interval", json!(4)),
        Case::chat("long stop, chat", CHAT, "friendship").with("stop", long_stop.clone()),
        Case::completion("long stop, completion", "/v1/completions", "medicine")
            .with("stop", long_stop),
        Case::chat("/invocations, chat", "/invocations", "computers"),
        Case::completion("/invocations, completion", "/invocations", "music"),
    ]
}

pub(crate) async fn check(report: &mut Report, installation: &Installation) {
    let model = Model::pretrained(&installation.python());
    let options = Options {
        cache_blocks: 512,
        ..Options::new(&model)
    };
    let engines = Engine::start_all(installation, &[options]).await;
    let engine = &engines[0];
    let ballast = ballast_worker().await;

    let dir = tempfile::tempdir().unwrap();
    let key_file = dir.path().join("key");
    std::fs::write(&key_file, KEY).unwrap();
    let keys = format!(
        "keys = [{{ name = 'tenant', file = {key_file:?}, tokens_per_minute = {TOKENS_PER_MINUTE} }}]"
    );

    eprintln!("{:<26}{:^24}{:^24}", "", "prompt and output", "output only");
    eprintln!("{:<26}  engine charged   error  engine counted   error", "");
    let cases = cases();
    let mut failures = Vec::new();
    for case in &cases {
        // A new gateway has learned nothing from the usage of earlier responses.
        let gateway = Process::at(&[engine.url(), ballast.url()], &[NO_MODELS, &keys]).await;
        let Measurement { total, output } = measure(&gateway, engine, case).await;
        eprintln!("{:<26}{}{}", case.name, total.columns(), output.columns());

        // A flat charge can match the total by chance, so the output must match, too.
        if total.error().abs() > case.tolerance || output.error().abs() > case.tolerance {
            failures.push(case.name.to_owned());
        }
    }

    report.add(
        "streams whose charge is within 30 % of the engine's token count",
        1.0,
        cases.len(),
        &failures,
    );
}

async fn ballast_worker() -> FakeWorker {
    let body = json!({
        "choices": [{"message": {"content": "hi"}, "finish_reason": "stop"}],
        "usage": {"prompt_tokens": 1, "completion_tokens": BALLAST_TOKENS - 1},
    });
    let worker = FakeWorker::serving(BALLAST_MODEL).await;
    worker.state().response = Some(vec![reply("200 OK", "application/json", &body.to_string())]);
    worker
}

struct Measurement {
    total: TokenCounts,
    output: TokenCounts,
}

struct TokenCounts {
    engine: f64,
    gateway: f64,
}

impl TokenCounts {
    fn error(&self) -> f64 {
        self.gateway / self.engine - 1.0
    }

    fn columns(&self) -> String {
        let percent = 100.0 * self.error();
        format!("{:8.0}{:8.0}{percent:+6.0} %", self.engine, self.gateway)
    }
}

async fn measure(gateway: &Api, engine: &Engine, case: &Case) -> Measurement {
    let prompt_before = engine.metric("vllm:prompt_tokens_total").await;
    let output_before = engine.metric("vllm:generation_tokens_total").await;

    let mut meter = Meter::start(gateway).await;
    let request = gateway.post(case.path).bearer_auth(KEY).json(&case.body);
    let charged = meter.charge_of(request).await;

    let prompt = engine.metric("vllm:prompt_tokens_total").await - prompt_before;
    let output = engine.metric("vllm:generation_tokens_total").await - output_before;
    assert_eq!(output, f64::from(OUTPUT_TOKENS), "{}", case.name);

    let key_output = gateway
        .metric("covey_gateway_tenant_output_tokens_total")
        .await;
    let ballast_output = f64::from(meter.ballast_requests * (BALLAST_TOKENS - 1));
    Measurement {
        total: TokenCounts {
            engine: prompt + output,
            gateway: charged,
        },
        output: TokenCounts {
            engine: output,
            gateway: key_output - ballast_output,
        },
    }
}

/// Observes the key's token bucket, and keeps it from filling up.
struct Meter<'a> {
    gateway: &'a Api,
    ballast_requests: u32,
}

impl<'a> Meter<'a> {
    async fn start(gateway: &'a Api) -> Self {
        let mut meter = Self {
            gateway,
            ballast_requests: 0,
        };
        meter.add_ballast().await;
        meter
    }

    async fn charge_of(&mut self, request: RequestBuilder) -> f64 {
        let first = self.read().await;
        let stream = tokio::spawn(text_of(request));

        let mut last = first;
        let mut ballast = 0.0;
        let mut has_ended = false;
        while !has_ended {
            has_ended = stream.is_finished();
            if last.remaining > BALLAST_THRESHOLD {
                self.add_ballast().await;
                ballast += f64::from(BALLAST_TOKENS);
            }

            let next = self.read().await;
            let peak = last.refilled_until(next.at).max(next.remaining);
            assert!(peak < TOKENS_PER_MINUTE, "the bucket may have been full");
            last = next;
        }

        let (status, body) = stream.await.unwrap();
        assert!(status == 200 && body.ends_with(DONE), "{status}: {body}");
        assert!(last.remaining > 0.0, "the header does not show a debt");
        first.refilled_until(last.at) - last.remaining - ballast
    }

    async fn add_ballast(&mut self) {
        let request = self.gateway.post(CHAT).bearer_auth(KEY);
        let (status, body) = text_of(request.json(&chat(BALLAST_MODEL, 0, 1))).await;
        assert_eq!(status, 200, "{body}");
        self.ballast_requests += 1;
    }

    async fn read(&self) -> Reading {
        pace(READING_PAUSE).await;

        // Listing the models costs no tokens.
        let request = client().get(self.gateway.url("/v1/models"));
        let response = response_of(request.bearer_auth(KEY)).await;
        let remaining = header(&response, "x-ratelimit-remaining-tokens");
        Reading {
            remaining: remaining.parse().unwrap(),
            at: Instant::now(),
        }
    }
}

#[derive(Clone, Copy)]
struct Reading {
    remaining: f64,
    at: Instant,
}

impl Reading {
    /// Returns the tokens that an unbounded bucket would hold at `later` if nothing were charged.
    fn refilled_until(self, later: Instant) -> f64 {
        self.remaining + (later - self.at).as_secs_f64() * TOKENS_PER_MINUTE / 60.0
    }
}
