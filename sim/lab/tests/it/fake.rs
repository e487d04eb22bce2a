//! A worker that records its requests byte for byte and responds as scripted. It has its own HTTP/1.1 server, because responses can be
//! invalid.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;

/// A received request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Recorded {
    pub(crate) head: String,
    pub(crate) body: Vec<u8>,
}

impl Recorded {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| {
            let (key, value) = line.split_once(':')?;
            key.eq_ignore_ascii_case(name).then(|| value.trim())
        })
    }
}

/// One step of a response.
#[derive(Clone, Debug)]
pub(crate) enum Step {
    /// Write these bytes.
    Send(Vec<u8>),
    /// Wait until the test releases one step, or the gateway closes the connection.
    Await,
    /// Write these bytes repeatedly until the client closes the connection.
    Forever(Vec<u8>),
    /// Send back all bytes until the gateway closes the connection.
    Echo,
    /// Wait this long.
    Pause(Duration),
}

type Script = Arc<dyn Fn(&Recorded) -> Vec<Step> + Send + Sync>;

pub(crate) struct FakeWorker {
    pub(crate) address: SocketAddr,
    pub(crate) requests: Arc<Mutex<Vec<Recorded>>>,
    pub(crate) hangups: Arc<AtomicUsize>,
    pub(crate) gate: Arc<Semaphore>,
    pub(crate) healthy: Arc<AtomicBool>,
    /// Whether it answers `/health` with 404.
    pub(crate) has_no_health_route: Arc<AtomicBool>,
    /// Health checks that it received.
    pub(crate) checks: Arc<AtomicUsize>,
    /// Whether it accepts connections and does nothing else, like a stopped process.
    pub(crate) is_stopped: Arc<AtomicBool>,
    pub(crate) token: Arc<Mutex<String>>,
    /// Number of waiting requests in its metrics.
    pub(crate) reported_requests: Arc<AtomicUsize>,
    /// Whether the script also answers health checks and probes.
    scripts_all_paths: Arc<AtomicBool>,
    script: Arc<Mutex<Script>>,
    task: tokio::task::JoinHandle<()>,
}

impl Drop for FakeWorker {
    fn drop(&mut self) {
        self.task.abort();
    }
}

pub(crate) const CAPACITY: &str =
    "vllm:cache_config_info{block_size=\"16\",num_gpu_blocks=\"7500\"} 1.0\n";

impl FakeWorker {
    pub(crate) async fn start(
        script: impl Fn(&Recorded) -> Vec<Step> + Send + Sync + 'static,
    ) -> Self {
        Self::start_at(SocketAddr::from(([127, 0, 0, 1], 0)), script).await
    }

    /// Starts a worker whose script also answers health checks and probes.
    pub(crate) async fn for_all_paths(
        script: impl Fn(&Recorded) -> Vec<Step> + Send + Sync + 'static,
    ) -> Self {
        let worker = Self::start(script).await;
        worker.scripts_all_paths.store(true, Ordering::SeqCst);
        worker
    }

    pub(crate) async fn start_at(
        address: SocketAddr,
        script: impl Fn(&Recorded) -> Vec<Step> + Send + Sync + 'static,
    ) -> Self {
        let listener = TcpListener::bind(address).await.expect("a free port");
        Self::with_listener(listener, script)
    }

    pub(crate) fn with_listener(
        listener: TcpListener,
        script: impl Fn(&Recorded) -> Vec<Step> + Send + Sync + 'static,
    ) -> Self {
        let address = listener.local_addr().expect("an address");
        let mut worker = Self {
            address,
            requests: Arc::default(),
            hangups: Arc::default(),
            gate: Arc::new(Semaphore::new(0)),
            healthy: Arc::new(AtomicBool::new(true)),
            has_no_health_route: Arc::default(),
            checks: Arc::default(),
            is_stopped: Arc::default(),
            token: Arc::new(Mutex::new("1764400000.5".to_owned())),
            reported_requests: Arc::default(),
            scripts_all_paths: Arc::default(),
            script: Arc::new(Mutex::new(Arc::new(script))),
            task: tokio::spawn(async {}),
        };
        let served = worker.share();
        worker.task = tokio::spawn(async move {
            loop {
                if let Ok((stream, _)) = listener.accept().await {
                    tokio::spawn(serve(served.clone(), stream));
                }
            }
        });
        worker
    }

    fn share(&self) -> Served {
        Served {
            requests: Arc::clone(&self.requests),
            hangups: Arc::clone(&self.hangups),
            gate: Arc::clone(&self.gate),
            healthy: Arc::clone(&self.healthy),
            has_no_health_route: Arc::clone(&self.has_no_health_route),
            checks: Arc::clone(&self.checks),
            is_stopped: Arc::clone(&self.is_stopped),
            token: Arc::clone(&self.token),
            reported_requests: Arc::clone(&self.reported_requests),
            scripts_all_paths: Arc::clone(&self.scripts_all_paths),
            script: Arc::clone(&self.script),
        }
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    pub(crate) fn requests(&self) -> Vec<Recorded> {
        self.requests.lock().expect("not poisoned").clone()
    }

    pub(crate) fn hangups(&self) -> usize {
        self.hangups.load(Ordering::SeqCst)
    }

    pub(crate) fn release(&self, steps: usize) {
        self.gate.add_permits(steps);
    }

    pub(crate) fn answer(&self, script: impl Fn(&Recorded) -> Vec<Step> + Send + Sync + 'static) {
        *self.script.lock().expect("not poisoned") = Arc::new(script);
    }
}

#[derive(Clone)]
struct Served {
    requests: Arc<Mutex<Vec<Recorded>>>,
    hangups: Arc<AtomicUsize>,
    gate: Arc<Semaphore>,
    healthy: Arc<AtomicBool>,
    has_no_health_route: Arc<AtomicBool>,
    checks: Arc<AtomicUsize>,
    is_stopped: Arc<AtomicBool>,
    token: Arc<Mutex<String>>,
    reported_requests: Arc<AtomicUsize>,
    scripts_all_paths: Arc<AtomicBool>,
    script: Arc<Mutex<Script>>,
}

async fn serve(worker: Served, mut stream: TcpStream) {
    if worker.is_stopped.load(Ordering::SeqCst) {
        std::future::pending::<()>().await;
    }
    let Some(request) = read(&mut stream).await else {
        return;
    };
    let path = request
        .head
        .split_whitespace()
        .nth(1)
        .filter(|_| !worker.scripts_all_paths.load(Ordering::SeqCst))
        .unwrap_or_default()
        .to_owned();
    if path == "/health" {
        worker.checks.fetch_add(1, Ordering::SeqCst);
    }
    let steps = match path.as_str() {
        "/health" if worker.has_no_health_route.load(Ordering::SeqCst) => {
            vec![reply("404 Not Found", "text/plain", "")]
        }
        "/health" if worker.healthy.load(Ordering::SeqCst) => {
            vec![reply("200 OK", "text/plain", "")]
        }
        "/health" => vec![reply("503 Unavailable", "text/plain", "")],
        // The gateway's own probes. The worker does not describe itself.
        "/v1/models" | "/kv_event_sources" | "/server_info" | "/get_server_info"
            if request.head.starts_with("GET ") =>
        {
            vec![reply("404 Not Found", "text/plain", "")]
        }
        "/metrics" => {
            let token = worker.token.lock().expect("not poisoned").clone();
            let waiting = worker.reported_requests.load(Ordering::SeqCst);
            let page = format!(
                "process_start_time_seconds {token}\n{CAPACITY}vllm:num_requests_waiting {waiting}\n"
            );
            vec![reply("200 OK", "text/plain", &page)]
        }
        _ => {
            worker
                .requests
                .lock()
                .expect("not poisoned")
                .push(request.clone());
            let script = Arc::clone(&worker.script.lock().expect("not poisoned"));
            script(&request)
        }
    };
    play(&worker, &mut stream, steps).await;
    let _ = stream.shutdown().await;
}

async fn play(worker: &Served, stream: &mut TcpStream, steps: Vec<Step>) {
    for step in steps {
        let alive = match step {
            Step::Send(bytes) => stream.write_all(&bytes).await.is_ok(),
            Step::Await => {
                let mut byte = [0];
                tokio::select! {
                    permit = worker.gate.acquire() => { permit.expect("never closed").forget(); true }
                    read = stream.read(&mut byte) => matches!(read, Ok(1)),
                }
            }
            Step::Forever(bytes) => {
                while stream.write_all(&bytes).await.is_ok() {}
                false
            }
            Step::Echo => {
                let (mut from, mut to) = stream.split();
                let _ = tokio::io::copy(&mut from, &mut to).await;
                false
            }
            Step::Pause(time) => {
                tokio::time::sleep(time).await;
                true
            }
        };
        if !alive {
            worker.hangups.fetch_add(1, Ordering::SeqCst);
            return;
        }
    }
}

async fn read(stream: &mut TcpStream) -> Option<Recorded> {
    let mut bytes = Vec::new();
    let end = loop {
        if let Some(at) = bytes.windows(4).position(|window| window == b"\r\n\r\n") {
            break at;
        }
        if stream.read_buf(&mut bytes).await.ok()? == 0 {
            return None;
        }
    };
    let head = String::from_utf8(bytes[..end].to_vec()).ok()?;
    let mut request = Recorded {
        head,
        body: bytes[end + 4..].to_vec(),
    };
    if request.header("transfer-encoding").is_some() {
        while !request.body.ends_with(b"\r\n0\r\n\r\n") {
            if stream.read_buf(&mut request.body).await.ok()? == 0 {
                return None;
            }
        }
        request.body = joined(&request.body)?;
        return Some(request);
    }
    let length = request
        .header("content-length")
        .and_then(|text| text.parse().ok())
        .unwrap_or(0);
    while request.body.len() < length {
        if stream.read_buf(&mut request.body).await.ok()? == 0 {
            return None;
        }
    }
    Some(request)
}

/// Joins the chunks of a body.
fn joined(mut chunked: &[u8]) -> Option<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        let end = chunked.windows(2).position(|window| window == b"\r\n")?;
        let length = usize::from_str_radix(std::str::from_utf8(&chunked[..end]).ok()?, 16).ok()?;
        if length == 0 {
            return Some(body);
        }
        body.extend_from_slice(chunked.get(end + 2..end + 2 + length)?);
        chunked = chunked.get(end + length + 4..)?;
    }
}

/// A complete response with its length.
pub(crate) fn reply(status: &str, kind: &str, body: &str) -> Step {
    let head = format!(
        "HTTP/1.1 {status}\r\ncontent-type: {kind}\r\nx-engine: fake\r\nconnection: close\r\n"
    );
    Step::Send(format!("{head}content-length: {}\r\n\r\n{body}", body.len()).into_bytes())
}

/// A non-streaming chat response.
pub(crate) fn chat_json(content: &str) -> Step {
    chat_json_for(100, content)
}

/// A chat response for a prompt of this length, or of an unknown one (0). Gateways place no more than that.
pub(crate) fn chat_json_for(prompt_tokens: u64, content: &str) -> Step {
    let message = serde_json::json!({"role": "assistant", "content": content});
    let choice = serde_json::json!({"index": 0, "message": message, "finish_reason": "stop"});
    let usage = serde_json::json!({"prompt_tokens": prompt_tokens, "completion_tokens": 5, "prompt_tokens_details": {"cached_tokens": 64}});
    reply(
        "200 OK",
        "application/json",
        &serde_json::json!({"choices": [choice], "usage": usage}).to_string(),
    )
}

/// The head of an event stream that ends with the connection.
pub(crate) fn sse_head() -> Step {
    Step::Send(
        b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\nconnection: close\r\n\r\n".to_vec(),
    )
}

/// The head of a chunked event stream. Clients can detect whether it is complete.
pub(crate) fn sse_head_chunked() -> Step {
    Step::Send(
        b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n"
            .to_vec(),
    )
}

/// One event as one chunk.
pub(crate) fn chunk(event: &str) -> Step {
    Step::Send(format!("{:x}\r\n{event}\r\n", event.len()).into_bytes())
}

/// A content delta as an event.
pub(crate) fn delta(content: &str) -> String {
    let choice =
        serde_json::json!({"index": 0, "delta": {"content": content}, "finish_reason": null});
    format!("data: {}\n\n", serde_json::json!({"choices": [choice]}))
}

/// The last delta of a response.
pub(crate) fn finish(reason: &str) -> String {
    let choice = serde_json::json!({"index": 0, "delta": {}, "finish_reason": reason});
    format!("data: {}\n\n", serde_json::json!({"choices": [choice]}))
}

pub(crate) const DONE: &str = "data: [DONE]\n\n";

/// A streamed chat response.
pub(crate) fn chat_stream(pieces: &[&str]) -> Vec<Step> {
    let mut steps = vec![sse_head()];
    steps.extend(
        pieces
            .iter()
            .map(|piece| Step::Send(delta(piece).into_bytes())),
    );
    steps.push(Step::Send((finish("stop") + DONE).into_bytes()));
    steps
}

/// Waits until a condition holds, for at most 30 seconds.
pub(crate) async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let start = std::time::Instant::now();
    while !holds() {
        assert!(
            start.elapsed() < Duration::from_secs(30),
            "timed out: {what}"
        );
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
