//! Continuous background load of streaming and non-streaming requests. The clients never retry, so every failure is
//! visible to the test.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::api::Api;
use super::client::CHAT;
use super::wait::until;

/// The results of all clients.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tally {
    pub(crate) served: usize,
    /// Streams that broke after they had delivered output.
    pub(crate) cut_off: usize,
    /// Descriptions of all other failed or incomplete requests.
    pub(crate) failures: Vec<String>,
}

/// A set of running clients, each with one request in flight.
pub(crate) struct Load {
    clients: JoinSet<()>,
    tally: Arc<Mutex<Tally>>,
    is_stopping: Arc<AtomicBool>,
}

impl Load {
    /// Starts clients that cycle through the gateways and through four request kinds: chat or token IDs, each streaming
    /// or non-streaming.
    pub(crate) fn start(
        gateways: &[&Api],
        model: &'static str,
        clients: usize,
        output_tokens: usize,
    ) -> Self {
        let mut load = Self {
            clients: JoinSet::new(),
            tally: Arc::default(),
            is_stopping: Arc::default(),
        };

        for client in 0..clients {
            let gateways: Vec<Api> = gateways.iter().copied().cloned().collect();
            let tally = Arc::clone(&load.tally);
            let is_stopping = Arc::clone(&load.is_stopping);

            load.clients.spawn(async move {
                for sequence in (client..).take_while(|_| !is_stopping.load(Ordering::Relaxed)) {
                    let (path, mut body) = request(client, sequence);
                    body["model"] = json!(model);
                    body["max_tokens"] = json!(output_tokens);

                    // Send all four request kinds to a gateway before moving to the next.
                    let gateway = &gateways[sequence / 4 % gateways.len()];
                    send(gateway.post(path).json(&body), &tally).await;
                }
            });
        }
        load
    }

    /// Waits until `requests` more requests have succeeded.
    pub(crate) async fn advance(&self, requests: usize) {
        let wanted = self.tally.lock().served + requests;
        until("requests succeed", || self.tally.lock().served >= wanted).await;
    }

    /// Stops the clients after their current requests, and returns the results.
    pub(crate) async fn stop(self) -> Tally {
        self.is_stopping.store(true, Ordering::Relaxed);
        self.clients.join_all().await;
        self.tally.lock().clone()
    }
}

/// Returns the path and body of a client's next request, which shares a prefix with its earlier requests.
fn request(client: usize, sequence: usize) -> (&'static str, Value) {
    let mut body = json!({"stream": sequence.is_multiple_of(2), "ignore_eos": true});
    if sequence % 4 < 2 {
        let content = format!("client {client}, ").repeat(40) + &sequence.to_string();
        body["messages"] = json!([{"role": "user", "content": content}]);
        (CHAT, body)
    } else {
        body["prompt"] = json!([vec![10 + client; 100], vec![10 + sequence % 100]].concat());
        ("/v1/completions", body)
    }
}

/// Sends a request, reads the whole response and counts the outcome.
async fn send(request: reqwest::RequestBuilder, tally: &Mutex<Tally>) {
    let mut text = String::new();
    let mut is_stream = false;
    let reading = async {
        let mut response = request.send().await?;
        is_stream = super::header(&response, "content-type").starts_with("text/event-stream");
        while let Some(chunk) = response.chunk().await? {
            text += &String::from_utf8_lossy(&chunk);
        }
        Ok::<_, reqwest::Error>(response.status())
    };
    let result = reading.await;

    let mut tally = tally.lock();
    // An aborted request also has status 200, so check the finish reason.
    let is_complete = text.contains(r#""finish_reason":"length""#);
    match result {
        Ok(status) if status == 200 && is_complete => tally.served += 1,
        Err(_) if is_stream && text.contains("\"choices\"") => tally.cut_off += 1,
        result => tally.failures.push(format!("{result:?}: {text:.300}")),
    }
}
