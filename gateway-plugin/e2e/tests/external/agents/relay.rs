//! [`Relay`]: a load balancer that alternates the turns of a conversation between two gateways,
//! and records their decisions. It owns the gateways and the workers.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::extract::{DefaultBodyLimit, State};
use axum::http::header::{CONTENT_LENGTH, HOST};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode};
use bytes::Bytes;
use covey::{Api, Config};
use covey_router::{Clock, Router};
use futures_util::future::join_all;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use super::script;
use crate::kit::*;

pub(crate) const WORKERS: usize = 4;

/// What the relay does with everything that names a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sessions {
    Kept,
    Removed,
}

impl Sessions {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Kept => "kept",
            Self::Removed => "removed",
        }
    }
}

/// One request of a conversation.
#[derive(Clone, Debug)]
pub(crate) struct Turn {
    pub(crate) worker: String,
    /// Share of the prompt that the worker was predicted to have cached.
    pub(crate) predicted_share: f64,
    /// Length of the text view in blocks.
    blocks: f64,
    pub(crate) has_image: bool,
    /// Whether the agent has sent a session header that gateways recognize.
    pub(crate) had_session: bool,
}

impl Turn {
    /// Returns whether the prediction covers all full blocks of the earlier turn. It cannot if the
    /// earlier text view is not a prefix of this one.
    pub(crate) fn has_found(&self, earlier: &Self) -> bool {
        // Half a block allows for the rounding of tokens.
        self.predicted_share > 0.0
            && self.predicted_share * self.blocks >= earlier.blocks.floor() - 0.5
    }
}

pub(crate) struct Relay {
    pub(crate) url: String,
    fleet: Arc<Fleet>,
    server: JoinHandle<()>,
}

impl Relay {
    pub(crate) async fn start(sessions: Sessions) -> Self {
        let fleet = Arc::new(Fleet::start(sessions).await);
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("an address"));
        let routes = axum::Router::new()
            .fallback(forward)
            .layer(DefaultBodyLimit::disable())
            .with_state(Arc::clone(&fleet));
        let server = tokio::spawn(async { axum::serve(listener, routes).await.expect("served") });
        Self { url, fleet, server }
    }

    /// Sets the conversation to which the next requests belong.
    pub(crate) fn select(&self, conversation: usize) {
        self.fleet.current.store(conversation, Ordering::SeqCst);
    }

    /// Returns the turns of each conversation.
    pub(crate) fn turns(&self) -> Vec<Vec<Turn>> {
        self.fleet.turns.lock().clone()
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.server.abort();
    }
}

struct Fleet {
    sessions: Sessions,
    workers: Vec<FakeWorker>,
    gateways: [TestGateway; 2],
    _mesh: Mesh,
    current: AtomicUsize,
    turns: Mutex<Vec<Vec<Turn>>>,
}

impl Fleet {
    async fn start(sessions: Sessions) -> Self {
        let workers = join_all((0..WORKERS).map(|_| FakeWorker::start(script::respond))).await;
        let (all, mesh) = (workers.iter().collect::<Vec<_>>(), Mesh::new().unwrap());
        let one = gateway(&all, &[&mesh.add_member("one")]).await;
        let two = gateway(&all, &[&mesh.add_member("two")]).await;
        for gateway in [&one, &two] {
            gateway.ready().await;
            let is_connected = || gateway.router().link().view().gateways() == 2;
            until("the gateways are connected", is_connected).await;
        }
        Self {
            sessions,
            workers,
            gateways: [one, two],
            _mesh: mesh,
            current: AtomicUsize::new(0),
            turns: Mutex::new(vec![Vec::new(); WORKERS]),
        }
    }

    /// Sets which workers pass their health checks, and waits until both gateways know it.
    async fn set_healthy(&self, is_healthy: impl Fn(usize) -> bool) {
        for (nth, worker) in self.workers.iter().enumerate() {
            worker.state().health = if is_healthy(nth) { 200 } else { 503 };
        }
        let is_known = |gateway: &TestGateway| {
            let mut workers = gateway.workers().into_iter().enumerate();
            workers.all(|(nth, worker)| worker.health().is_down() != is_healthy(nth))
        };
        until("the health is known", || self.gateways.iter().all(is_known)).await;
    }
}

async fn forward(
    State(fleet): State<Arc<Fleet>>,
    mut head: Parts,
    mut body: Bytes,
) -> (StatusCode, HeaderMap, Bytes) {
    let mut json: Value = serde_json::from_slice(&body).unwrap_or_default();
    let api = Api::ALL
        .into_iter()
        .find(|api| api.path() == head.uri.path());
    let is_turn = api.is_some() && script::is_turn(&json);
    let had_session = ["session-id", "x-claude-code-session-id"]
        .iter()
        .any(|name| head.headers.contains_key(*name));
    if fleet.sessions == Sessions::Removed && is_turn {
        body = remove_sessions(&mut head.headers, &mut json);
    }
    let conversation = fleet.current.load(Ordering::SeqCst);
    let nth = fleet.turns.lock()[conversation].len();
    // Otherwise, the shared system prompt would lead all conversations to one worker.
    let is_pinned = is_turn && nth == 0;
    if is_pinned {
        fleet.set_healthy(|worker| worker == conversation).await;
    }
    let gateway = &fleet.gateways[(conversation + nth) % 2];
    let (status, headers, response) = send(gateway, head, body.clone()).await;
    if is_turn && status.is_success() {
        let id = headers["x-request-id"].to_str().expect("an ID");
        let decision = gateway.running.gateway().decisions().for_request(id).pop();
        let decision = decision.expect("a decision");
        let text = String::from_utf8_lossy(&body);
        fleet.turns.lock()[conversation].push(Turn {
            predicted_share: decision.chosen.predicted_tokens as f64
                / decision.prompt_tokens as f64,
            worker: decision.chosen.worker,
            blocks: blocks(api, &body),
            has_image: text.contains(r#""type":"image""#) || text.contains(r#""input_image""#),
            had_session,
        });
    }
    if is_pinned {
        fleet.set_healthy(|_| true).await;
    }
    (status, headers, response)
}

/// Removes all headers and fields that name a session. Returns the new body.
fn remove_sessions(headers: &mut HeaderMap, body: &mut Value) -> Bytes {
    let names = headers
        .keys()
        .filter(|key| key.as_str().contains("session"));
    for name in names.cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
    let fields = body.as_object_mut().expect("an object");
    fields.retain(|name, _| !matches!(name.as_str(), "prompt_cache_key" | "user" | "metadata"));
    body.to_string().into()
}

async fn send(
    gateway: &TestGateway,
    mut head: Parts,
    body: Bytes,
) -> (StatusCode, HeaderMap, Bytes) {
    for name in [HOST, CONTENT_LENGTH] {
        head.headers.remove(name);
    }
    let url = gateway.url(&head.uri.to_string());
    let request = gateway.client.request(head.method, url);
    let response = request.headers(head.headers).body(body).send().await;
    let response = response.expect("the gateway answers");
    let (status, headers) = (response.status(), response.headers().clone());
    (status, headers, response.bytes().await.expect("a body"))
}

/// Returns the length of a text view in blocks. A new router has learned nothing about the length
/// of tokens, so it counts four bytes as one.
fn blocks(api: Option<Api>, body: &[u8]) -> f64 {
    let config = Config::new(Vec::new());
    let block_bytes = f64::from(config.mesh.block_bytes);
    let router =
        Router::new(config, 1, Clock::new(|| covey_router::Instant::ZERO)).expect("a router");
    router.read(api, body).prompt.tokens() as f64 * 4.0 / block_bytes
}
