//! Gateway processes in one mesh, as `covey status` sees them.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use covey_gateway::status::{IncidentKind, difference};
use serde_json::Value;

use crate::fake::{FakeWorker, chat_json, until};
use crate::gateway::{chat_body, client, secret, secret_of};
use crate::process::{Process, has_converged, has_incident, report, status};

fn start(worker: &FakeWorker, secret: &str, name: &str, seed: Option<&str>) -> Process {
    start_with(worker, secret, name, seed, &[])
}

fn start_with(
    worker: &FakeWorker,
    secret: &str,
    name: &str,
    seed: Option<&str>,
    extra: &[&str],
) -> Process {
    let mut flags = vec!["--mesh-name", name, "--mesh-secret-file", secret];
    if !extra.contains(&"--mesh-listen") {
        flags.extend(["--mesh-listen", "127.0.0.1:0"]);
    }
    flags.extend(seed.iter().flat_map(|seed| ["--mesh-seeds", *seed]));
    flags.extend(extra);
    Process::start(worker, &flags)
}

/// Sends a request with a prompt that is long enough for a placement.
async fn place(process: &Process) {
    let url = format!("http://{}/v1/chat/completions", process.listen);
    let sent = client()
        .post(url)
        .body(chat_body(&"x".repeat(3_000), false).to_string())
        .send()
        .await;
    assert_eq!(sent.expect("answered").status(), 200);
}

/// Sends a new prompt. Returns the reason for the selection of its worker.
async fn reason(process: &Process, letter: &str) -> String {
    let url = format!("http://{}/v1/chat/completions", process.listen);
    let sent = client()
        .post(url)
        .body(chat_body(&letter.repeat(3_000), false).to_string())
        .send()
        .await;
    assert_eq!(sent.expect("answered").status(), 200);
    let url = format!("http://{}/decisions?last=1", process.admin);
    let text = client()
        .get(url)
        .send()
        .await
        .expect("it answers")
        .text()
        .await
        .expect("a body");
    let decisions: Value = serde_json::from_str(&text).expect("JSON");
    decisions
        .pointer("/decisions/0/reason")
        .and_then(Value::as_str)
        .unwrap_or_else(|| panic!("{text}"))
        .to_owned()
}

pub(crate) fn udp(process: &Process) -> String {
    let rest = process
        .banner
        .split(" udp ")
        .nth(1)
        .unwrap_or_else(|| panic!("no udp address in {}", process.banner));
    rest.split(' ').next().expect("an address").to_owned()
}

fn verdict(process: &Process) -> (Option<i32>, Value) {
    let output = status(&process.admin, &["--json"]);
    (
        output.status.code(),
        serde_json::from_slice(&output.stdout).expect("JSON"),
    )
}

fn text(process: &Process) -> String {
    String::from_utf8_lossy(&status(&process.admin, &[]).stdout).into_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn status_distinguishes_gateways_that_shut_down_from_killed_ones() {
    let secret = secret();
    let path = secret.path.to_str().expect("a path");
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let one = start(&worker, path, "one", None);
    let seed = udp(&one);
    let two = start(&worker, path, "two", Some(&seed));
    let three = start(&worker, path, "three", Some(&seed));
    for process in [&one, &two, &three] {
        until("the three are converged", || has_converged(process, 2)).await;
    }
    two.signal("TERM");
    let (code, log) = two.finish();
    assert_eq!(code, Some(0), "{log}");
    until("two has shut down, and no gateway is missing", || {
        has_converged(&one, 1)
    })
    .await;
    let lines = text(&one);
    assert!(
        lines
            .lines()
            .filter(|line| line.starts_with("two "))
            .all(|line| line.contains(" left ")),
        "{lines}"
    );
    assert!(
        lines
            .lines()
            .any(|line| line.starts_with("three ") && line.contains(" clean ")),
        "{lines}"
    );
    assert_eq!(reason(&one, "a").await, "load", "no gateway is unreachable");
    three.signal("KILL");
    until("three is missing", || {
        has_incident(&one, IncidentKind::Partition)
    })
    .await;
    assert_eq!(
        reason(&one, "b").await,
        "load",
        "three is missing, and the worker reports no other requests"
    );
    worker.reported_requests.store(9, Ordering::SeqCst);
    let mut selected_by = String::new();
    for letter in ["c", "d", "e", "f", "g", "h", "i", "j", "k", "l"] {
        selected_by = reason(&one, letter).await;
        if selected_by == "fallback" {
            break;
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    assert_eq!(
        selected_by, "fallback",
        "the worker reports requests that only three can have sent"
    );
    let lines = text(&one);
    assert!(
        lines.contains("partitioned") && lines.contains("unreachable"),
        "{lines}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_used_mesh_port_and_a_wildcard_address_are_reported_with_their_flags() {
    let taken = std::net::UdpSocket::bind("127.0.0.1:0").expect("a port");
    let address = taken.local_addr().expect("an address").to_string();
    let secret = secret();
    let path = secret.path.to_str().expect("a path");
    let base = [
        "gateway",
        "--listen",
        "127.0.0.1:0",
        "--admin-listen",
        "127.0.0.1:0",
        "--model",
        "m",
    ];
    let mesh = [
        "--worker",
        "w=http://127.0.0.1:1",
        "--mesh-name",
        "a",
        "--mesh-secret-file",
        path,
    ];
    let run = |extra: &[&str]| {
        let output = crate::process::covey(&[&base[..], &mesh, extra].concat())
            .output()
            .expect("it runs");
        (
            output.status.code(),
            String::from_utf8_lossy(&output.stderr).into_owned(),
        )
    };
    let (code, text) = run(&["--mesh-listen", &address]);
    assert_eq!(code, Some(2), "{text}");
    assert!(
        text.contains("--mesh-listen") && text.contains(&address) && text.contains("in use"),
        "{text}"
    );
    let (code, text) = run(&["--mesh-advertise", "0.0.0.0:7080"]);
    assert_eq!(code, Some(2), "{text}");
    assert!(text.contains("--mesh-advertise"), "{text}");
}

async fn readyz(process: &Process) -> (u16, String) {
    let response = client()
        .get(format!("http://{}/readyz", process.admin))
        .send()
        .await
        .expect("it answers");
    (
        response.status().as_u16(),
        response.text().await.expect("a reason"),
    )
}

fn event_count(process: &Process, kind: &str) -> u64 {
    verdict(process).1["mesh_events"][kind]
        .as_u64()
        .unwrap_or(0)
}

/// One sample of `/metrics`.
async fn counted(process: &Process, sample: &str) -> u64 {
    let text = client()
        .get(format!("http://{}/metrics", process.admin))
        .send()
        .await
        .expect("it answers");
    let text = text.text().await.expect("text");
    let value = text
        .lines()
        .find_map(|line| line.strip_prefix(sample))
        .expect("the sample is there");
    value.trim().parse().expect("a number")
}

/// Stops a gateway. Returns the lines of its log that contain `text`.
fn lines_about(process: Process, text: &str) -> Vec<String> {
    process.signal("TERM");
    let (code, log) = process.finish();
    assert!(code == Some(0) && !log.contains("panicked"), "{log}");
    log.lines()
        .filter(|line| line.contains(text))
        .map(str::to_owned)
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn two_gateways_with_one_name_both_work_and_both_warn() {
    let secret = secret();
    let path = secret.path.to_str().expect("a path");
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let one = start(&worker, path, "twin", None);
    until("the first is ready", || verdict(&one).0 == Some(0)).await;
    let two = start(&worker, path, "twin", Some(&udp(&one)));
    two.wait_started();
    let shares = |process: &Process| verdict(process).1["status"]["shares_name"] == true;
    until("both report the shared name", || {
        shares(&one) && shares(&two)
    })
    .await;
    place(&one).await;
    until("the second has the coverage of the first", || {
        verdict(&two).1["status"]["blocks"].as_u64() > Some(0)
    })
    .await;
    for process in [&one, &two] {
        until("status names it", || {
            has_incident(process, IncidentKind::NameShared)
        })
        .await;
        let (status, reason) = readyz(process).await;
        assert!(
            status == 200
                && reason.starts_with("ready\nwarning: ")
                && reason.contains("--mesh-name"),
            "{reason}"
        );
        assert!(text(process).contains("warning: Two live gateways have the same name"));
        until("it does not claim to be alone", || {
            !text(process).contains("is alone")
        })
        .await;
    }
    for process in [two, one] {
        assert_eq!(
            lines_about(process, "--mesh-name").len(),
            1,
            "one line that names the flag"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_of_another_cluster_is_refused_and_works_alone_and_another_block_size_is_a_warning()
 {
    let secret = secret();
    let path = secret.path.to_str().expect("a path");
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let one = start(&worker, path, "one", None);
    until("the first is ready", || verdict(&one).0 == Some(0)).await;
    let seed = udp(&one);
    let other = start_with(
        &worker,
        path,
        "two",
        Some(&seed),
        &["mesh.cluster = 'elsewhere'"],
    );
    let blocks = start_with(&worker, path, "three", Some(&seed), &["block_bytes = 128"]);
    until("the cluster is refused", || {
        [&one, &other]
            .iter()
            .all(|of| event_count(of, "other_cluster") > 0)
    })
    .await;
    until("the block size is reported", || {
        event_count(&one, "other_block_size") > 0 && event_count(&blocks, "other_block_size") > 0
    })
    .await;
    until(
        "the gateway of the other cluster reports the reason",
        || {
            has_incident(&other, IncidentKind::Refused)
                && text(&other).contains("mesh.cluster")
                && report(&other).1.ready
        },
    )
    .await;
    assert_eq!(
        (readyz(&other).await.0, readyz(&one).await.0),
        (200, 200),
        "all are ready"
    );
    for process in [&one, &blocks] {
        until("the other two are equal, and name the setting", || {
            has_incident(process, IncidentKind::SettingsDiffer)
                && difference(&report(process).1.status).is_none()
        })
        .await;
    }
    let lines = lines_about(other, "mesh.cluster");
    assert!(
        !lines.is_empty() && lines[0].contains("\"covey\""),
        "{lines:?}"
    );
    let lines = lines_about(blocks, "block_bytes");
    assert!(lines.len() == 1 && lines[0].contains("256"), "{lines:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_with_the_wrong_secret_is_rejected_and_both_logs_contain_the_reason() {
    let (secret, wrong) = (secret(), secret_of(b'w'));
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let one = start(&worker, secret.path.to_str().expect("a path"), "one", None);
    until("the first is ready", || verdict(&one).0 == Some(0)).await;
    place(&one).await;
    until("it has coverage", || {
        verdict(&one).1["status"]["blocks"].as_u64() > Some(0)
    })
    .await;
    let before = verdict(&one).1["status"].clone();
    let two = start(
        &worker,
        wrong.path.to_str().expect("a path"),
        "two",
        Some(&udp(&one)),
    );
    let start = Instant::now();
    while counted(
        &one,
        "covey_mesh_handshakes_refused_total{reason=\"secret\"}",
    )
    .await
        < 2
        || counted(&two, "covey_mesh_dials_failed_total{reason=\"secret\"}").await < 2
    {
        assert!(
            start.elapsed() < Duration::from_secs(10),
            "the attempts are not counted"
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let after = verdict(&one).1["status"].clone();
    assert_eq!(
        (&after["digest"], &after["peers"]),
        (&before["digest"], &before["peers"]),
        "the state has not changed"
    );
    assert_eq!(
        verdict(&two).1["status"]["blocks"],
        0,
        "the other gateway receives no coverage"
    );
    for process in [two, one] {
        process.signal("TERM");
        let (code, log) = process.finish();
        assert_eq!(code, Some(0), "{log}");
        let lines = log
            .lines()
            .filter(|line| line.contains("has another mesh secret"))
            .count();
        assert_eq!(lines, 1, "one line for many attempts: {log}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_gateway_is_admitted_again_under_its_name_and_ready_within_three_seconds() {
    let secret = secret();
    let path = secret.path.to_str().expect("a path");
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let one = start(&worker, path, "one", None);
    let seed = udp(&one);
    let two = start(&worker, path, "two", Some(&seed));
    until("the two are converged", || {
        has_converged(&one, 1) && has_converged(&two, 1)
    })
    .await;
    place(&one).await;
    until("it has coverage", || {
        verdict(&one).1["status"]["blocks"].as_u64() > Some(0)
    })
    .await;
    let address = udp(&two);
    two.signal("KILL");
    let (code, _) = two.finish();
    assert_eq!(code, None, "killed");
    let began = Instant::now();
    let two = start_with(
        &worker,
        path,
        "two",
        Some(&seed),
        &["--mesh-listen", &address],
    );
    while readyz(&two).await.0 != 200 {
        assert!(
            began.elapsed() < Duration::from_secs(3),
            "not ready: {:?}",
            readyz(&two).await
        );
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    eprintln!("ready again after {:?}", began.elapsed());
    assert_eq!(
        verdict(&two).1["status"]["blocks"],
        verdict(&one).1["status"]["blocks"],
        "it has all coverage again"
    );
    assert_eq!(
        event_count(&one, "same_name") + event_count(&two, "same_name"),
        0,
        "no other gateway has its name"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_megabyte_of_garbage_on_every_port_has_no_effect() {
    let secret = secret();
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let one = start(&worker, secret.path.to_str().expect("a path"), "one", None);
    until("it is ready", || verdict(&one).0 == Some(0)).await;
    place(&one).await;
    until("it has coverage", || {
        verdict(&one).1["status"]["blocks"].as_u64() > Some(0)
    })
    .await;
    let before = verdict(&one).1["status"].clone();
    let garbage: Vec<u8> = (0..1_u32 << 20)
        .map(|i| (i.wrapping_mul(2_654_435_761) >> 13) as u8)
        .collect();
    let stranger = std::net::UdpSocket::bind("127.0.0.1:0").expect("a socket");
    for datagram in garbage.chunks(1_200) {
        stranger.send_to(datagram, udp(&one)).expect("sent");
    }
    for port in [&one.listen, &one.admin] {
        let mut stream = std::net::TcpStream::connect(port).expect("connected");
        // Can fail, because the gateway answers with 400 and closes the connection.
        let _ = std::io::Write::write_all(&mut stream, &garbage);
    }
    place(&one).await;
    let after = verdict(&one).1["status"].clone();
    assert_eq!(
        (readyz(&one).await.0, &after["replica_id"]),
        (200, &before["replica_id"])
    );
    assert_eq!(
        (&after["blocks"], &after["replica_ids"]),
        (&before["blocks"], &before["replica_ids"]),
        "the state has not changed"
    );
    one.signal("TERM");
    let (code, log) = one.finish();
    assert!(code == Some(0) && !log.contains("panicked"), "{log}");
}
