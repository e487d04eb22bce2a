//! `covey status` and `covey diff` with hostile servers: endless bodies and pages, extreme numbers, escape sequences.
//! The commands must not hang, panic, exhaust memory or pass escape sequences to the terminal.

use covey_gateway::admin::MeshReport;
use serde_json::{Value, json};

use crate::kit::*;

fn run(args: &[&str]) -> (Option<i32>, String, String) {
    output_of(&mut covey(args))
}

fn json_reply(json: &Value) -> Vec<Step> {
    vec![reply("200 OK", "application/json", &json.to_string())]
}

fn hex(digit: char) -> String {
    digit.to_string().repeat(32)
}

/// Returns a page of a replica with one worker, in which all numbers are `n`.
fn page(replica_id: char, worker: &str, n: u64) -> Value {
    let timestamp = json!({"ms": n, "counter": u16::MAX, "replica_id": hex('e')});
    let holder = |id: u8| {
        json!({"id": format!("{id:016x}"), "model": "m", "block_units": u32::MAX, "lane": u8::MAX, "digest": hex(replica_id),
            "blocks": n, "watermark": {"timestamp": {"ms": 0, "counter": 0, "replica_id": hex('0')}, "depth": u32::MAX}})
    };
    let log = |of: char| json!({"replica_id": hex(of), "name": "g", "left": false, "seq": n, "held": n, "gap_ms": n});
    let row = json!({"name": worker, "rank": u16::MAX, "incarnation": {"counter": n, "boot_id": "t"}, "capacity_tokens": n,
        "meta": timestamp, "record": hex('c'), "holders": [holder(1), holder(2)]});
    json!({"name": "g", "replica_id": hex(replica_id), "phase": "clean", "digest": hex(replica_id), "wall_ms": n,
        "logs": [log('8'), log('9')], "workers": [row], "more": false})
}

#[tokio::test(flavor = "multi_thread")]
async fn endless_bodies_are_read_within_bounds() {
    let head = "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\nconnection: close\r\n\r\n[";
    let server = FakeWorker::start(move |_| {
        vec![Step::Send(head.into()), Step::Forever(vec![b' '; 1 << 18])]
    })
    .await;
    let admin = server.address.to_string();
    let commands: [(&[&str], &str); 2] = [
        (&["status", "--admin", &admin], "/mesh"),
        (&["diff", &admin, &admin], "/mesh/state"),
    ];
    for (command, path) in commands {
        let (code, _, log) = run(command);
        assert!(code == Some(2) && log.contains(&admin), "{log}");
        assert!(
            log.contains(&format!("the response to {path} exceeds 64 MiB")),
            "{log}"
        );
    }
    let head = "HTTP/1.1 503 Unavailable\r\nconnection: close\r\n\r\n";
    server.set_script(move |_| vec![Step::Send(head.into()), Step::Forever(b"not yet ".to_vec())]);
    let (code, _, log) = run(&["status", "--admin", &admin]);
    assert!(
        code == Some(2) && log.contains("replied: not yet not yet") && log.len() < 650,
        "{log}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn endless_pages_are_read_within_bounds() {
    let count = std::sync::atomic::AtomicU64::new(0);
    let server = FakeWorker::start(move |_| {
        let nth = count.fetch_add(1, std::sync::atomic::Ordering::SeqCst);
        let mut next = page('a', &format!("w{nth:09}"), 1);
        next["more"] = true.into();
        json_reply(&next)
    })
    .await;
    let admin = server.address.to_string();
    let (code, _, log) = run(&["diff", &admin, &admin, "--timeout", "2s"]);
    let is_named =
        log.contains("more than 1024 pages") || log.contains("did not send its state within 2 s");
    assert!(code == Some(2) && is_named && log.contains(&admin), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn extreme_numbers_are_compared() {
    let server = async |replica_id: char, n: u64| {
        FakeWorker::start(move |_| json_reply(&page(replica_id, "w", n))).await
    };
    let (all, most, least) = (
        server('a', u64::MAX).await,
        server('b', u64::MAX).await,
        server('f', 0).await,
    );
    for (one, other) in [(&all, &most), (&all, &least), (&least, &most)] {
        let (one, other) = (one.address.to_string(), other.address.to_string());
        for extra in [&[][..], &["--json"]] {
            let (code, text, log) =
                run(&[&["diff", &one, &other, "--settle", "1ms"], extra].concat());
            assert!(code == Some(1) && log.is_empty(), "{code:?} {text}{log}");
            assert!(text.contains("18446744073709551615"), "{text}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn escape_sequences_of_a_server_do_not_reach_the_terminal() {
    let evil = "\u{1b}]0;owned\u{7}\u{1b}[2Jbusy \u{9b}31m\r\n\u{202e}for now".to_owned()
        + &"x".repeat(70_000);
    let is_plain = |text: &str| {
        text.chars()
            .all(|c| c == '\n' || !c.is_control() && c != '\u{202e}')
    };
    let body = evil.clone();
    let server =
        FakeWorker::start(move |_| vec![reply("503 Unavailable", "text/plain", &body)]).await;
    let admin = server.address.to_string();
    for command in [
        &["status", "--admin", &admin][..],
        &["diff", &admin, &admin],
    ] {
        let (code, text, log) = run(command);
        assert!(
            code == Some(2) && log.contains("replied: ]0;owned[2Jbusy 31m  for now"),
            "{log:?}"
        );
        assert!(
            is_plain(&text) && is_plain(&log) && log.len() < 650 && log.matches('\n').count() == 1,
            "{log:?}"
        );
    }
    let mut report = MeshReport::default();
    (report.status.name, report.status.replica_id) = (evil.clone(), "1".into());
    let report = serde_json::to_value(report).expect("JSON");
    let mut state = page('a', &evil, 1);
    state["name"] = evil.clone().into();
    state["logs"][0]["name"] = evil.clone().into();
    state["workers"][0]["holders"][0]["model"] = evil.clone().into();
    server.set_script(move |request| match request.head.contains("/mesh/state") {
        true => json_reply(&state),
        false => json_reply(&report),
    });
    let (code, text, _) = run(&["status", "--admin", &admin]);
    assert!(
        code == Some(1) && text.contains("]0;owned[2Jbusy 31m  for now"),
        "{text:?}"
    );
    assert!(
        is_plain(&text) && text.lines().count() == 5 && text.len() < 3_000,
        "{text:?}"
    );
    let (_, json, _) = run(&["status", "--admin", &admin, "--json"]);
    let read: Value = serde_json::from_str(&json).expect("JSON");
    assert!(
        is_plain(&json) && read["status"]["name"] == evil.as_str(),
        "escaped and complete"
    );
    let other = FakeWorker::start(|_| json_reply(&page('b', "w", 0))).await;
    let (code, text, log) = run(&[
        "diff",
        &admin,
        &other.address.to_string(),
        "--settle",
        "1ms",
    ]);
    assert!(
        code == Some(1) && text.contains("]0;owned[2Jbusy 31m  for now"),
        "{code:?} {text:?}{log}"
    );
    assert!(is_plain(&text) && text.len() < 10_000, "{text:?}");
}
