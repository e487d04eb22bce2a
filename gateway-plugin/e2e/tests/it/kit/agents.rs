//! A closed-loop workload of multi-turn conversations without session IDs. Prompts do not depend on the generated text,
//! so the workload also suits engines whose output cannot be scripted.

use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// Running clients, which stop when this value is dropped.
pub(crate) struct Agents {
    _clients: JoinSet<()>,
    usages: mpsc::UnboundedReceiver<Value>,
}

impl Agents {
    /// Starts clients that hold one conversation after another. Each conversation begins with a prompt of about `bytes`
    /// bytes and has 6 to 12 turns, which are sent to `urls` in round-robin order.
    pub(crate) fn start(
        urls: &[String],
        model: &'static str,
        clients: usize,
        bytes: usize,
    ) -> Self {
        let (sender, usages) = mpsc::unbounded_channel();
        let mut tasks = JoinSet::new();
        let http = covey_testbed::launch::http().build().unwrap();

        for client in 0..clients {
            let urls = urls.to_vec();
            let sender = sender.clone();
            let http = http.clone();

            tasks.spawn(async move {
                for conversation in (client..).step_by(clients) {
                    // Starting with a unique number keeps conversations from sharing a prefix.
                    let mut prompt = format!("{conversation:07} {}", "the ".repeat(bytes / 4));
                    let turns = 6 + conversation % 7;
                    for url in urls.iter().cycle().skip(client).take(turns) {
                        _ = sender.send(complete(&http, url, model, &prompt).await);
                        prompt += &"and ".repeat(bytes / 100);
                    }
                }
            });
        }

        Self {
            _clients: tasks,
            usages,
        }
    }

    /// Waits for the next `turns` responses. Returns the mean number of prompt tokens and of uncached prompt tokens.
    pub(crate) async fn mean_tokens(&mut self, turns: u64) -> (u64, u64) {
        let mut total = 0;
        let mut cached = 0;
        for _ in 0..turns {
            let usage = self.usages.recv().await.expect("the clients run");
            total += usage["prompt_tokens"]
                .as_u64()
                .unwrap_or_else(|| panic!("a request has failed: {usage}"));
            cached += usage["prompt_tokens_details"]["cached_tokens"]
                .as_u64()
                .unwrap_or(0);
        }

        (total / turns, (total - cached) / turns)
    }
}

/// Streams a completion and returns its `usage` object. If the response has no events, returns its text instead.
async fn complete(http: &reqwest::Client, url: &str, model: &str, prompt: &str) -> Value {
    let body = json!({
        "model": model,
        "prompt": prompt,
        "max_tokens": 8,
        "stream": true,
        "stream_options": {"include_usage": true},
    });
    let request = http.post(format!("{url}/v1/completions")).json(&body);
    let text = request.send().await.unwrap().text().await.unwrap();

    let mut events = text
        .lines()
        .filter_map(|line| serde_json::from_str::<Value>(line.strip_prefix("data: ")?).ok());
    events
        .next_back()
        .map_or(json!(text), |last| last["usage"].clone())
}
