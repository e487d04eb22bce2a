//! `covey doctor --record` with scripted engines.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt as _;
use std::sync::Arc;

use bytes::Bytes;
use covey_engine::payload;
use covey_engine::{BLOCK_TOKENS, Engine, EngineConfig, Job, RequestId};
use covey_mesh::input::MonoTime;
use parking_lot::Mutex;
use zeromq::{RouterSocket, Socket as _, SocketRecv as _, SocketSend as _, ZmqMessage};

use super::*;

/// The engine model in virtual time, and the payloads of all its batches.
struct Cache {
    engine: Engine,
    now: MonoTime,
    batches: Vec<Vec<u8>>,
}

impl Cache {
    fn new() -> Self {
        Self {
            engine: Engine::new(EngineConfig::default()),
            now: MonoTime { us: 0 },
            batches: Vec::new(),
        }
    }

    /// Computes a prompt. Returns its cached tokens.
    fn compute(&mut self, prompt: &[u32]) -> u32 {
        let job = Job::new("", prompt, &[]);
        let cached = self.engine.hit(&job).tokens();
        self.engine.submit(self.now, RequestId(0), job).unwrap();
        while let Some(deadline) = self.engine.next_deadline() {
            self.now = deadline;
            self.engine.step(deadline);
        }
        while let Some(batch) = self.engine.poll_kv() {
            self.batches
                .push(payload::vllm(BLOCK_TOKENS, &batch.events));
        }
        cached
    }

    fn respond(&mut self, request: &Recorded) -> Vec<Step> {
        let body = match serde_json::from_slice::<Value>(&request.body) {
            Ok(body) => {
                let prompt: Vec<u32> =
                    serde_json::from_value(body["prompt"].clone()).expect("token IDs");
                json!({"usage": {"prompt_tokens_details": {"cached_tokens": self.compute(&prompt)}}})
            }
            Err(_) => json!({"data": [{"id": "m", "max_model_len": 512}]}),
        };
        vec![reply("200 OK", "application/json", &body.to_string())]
    }
}

/// Serves replays, and returns their endpoint. The first one loses batch 1, as those of vLLM can.
async fn serve_replays(cache: Arc<Mutex<Cache>>) -> String {
    let mut socket = RouterSocket::new();
    let endpoint = socket.bind("tcp://127.0.0.1:0").await.expect("it binds");
    tokio::spawn(async move {
        let mut lost = Some(1);
        loop {
            let Ok(request) = socket.recv().await.map(ZmqMessage::into_vec) else {
                continue;
            };
            let from = u64::from_be_bytes(request[2][..].try_into().expect("a number"));
            let (batches, lost) = (cache.lock().batches.clone(), lost.take());
            let batches = (0..)
                .zip(batches)
                .filter(|(seq, _)| *seq >= from && Some(*seq) != lost);
            for (seq, payload) in batches.chain([(u64::MAX, Vec::new())]) {
                let seq = Bytes::copy_from_slice(&seq.to_be_bytes());
                let frames = vec![request[0].clone(), Bytes::new(), seq, payload.into()];
                // Fails if the recorder has closed the connection.
                let _ = socket.send(frames.try_into().expect("frames")).await;
            }
        }
    });
    endpoint.to_string()
}

fn record(file: &Path, flags: &[&str]) -> tokio::task::JoinHandle<(Option<i32>, String)> {
    let mut all = vec![
        format!("--record={}", file.display()),
        "--pause=1ms".to_owned(),
    ];
    all.extend(flags.iter().map(|flag| (*flag).to_owned()));
    tokio::task::spawn_blocking(move || doctor(&all.iter().map(String::as_str).collect::<Vec<_>>()))
}

/// Describes a capture's format: each field with its type and the kind of its line, as in `"batch" seq: number`.
fn fields(capture: &Path) -> BTreeSet<String> {
    let mut fields = BTreeSet::new();
    for line in lines(capture) {
        for (name, value) in line.as_object().expect("an object") {
            let kind = match value {
                Value::Null | Value::Bool(_) | Value::Object(_) => "other",
                Value::Number(_) => "number",
                Value::String(_) => "text",
                Value::Array(_) => "list",
            };
            fields.insert(format!("{} {name}: {kind}", line["op"]));
        }
    }
    fields
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recording_has_earlier_and_lost_batches_and_replays_exactly() {
    let mut cache = Cache::new();
    for token in 0..3 {
        cache.compute(&[token; 40]);
    }
    let cache = Arc::new(Mutex::new(cache));
    let shared = Arc::clone(&cache);
    let worker = FakeWorker::for_all_paths(move |request| shared.lock().respond(request)).await;
    // The subscription delivers nothing.
    let publisher = Publisher::start().await;
    let (events, replays) = (&publisher.endpoint, serve_replays(Arc::clone(&cache)).await);
    let (folder, key) = (tempfile::tempdir().expect("a folder"), secret());
    let (config, file) = (
        folder.path().join("covey.toml"),
        folder.path().join("capture.jsonl.gz"),
    );
    let settings = format!(
        "engines.api_key_file = '{}'\nworkers = [{{ id = 'w0', url = '{}', events = '{events}', replay = '{replays}' }}]",
        key.path.display(),
        worker.url()
    );
    std::fs::write(&config, settings).expect("written");
    let flags = ["--config", config.to_str().expect("a path"), "--worker=w0"];
    let (code, text) = record(&file, &flags).await.expect("it ends");
    assert!(
        code == Some(0) && text.contains("contains the token IDs of all prompts"),
        "{text}"
    );
    assert_eq!(
        file.metadata().expect("a file").permissions().mode() & 0o077,
        0
    );
    assert!(
        worker
            .requests()
            .iter()
            .all(|request| request.header("authorization").is_some())
    );

    let report = check_exact(file.to_str().expect("a path"), &[], 24, &[]);
    assert_eq!(report["batches"], cache.lock().batches.len());
    assert!(report["reported_tokens"].as_u64() > Some(5_000), "{report}");

    let released = fields(&crate::released_files::path("0.1.0/capture.jsonl"));
    let written = fields(&file);
    assert!(
        written.is_superset(&released),
        "this change needs a new capture version: {released:?} became {written:?}"
    );

    let longest = lines(&file)
        .iter()
        .filter_map(|line| line["tokens"].as_array().map(Vec::len))
        .max();
    assert!(
        (Some(450)..Some(512)).contains(&longest),
        "the prompts fit the context: {longest:?}"
    );
    let (code, text) = record(&file, &flags).await.expect("it ends");
    assert!(
        code == Some(2) && text.contains("cannot be created"),
        "{text}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_worker_names_its_endpoint_and_live_events_are_recorded() {
    let (engine, mut publisher) = (FakeWorker::serving("m").await, Publisher::start().await);
    let folder = tempfile::tempdir().expect("a folder");
    let (file, worker) = (
        folder.path().join("capture.jsonl"),
        format!("--worker={}", engine.url()),
    );
    let (code, text) = record(&file, &[&worker]).await.expect("it ends");
    assert!(
        code == Some(2) && text.contains("--events") && !file.exists(),
        "{text}"
    );

    engine.state().events_port = publisher.port();
    engine.state().response = Some(vec![Step::Await, chat_json("hi")]);
    let recording = record(&file, &[&worker]);
    until_subscribed(&publisher, 1).await;
    publisher.seq = 5;
    publisher.stored(7, 2).await;
    until("the batch is written", || {
        file.metadata().is_ok_and(|file| file.len() > 0)
    })
    .await;
    engine.release(24);
    let (code, text) = recording.await.expect("it ends");
    assert!(
        code == Some(0) && text.contains("earlier events may be missing"),
        "{text}"
    );
    let (_, report) = replay(file.to_str().expect("a path"), &[]);
    let found = [
        &report["requests"],
        &report["lanes"][0]["blocks"],
        &report["mismatches"][0]["cause"],
    ];
    assert_eq!(
        found,
        [&json!(24), &json!(2), &json!("the events are incomplete")]
    );
}
