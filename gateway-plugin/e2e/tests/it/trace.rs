//! `covey trace` with real processes.

use std::path::PathBuf;

use covey_status::trace::{Line, Summary, TracedRequest};
use serde_json::{Value, json};

use crate::kit::*;

/// A running `covey trace`. Dropping it kills the process.
pub(crate) struct Recording {
    child: Child,
    file: PathBuf,
}

/// The result of a recording.
pub(crate) struct Recorded {
    code: Option<i32>,
    output: String,
    text: String,
    pub(crate) requests: Vec<TracedRequest>,
    summary: Summary,
}

impl Recording {
    /// Returns when all gateways record.
    pub(crate) async fn start(admins: &[&str], extra: &[&str]) -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("trace.jsonl");
        let mut command = covey(&[&["trace", "--admin", &admins.join(",")], extra].concat());
        command.arg(&file);
        let child = Child::start("covey trace", command, directory).unwrap();
        let recording = Self { child, file };
        until("the file exists", || recording.file.exists()).await;
        recording
    }

    pub(crate) fn interrupt(&self) {
        self.child.signal(Signal::INT);
    }

    /// Waits until the process has ended.
    pub(crate) async fn finish(mut self) -> Recorded {
        let (code, output) = (self.child.exit_code().await.unwrap(), self.child.log());
        let text = std::fs::read_to_string(&self.file).expect("a file");
        let parse = |line| serde_json::from_str(line).expect("a valid line");
        let lines: Vec<Line> = text.lines().map(parse).collect();
        let [Line::CoveyTrace(_), requests @ .., Line::Summary(summary)] = &lines[..] else {
            panic!("no header or no summary: {text}");
        };
        let request = |line: &Line| match line {
            Line::Request(request) => request.clone(),
            Line::CoveyTrace(_) | Line::Summary(_) => panic!("not a request: {line:?}"),
        };
        Recorded {
            code,
            output,
            requests: requests.iter().map(request).collect(),
            summary: summary.clone(),
            text,
        }
    }
}

async fn chat(gateway: &Process, body: &Value) {
    assert_eq!(status_of(gateway.post(CHAT).json(body)).await, 200);
}

fn first_turn() -> Value {
    let mut body = chat_body(&"private question ".repeat(600), false);
    body["prompt_cache_key"] = json!("private session");
    body
}

#[tokio::test(flavor = "multi_thread")]
async fn a_conversation_over_two_gateways_has_each_block_once_and_no_text() {
    let answer = "private answer ".repeat(100);
    let script = answer.clone();
    let worker = FakeWorker::start(move |_| vec![chat_json_for(2_600, &script)]).await;
    let [one, other] = [
        Process::start(&worker, &[]).await,
        Process::start(&worker, &[]).await,
    ];
    let recording = Recording::start(&[&one.admin, &other.admin, &one.admin], &[]).await;
    let mut body = first_turn();
    chat(&one, &body).await;
    let has_line = || std::fs::read_to_string(&recording.file).is_ok_and(|t| t.contains("at_us"));
    until("the first turn is in the file", has_line).await;
    body["messages"].as_array_mut().expect("a list").extend([
        json!({"role": "assistant", "content": answer}),
        json!({"role": "user", "content": "more"}),
    ]);
    chat(&other, &body).await;
    recording.interrupt();
    let recorded = recording.finish().await;
    assert_eq!(recorded.code, Some(0), "{}", recorded.output);
    let [first, second] = &recorded.requests[..] else {
        panic!("{}", recorded.text);
    };
    assert_eq!((first.gateway, second.gateway), (0, 1));
    assert_eq!(
        (
            first.prompt_tokens,
            first.cached_tokens,
            first.output_tokens
        ),
        (2_600, Some(64), Some(5))
    );
    assert!(first.session.is_some() && first.session == second.session);
    let response_blocks = first.blocks.len() - first.prompt_blocks as usize;
    assert!((5..=7).contains(&response_blocks), "{response_blocks}");
    assert_eq!(second.parent, first.blocks.last().copied());
    assert!(second.blocks.len() <= 7 && first.at_us < second.at_us);
    assert!(first.duration_us.is_some());
    assert!(!recorded.text.contains("private") && !recorded.text.contains("127.0."));
    for part in [r#""fleet":{"has_mesh":false"#, r#""count":1}"#] {
        assert!(recorded.text.contains(part), "{}", recorded.text);
    }
    for part in ["2 requests from 2 gateways", "next: covey-sim run --trace"] {
        assert!(recorded.output.contains(part), "{}", recorded.output);
    }
}

/// Hazard: without a mesh, anyone can compute the hashes of a guessed prompt with their own gateway.
#[tokio::test(flavor = "multi_thread")]
async fn two_recordings_of_one_request_have_no_hash_in_common() {
    let worker = FakeWorker::start(|_| vec![chat_json_for(2_600, "hello")]).await;
    let gateway = Process::start(&worker, &[]).await;
    let one = Recording::start(&[&gateway.admin], &[]).await;
    let other = Recording::start(&[&gateway.admin], &[]).await;
    let third = covey(&["trace", "--admin", &gateway.admin, "/dev/null"]).output();
    let error = String::from_utf8(third.expect("it runs").stderr).expect("text");
    assert!(
        error.contains("2 recordings are already running"),
        "{error}"
    );
    chat(&gateway, &first_turn()).await;
    one.interrupt();
    other.interrupt();
    let (one, other) = (one.finish().await, other.finish().await);
    let (one, other) = (&one.requests[0], &other.requests[0]);
    assert!(one.blocks.len() > 30 && one.blocks.len() == other.blocks.len());
    assert!(one.blocks.iter().all(|block| !other.blocks.contains(block)));
    assert_ne!(one.session, other.session);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_gateway_is_reported_and_the_others_are_still_recorded() {
    let worker = FakeWorker::start(|_| chat_stream(&["a", "b"])).await;
    let [lost, other] = [
        Process::start(&worker, &[]).await,
        Process::start(&worker, &[]).await,
    ];
    let recording = Recording::start(&[&lost.admin, &other.admin], &[]).await;
    drop(lost);
    chat(&other, &chat_body("question", true)).await;
    recording.interrupt();
    let recorded = recording.finish().await;
    assert_eq!((recorded.code, recorded.summary.lost.len()), (Some(1), 1));
    assert!(recorded.requests[0].ttft_us.is_some() && recorded.requests[0].is_estimated);
    let output = recorded.output;
    assert!(output.contains("the connection was closed"), "{output}");
}

/// Hazard: the end of a trace lacks the long requests.
#[tokio::test(flavor = "multi_thread")]
async fn requests_in_flight_at_the_end_are_recorded() {
    let held = |_: &_| {
        let rest = chat_stream(&["a"]).into_iter().skip(1);
        [sse_head(), Step::Await].into_iter().chain(rest).collect()
    };
    let worker = FakeWorker::start(held).await;
    let gateway = Process::start(&worker, &[]).await;
    let short = Recording::start(&[&gateway.admin], &["--for", "1ms"]).await;
    assert_eq!(short.finish().await.code, Some(0));
    let recording = Recording::start(&[&gateway.admin], &[]).await;
    let body = chat_body("question", true);
    let ending = async {
        until("the worker has it", || worker.requests().len() == 1).await;
        // The first recording had the number 0.
        let stop = gateway.admin_post("/trace/stop");
        recording.interrupt();
        stop.json(&1).send().await.expect("a response");
        worker.release(1);
    };
    tokio::join!(chat(&gateway, &body), ending);
    let recorded = recording.finish().await;
    assert_eq!(recorded.requests.len(), 1);
    assert_eq!(recorded.requests[0].status, 200);
}

#[tokio::test]
async fn recording_needs_the_admin_token() {
    let worker = FakeWorker::start(|_| vec![]).await;
    let token = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(token.path(), "0123456789abcdef0123456789abcdef\n").expect("written");
    let path = token.path().to_str().expect("a path");
    let gateway = gateway(&[&worker], &[&format!("admin.token_file = '{path}'")]).await;
    let response = gateway.admin_post("/trace").send();
    assert_eq!(response.await.expect("a response").status(), 401);
    let admin = gateway.running.admin_listen().to_string();
    let recording = Recording::start(&[&admin], &["--token-file", path, "--for", "1ms"]).await;
    assert_eq!(recording.finish().await.code, Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_closed_standard_error_does_not_end_a_recording() {
    let worker = FakeWorker::start(|_| vec![chat_json_for(10, "answer")]).await;
    let process = Process::start(&worker, &[]).await;
    let directory = tempfile::tempdir().expect("a directory");
    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    let mut command = covey(&["trace", "--admin", &process.admin, "--for", "10ms"]);
    command.arg(directory.path().join("trace.jsonl"));
    let output = command.stderr(writer).output().expect("it runs");
    assert_eq!(output.status.code(), Some(0));
}
