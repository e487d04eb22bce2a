//! One client cannot harm another (I14). Each promise of `SECURITY.md` names one of these tests. Gateways are processes.

mod attacks;
mod engines;
mod operators;
mod resources;
mod tenants;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpSocket, TcpStream};

use crate::fake::{CAPACITY, FakeWorker, Recorded, Step, chat_json, reply, until};
use crate::gateway::{MODEL, chat_body, client};
use crate::process::Process;

const CHAT: &str = "/v1/chat/completions";
/// The attacker's key, and that of its victim.
const A: &str = "key-of-team-a-0123456789";
const B: &str = "key-of-team-b-0123456789";
/// Number of requests after which [`full_worker`] is full.
const SLOTS: usize = 4;

/// A gateway with the keys `a` and `b`.
struct Tenants {
    process: Process,
    client: reqwest::Client,
    _keys: tempfile::TempDir,
}

impl Tenants {
    fn start(workers: &[&FakeWorker], extra: &[&str]) -> Self {
        Self::with_keys(workers, ["", ""], extra)
    }

    /// Starts a gateway whose keys have further settings, such as `, isolate = true`.
    fn with_keys(workers: &[&FakeWorker], settings: [&str; 2], extra: &[&str]) -> Self {
        Self::with_env(workers, settings, extra, &[])
    }

    fn with_env(
        workers: &[&FakeWorker],
        settings: [&str; 2],
        extra: &[&str],
        env: &[(&str, &str)],
    ) -> Self {
        let (dir, keys) = keys(settings);
        let common = [
            &*keys,
            "expose_decisions = true",
            "limits.probe_interval = '50ms'",
        ];
        Self {
            process: Process::with_env(workers, &[&common, extra].concat(), env),
            client: client(),
            _keys: dir,
        }
    }

    fn request(&self, key: &str, method: reqwest::Method, path: &str) -> reqwest::RequestBuilder {
        let url = format!("http://{}{path}", self.process.listen);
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

    /// Returns the sum of the series whose lines start with this text.
    fn metric(&self, start: &str) -> f64 {
        let page = self.process.page("/metrics");
        let series = page.lines().filter(|line| line.starts_with(start));
        let value = |line: &str| line.rsplit(' ').next()?.parse::<f64>().ok();
        series.filter_map(value).sum()
    }

    async fn until_metric(&self, start: &str, wanted: usize) {
        let what = format!("{start} is {wanted}");
        until(&what, || self.metric(start) == wanted as f64).await;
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

async fn status(request: reqwest::RequestBuilder) -> u16 {
    let response = request.send().await.expect("answered");
    let status = response.status().as_u16();
    response.bytes().await.expect("a whole body");
    status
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

/// Starts a worker that reports a queue, so that it is full with [`SLOTS`] requests. Also returns its number of reports.
async fn full_worker(
    script: impl Fn(&Recorded) -> Vec<Step> + Send + Sync + 'static,
) -> (FakeWorker, Arc<AtomicUsize>) {
    let reports = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&reports);
    let worker = FakeWorker::for_all_paths(move |request| match request.head.split(' ').nth(1) {
        _ if request.head.starts_with("POST") => script(request),
        Some("/metrics") => {
            counted.fetch_add(1, Ordering::SeqCst);
            let load = "vllm:num_requests_running 2\nvllm:num_requests_waiting 4\n";
            vec![reply(
                "200 OK",
                "text/plain",
                &format!("process_start_time_seconds 1\n{CAPACITY}{load}"),
            )]
        }
        Some("/health") => vec![reply("200 OK", "text/plain", "")],
        _ => vec![reply("404 Not Found", "text/plain", "")],
    });
    (worker.await, reports)
}

/// Waits until the gateway knows the slots of a [`full_worker`].
async fn until_slots_are_known(reports: &AtomicUsize) {
    let before = reports.load(Ordering::SeqCst);
    until("it has several reports", || {
        reports.load(Ordering::SeqCst) > before + 5
    })
    .await;
}

/// Sends the head and a part of a request, on a connection that buffers little and is never read.
async fn send_raw(
    address: &str,
    (key, path): (&str, &str),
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
    let event = crate::fake::delta(&"x".repeat(60_000));
    vec![
        crate::fake::sse_head(),
        Step::Send(event.repeat(100).into()),
    ]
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
