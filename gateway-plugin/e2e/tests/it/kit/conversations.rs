//! Conversations and stored responses, whose follow-ups show what a gateway knows about its workers.

use futures_util::future::join_all;
use serde_json::{Value, json};

use super::*;

/// A conversation that shares no prefix with any other.
pub(crate) struct Conversation {
    body: Value,
    pub(crate) worker: String,
}

impl Conversation {
    pub(crate) async fn start(gateway: &Process, topic: &str) -> Self {
        let mut body = chat_body(&format!("{topic} ").repeat(2_000), false);
        body["model"] = MODEL.into();
        let worker = Self::send(gateway, &body).await;
        Self { body, worker }
    }

    /// Sends the next turn, and returns whether it reached the worker that has the conversation cached.
    pub(crate) async fn is_continued_by(&mut self, gateway: &Process) -> bool {
        self.body["messages"].as_array_mut().unwrap().extend([
            json!({"role": "assistant", "content": "hi"}),
            json!({"role": "user", "content": "Go on."}),
        ]);
        Self::send(gateway, &self.body).await == self.worker
    }

    async fn send(gateway: &Process, body: &Value) -> String {
        let response = gateway.chat(body).await;
        assert_eq!(response.status(), 200);
        let worker = header(&response, "x-covey-worker").to_owned();
        response.bytes().await.unwrap();
        worker
    }
}

/// Starts workers that give each stored response the ID `resp_INPUT`.
pub(crate) async fn storing_workers(count: usize) -> Vec<FakeWorker> {
    let script = |request: &Recorded| {
        if request.path() != "/v1/responses" {
            return vec![chat_json("hi")];
        }
        let body: Value = serde_json::from_slice(&request.body).unwrap();
        let id = format!("resp_{}", body["input"].as_str().unwrap());
        let stored = json!({"id": id, "object": "response", "status": "completed", "output": []});
        vec![reply("200 OK", "application/json", &stored.to_string())]
    };
    join_all((0..count).map(|_| FakeWorker::start(script))).await
}

/// Conversations and stored responses that were started through one gateway.
pub(crate) struct Sessions {
    conversations: Vec<Conversation>,
    /// Each response's input and worker.
    responses: Vec<(String, String)>,
}

impl Sessions {
    /// Starts `count` conversations and as many stored responses, on [`storing_workers`].
    pub(crate) async fn start(gateway: &Process, topic: &str, count: usize) -> Self {
        let mut conversations = Vec::new();
        let mut responses = Vec::new();
        for index in 0..count {
            let input = format!("{topic}{index}");
            conversations.push(Conversation::start(gateway, &input).await);
            responses.push((input.clone(), Self::respond(gateway, &input, None).await));
        }
        Self {
            conversations,
            responses,
        }
    }

    /// Returns how many conversations `gateway` continues on their workers.
    pub(crate) async fn continue_conversations(&mut self, gateway: &Process) -> usize {
        let mut hits = 0;
        for conversation in &mut self.conversations {
            hits += usize::from(conversation.is_continued_by(gateway).await);
        }
        hits
    }

    /// Returns how many stored responses `gateway` continues on their workers.
    pub(crate) async fn continue_responses(&self, gateway: &Process) -> usize {
        let mut hits = 0;
        for (input, worker) in &self.responses {
            let id = format!("resp_{input}");
            hits += usize::from(Self::respond(gateway, "next", Some(&id)).await == *worker);
        }
        hits
    }

    /// Returns the worker that served a request to the Responses API.
    async fn respond(gateway: &Process, input: &str, previous: Option<&str>) -> String {
        let body = json!({"model": MODEL, "input": input, "previous_response_id": previous});
        let response = response_of(gateway.post("/v1/responses").json(&body)).await;
        assert_eq!(response.status(), 200);
        let worker = header(&response, "x-covey-worker").to_owned();
        response.bytes().await.unwrap();
        worker
    }
}
