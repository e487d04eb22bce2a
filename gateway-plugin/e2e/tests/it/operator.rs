//! `covey status` and `covey diff` with real gateway processes that are joining, killed, stopped or diverged: texts and
//! exit codes.

use std::process::Output;

use covey_status::{IncidentKind, Verdict};
use serde_json::Value;

use crate::kit::*;

fn diff(one: &Process, other: &Process, extra: &[&str]) -> Output {
    covey(
        &[
            &["diff", "--admin", &one.admin, "--admin", &other.admin],
            extra,
        ]
        .concat(),
    )
    .output()
    .expect("it runs")
}

fn result(output: &Output) -> (Option<i32>, String) {
    (
        output.status.code(),
        String::from_utf8_lossy(&output.stdout).into_owned(),
    )
}

/// Returns exit code and verdict of `covey status`.
fn verdict(process: &Process) -> (Option<i32>, String) {
    let (code, text) = result(&status(&process.admin, &["--json"]));
    let report: Value = serde_json::from_str(&text).expect("JSON");
    (
        code,
        report["verdict"].as_str().expect("a verdict").to_owned(),
    )
}

fn is(process: &Process, code: i32, expected: &str) -> bool {
    verdict(process) == (Some(code), expected.to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_lost_an_update_is_diverged_and_the_diff_names_the_holder() {
    let mesh = Mesh::new().unwrap();
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let one = Process::start(&worker, &[&mesh.add_member("one")]).await;
    let two = Process::start(&worker, &[&mesh.add_member("two"), "--test-hooks"]).await;
    until_converged(&[&one, &two]).await;
    one.ask(&"x".repeat(3_000)).await;
    until("both have it, and it is equal", || {
        let (code, text) = result(&diff(&one, &two, &["--settle", "50ms"]));
        code == Some(0) && text.ends_with("\nequal\n") && !text.contains(" 0 blocks")
    })
    .await;

    let hook = two.admin_url("/test/mesh/lose");
    assert_eq!(status_of(client().post(&hook)).await, 202);
    one.ask(&"y".repeat(3_000)).await;
    until("both report it", || {
        is(&one, 1, "diverged") && is(&two, 1, "diverged")
    })
    .await;
    until("the reason is in the text", || {
        result(&status(&one.admin, &[]))
            .1
            .contains("diverged  Replicas have applied the same updates")
    })
    .await;
    // The gateways repair their replicas repeatedly. In between, they are clean, and the difference is certain.
    let mut text = String::new();
    until("the diff names the holder", || {
        text = result(&diff(&one, &two, &["--settle", "200ms"])).1;
        text.contains("LOST  holder w0 ") && text.contains("\nLOST: ")
    })
    .await;
    let (mut json, mut report) = (String::new(), Value::Null);
    until("the JSON has it, too", || {
        let (code, text) = result(&diff(&two, &one, &["--settle", "200ms", "--json"]));
        (report, json) = (serde_json::from_str(&text).expect("JSON"), text);
        code == Some(1) && report["parts"][0]["class"] == "lost"
    })
    .await;
    let blocks = |nth: usize| report["parts"][0]["blocks"][nth].as_u64();
    assert!(blocks(0) < blocks(1), "{json}");
    assert!(json.len() < 100_000 && !json.contains("yyyy"), "no prompts");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_diff_without_a_response_names_the_address_and_exits_with_2() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let one = Process::with_test_hooks(&worker).await;
    until("it is ready", || is(&one, 0, "converged")).await;
    let (code, text) = result(&diff(&one, &one, &[]));
    assert!(
        code == Some(0) && text.contains("the same gateway"),
        "{text}"
    );
    for (other, words) in [
        ("127.0.0.1:1", "cannot reach"),
        (
            one.listen.as_str(),
            "is not the admin port of a covey gateway",
        ),
    ] {
        let output = covey(&["diff", &one.admin, other, "--json"])
            .output()
            .expect("it runs");
        let error = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(2), "{error}");
        assert!(
            error.contains(words) && error.contains(other) && error.contains("--admin-listen"),
            "{error}"
        );
        let json: Value = serde_json::from_slice(&output.stdout).expect("JSON");
        assert!(
            json["error"]
                .as_str()
                .is_some_and(|error| error.contains(other))
        );
    }
    for misused in [
        &["diff", "127.0.0.1:1"][..],
        &["diff", "--settle", "x", "a:1", "b:1"],
        &["status", "--nonsense"],
    ] {
        let code = covey(misused).output().expect("it runs").status.code();
        assert_eq!(code, Some(2), "it could not run: {misused:?}");
    }
    assert_eq!(
        covey(&["diff", "--help"])
            .output()
            .expect("it runs")
            .status
            .code(),
        Some(0)
    );
    // If the mesh thread stalls, the request fails, unless a new thread is there to answer it.
    let hook = one.admin_url("/test/mesh/stall");
    assert_eq!(status_of(client().post(&hook)).await, 202);
    until("the thread stalls", || {
        one.child.log().contains("is stalling the mesh thread")
    })
    .await;
    let (status, text) = one.get("/mesh/state").await;
    assert!(
        status == 200 || (status == 503 && text.contains("did not reply")),
        "{status} {text}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_queries_of_pages_are_rejected() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let one = Process::start(&worker, &[]).await;
    until("it is ready", || is(&one, 0, "converged")).await;

    for bad in [
        "/mesh/state/stored",
        "/mesh/state/stored?worker=w0&id=7&block=0000000000000007",
        "/mesh/state/stored?worker=w0&id=0000000000000007",
        "/mesh/state/stored?worker=",
        "/mesh/state?worker=",
        "/mesh/state?rank=70000",
    ] {
        assert_eq!(one.get(bad).await.0, 400, "{bad}");
    }
    let (status, text) = one.get("/mesh/state/stored?worker=unknown").await;
    assert!(status == 200 && text.contains("\"feed\":null"), "{text}");
    let (status, text) = one.get("/mesh/state?worker=zzz").await;
    assert!(status == 200 && text.contains("\"workers\":[]"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn after_kills_the_verdict_is_degraded_and_then_partitioned() {
    let mesh = Mesh::new().unwrap();
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let one = Process::start(&worker, &[&mesh.add_member("one")]).await;

    let two = Process::start(&worker, &[&mesh.add_member("two")]).await;
    let three = Process::start(&worker, &[&mesh.add_member("three")]).await;
    until_converged(&[&one, &two, &three]).await;
    three.signal(Signal::KILL);
    let mut seen = Vec::new();
    until("it is missing", || {
        let present = verdict(&one);
        if seen.last() != Some(&present) {
            seen.push(present);
        }
        is(&one, 1, "degraded") && is(&two, 1, "degraded")
    })
    .await;
    let words: Vec<_> = seen
        .iter()
        .map(|(code, word)| (code.unwrap_or(-1), word.as_str()))
        .collect();
    assert!(
        [(0, "converged"), (1, "degraded")].starts_with(&words) || words == [(1, "degraded")],
        "the verdict changes once: {words:?}"
    );
    let text = result(&status(&one.admin, &[])).1;
    assert!(
        text.lines()
            .any(|line| line.starts_with("three ") && line.contains(" unreachable ")),
        "{text}"
    );
    let (code, text) = result(&diff(&one, &two, &[]));
    assert!(
        code == Some(0) && text.contains("\nequal\n"),
        "the others are equal: {text}"
    );
    two.signal(Signal::KILL);
    until("one is alone", || is(&one, 1, "partitioned")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_returns_its_latest_snapshots_as_a_recording() {
    let mesh = Mesh::new().unwrap();
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let one = Process::start(&worker, &[&mesh.add_member("one")]).await;
    let two = Process::start(&worker, &[&mesh.add_member("two")]).await;
    until_converged(&[&one, &two]).await;
    one.ask(&"x".repeat(3_000)).await;
    let parse =
        |line: &str| serde_json::from_str::<covey_status::MeshSnapshot>(line).expect("a snapshot");
    let read = async || Vec::from_iter(one.page("/api/recording").await.lines().map(parse));
    let snapshots = until_read("three snapshots", read, |all| matches!(&all[..], [_, _, .., it] if it.verdict.state == Verdict::Converged && it.verdict.seen == 2)).await;
    assert!(snapshots.windows(2).all(|pair| pair[0].seq < pair[1].seq));
    let last = snapshots.last().expect("some");
    assert_eq!(
        (last.verdict.state.name(), last.gateways.len()),
        ("converged", 2)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_or_lonely_gateway_is_converging_and_then_degraded() {
    let mesh = Mesh::new().unwrap();
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let one = Process::start(&worker, &[&mesh.add_member("one")]).await;
    until("the first is ready", || is(&one, 0, "converged")).await;
    let refused = Process::start(
        &worker,
        &[&mesh.add_member("two"), "mesh.cluster = 'elsewhere'"],
    )
    .await;
    // Nothing listens at this address. The gateway is joining until it starts alone.
    let lonely = Process::start(
        &worker,
        &[&mesh.add_member("three"), "--mesh-seeds", "127.0.0.1:1"],
    )
    .await;
    // Before its first snapshot, the verdict of a gateway is unknown.
    let (code, word) = verdict(&lonely);
    assert!(code == Some(1) && word != "converged", "{word}");
    until("the refusal is an incident", || {
        let (code, word) = verdict(&refused);
        assert!(code == Some(1) && word != "converged", "{word}");
        word == "degraded"
    })
    .await;
    for side in [&refused, &one] {
        until("both sides name the reason", || {
            has_incident(side, IncidentKind::Refused)
                && result(&status(&side.admin, &[])).1.contains("mesh.cluster")
        })
        .await;
    }
    until("it is alone, but has seeds", || {
        has_incident(&lonely, IncidentKind::NoSeed)
    })
    .await;
    assert_eq!(verdict(&lonely), (Some(1), "degraded".to_owned()));
    let (code, text) = result(&diff(&one, &lonely, &["--settle", "50ms"]));
    assert!(
        code == Some(1) && text.contains("ops from one") && text.contains("ops from three"),
        "{text}"
    );
}
