//! Agents and SDKs with their defaults, whose streams wait behind nginx, or fail.

use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use serde_json::{Value, json};

use super::agent::{Agent, Project};
use super::{isolated, script};
use crate::kit::*;

const SDKS: [Agent; 3] = [
    Agent::Sdk("chat"),
    Agent::Sdk("responses"),
    Agent::Sdk("messages"),
];
const AGENTS: [Agent; 4] = [
    Agent::Codex,
    Agent::ClaudeCode,
    Agent::Opencode,
    Agent::QwenCode,
];
/// How clients name a prompt that is too long.
const CAUSES: [&str; 3] = ["maximum context length", "ran out of room", "too long"];

/// Returns whether a request is the client's question. Agents also ask for a title, for example.
fn is_question(agent: Agent, request: &Recorded) -> bool {
    let body: Value = serde_json::from_slice(&request.body).unwrap_or_default();
    matches!(agent, Agent::Sdk(_)) || script::is_turn(&body)
}

/// Starts a worker that takes these steps for its first questions, and answers all other requests at once.
async fn worker(agent: Agent, first: usize, steps: fn(&Recorded) -> Vec<Step>) -> FakeWorker {
    let seen = AtomicUsize::new(0);
    FakeWorker::start(move |request| {
        match is_question(agent, request) && seen.fetch_add(1, Ordering::Relaxed) < first {
            true => steps(request),
            false => script::stream(request, None, 100),
        }
    })
    .await
}

fn questions(agent: Agent, worker: &FakeWorker) -> usize {
    let requests = worker.requests();
    requests.iter().filter(|it| is_question(agent, it)).count()
}

/// Starts nginx with its default timeouts and buffers. Returns its URL.
async fn nginx(gateway: &TestGateway) -> (Child, String) {
    let (dir, listen) = (tempfile::tempdir().unwrap(), free_address().unwrap());
    let (files, upstream) = (dir.path().display(), gateway.url(""));
    let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|it| format!("{it}_temp_path {files}/{it};"));
    let config = format!(
        "daemon off; master_process off; user root; pid {files}/pid; error_log stderr; events {{}}
        http {{ access_log off; {} server {{ listen {listen}; location / {{ proxy_pass {upstream}; }} }} }}",
        paths.concat()
    );
    std::fs::write(dir.path().join("nginx.conf"), config).unwrap();
    let mut command = Command::new("nginx");
    command
        .args(["-e", "stderr", "-c"])
        .arg(dir.path().join("nginx.conf"));
    let mut child = Child::start("nginx", command, dir).unwrap();
    child
        .wait_for_ok(&format!("http://{listen}/healthz"))
        .await
        .unwrap();
    (child, format!("http://{listen}"))
}

/// Settings without the fast probes of other tests.
const CALM: &str = "limits.health_interval = '2s'\nlimits.probe_interval = '5s'";

#[test]
fn streams_wait_for_150_seconds_behind_nginx() {
    let Some(runtime) = isolated() else { return };
    const WAIT: Duration = Duration::from_secs(150);
    let start = Instant::now();
    let wait = async |agent: Agent| {
        let late = |it: &_| [vec![Step::Pause(WAIT)], script::stream(it, None, 100)].concat();
        let worker = worker(agent, 1, late).await;
        let gateway = gateway(&[&worker], &[CALM]).await;
        let (_nginx, url) = nginx(&gateway).await;
        let output = Project::new(agent, 0, &url).run(0).await;
        // A client that gives up and retries would get its answer, too.
        let aborted = metric(&gateway, "covey_model_requests_total", &[("status", "499")]).await;
        let (aborted, took) = (aborted.unwrap_or(0.0), start.elapsed());
        eprintln!(
            "{:<12} {aborted} aborted, {took:.0?}: {:.200}",
            agent.name(),
            last_line(&output)
        );
        output.contains(script::ANSWER) && aborted == 0.0 && took >= WAIT
    };
    let results = runtime.block_on(join_all(SDKS.into_iter().chain(AGENTS).map(wait)));
    assert_eq!(results, [true; 7]);
}

fn last_line(output: &str) -> &str {
    let is_result =
        |line: &&str| line.contains(script::ANSWER) || CAUSES.iter().any(|it| line.contains(it));
    (output.lines().rfind(is_result))
        .or(output.trim().lines().last())
        .unwrap_or_default()
}

fn too_long(_: &Recorded) -> Vec<Step> {
    let message = "This model's maximum context length is 8192 tokens. However, you requested 100 output tokens and your \
        prompt contains 9000 input tokens, for a total of 9100 tokens. Please reduce the length of the input prompt.";
    let error = json!({"error": {"message": message, "type": "BadRequestError", "param": "input_tokens", "code": 400}});
    let error = reply("400 Bad Request", "application/json", &error.to_string());
    vec![Step::Pause(Duration::from_millis(500)), error]
}

/// A client recognizes the error if it compacts its conversation and gets an answer, or else if it names the cause. It
/// must not send the same stream again.
#[test]
fn a_late_error_about_the_context_length_is_recognized() {
    let Some(runtime) = isolated() else { return };
    let fail = async |agent: Agent, when: &str, setting: &str| {
        // Claude Code sends a failed stream again without streaming.
        let worker = worker(agent, 2, too_long).await;
        let gateway = gateway(&[&worker], &[CALM, setting]).await;
        let output = Project::new(agent, 0, &gateway.url("")).run(0).await;
        let is_stream = |it: &&Recorded| {
            is_question(agent, it) && String::from_utf8_lossy(&it.body).contains("\"stream\":true")
        };
        let streams = worker.requests().iter().filter(is_stream).count();
        eprintln!(
            "{:<12} {when}: {streams} streams: {:.120}",
            agent.name(),
            last_line(&output)
        );
        (
            streams,
            output.contains(script::ANSWER),
            CAUSES.iter().any(|it| output.contains(it)),
        )
    };
    let mut failures = Vec::new();
    for agent in SDKS.into_iter().chain(AGENTS) {
        let both = async {
            tokio::join!(
                fail(agent, "at once", CALM),
                fail(agent, "late", EARLY_HEAD)
            )
        };
        let ((streams, compacts, _), late) = runtime.block_on(both);
        let is_recognized = (late.0, late.1) == (streams, compacts) && (late.1 || late.2);
        failures.extend((!is_recognized).then_some(agent));
    }
    assert!(failures.is_empty(), "{failures:?}");
}

#[test]
fn a_request_that_crashes_engines_reaches_two_although_sdks_retry() {
    let Some(runtime) = isolated() else { return };
    runtime.block_on(async {
        for agent in SDKS {
            let workers = join_all((0..8).map(|_| worker(agent, usize::MAX, |_| Vec::new()))).await;
            let gateway = gateway_at(&urls(&workers), &[CALM]).await;
            let output = Project::new(agent, 0, &gateway.url("")).run(0).await;
            let reached: usize = workers.iter().map(|it| questions(agent, it)).sum();
            eprintln!(
                "{:<12} reached {reached} of 8 workers: {:.200}",
                agent.name(),
                last_line(&output)
            );
            assert_eq!(reached, 2);
        }
    });
}
