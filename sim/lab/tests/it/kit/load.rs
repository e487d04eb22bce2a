//! [`Load`]: clients that send streaming and non-streaming requests all the time, and never retry.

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
    /// All other responses without their full output.
    pub(crate) failures: Vec<String>,
}

pub(crate) struct Load {
    clients: JoinSet<()>,
    tally: Arc<Mutex<Tally>>,
    is_stopping: Arc<AtomicBool>,
}

impl Load {
    /// Starts clients that alternate between the gateways, between chats and token IDs, and between both kinds of
    /// responses.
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
            let (tally, is_stopping) = (Arc::clone(&load.tally), Arc::clone(&load.is_stopping));
            load.clients.spawn(async move {
                for nth in (client..).take_while(|_| !is_stopping.load(Ordering::Relaxed)) {
                    let (path, mut body) = request(client, nth);
                    (body["model"], body["max_tokens"]) = (json!(model), json!(output_tokens));
                    let gateway = &gateways[nth / 4 % gateways.len()];
                    send(gateway.post(path).json(&body), &tally).await;
                }
            });
        }
        load
    }

    /// Waits until this many further requests have succeeded.
    pub(crate) async fn advance(&self, requests: usize) {
        let wanted = self.tally.lock().served + requests;
        until("requests succeed", || self.tally.lock().served >= wanted).await;
    }

    /// Lets the clients finish their requests.
    pub(crate) async fn stop(self) -> Tally {
        self.is_stopping.store(true, Ordering::Relaxed);
        self.clients.join_all().await;
        self.tally.lock().clone()
    }
}

/// Returns a request that shares its start with the previous ones of its client.
fn request(client: usize, nth: usize) -> (&'static str, Value) {
    let mut body = json!({"stream": nth.is_multiple_of(2), "ignore_eos": true});
    if nth % 4 < 2 {
        let content = format!("client {client}, ").repeat(40) + &nth.to_string();
        body["messages"] = json!([{"role": "user", "content": content}]);
        (CHAT, body)
    } else {
        body["prompt"] = json!([vec![10 + client; 100], vec![10 + nth % 100]].concat());
        ("/v1/completions", body)
    }
}

async fn send(request: reqwest::RequestBuilder, tally: &Mutex<Tally>) {
    let (mut text, mut is_stream) = (String::new(), false);
    let reading = async {
        let mut response = request.send().await?;
        is_stream = super::header(&response, "content-type").starts_with("text/event-stream");
        while let Some(chunk) = response.chunk().await? {
            text += &String::from_utf8_lossy(&chunk);
        }
        Ok::<_, reqwest::Error>(response.status())
    };
    let (result, mut tally) = (reading.await, tally.lock());
    // An aborted request also has status 200.
    let is_whole = text.contains(r#""finish_reason":"length""#);
    match result {
        Ok(status) if status == 200 && is_whole => tally.served += 1,
        Err(_) if is_stream && text.contains("\"choices\"") => tally.cut_off += 1,
        result => tally.failures.push(format!("{result:?}: {text:.300}")),
    }
}
