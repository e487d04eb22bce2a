//! One client cannot harm another (I14). Each promise of `SECURITY.md` names one of these tests. Gateways are
//! processes.

mod attacks;
mod engines;
mod isolation;
mod operators;
mod resources;
mod tenants;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpSocket, TcpStream};

use crate::kit::*;

/// The attacker's key, and that of its victim.
const A: &str = "key-of-team-a-0123456789";
const B: &str = "key-of-team-b-0123456789";
const TWO_SLOTS: &str = "w0.slots = 2";
/// The concurrency limit of a worker with [`TWO_SLOTS`].
const SLOTS: usize = 4;

/// A gateway with the keys `a` and `b`.
struct Tenants {
    process: Process,
    client: reqwest::Client,
    _keys: tempfile::TempDir,
}

impl Tenants {
    async fn start(workers: &[&FakeWorker], extra: &[&str]) -> Self {
        Self::with_keys(workers, ["", ""], extra).await
    }

    /// Starts a gateway whose keys have further settings, such as `, isolate = true`.
    async fn with_keys(workers: &[&FakeWorker], settings: [&str; 2], extra: &[&str]) -> Self {
        Self::with_env(workers, settings, extra, &[]).await
    }

    async fn with_env(
        workers: &[&FakeWorker],
        settings: [&str; 2],
        extra: &[&str],
        env: &[(&str, &str)],
    ) -> Self {
        let (dir, keys) = keys(settings);
        let common = [&*keys, "limits.probe_interval = '50ms'"];
        Self {
            process: Process::with_env(workers, &[&common, extra].concat(), env).await,
            client: client(),
            _keys: dir,
        }
    }

    fn request(&self, key: &str, method: reqwest::Method, path: &str) -> reqwest::RequestBuilder {
        let url = self.process.url(path);
        self.client.request(method, url).bearer_auth(key)
    }

    fn post(
        &self,
        key: &str,
        path: &str,
        body: impl Into<reqwest::Body>,
    ) -> reqwest::RequestBuilder {
        self.request(key, reqwest::Method::POST, path).body(body)
    }

    fn chat(&self, key: &str, content: &str) -> reqwest::RequestBuilder {
        self.post(key, CHAT, chat_body(content, false).to_string())
    }

    async fn until_metric(&self, series: &str, wanted: usize) {
        until_metric(&self.process, series, &[], wanted as f64).await;
    }
}

/// Returns the directory with the files of the keys, and their setting.
fn keys(settings: [&str; 2]) -> (tempfile::TempDir, String) {
    let dir = tempfile::tempdir().expect("a directory");
    let [a, b] = [("a", A, settings[0]), ("b", B, settings[1])].map(|(name, key, more)| {
        let file = dir.path().join(name);
        std::fs::write(&file, key).expect("written");
        format!("{{ name = '{name}', file = '{}'{more} }}", file.display())
    });
    (dir, format!("keys = [{a}, {b}]"))
}

/// Returns a chat with further members, such as `"priority":-1`.
fn chat_with(members: &str) -> String {
    format!(r#"{{"model":"{MODEL}",{members},"messages":[{{"role":"user","content":"hi"}}]}}"#)
}

fn json_of(request: &Recorded) -> Value {
    serde_json::from_slice(&request.body).unwrap_or(json!(null))
}

fn posts(worker: &FakeWorker) -> Vec<Recorded> {
    let mut requests = worker.requests();
    requests.retain(|request| request.head.starts_with("POST"));
    requests
}

fn last_post(worker: &FakeWorker) -> Recorded {
    posts(worker).pop().expect("a request")
}

async fn idle_worker() -> FakeWorker {
    FakeWorker::start(|_| vec![chat_json("hi")]).await
}

/// Sends the head and a part of a request, on a connection that buffers little and is never read.
async fn send_raw(
    address: &str,
    key: &str,
    path: &str,
    body: &[u8],
    announced: usize,
) -> std::io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.set_recv_buffer_size(4_096)?;
    let mut stream = socket.connect(address.parse().expect("an address")).await?;
    let head = format!(
        "POST {path} HTTP/1.1\r\nhost: g\r\nx-api-key: {key}\r\ncontent-length: {announced}\r\n\r\n"
    );
    stream.write_all(head.as_bytes()).await?;
    stream.write_all(body).await?;
    Ok(stream)
}

/// Returns a response of 6 MB, more than the buffers of a connection take.
fn large_response(is_stream: bool) -> Vec<Step> {
    if !is_stream {
        return vec![chat_json(&"x".repeat(6_000_000))];
    }
    let event = delta(&"x".repeat(60_000));
    vec![sse_head(), Step::Send(event.repeat(100).into())]
}

/// Returns bodies of about `bytes` bytes that are expensive to read, with their paths.
fn expensive_bodies(bytes: usize) -> Vec<(&'static str, String)> {
    let (lists, dots) = ("[0],".repeat(bytes / 4), "a.".repeat(bytes / 4));
    let images = r#"{"type":"image"},"#.repeat(bytes / 17);
    vec![
        (CHAT, chat_with(&format!(r#""priority":[{lists}0]"#))),
        (CHAT, chat_with(&format!(r#""tools":[{lists}0]"#))),
        (
            "/v1/responses",
            format!(r#"{{"input":"a","metadata":[{lists}0]}}"#),
        ),
        (
            "/v1/messages",
            format!(r#"{{"messages":[{{"role":"user","content":[{images}0]}}]}}"#),
        ),
        (CHAT, chat_body(&dots, false).to_string()),
    ]
}
