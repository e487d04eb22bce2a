//! [`Served`]: the engine model over HTTP in the process of a test, and requests to it.

use std::time::Duration;

use covey_engine::http::{CacheArgs, KvArgs, Worker, WorkerArgs};
use covey_lab::live::client::Client;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);

/// A worker in a separate task, which stops with the test.
pub(crate) struct Served {
    pub(crate) base: String,
    /// Address of its KV events.
    pub(crate) kv_events: Option<String>,
    /// Address of the replays.
    pub(crate) replay: Option<String>,
    task: JoinHandle<std::io::Result<()>>,
}

impl Served {
    pub(crate) async fn start(change: impl FnOnce(&mut WorkerArgs)) -> Self {
        Self::serve(Self::bind(change).await)
    }

    pub(crate) async fn bind(change: impl FnOnce(&mut WorkerArgs)) -> Worker {
        let mut args = WorkerArgs {
            fixed_responses: false,
            listen: "127.0.0.1:0".parse().unwrap(),
            model: "demo".into(),
            id: "w0".into(),
            cache_tokens: 120_000,
            max_model_len: None,
            prefill_tokens_per_s: 10_000_000,
            attention_tokens: 0,
            chunk_tokens: 0,
            decode_read_tokens_per_s: 0,
            decode_step_ms: 1,
            running_max: 256,
            data_parallel_size: 1,
            tokenizer: None,
            disaggregation_mode: None,
            exit_with_stdin: false,
            block_tokens: 16,
            cache: CacheArgs::default(),
            kv: KvArgs::default(),
        };
        change(&mut args);
        Worker::bind(&args).await.unwrap()
    }

    pub(crate) fn serve(worker: Worker) -> Self {
        let base = format!("http://{}", worker.address().unwrap());
        let (kv_events, replay) = (
            worker.kv_events().map(str::to_owned),
            worker.replay().map(str::to_owned),
        );
        Self {
            base,
            kv_events,
            replay,
            task: tokio::spawn(worker.serve()),
        }
    }

    pub(crate) async fn get_json(&self, route: &str) -> Value {
        let page = Client::new()
            .unwrap()
            .page(&format!("{}{route}", self.base), TIMEOUT)
            .await
            .unwrap();
        serde_json::from_str(&page).unwrap()
    }

    pub(crate) async fn metric(&self, name: &str) -> f64 {
        let page = Client::new()
            .unwrap()
            .page(&format!("{}/metrics", self.base), TIMEOUT)
            .await
            .unwrap();
        let line = page.lines().find(|line| {
            line.starts_with(&format!("{name}{{")) || line.starts_with(&format!("{name} "))
        });
        line.unwrap_or_else(|| panic!("no {name} in {page}"))
            .rsplit(' ')
            .next()
            .unwrap()
            .parse()
            .unwrap()
    }

    /// Returns a page as text.
    pub(crate) async fn page(&self, route: &str) -> String {
        Client::new()
            .unwrap()
            .page(&format!("{}{route}", self.base), TIMEOUT)
            .await
            .unwrap()
    }

    /// Returns the content of a rank's cache.
    pub(crate) async fn truth(&self, rank: usize) -> Value {
        let head = format!(
            "GET /covey/truth HTTP/1.1\r\nhost: x\r\nconnection: close\r\nx-data-parallel-rank: {rank}\r\n\r\n"
        );
        let (status, text) = self.exchange(head.as_bytes()).await;
        assert_eq!(status, 200, "{text}");
        serde_json::from_str(&text).unwrap()
    }

    /// Sends a body. Returns the status and the body of the response.
    pub(crate) async fn post(&self, route: &str, body: &str) -> (u16, String) {
        self.post_to(None, route, body).await
    }

    /// Sends a body with the header for a rank.
    pub(crate) async fn post_to(
        &self,
        rank: Option<&str>,
        route: &str,
        body: &str,
    ) -> (u16, String) {
        let bytes = String::from_utf8(post_bytes(route, body)).unwrap();
        let header = rank
            .map(|rank| format!("X-data-parallel-rank: {rank}\r\n"))
            .unwrap_or_default();
        self.exchange(
            bytes
                .replacen("host: x\r\n", &format!("host: x\r\n{header}"), 1)
                .as_bytes(),
        )
        .await
    }

    async fn exchange(&self, request: &[u8]) -> (u16, String) {
        let address = self.base.strip_prefix("http://").unwrap();
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(request).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        (
            head.split(' ').nth(1).unwrap().parse().unwrap(),
            dechunked(head, body),
        )
    }

    pub(crate) async fn post_json(&self, route: &str, body: &Value) -> Value {
        let (status, text) = self.post(route, &body.to_string()).await;
        assert_eq!(status, 200, "{text}");
        serde_json::from_str(&text).unwrap()
    }
}

impl Drop for Served {
    fn drop(&mut self) {
        self.task.abort();
    }
}

pub(crate) fn post_bytes(route: &str, body: &str) -> Vec<u8> {
    let length = body.len();
    format!(
        "POST {route} HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-type: application/json\r\ncontent-length: {length}\r\n\r\n{body}"
    )
    .into_bytes()
}

fn dechunked(head: &str, body: &str) -> String {
    if !head.to_lowercase().contains("transfer-encoding: chunked") {
        return body.to_owned();
    }
    let (mut rest, mut text) = (body, String::new());
    while let Some((size, after)) = rest.split_once("\r\n") {
        let size = usize::from_str_radix(size, 16).unwrap();
        text.push_str(&after[..size]);
        rest = &after[size + 2..];
        if size == 0 {
            break;
        }
    }
    text
}

pub(crate) async fn until(mut check: impl AsyncFnMut() -> bool) {
    tokio::time::timeout(TIMEOUT, async {
        while !check().await {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await
    .expect("the condition holds in time");
}
