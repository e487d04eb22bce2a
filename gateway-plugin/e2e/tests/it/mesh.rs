//! Gateway processes in one mesh, as `covey status` sees them.

use covey_status::{IncidentKind, out_of_sync_reason};
use serde_json::Value;

use crate::kit::*;

/// Sends a prompt that is long enough for a placement.
async fn place(process: &Process) {
    process.ask(&"x".repeat(3_000)).await;
}

/// Sends a new prompt. Returns the reason for the selection of its worker.
async fn reason(process: &Process, word: &str) -> Value {
    process.ask(&word.repeat(3_000)).await;
    process.json("/decisions?last=1").await["decisions"][0]["reason"].take()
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
    let mesh = Mesh::new().unwrap();
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let one = Process::start(&worker, &[&mesh.add_member("one")]).await;

    let two = Process::start(&worker, &[&mesh.add_member("two")]).await;
    let three = Process::start(&worker, &[&mesh.add_member("three")]).await;
    until_converged(&[&one, &two, &three]).await;
    two.stop().await;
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
            .any(|line| line.starts_with("three ") && line.contains(" in sync ")),
        "{lines}"
    );
    assert_eq!(reason(&one, "a").await, "load", "no gateway is unreachable");
    three.signal(Signal::KILL);
    until("three is missing", || {
        has_incident(&one, IncidentKind::Partition)
    })
    .await;
    assert_eq!(
        reason(&one, "b").await,
        "load",
        "three is missing, and the worker reports no other requests"
    );
    worker.state().waiting = 9;
    // The worker reports requests that only three can have sent.
    let mut words = 1_000..;
    let read = async || reason(&one, &words.next().unwrap().to_string()).await;
    until_read("the fallback", read, |it| it == "fallback").await;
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
        let output = covey(&[&base[..], &mesh, extra].concat())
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

fn event_count(process: &Process, kind: &str) -> u64 {
    verdict(process).1["mesh_events"][kind]
        .as_u64()
        .unwrap_or(0)
}

/// Stops a gateway. Returns the lines of its log that contain `text`.
async fn lines_about(process: Process, text: &str) -> Vec<String> {
    let log = process.stop().await;

    log.lines()
        .filter(|line| line.contains(text))
        .map(str::to_owned)
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn two_gateways_with_one_name_both_work_and_both_warn() {
    let mesh = Mesh::new().unwrap();
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let one = Process::start(&worker, &[&mesh.add_member("twin")]).await;
    until("the first is ready", || verdict(&one).0 == Some(0)).await;
    let two = Process::start(&worker, &[&mesh.add_member("twin")]).await;
    two.started().await;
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
        let (status, reason) = process.get("/readyz").await;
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
            lines_about(process, "--mesh-name").await.len(),
            1,
            "one line that names the flag"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_of_another_cluster_is_refused_and_works_alone_and_another_block_size_is_a_warning()
 {
    let mesh = Mesh::new().unwrap();
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let one = Process::start(&worker, &[&mesh.add_member("one")]).await;
    until("the first is ready", || verdict(&one).0 == Some(0)).await;

    let other = Process::start(
        &worker,
        &[&mesh.add_member("two"), "mesh.cluster = 'elsewhere'"],
    )
    .await;
    let blocks = Process::start(&worker, &[&mesh.add_member("three"), "block_bytes = 128"]).await;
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
        (other.get("/readyz").await.0, one.get("/readyz").await.0),
        (200, 200),
        "all are ready"
    );
    for process in [&one, &blocks] {
        until("the other two are equal, and name the setting", || {
            has_incident(process, IncidentKind::SettingsDiffer)
                && out_of_sync_reason(&report(process).1.status).is_none()
        })
        .await;
    }
    let lines = lines_about(other, "mesh.cluster").await;
    assert!(
        !lines.is_empty() && lines[0].contains("\"covey\""),
        "{lines:?}"
    );
    let lines = lines_about(blocks, "block_bytes").await;
    assert!(lines.len() == 1 && lines[0].contains("256"), "{lines:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_with_the_wrong_secret_is_rejected_and_both_logs_contain_the_reason() {
    let (mesh, wrong) = (Mesh::new().unwrap(), Mesh::new().unwrap());
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let one = Process::start(&worker, &[&mesh.add_member("one")]).await;
    until("the first is ready", || verdict(&one).0 == Some(0)).await;
    place(&one).await;
    one.until_above("covey_mesh_blocks", 0.0).await;
    let before = verdict(&one).1["status"].clone();
    let two = Process::start(
        &worker,
        &[&wrong.add_member("two"), &Mesh::seeds(&mesh.addresses())],
    )
    .await;
    one.until_above(
        "covey_mesh_handshakes_refused_total{reason=\"secret\"}",
        1.0,
    )
    .await;
    two.until_above("covey_mesh_dials_failed_total{reason=\"secret\"}", 1.0)
        .await;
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
        let log = process.stop().await;
        let lines = log
            .lines()
            .filter(|line| line.contains("has a different mesh secret"))
            .count();
        assert_eq!(lines, 1, "one line for many attempts: {log}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_gateway_is_admitted_again_under_its_name_with_all_coverage() {
    let mesh = Mesh::new().unwrap();
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let one = Process::start(&worker, &[&mesh.add_member("one")]).await;

    let mut two = Process::start(&worker, &[&mesh.add_member("two")]).await;
    place(&one).await;
    one.until_above("covey_mesh_blocks", 0.0).await;
    two.child.restart().unwrap();
    two.listening().await;
    two.started().await;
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
    let mesh = Mesh::new().unwrap();
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let one = Process::start(&worker, &[&mesh.add_member("one")]).await;
    until("it is ready", || verdict(&one).0 == Some(0)).await;
    place(&one).await;
    one.until_above("covey_mesh_blocks", 0.0).await;
    let before = verdict(&one).1["status"].clone();
    let garbage: Vec<u8> = (0..1_u32 << 20)
        .map(|i| (i.wrapping_mul(2_654_435_761) >> 13) as u8)
        .collect();
    let stranger = std::net::UdpSocket::bind("127.0.0.1:0").expect("a socket");
    for datagram in garbage.chunks(1_200) {
        stranger
            .send_to(datagram, mesh.addresses()[0])
            .expect("sent");
    }
    for port in [&one.listen, &one.admin] {
        let mut stream = std::net::TcpStream::connect(port).expect("connected");
        // Can fail, because the gateway answers with 400 and closes the connection.
        let _ = std::io::Write::write_all(&mut stream, &garbage);
    }
    place(&one).await;
    let after = verdict(&one).1["status"].clone();
    assert_eq!(
        (one.get("/readyz").await.0, &after["replica_id"]),
        (200, &before["replica_id"])
    );
    assert_eq!(
        (&after["blocks"], &after["replica_ids"]),
        (&before["blocks"], &before["replica_ids"]),
        "the state has not changed"
    );
    one.stop().await;
}
