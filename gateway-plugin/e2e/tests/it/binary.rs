//! The real binary: exit codes, messages, draining, `covey status`.

use crate::kit::*;

fn fails(args: &[&str], env: &[(&str, &str)], code: i32, words: &[&str]) {
    let output = covey(args)
        .envs(env.iter().copied())
        .output()
        .expect("it runs");
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(code), "{text}");
    for word in words {
        assert!(text.contains(word), "{text:?} does not contain {word:?}");
    }
    assert!(!text.contains("panicked"), "{text}");
}

#[test]
fn an_invalid_configuration_is_reported_with_its_flag_and_exit_code_2() {
    let base = [
        "gateway",
        "--model",
        "m",
        "--worker",
        "w=http://127.0.0.1:1",
    ];
    let with = |extra: &[&'static str]| [&base[..], extra].concat();
    fails(
        &with(&["--mesh-seeds", "a:1"]),
        &[],
        2,
        &["--mesh-secret-file"],
    );
    fails(&with(&["--nonsense"]), &[], 2, &["--nonsense"]);
    fails(
        &with(&[]),
        &[("COVEY_LISTEN", "nowhere")],
        2,
        &["nowhere", "--listen"],
    );
    let duplicate = [
        ("COVEY_WORKER", "a=http://h:1,a=http://h:2"),
        ("COVEY_MODEL", "m"),
    ];
    fails(&["gateway"], &duplicate, 2, &["worker a", "two workers"]);
    fails(&["frobnicate"], &[], 2, &["frobnicate"]);
}

/// Environment of a host without CA certificates. macOS always has those of its keychain.
#[cfg(target_os = "linux")]
const NO_CA_BUNDLE: [(&str, &str); 2] = [
    ("SSL_CERT_FILE", "/dev/null"),
    ("SSL_CERT_DIR", "/nonexistent"),
];

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
async fn plain_http_needs_no_ca_bundle() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let traces: &[&str] = if cfg!(feature = "full") {
        &["traces.endpoint = 'http://127.0.0.1:1'"]
    } else {
        &[]
    };
    let process = Process::with_env(&[&worker], traces, &NO_CA_BUNDLE).await;
    let run = |args: &[&str]| {
        covey(args)
            .args(["--admin", &process.admin])
            .envs(NO_CA_BUNDLE)
            .output()
            .expect("it runs")
    };
    until("it is converged", || run(&["status"]).status.success()).await;
    process.ask("x").await;
    let add = process.admin_post("/workers/add");
    let added =
        response_of(add.json(&serde_json::json!({"worker": "s=https://127.0.0.1:1"}))).await;
    assert!(
        added
            .text()
            .await
            .expect("a reason")
            .contains("CA certificates")
    );
}

#[cfg(target_os = "linux")]
#[test]
fn https_without_a_ca_bundle_is_reported_with_its_solution() {
    let words = ["CA certificates", "SSL_CERT_FILE"];
    fails(
        &[
            "gateway",
            "--model",
            "m",
            "--worker",
            "w=https://127.0.0.1:1",
        ],
        &NO_CA_BUNDLE,
        2,
        &words,
    );
    fails(
        &["status", "--admin", "https://127.0.0.1:1"],
        &NO_CA_BUNDLE,
        2,
        &words,
    );
    for settings in [
        "[[workers]]\nurl = 'https://h:1'",
        "[[workers]]\nurl = 'https://h:1'\ndiscover = 'dns'",
        #[cfg(feature = "full")]
        "traces.endpoint = 'https://h:1'\n[[workers]]\nurl = 'http://h:1'",
    ] {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(file.path(), format!("models = ['m']\n{settings}")).expect("written");
        fails(
            &["gateway", "--check", file.path().to_str().expect("a path")],
            &NO_CA_BUNDLE,
            2,
            &words,
        );
    }
}

#[test]
fn a_used_port_is_reported_with_its_flag() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = taken.local_addr().expect("an address").to_string();
    let base = [
        "gateway",
        "--model",
        "m",
        "--worker",
        "w=http://127.0.0.1:1",
    ];
    let free = "127.0.0.1:0";
    let args = [&base[..], &["--listen", &address, "--admin-listen", free]].concat();
    fails(&args, &[], 2, &["--listen", &address, "in use"]);
    let args = [&base[..], &["--listen", free, "--admin-listen", &address]].concat();
    fails(&args, &[], 2, &["--admin-listen", &address, "in use"]);
}

#[test]
fn completions_contain_the_commands_and_their_flags() {
    for shell in ["bash", "zsh", "fish"] {
        let output = covey(&["--completions", shell]).output().expect("it runs");
        let script = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && script.contains("drain") && script.contains("settle"));
    }
}

#[test]
fn the_status_of_a_missing_gateway_is_unknown() {
    let output = covey(&["status", "--admin", "127.0.0.1:1", "--timeout", "2s"])
        .output()
        .expect("it runs");
    assert_eq!(output.status.code(), Some(2));
    assert_eq!(String::from_utf8_lossy(&output.stdout), "unknown\n");
    assert!(String::from_utf8_lossy(&output.stderr).contains("--admin-listen"));
    let output = covey(&["status", "--admin", "127.0.0.1:1", "--json"])
        .output()
        .expect("it runs");
    let json: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
    assert_eq!(
        (output.status.code(), json["verdict"].as_str()),
        (Some(2), Some("unknown"))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_gateway_is_converged_and_stops_after_a_signal() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    for signal in [Signal::TERM, Signal::INT] {
        let process = Process::start(&worker, &["log.format = 'json'"]).await;
        let admin = process.admin.clone();
        until("it is converged", || {
            status(&admin, &[]).status.code() == Some(0)
        })
        .await;
        let text = String::from_utf8_lossy(&status(&admin, &[]).stdout).into_owned();
        assert!(
            text.contains(" converged  there is one gateway") && text.contains("(mesh off"),
            "{text}"
        );
        let json: serde_json::Value =
            serde_json::from_slice(&status(&admin, &["--json"]).stdout).expect("JSON");
        assert_eq!(json["verdict"], "converged");
        assert!(json["serving"]["word"].is_string() && json["results"].is_object());
        assert!(json["incidents"].is_array() && json["models"].is_array());
        process.signal(signal);
        let log = process.finish().await;
        for line in log.lines() {
            assert!(
                serde_json::from_str::<serde_json::Value>(line).is_ok(),
                "not JSON: {line}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_in_flight_are_completed_before_the_gateway_stops() {
    let steps = || {
        vec![
            sse_head(),
            Step::Send(delta("one").into()),
            Step::Await,
            Step::Send(DONE.into()),
        ]
    };
    let worker = FakeWorker::start(move |_| steps()).await;
    let process = Process::start(&worker, &[]).await;
    let mut response = process.chat(&chat_body("x", true)).await;
    let mut seen = response
        .chunk()
        .await
        .expect("bytes")
        .expect("a piece")
        .to_vec();
    process.signal(Signal::TERM);
    let is_reported = |it: &(u16, String)| it.0 == 503 && it.1.contains("shutting down");
    until_read(
        "the shutdown",
        async || process.get("/readyz").await,
        is_reported,
    )
    .await;
    until("the port is closed", || {
        std::net::TcpStream::connect(&process.listen).is_err()
    })
    .await;
    worker.release(1);
    while let Some(piece) = response.chunk().await.expect("bytes") {
        seen.extend(piece);
    }
    assert!(
        String::from_utf8_lossy(&seen).ends_with(DONE),
        "the request in flight is completed"
    );
    process.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_are_cut_off_after_the_drain_timeout() {
    let worker =
        FakeWorker::start(|_| vec![sse_head(), Step::Send(delta("one").into()), Step::Await]).await;
    let process = Process::start(&worker, &["limits.drain_timeout = '300ms'"]).await;
    let mut response = process.chat(&chat_body("x", true)).await;
    response.chunk().await.expect("bytes").expect("a piece");
    let log = process.stop().await;
    assert!(log.contains("the drain timeout has passed"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn rust_log_shows_why_a_request_was_queued_admitted_and_failed() {
    let worker =
        FakeWorker::start(|_| vec![Step::Await, reply("500 Error", "text/plain", "")]).await;
    let env = [("RUST_LOG", "info,covey_router=debug")];
    let process = Process::with_env(&[&worker], &["w0.slots = 1"], &env).await;
    let send = |id: &str| {
        let request = client().post(process.url(CHAT)).header("x-request-id", id);
        tokio::spawn(status_of(request.body(chat_body(id, false).to_string())))
    };

    // A worker with one slot takes three requests.
    let running = ["a", "b", "c"].map(send);
    until("a full worker", || worker.requests().len() == 3).await;
    let last = send("the-last");
    until("a queue", || process.child.log().contains("request queued")).await;
    worker.release(4);
    for response in running.into_iter().chain([last]) {
        assert_eq!(response.await.expect("a response"), 500);
    }

    let log = process.stop().await;
    let mut lines = log.lines().filter(|line| line.contains("the-last"));
    for (event, reason) in [
        ("request queued", "waits_for=\"slot\""),
        ("request admitted", "waited_for=\"slot\""),
        ("attempt failed", "failure=Status(500)"),
    ] {
        let is_logged = lines.any(|line| line.contains(event) && line.contains(reason));
        assert!(is_logged, "no {event:?} with {reason} in {log}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn spans_of_a_decision_are_log_lines_if_the_filter_selects_them() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    for (filter, wanted) in [("info", 0), ("info,covey::decision=debug", 8)] {
        let process = Process::start(
            &worker,
            &["log.format = 'json'", &format!("log.filter = '{filter}'")],
        )
        .await;
        let url = process.url(CHAT);
        let parent = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
        let request = client().post(&url).header("traceparent", parent);
        let request = request.body(chat_body(&"x".repeat(3_000), false).to_string());
        assert_eq!(status_of(request).await, 200);
        let log = process.stop().await;
        let lines = log
            .lines()
            .filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
        let spans: Vec<_> = lines
            .filter(|line| line["target"] == "covey::decision")
            .collect();
        assert_eq!(spans.len(), wanted, "{log}");
        let Some(request) = spans.iter().find(|line| line["span"]["name"] == "request") else {
            continue;
        };
        let field = |key: &str| request["span"][key].clone();
        assert_eq!(
            (field("covey.worker"), field("http.response.status_code")),
            ("w0".into(), 200.into()),
            "{log}"
        );

        assert_eq!(
            (field("covey.reported_tokens"), field("covey.end")),
            (64.into(), "completed".into()),
            "{log}"
        );
    }
}
