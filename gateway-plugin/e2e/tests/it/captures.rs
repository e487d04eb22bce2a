//! `covey doctor --capture` with the recordings of real engines, and with those of `tests/captures/make_streams.py`.

mod files;
mod record;
mod tiers;

use std::io::Read as _;
use std::path::{Path, PathBuf};

use flate2::read::MultiGzDecoder;
use serde_json::{Value, json};

use crate::kit::*;

const RESET: &str = "between a reset and its event";

/// Returns the path of a capture of the repository. An absolute path is unchanged.
fn path(name: impl AsRef<Path>) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../tests/captures")
        .join(name)
}

/// Returns the lines of a capture, which can be compressed.
pub(crate) fn lines(name: impl AsRef<Path>) -> Vec<Value> {
    let (bytes, mut text) = (std::fs::read(path(name)).expect("a capture"), String::new());
    match bytes[..] {
        [0x1f, 0x8b, ..] => MultiGzDecoder::new(&bytes[..]).read_to_string(&mut text),
        _ => bytes.as_slice().read_to_string(&mut text),
    }
    .expect("text");
    text.lines()
        .map(|line| serde_json::from_str(line).expect("JSON"))
        .collect()
}

fn write(lines: &[Value]) -> tempfile::NamedTempFile {
    let file = tempfile::NamedTempFile::new().expect("a file");
    let lines: Vec<_> = lines.iter().map(Value::to_string).collect();
    std::fs::write(&file, lines.join("\n")).expect("written");
    file
}

fn name(file: &tempfile::NamedTempFile) -> &str {
    file.path().to_str().expect("a path")
}

/// Runs `covey doctor` in the folder of the captures. Returns its exit code, and both outputs.
fn doctor(flags: &[&str]) -> (Option<i32>, String) {
    let output = covey(&["doctor"])
        .args(flags)
        .current_dir(path(""))
        .output()
        .expect("it runs");
    let text = String::from_utf8([output.stdout, output.stderr].concat());
    (output.status.code(), text.expect("text"))
}

/// Replays a capture. Returns the exit code and the report.
fn replay(capture: &str, flags: &[&str]) -> (Option<i32>, Value) {
    let (code, text) = doctor(&[&["--json", "--capture", capture], flags].concat());
    (
        code,
        serde_json::from_str(&text).unwrap_or_else(|_| panic!("{capture}: {text}")),
    )
}

/// Returns one field of each element of a list.
fn column(list: &Value, field: &str) -> Value {
    list.as_array()
        .expect("a list")
        .iter()
        .map(|item| item[field].clone())
        .collect()
}

/// Checks that only the requests with these numbers differ, each directly after a reset. Returns the report.
fn check_exact(capture: &str, flags: &[&str], requests: usize, after_resets: &[usize]) -> Value {
    let (code, report) = replay(capture, flags);
    let mismatches = &report["mismatches"];
    assert_eq!(
        column(mismatches, "request"),
        json!(after_resets),
        "{capture}: {mismatches}"
    );
    assert_eq!(
        column(mismatches, "cause"),
        json!(vec![RESET; after_resets.len()]),
        "{capture}"
    );
    assert_eq!(
        (
            code,
            &report["requests"],
            &report["refused_events"],
            &report["state"]
        ),
        (Some(0), &json!(requests), &json!(0), &json!("exact")),
        "{capture}"
    );
    report
}

#[test]
fn gemma_3_is_exact_although_full_attention_is_its_last_group() {
    let requests = ["--requests", "gemma3_bs32.requests.jsonl"];
    let report = check_exact("gemma3_bs32.events.jsonl", &requests, 26, &[25]);
    let kinds = [&["sliding window"; 5][..], &["full attention"]].concat();
    assert_eq!(column(&report["lanes"], "kind"), json!(kinds));
    assert_eq!(
        column(&report["lanes"], "window_tokens"),
        json!([64, 64, 64, 64, 64, null])
    );
}

#[test]
fn qwen_3_5_is_exact_under_eviction() {
    let requests = ["--requests", "qwen35_real.requests.jsonl.gz"];
    let report = check_exact("qwen35_real.events.jsonl.gz", &requests, 142, &[]);
    let kinds = [&["recurrent state"; 3][..], &["full attention"]].concat();
    assert_eq!(column(&report["lanes"], "kind"), json!(kinds));
}

#[test]
fn streams_with_eviction_are_exact_except_after_their_resets() {
    check_exact("stream_full.jsonl.gz", &[], 600, &[151, 301, 451]);
    let report = check_exact("stream_gemma.jsonl.gz", &[], 600, &[151, 301, 451]);
    // Full attention alone would predict 13 % too much.
    assert_eq!(
        [&report["reported_tokens"], &report["full_attention_tokens"]],
        [76_384, 86_496]
    );
}

/// Replays a stream of `make_streams.py`. Returns its report, and predicted minus reported tokens of each mismatch
/// without a harmless cause.
fn stream(layout: &str) -> (Value, Vec<i64>) {
    let (_, report) = replay(&format!("stream_{layout}.jsonl.gz"), &[]);
    assert_eq!(
        [&report["requests"], &report["refused_events"]],
        [150, 0],
        "{layout}"
    );
    let difference = |mismatch: &Value| {
        let tokens = |field: &str| mismatch[field].as_i64().expect("a number");
        let difference = tokens("predicted_tokens") - tokens("reported_tokens");
        let is_harmless = match mismatch["cause"].as_str() {
            Some(RESET) => mismatch["request"] == 101,
            Some("the engine loaded the whole prompt") => (-32..0).contains(&difference),
            Some(_) | None => false,
        };
        (!is_harmless).then_some(difference)
    };
    let differences = report["mismatches"]
        .as_array()
        .expect("a list")
        .iter()
        .filter_map(difference)
        .collect();
    (report, differences)
}

#[test]
fn groups_with_different_kinds_and_block_sizes_are_exact() {
    for layout in [
        "full16_window32",
        "full64_window16",
        "full32_window16_window64",
        "full16_window16_dense",
        "full16_mamba64",
        "full32_window32_mamba32",
        "full32_window32_mamba32_vllm_0.36",
        "full16_chunked16",
    ] {
        let (report, differences) = stream(layout);
        assert!(
            differences.is_empty() && report["state"] == "exact",
            "{layout}: {report}"
        );
        // The stream would notice a rule that reads only full attention.
        assert!(
            report["full_attention_tokens"].as_u64() > report["predicted_tokens"].as_u64(),
            "{layout}"
        );
    }
}

#[test]
fn blocks_whose_position_no_event_shows_are_never_predicted() {
    let (_, partial) = stream("full64_mamba64_unit16");
    assert!(
        !partial.is_empty() && partial.iter().all(|tokens| (-63..0).contains(tokens)),
        "{partial:?}"
    );
    let (report, sparse) = stream("window16");
    assert!(
        !sparse.is_empty() && sparse.iter().all(|tokens| *tokens < 0),
        "{sparse:?}"
    );
    assert_eq!(report["state"], "bootstrapping");
}

#[test]
fn a_flag_supplies_the_chunk_size_that_a_capture_lacks() {
    let file = write(&lines("stream_full16_chunked16.jsonl.gz")[1..]);
    let (code, text) = doctor(&["--capture", name(&file)]);
    assert!(
        code == Some(1) && text.contains("to do: set --chunk-tokens"),
        "{text}"
    );
    assert_eq!(replay(name(&file), &["--chunk-tokens=128"]).0, Some(0));
}

#[test]
fn http_exchanges_are_joined_with_events_and_with_a_replay() {
    let requests = ["--requests", "llama_bs32_sha256cbor.http.jsonl"];
    for events in [
        "llama_bs32_sha256cbor.events.jsonl",
        "llama_bs32_sha256cbor.replay0.jsonl",
    ] {
        let report = check_exact(events, &requests, 24, &[23]);
        assert_eq!(report["skipped_requests"], 2, "the chats have no token IDs");
    }
    let (code, old) = replay("reencoded_as_vllm_0.11.0.events.jsonl", &requests);
    let causes = json!(["the events contain no salts", RESET]);
    assert_eq!(
        (code, column(&old["mismatches"], "cause")),
        (Some(1), causes)
    );
    let (code, late) = replay("llama_bs32_sha256cbor.replay10.jsonl", &requests);
    assert_eq!(
        (code, &late["mismatches"][0]["cause"]),
        (Some(1), &json!("the events are incomplete"))
    );
}

#[test]
fn events_without_requests_show_the_lanes_and_the_state() {
    let report = check_exact("sglang_0.5.23.events.jsonl.gz", &[], 0, &[]);
    assert_eq!(report["batches"], 101);
    assert_eq!(column(&report["lanes"], "block_tokens"), json!([32]));
    let (code, text) = doctor(&["--capture", "offload_default.events.jsonl.gz"]);
    assert!(
        code == Some(0) && text.starts_with("ok: the events were replayed"),
        "{text}"
    );
    assert!(
        text.contains("group 0, full attention, host memory: "),
        "{text}"
    );
}
