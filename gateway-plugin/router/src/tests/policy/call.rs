//! [`Call`] describes the requests of a client.

use std::time::Duration;

use covey_prompt::{Api, Tenant};
use serde_json::{Value, json};

/// The pause between two turns of a conversation.
const THINK_TIME: Duration = Duration::from_millis(300);

/// A template for requests. Tests identify the requests by their label.
#[derive(Clone)]
pub(super) struct Call {
    pub(super) label: &'static str,
    pub(super) api: Api,
    pub(super) gateway: usize,
    pub(super) tenant: Tenant,
    pub(super) body: Value,
    prompt_tokens: usize,
    /// Requests with the same topic share their prefix. Without a topic, each request gets its own.
    topic: Option<usize>,
    habit: Habit,
}

/// What a client does after a response.
#[derive(Clone, Copy)]
enum Habit {
    Stop,
    Repeat,
    Converse,
}

impl Call {
    /// Describes a short, non-streaming chat request for the model `m` at the first gateway.
    pub(super) fn new(label: &'static str) -> Self {
        Self {
            label,
            api: Api::Chat,
            gateway: 0,
            tenant: Tenant::ANONYMOUS,
            body: json!({"model": "m", "max_tokens": 1}),
            prompt_tokens: 8,
            topic: None,
            habit: Habit::Stop,
        }
    }

    /// Describes a stream that outlasts the test.
    pub(super) fn long_stream(label: &'static str) -> Self {
        Self::new(label)
            .with("stream", true)
            .with("max_tokens", 20_000)
    }

    /// Sets a field of the body.
    pub(super) fn with(mut self, field: &str, value: impl Into<Value>) -> Self {
        self.body[field] = value.into();
        self
    }

    pub(super) fn model(self, model: &str) -> Self {
        self.with("model", model)
    }

    pub(super) fn gateway(mut self, gateway: usize) -> Self {
        self.gateway = gateway;
        self
    }

    pub(super) fn tenant(mut self, id: u64) -> Self {
        self.tenant = Tenant::new(id);
        self
    }

    pub(super) fn prompt_tokens(mut self, tokens: usize) -> Self {
        self.prompt_tokens = tokens;
        self
    }

    pub(super) fn topic(mut self, topic: usize) -> Self {
        self.topic = Some(topic);
        self
    }

    /// Makes the client send a new request as soon as its last one is answered.
    pub(super) fn closed_loop(mut self) -> Self {
        self.habit = Habit::Repeat;
        self
    }

    /// Makes the client continue its conversation forever, at each gateway in turn.
    pub(super) fn conversation(mut self) -> Self {
        self.habit = Habit::Converse;
        self
    }

    /// Returns the body of a request. `number` must differ between the requests of a test.
    pub(super) fn body(&self, number: usize) -> Value {
        let mut body = self.body.clone();
        if self.api == Api::Chat && body["messages"].is_null() {
            let word = match self.topic {
                Some(topic) => format!("t{topic:06} "),
                None => format!("{number:07} "),
            };
            let content = word.repeat(self.prompt_tokens / 2);
            body["messages"] = json!([{"role": "user", "content": content}]);
        }
        body
    }

    /// Returns the client's pause and next call, after its request with this `number` was answered.
    pub(super) fn follow_up(&self, number: usize, gateways: usize) -> Option<(Duration, Self)> {
        match self.habit {
            Habit::Stop => None,
            Habit::Repeat => Some((Duration::ZERO, self.clone())),
            Habit::Converse => {
                let mut next = self.clone().gateway((self.gateway + 1) % gateways);
                next.body = self.body(number);

                let messages = next.body["messages"].as_array_mut().expect("a chat");
                messages.push(json!({"role": "assistant", "content": "hi"}));
                messages.push(json!({"role": "user", "content": "and then? ".repeat(5)}));
                Some((THINK_TIME, next))
            }
        }
    }
}
