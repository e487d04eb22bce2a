//! Conversations of many turns through alternating gateways. For each turn, the tokens that the gateway predicted to be
//! cached are compared with those that the engine reports.

use std::fmt;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};
use tokio::sync::Semaphore;

use super::installation::BLOCK_TOKENS;
use crate::kit::*;

/// Time between a response and the next turn. The engine's events need some milliseconds to reach every gateway, more
/// if the machine is busy.
const PAUSE: Duration = Duration::from_millis(100);

/// A successful response.
pub(crate) struct Turn {
    pub(crate) request_id: String,
    /// Worker that the gateway chose.
    pub(crate) worker: String,
    /// Result of the lookup, as in `x-covey-outcome`.
    outcome: String,
    pub(crate) predicted_tokens: u64,
    pub(crate) cached_tokens: u64,
    prompt_tokens: u64,
    /// Whether the engine no longer had all whole blocks of the previous prompt.
    pub(crate) is_evicted: bool,
    pub(crate) text: String,
    /// The request's messages.
    pub(crate) messages: Vec<Value>,
    /// From sending the request to the end of its response.
    pub(crate) period: Range<SystemTime>,
}

impl Turn {
    /// Describes a wrong prediction.
    pub(crate) fn mismatch(&self) -> Option<String> {
        let Self {
            request_id,
            worker,
            outcome,
            predicted_tokens,
            cached_tokens,
            ..
        } = self;
        let text = || {
            format!(
                "{request_id} at {worker} ({outcome}): predicted {predicted_tokens}, reported {cached_tokens}"
            )
        };
        (predicted_tokens != cached_tokens).then(text)
    }
}

/// A request without a complete response.
pub(crate) struct Failure {
    pub(crate) request_id: String,
    error: String,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} failed: {}", self.request_id, self.error)
    }
}

/// Number and size of the conversations.
#[derive(Clone, Copy)]
pub(crate) struct Plan {
    /// Start of all request ids and prompts. Plans with different names have no common prefix of a whole block.
    pub(crate) name: &'static str,
    pub(crate) model: &'static str,
    /// Number of the first conversation.
    pub(crate) first: usize,
    pub(crate) conversations: usize,
    pub(crate) turns: usize,
    /// Words in each message of the user.
    pub(crate) words: usize,
    /// Conversations that run at the same time.
    pub(crate) parallel: usize,
}

/// Runs all conversations of a plan. Each turn goes to the next gateway, and every second one is streamed.
pub(crate) async fn run(gateways: &[String], plan: Plan) -> Vec<Result<Turn, Failure>> {
    run_limited(gateways, plan, plan.parallel).await
}

/// Like [`run`], but conversations wait for their next turn while `in_flight_max` requests are in flight.
pub(crate) async fn run_limited(
    gateways: &[String],
    plan: Plan,
    in_flight_max: usize,
) -> Vec<Result<Turn, Failure>> {
    let permits = Semaphore::new(in_flight_max);
    let next = AtomicUsize::new(plan.first);
    let lane = async || {
        let http = crate::kit::client();
        let mut turns = Vec::new();
        loop {
            let conversation = next.fetch_add(1, Ordering::Relaxed);
            if conversation >= plan.first + plan.conversations {
                return turns;
            }
            turns.extend(converse(&http, gateways, plan, conversation, &permits).await);
        }
    };
    let lanes = (0..plan.parallel).map(|_| lane());
    futures_util::future::join_all(lanes)
        .await
        .into_iter()
        .flatten()
        .collect()
}

async fn converse(
    http: &reqwest::Client,
    gateways: &[String],
    plan: Plan,
    conversation: usize,
    permits: &Semaphore,
) -> Vec<Result<Turn, Failure>> {
    let mut messages = Vec::new();
    let mut turns: Vec<Result<Turn, Failure>> = Vec::new();
    for turn in 0..plan.turns {
        let id = format!("{}-{conversation}-{turn}", plan.name);
        let words: Vec<String> = (0..plan.words)
            .map(|nth| format!("word {}", nth * (turn + 2) + conversation))
            .collect();
        messages.push(json!({"role": "user", "content": format!("{id}: {}", words.join(", "))}));
        let gateway = &gateways[(conversation + turn) % gateways.len()];
        let permit = permits.acquire().await;
        let mut result = chat(http, gateway, plan.model, &id, &messages, turn % 2 == 1).await;
        drop(permit);
        if let (Ok(turn), Some(Ok(previous))) = (&mut result, turns.last()) {
            turn.is_evicted = turn.cached_tokens + (BLOCK_TOKENS as u64) < previous.prompt_tokens;
        }
        if let Ok(turn) = &result {
            messages.push(json!({"role": "assistant", "content": turn.text}));
        }
        let is_failed = result.is_err();
        turns.push(result);
        if is_failed {
            break;
        }
        pace(PAUSE).await;
    }
    turns
}

/// Sends one chat request to a gateway or an engine.
pub(crate) async fn chat(
    http: &reqwest::Client,
    gateway: &str,
    model: &str,
    id: &str,
    messages: &[Value],
    is_stream: bool,
) -> Result<Turn, Failure> {
    let failure = |error: String| Failure {
        request_id: id.to_owned(),
        error,
    };
    let mut body = json!({"model": model, "messages": messages, "temperature": 0, "max_tokens": 24, "ignore_eos": true});
    if is_stream {
        body["stream"] = json!(true);
        body["stream_options"] = json!({"include_usage": true});
    }
    let sent_at = SystemTime::now();
    let request = http
        .post(format!("{gateway}/v1/chat/completions"))
        .header("x-request-id", id)
        .json(&body);
    let response = request
        .send()
        .await
        .map_err(|error| failure(error.to_string()))?;
    let worker = header(&response, "x-covey-worker").to_owned();
    let outcome = header(&response, "x-covey-outcome").to_owned();
    let predicted_tokens = header(&response, "x-covey-predicted-tokens")
        .parse()
        .unwrap_or(0);
    let status = response.status();
    let body = response
        .text()
        .await
        .map_err(|error| failure(format!("from {worker}: {error}")))?;
    if status != 200 {
        return Err(failure(format!("{status} from {worker}: {body}")));
    }
    let (text, usage) = if is_stream {
        read_stream(&body)
    } else {
        read_response(&body)
    };
    let cached_tokens = usage["prompt_tokens_details"]["cached_tokens"]
        .as_u64()
        .unwrap_or(0);
    let Some(prompt_tokens) = usage["prompt_tokens"].as_u64() else {
        return Err(failure(format!(
            "{worker} sent an incomplete response: {body}"
        )));
    };
    let request_id = id.to_owned();
    Ok(Turn {
        request_id,
        worker,
        outcome,
        predicted_tokens,
        cached_tokens,
        prompt_tokens,
        is_evicted: false,
        text,
        messages: messages.to_vec(),
        period: sent_at..SystemTime::now(),
    })
}

/// Returns the text and the `usage` of a response.
fn read_response(body: &str) -> (String, Value) {
    let mut body: Value = serde_json::from_str(body).unwrap_or_default();
    (
        body["choices"][0]["message"]["content"]
            .as_str()
            .unwrap_or_default()
            .to_owned(),
        body["usage"].take(),
    )
}

fn read_stream(body: &str) -> (String, Value) {
    let events = body
        .lines()
        .filter_map(|line| serde_json::from_str::<Value>(line.strip_prefix("data: ")?).ok());
    let (mut text, mut usage) = (String::new(), Value::Null);
    for mut event in events {
        text += event["choices"][0]["delta"]["content"]
            .as_str()
            .unwrap_or_default();
        if event["usage"].is_object() {
            usage = event["usage"].take();
        }
    }
    (text, usage)
}
