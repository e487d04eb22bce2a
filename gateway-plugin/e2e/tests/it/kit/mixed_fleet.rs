//! A workload of 2,000 requests for a mixed fleet: twelve workers, three models and two context lengths. One worker
//! loads a LoRA adapter during the run.
//!
//! A *follow-up* is any turn after a conversation's first. Follow-ups should stay on the worker that has the
//! conversation cached, unless they outgrow its context.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use covey_simulator::workload::Message;
use covey_testbed::client::{Chat, Client, Failure, RequestFormat};
use futures_util::future::join_all;
use serde_json::json;
use tokio::sync::{OnceCell, Semaphore};

use super::served::Served;
use super::wait::{TIMEOUT, is_full, pace, until_read};

const MODELS: [&str; 3] = ["llama", "qwen", "gemma"];
const ADAPTER: &str = "sql";
const SMALL_TOKENS: u64 = 2_048;
const LARGE_TOKENS: u64 = 32_768;
const CONVERSATIONS: usize = 100;
const TURNS: usize = 20;
const PARALLEL: usize = 12;
/// Time between a response and the next turn.
const THINK_TIME: Duration = Duration::from_millis(20);
/// A longer pause after the first response, so that the other gateways learn where the conversation is cached even on a
/// busy machine. Later turns can rely on what they learned from earlier ones.
const FIRST_THINK_TIME: Duration = Duration::from_millis(400);
/// The delay between starting one user and the next.
const START_INTERVAL: Duration = Duration::from_millis(80);

/// Request statistics for a run.
#[derive(Debug, Default)]
struct Counts {
    requests: usize,
    failures: Vec<Failure>,
    for_adapter: usize,
    above_small_context: usize,
    follow_ups: usize,
    /// Follow-ups served by the same worker as the previous turn.
    stayed: usize,
    /// Follow-ups that left a small worker because they had nearly filled its context.
    forced_moves: usize,
}

/// A request and its result.
struct Turn {
    model: &'static str,
    /// The worker's name and the prompt's token count.
    result: Result<(String, u64), Failure>,
}

/// Starts two small-context and two large-context workers per model. The last worker has a large context.
pub(crate) async fn workers() -> Vec<Served> {
    let flags = |index: usize| {
        let (size, tokens) = if index % 4 < 2 {
            ("small", SMALL_TOKENS)
        } else {
            ("large", LARGE_TOKENS)
        };
        let model = MODELS[index / 4];
        let speed = "--decode-step-ms=2\n--prefill-tokens-per-s=50000";
        format!("--id={size}-{index}\n--model={model}\n--max-model-len={tokens}\n{speed}")
    };
    Served::fleet(12, flags).await
}

/// Runs the workload against `urls` in round-robin order, then prints and checks the results.
pub(crate) async fn check(title: &str, workers: &[Served], urls: &[String]) {
    let client = Client::new().unwrap();
    let next_conversation = AtomicUsize::new(0);
    let adapter_loaded = OnceCell::new();
    let pools = MODELS.map(|_| Semaphore::new(if is_full() { PARALLEL } else { 1 }));

    let user = async |index: usize| {
        // Stagger the users, because a burst of new prompts would justify moving follow-ups to other workers.
        pace(START_INTERVAL * index as u32).await;

        let mut conversations = Vec::new();
        while let number @ ..CONVERSATIONS = next_conversation.fetch_add(1, Ordering::Relaxed) {
            let model = if number >= CONVERSATIONS / 4 && number % 8 == 0 {
                adapter_loaded
                    .get_or_init(|| load_adapter(&client, &workers[11], urls))
                    .await;
                ADAPTER
            } else {
                MODELS[number % MODELS.len()]
            };
            // The adapter runs on the last model's workers.
            let pool = &pools[MODELS.iter().position(|name| *name == model).unwrap_or(2)];
            conversations.push(converse(&client, urls, pool, model, number).await);
        }
        conversations
    };

    let mut counts = Counts::default();
    for turns in join_all((0..PARALLEL).map(user)).await.iter().flatten() {
        counts.add(turns);
    }
    assert_results(title, counts);
}

/// Prints the counts. Asserts that every request succeeded and that nearly all follow-ups stayed on their worker.
fn assert_results(title: &str, counts: Counts) {
    let Counts {
        requests,
        failures,
        for_adapter,
        above_small_context,
        follow_ups,
        stayed,
        forced_moves,
    } = counts;
    let stayed_fraction = stayed as f64 / follow_ups as f64;
    eprintln!(
        "{title}: {} of {requests} requests failed ({for_adapter} for the adapter, {above_small_context} above the small context)\n\
         {title}: {stayed} of {follow_ups} follow-ups reached their worker ({:.1} %); {forced_moves} outgrew its context, {} moved otherwise",
        failures.len(),
        100.0 * stayed_fraction,
        follow_ups - stayed - forced_moves,
    );

    assert_eq!((requests, failures.first()), (CONVERSATIONS * TURNS, None));
    assert!(forced_moves > 0, "no conversation outgrew its worker");
    assert!(stayed_fraction >= 0.98, "{stayed} of {follow_ups}");
}

/// Loads the adapter, and waits until all gateways list it, as a deployment would.
async fn load_adapter(client: &Client, worker: &Served, urls: &[String]) {
    let body = json!({"lora_name": ADAPTER, "lora_path": ADAPTER}).to_string();
    assert_eq!(worker.send("/v1/load_lora_adapter", &body).await.0, 200);

    let lists_adapter = async |url: &String| {
        let page = client.get_text(&format!("{url}/v1/models"), TIMEOUT).await;
        page.unwrap().contains(&format!("\"{ADAPTER}\""))
    };
    // A URL may be an Envoy that balances over several pickers, so sample repeatedly.
    let read = async || join_all(urls.iter().cycle().take(30).map(&lists_adapter)).await;
    until_read("all gateways list the adapter", read, |all| {
        !all.contains(&false)
    })
    .await;
}

/// Runs a conversation that starts at 800 tokens. Every fifth conversation grows to 3,300 tokens, which exceeds the
/// small context, and the others grow to 1,400.
async fn converse(
    client: &Client,
    urls: &[String],
    pool: &Semaphore,
    model: &'static str,
    number: usize,
) -> Vec<Turn> {
    let message = |role, content| Message { role, content };
    let mut messages = vec![message(
        "system",
        format!("You are agent {number:04}. ").repeat(160),
    )];
    let words = if number.is_multiple_of(5) { 100 } else { 4 };
    let answer = "It is done, sir.";

    let mut turns = Vec::new();
    for turn in 0..TURNS {
        messages.push(message(
            "user",
            format!("Step {turn}: {}", "yes ".repeat(words)),
        ));
        let form = if number.is_multiple_of(2) {
            RequestFormat::Streamed
        } else {
            RequestFormat::NonStreaming
        };
        let chat = Chat {
            model,
            messages: &messages,
            expected_response: answer,
        };

        // Limit concurrency per model. On a busy machine, queues would form and justify moving follow-ups.
        let permit = pool.acquire().await;
        let reply = client
            .send(&urls[(number + turn) % urls.len()], chat, form)
            .await;
        drop(permit);

        turns.push(Turn {
            model,
            result: reply.map(|reply| (reply.engine, reply.prompt_tokens)),
        });
        messages.push(message("assistant", answer.to_owned()));
        pace(if turn == 0 {
            FIRST_THINK_TIME
        } else {
            THINK_TIME
        })
        .await;
    }
    turns
}

impl Counts {
    /// Counts the turns of one conversation.
    fn add(&mut self, turns: &[Turn]) {
        let mut last_worker: Option<&String> = None;
        for turn in turns {
            self.requests += 1;
            self.for_adapter += usize::from(turn.model == ADAPTER);
            let (worker, tokens) = match &turn.result {
                Ok((worker, tokens)) => (worker, *tokens),
                Err(failure) => {
                    self.failures.push(failure.clone());
                    continue;
                }
            };
            self.above_small_context += usize::from(tokens > SMALL_TOKENS);

            let Some(previous) = last_worker.replace(worker) else {
                continue;
            };
            self.follow_ups += 1;
            self.stayed += usize::from(previous == worker);

            // Without a tokenizer, gateways estimate prompt lengths with a safety margin, so they move early.
            let is_nearly_full = previous.starts_with("small") && tokens > SMALL_TOKENS * 4 / 5;
            self.forced_moves += usize::from(is_nearly_full && worker.starts_with("large"));
        }
    }
}
