//! [`Clients`] sends requests in the background and records their statuses. A [`Call`] describes those requests.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use reqwest::RequestBuilder;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::engine::Engine;
use super::gateways::{Keys, queued};
use crate::kit::*;

/// A template for requests. Each request gets a prompt that shares no prefix with any other.
#[derive(Clone)]
pub(super) struct Call {
    label: &'static str,
    path: &'static str,
    tenant: usize,
    tenant_name: &'static str,
    prompt_tokens: usize,
    body: Value,
}

impl Call {
    /// Describes a short, non-streaming chat request from tenant 0.
    pub(super) fn new(label: &'static str) -> Self {
        Self {
            label,
            path: CHAT,
            tenant: 0,
            tenant_name: "",
            prompt_tokens: 8,
            body: json!({"model": MODEL, "user": label, "max_tokens": 1}),
        }
    }

    /// Describes a stream that outlasts the test.
    pub(super) fn long_stream(label: &'static str) -> Self {
        Self::new(label)
            .with("stream", true)
            .with("max_tokens", 20_000)
    }

    pub(super) fn path(self, path: &'static str) -> Self {
        Self { path, ..self }
    }

    pub(super) fn tenant(self, tenant: usize) -> Self {
        Self { tenant, ..self }
    }

    /// Names a tenant in the `x-team` header.
    pub(super) fn named(self, tenant_name: &'static str) -> Self {
        Self {
            tenant_name,
            ..self
        }
    }

    pub(super) fn prompt_tokens(mut self, tokens: usize) -> Self {
        self.prompt_tokens = tokens;
        self
    }

    /// Sets a field of the body.
    pub(super) fn with(mut self, field: &str, value: impl Into<Value>) -> Self {
        self.body[field] = value.into();
        self
    }

    pub(super) fn request(&self, gateway: &Api) -> RequestBuilder {
        let mut body = self.body.clone();
        if body["messages"].is_null() {
            body["messages"] = json!([unique_message(self.prompt_tokens)]);
        }

        let key = Keys::of(self.tenant);
        let request = gateway.post(self.path).bearer_auth(key).json(&body);
        let request = request.header("x-team", self.tenant_name);
        // Longer than any wait, so that a request cannot unblock a failing test by timing out.
        request.timeout(TIMEOUT * 2)
    }
}

/// Returns a user message that starts differently from all others.
pub(super) fn unique_message(tokens: usize) -> Value {
    static NEXT_NUMBER: AtomicUsize = AtomicUsize::new(0);
    let number = NEXT_NUMBER.fetch_add(1, Ordering::Relaxed);
    json!({"role": "user", "content": format!("{number:07} ").repeat(tokens / 2)})
}

struct Answer {
    label: &'static str,
    status: u16,
}

/// The clients of one gateway. They disconnect when this value is dropped.
pub(super) struct Clients {
    gateway: Api,
    tasks: JoinSet<()>,
    answers: Arc<Mutex<Vec<Answer>>>,
}

impl Clients {
    pub(super) fn of(gateway: &Api) -> Self {
        Self {
            gateway: gateway.clone(),
            tasks: JoinSet::new(),
            answers: Arc::default(),
        }
    }

    /// Sends `count` requests at once.
    pub(super) fn send(&mut self, count: usize, call: &Call) {
        self.spawn(count, 1, call);
    }

    /// Starts `count` closed-loop clients, which send their next request as soon as the last one is answered.
    pub(super) fn keep_sending(&mut self, count: usize, call: &Call) {
        self.spawn(count, usize::MAX, call);
    }

    fn spawn(&mut self, count: usize, requests_per_client: usize, call: &Call) {
        for _ in 0..count {
            let call = call.clone();
            let gateway = self.gateway.clone();
            let answers = Arc::clone(&self.answers);

            self.tasks.spawn(async move {
                let label = call.label;
                for _ in 0..requests_per_client {
                    let status = status_of(call.request(&gateway)).await;
                    answers.lock().push(Answer { label, status });
                }
            });
        }
    }

    /// Waits until every request is queued, inside an engine or answered. The engines must hold their requests, and
    /// must have no other clients.
    pub(super) async fn until_arrived(&self, engines: &[Arc<Engine>]) {
        let count = async || {
            // Requests only move on from the queue, so reading the queue last counts none of them twice.
            let answered = self.answers.lock().len();
            let in_engines = engines.iter().map(|engine| engine.activity().in_flight);
            let in_engines: usize = in_engines.sum();
            answered + in_engines + queued(&self.gateway).await
        };
        let sent = self.tasks.len();
        until_read("all requests arrive", count, |count| *count == sent).await;
    }

    /// Counts the answers so far to the requests with this label, by status.
    pub(super) fn statuses(&self, label: &str) -> BTreeMap<u16, usize> {
        let mut counts = BTreeMap::new();
        for answer in self.answers.lock().iter() {
            if answer.label == label {
                *counts.entry(answer.status).or_default() += 1;
            }
        }
        counts
    }

    /// Waits for `count` answers to the requests with this label, and asserts that all have this status.
    pub(super) async fn expect(&self, count: usize, label: &str, status: u16) {
        let is_complete = |counts: &BTreeMap<u16, usize>| counts.values().sum::<usize>() >= count;
        let counts = until_read(label, async || self.statuses(label), is_complete).await;
        assert_eq!(counts, BTreeMap::from([(status, count)]), "{label}");
    }
}
