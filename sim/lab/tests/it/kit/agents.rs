//! [`Agents`]: conversations without session IDs in a closed loop, for engines that cannot follow a script.

use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// They stop when this is dropped.
pub(crate) struct Agents {
    _clients: JoinSet<()>,
    usages: mpsc::UnboundedReceiver<Value>,
}

impl Agents {
    /// Starts `clients` whose first prompts have `bytes`. Each of their 6 to 12 turns goes to the next of the `urls`.
    pub(crate) fn start(
        urls: &[String],
        model: &'static str,
        clients: usize,
        bytes: usize,
    ) -> Self {
        let ((sender, usages), mut tasks) = (mpsc::unbounded_channel(), JoinSet::new());
        let http = covey_lab::launch::http().build().unwrap();
        for first in 0..clients {
            let (urls, sender, http) = (urls.to_vec(), sender.clone(), http.clone());
            tasks.spawn(async move {
                for number in (first..).step_by(clients) {
                    let mut prompt = format!("{number:07} {}", "the ".repeat(bytes / 4));
                    for url in urls.iter().cycle().skip(first).take(6 + number % 7) {
                        let body = json!({"model": model, "prompt": prompt, "max_tokens": 8, "stream": true, "stream_options": {"include_usage": true}});
                        let response = http.post(format!("{url}/v1/completions")).json(&body).send().await;
                        let text = response.unwrap().text().await.unwrap();
                        let mut events = text.lines().filter_map(|line| serde_json::from_str::<Value>(line.strip_prefix("data: ")?).ok());
                        _ = sender.send(events.next_back().map_or(json!(text), |last| last["usage"].clone()));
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

    /// Waits for the next turns. Returns their mean prompt tokens, and the part of them that was computed.
    pub(crate) async fn mean_tokens(&mut self, turns: u64) -> (u64, u64) {
        let (mut all, mut cached) = (0, 0);
        for _ in 0..turns {
            let usage = self.usages.recv().await.expect("the clients run");
            all += usage["prompt_tokens"]
                .as_u64()
                .unwrap_or_else(|| panic!("a request has failed: {usage}"));
            cached += usage["prompt_tokens_details"]["cached_tokens"]
                .as_u64()
                .unwrap_or(0);
        }
        (all / turns, (all - cached) / turns)
    }
}
