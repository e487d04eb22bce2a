//! Runs conversations in rounds: one turn of every conversation, and then a pause.

use std::time::Duration;

use serde_json::Value;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::fleet::Fleet;
use super::installation::{BLOCK_TOKENS, Kind};
use super::shape::{Conversation, Shape};
use crate::kit::*;

/// Time between two turns. It is longer than a pending prompt lasts after its response, because pending prompts would
/// hide wrong coverage from events.
pub(crate) const PAUSE: Duration = Duration::from_millis(2_500);

/// Time between two requests. Until the other gateway has learned of its end, a request still counts as load there.
const LOAD_PAUSE: Duration = Duration::from_millis(30);

/// Number and size of the conversations.
#[derive(Clone, Copy)]
pub(crate) struct Rounds<'a> {
    pub(crate) shapes: &'a [Shape],
    /// Conversations of each shape. With two or more, the first round lets both gateways check their tokens for this
    /// shape.
    pub(crate) conversations: usize,
    pub(crate) turns: usize,
    pub(crate) words: usize,
}

/// What the gateway predicted and the engine reported for one turn.
pub(crate) struct Sample {
    pub(crate) shape: Shape,
    number: usize,
    pub(crate) turn: usize,
    pub(crate) worker: String,
    /// The headers `x-covey-outcome` and `x-covey-reason`.
    decision: String,
    pub(crate) predicted_tokens: u64,
    pub(crate) cached_tokens: u64,
    prompt_tokens: u64,
    /// Length of the prompt of the previous turn, or 0.
    pub(crate) previous_tokens: u64,
}

impl Sample {
    pub(crate) fn is_exact(&self) -> bool {
        self.predicted_tokens == self.cached_tokens
    }

    /// Returns whether the engine had all whole blocks of the previous prompt.
    pub(crate) fn is_full_hit(&self) -> bool {
        self.cached_tokens + BLOCK_TOKENS as u64 >= self.previous_tokens
    }

    pub(crate) fn describe(&self) -> String {
        format!(
            "{}-{}-{} at {} ({}): predicted {}, reported {} of {}; the previous prompt had {}",
            self.shape,
            self.number,
            self.turn,
            self.worker,
            self.decision,
            self.predicted_tokens,
            self.cached_tokens,
            self.prompt_tokens,
            self.previous_tokens
        )
    }
}

/// Describes the samples that do not meet the condition.
pub(crate) fn failures<'a>(
    samples: impl IntoIterator<Item = &'a Sample>,
    is_met: impl Fn(&Sample) -> bool,
) -> Vec<String> {
    let failed = samples.into_iter().filter(|sample| !is_met(sample));
    failed.map(Sample::describe).collect()
}

impl Rounds<'_> {
    /// Sends one request at a time, so that load is no reason to leave a cache. Each turn goes to the next gateway.
    pub(crate) async fn run(self, fleet: &Fleet, kind: Kind) -> Vec<Sample> {
        let (http, urls) = (client(), fleet.urls());
        let mut conversations = Vec::new();
        for &shape in self.shapes {
            let words = self.words;
            let conversation = |number| Conversation {
                shape,
                number,
                words,
            };
            conversations.extend((0..self.conversations).map(|number| (conversation(number), 0)));
        }
        let mut samples = Vec::new();
        for turn in 0..self.turns {
            // In a fixed order, a full LRU cache would lose every conversation just before its turn, and round robin
            // would keep every conversation at its worker.
            conversations.sort_by_key(|(one, _)| {
                xxh3_64_with_seed(&[one.shape as u8, one.number as u8], turn as u64)
            });
            for (conversation, previous_tokens) in &mut conversations {
                let url = &urls[(conversation.number + turn) % urls.len()];
                let mut sample = send(&http, url, kind, *conversation, turn).await;
                sample.previous_tokens = std::mem::replace(previous_tokens, sample.prompt_tokens);
                samples.push(sample);
                pace(LOAD_PAUSE).await;
            }
            pace(PAUSE).await;
        }
        samples
    }
}

async fn send(
    http: &reqwest::Client,
    url: &str,
    kind: Kind,
    conversation: Conversation,
    turn: usize,
) -> Sample {
    let Conversation { shape, number, .. } = conversation;
    // Half of the requests at each gateway are streamed.
    let (path, body) = conversation.request(kind, turn, (number / 2 + turn) % 2 == 1);
    let id = format!("{shape}-{number}-{turn}");
    let request = http
        .post(format!("{url}{path}"))
        .header("x-request-id", &id);
    let response = response_of(request.json(&body)).await;
    let [worker, outcome, reason, predicted] = ["worker", "outcome", "reason", "predicted-tokens"]
        .map(|name| header(&response, &format!("x-covey-{name}")).to_owned());
    let (status, text) = (response.status(), response.text().await.expect("a body"));
    assert_eq!(status, 200, "{id} at {worker}: {text}");
    // The body is one JSON document, or an event stream.
    let documents = text.lines().map(|line| line.trim_start_matches("data: "));
    let usages = documents.filter_map(|line| usage(&serde_json::from_str(line).ok()?));
    let (prompt_tokens, cached_tokens) = usages.max().unwrap_or_default();
    assert!(prompt_tokens > 0, "{id} at {worker} has no usage: {text}");
    Sample {
        shape,
        number,
        turn,
        worker,
        decision: format!("{outcome}, {reason}"),
        predicted_tokens: predicted.parse().unwrap_or(0),
        cached_tokens,
        prompt_tokens,
        previous_tokens: 0,
    }
}

/// Returns the prompt tokens and the cached tokens in a response or an event of any API.
fn usage(document: &Value) -> Option<(u64, u64)> {
    let places = ["/usage", "/response/usage", "/message/usage", "/meta_info"];
    let usage = places.iter().find_map(|place| document.pointer(place))?;
    let sum = |fields: &[&str]| -> u64 {
        let numbers = fields.iter().filter_map(|at| usage.pointer(at)?.as_u64());
        numbers.sum()
    };
    // Each API has some of these fields. The messages API divides the prompt into three parts.
    let prompt = sum(&[
        "/prompt_tokens",
        "/input_tokens",
        "/cache_read_input_tokens",
        "/cache_creation_input_tokens",
    ]);
    let cached = sum(&[
        "/prompt_tokens_details/cached_tokens",
        "/input_tokens_details/cached_tokens",
        "/cache_read_input_tokens",
        "/cached_tokens",
    ]);
    Some((prompt, cached))
}
