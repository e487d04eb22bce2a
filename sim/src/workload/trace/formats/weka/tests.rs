//! Hazards of WEKA's sessions: false sharing between sessions, lost sub-agents, and containers that read differently.

use std::fs;

use serde_json::{Value, json};

use super::*;
use crate::workload::lines::tests::written;
use crate::workload::trace::Trace;
use crate::workload::trace::tests::shared_tokens;

fn request(at_s: f64, hash_ids: &[u64]) -> Value {
    json!({"t": at_s, "type": "n", "in": 64 * hash_ids.len() + 10, "out": 5, "hash_ids": hash_ids})
}

fn sub_agent(duration_s: f64, requests: &[Value]) -> Value {
    json!({"t": 0, "type": "subagent", "duration_ms": 1e3 * duration_s, "requests": requests})
}

fn session(requests: &[Value]) -> Value {
    json!({"id": "trace", "block_size": 64, "hash_id_scope": "local", "requests": requests})
}

fn two_turns() -> Value {
    session(&[request(0.0, &[1, 2]), request(9.0, &[1, 2, 3])])
}

fn read(text: &str) -> Result<Trace, TraceError> {
    Trace::read(written(text.as_bytes()).path())
}

#[test]
fn sessions_share_blocks_only_if_their_ids_are_global() {
    for (scope, expected_tokens) in [("local", 0), ("global", 128)] {
        let mut session = two_turns();
        session["hash_id_scope"] = scope.into();

        let trace = read(&format!("{session}\n{session}\n")).expect("a trace");
        let first = trace.session(0);
        let second = trace.session(1);

        assert_eq!(shared_tokens(&first[0], &first[1]), 128);
        assert_eq!(shared_tokens(&first[0], &second[0]), expected_tokens);
        assert_ne!(first[0].session, second[0].session);
        assert_eq!(trace.warnings().is_empty(), scope == "global");
    }
}

#[test]
fn a_pause_excludes_the_response_and_the_sub_agents() {
    let mut first = request(0.0, &[1]);
    first["api_time"] = 4.into();
    let mut third = request(500.0, &[1, 2, 3]);
    third["think_time"] = 100.into();
    let entries = [
        first,
        request(10.0, &[1, 2]),
        sub_agent(70.0, &[request(0.0, &[7])]),
        sub_agent(20.0, &[request(0.0, &[8])]),
        third,
    ];

    let turns = read(&session(&entries).to_string())
        .expect("a trace")
        .session(0);

    let pauses_us: Vec<_> = turns.iter().filter_map(|turn| turn.pause_us).collect();
    assert_eq!(pauses_us, [0, 6_000_000, 30_000_000]);
    assert_eq!(turns[2].children.len(), 2);
}

#[test]
fn nested_and_trailing_sub_agents_are_replayed() {
    let inner = sub_agent(1.0, &[request(0.0, &[9])]);
    let outer = sub_agent(2.0, &[request(0.0, &[7]), inner, request(1.0, &[7, 8])]);
    let entries = [request(0.0, &[1]), request(1.0, &[1, 2]), outer];

    let turns = read(&session(&entries).to_string())
        .expect("a trace")
        .session(0);

    let [inner, outer] = &turns[1].children[..] else {
        panic!("two sub-agents");
    };
    assert_eq!((inner.len(), outer.len()), (1, 2));
    assert!(outer.iter().all(|turn| turn.children.is_empty()));
    assert!(outer[1].is_followup && outer[1].role == RequestRole::SubAgent);
    assert_eq!(shared_tokens(&outer[0], &outer[1]), 64);
}

#[test]
fn a_folder_and_its_archive_give_the_same_requests() {
    let pretty = format!("\u{feff}{:#}", session(&[request(0.0, &[5])]));
    let files = [
        ("traces/b.json", two_turns().to_string()),
        ("traces/a.json", pretty),
        ("config.json", "{\"requests\": 3}".to_owned()),
        ("LICENSE", "Apache".to_owned()),
    ];

    let folder = tempfile::tempdir().expect("a folder");
    fs::create_dir(folder.path().join("traces")).expect("a subfolder");
    let mut archive = tar::Builder::new(Vec::new());
    for (name, text) in &files {
        let path = folder.path().join(name);
        fs::write(&path, text).expect("a file");
        archive.append_path_with_name(path, name).expect("an entry");
    }
    let archive = archive.into_inner().expect("an archive");
    let compressed = zstd::encode_all(&archive[..], 3).expect("compressed");

    let from_folder = Trace::read(folder.path()).expect("a trace");
    let lengths = [0, 1].map(|index| from_folder.session(index).len());
    assert_eq!(lengths, [1, 2]);

    for bytes in [archive, compressed] {
        let from_archive = Trace::read(written(&bytes).path()).expect("a trace");
        assert_eq!(from_archive.requests(), from_folder.requests());
        assert_eq!(from_archive.block_tokens(), from_folder.block_tokens());
    }
}

#[test]
fn a_short_read_does_not_drop_a_session_from_an_archive() {
    let file = written(two_turns().to_string().as_bytes());
    let mut archive = tar::Builder::new(Vec::new());
    archive
        .append_path_with_name(file.path(), "a.json")
        .expect("an entry");
    let archive = archive.into_inner().expect("an archive");

    // The first read ends just after the entry's header of 512 bytes.
    let content = io::BufReader::with_capacity(520, &archive[..]);
    let options = ReadOptions::default();
    let requests = read_file(Path::new("a.tar"), &archive, content, options);

    assert_eq!(requests.expect("a session").requests.len(), 2);
}

#[test]
fn errors_name_the_file_and_the_cause() {
    let valid = two_turns().to_string();
    let cases = [
        (valid[..valid.len() - 3].to_owned(), "line 1: EOF"),
        (valid.replace("\"in\"", "\"input\""), "no `in`"),
        (valid.replace(":64", ":16"), "`block_size` is 16"),
        (valid.replace(":138", ":4000000000"), "at most"),
    ];

    for (text, expected) in cases {
        let folder = tempfile::tempdir().expect("a folder");
        fs::write(folder.path().join("a.json"), &valid).expect("a file");
        fs::write(folder.path().join("b.json"), text).expect("a file");

        let error = Trace::read(folder.path()).expect_err(expected).to_string();
        assert!(
            error.contains("b.json") && error.contains(expected),
            "{error}"
        );
    }

    let empty = tempfile::tempdir().expect("a folder");
    let error = Trace::read(empty.path()).expect_err("no sessions");
    assert!(error.to_string().contains("no sessions"), "{error}");
}
