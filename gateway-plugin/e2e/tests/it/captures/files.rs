//! Damaged captures, and the text for people.

use super::*;

const STREAM: &str = "stream_full16_window32.jsonl.gz";

#[test]
fn a_wrong_prediction_is_named_with_its_line_and_its_lane() {
    let mut lines = lines(STREAM);
    let is_hit = |line: &Value| line["hit_tokens"].as_u64() > Some(0);
    let at = lines.iter().position(is_hit).expect("a hit");
    let predicted = lines[at]["hit_tokens"].take();
    lines[at]["hit_tokens"] = json!(7);
    let file = write(&lines);
    let (code, report) = replay(name(&file), &[]);
    let fields = ["line", "predicted_tokens", "reported_tokens", "cause"];
    let found = fields.map(|field| report["mismatches"][0][field].clone());
    assert_eq!(
        (code, found),
        (Some(1), [json!(at + 1), predicted, json!(7), Value::Null])
    );
    let (_, text) = doctor(&["--capture", name(&file)]);
    assert!(
        text.starts_with("problems: the events predict the cached tokens of 14"),
        "{text}"
    );
    for part in [
        "7 reported; cause unknown",
        "group 1, sliding window of 96 tokens, device memory",
    ] {
        assert!(text.contains(part), "{part}: {text}");
    }
}

#[test]
fn bad_lines_are_named_and_the_others_are_replayed() {
    let mut lines: Vec<_> = lines(STREAM).iter().map(Value::to_string).collect();
    let bad = [
        ("{\"op\": \u{1b}[2J", "each line must be one JSON object"),
        (r#"{"seq": 1, "payload_hex": "9"}"#, "hex-encoded payload"),
        (
            r#"{"frames_hex": ["ffffffffffffffff", "90"]}"#,
            "it needs a sequence number",
        ),
        (r#"{"tokens": [1, 2]}"#, "`hit_tokens`"),
        (
            r#"{"tokens": [-1], "hit_tokens": 0}"#,
            "expected u32 at column",
        ),
        (r#"{"note": 1}"#, "neither events nor a request"),
    ];
    lines.splice(10..10, bad.map(|(line, _)| line.to_owned()));
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, lines.join("\r\n") + "\n\n").expect("written");
    let (code, report) = replay(name(&file), &[]);
    assert_eq!((code, &report["requests"]), (Some(1), &json!(150)));
    assert_eq!(
        report["predicted_tokens"],
        replay(STREAM, &[]).1["predicted_tokens"]
    );
    let named = report["bad_lines"].as_array().expect("a list");
    assert_eq!(named.len(), bad.len(), "{named:?}");
    for (nth, (line, (_, reason))) in named.iter().filter_map(Value::as_str).zip(bad).enumerate() {
        let place = format!("{}:{}: ", name(&file), 11 + nth);
        assert!(line.starts_with(&place) && line.contains(reason), "{line}");
    }
}

#[test]
fn a_compressed_file_that_breaks_off_is_replayed_up_to_there() {
    let (whole, file) = (std::fs::read(path(STREAM)).expect("a capture"), write(&[]));
    std::fs::write(&file, &whole[..whole.len() / 2]).expect("written");
    let (code, report) = replay(name(&file), &[]);
    let requests = report["requests"].as_u64().expect("a number");
    assert!(code == Some(1) && (30..120).contains(&requests), "{report}");
    assert!(
        report["bad_lines"]
            .to_string()
            .contains("the rest of the file"),
        "{report}"
    );
}

#[test]
fn lost_and_unreadable_batches_show_in_the_state() {
    let all = &lines(STREAM)[..100];
    let at = all
        .iter()
        .position(|line| line["seq"] == 20)
        .expect("a batch");
    let (mut lost, mut damaged) = (all.to_vec(), all.to_vec());
    lost.remove(at);
    // One event, which is the number 1.
    damaged[at]["payload_hex"] = json!("92009101");
    for (lines, counter) in [(lost, "gaps"), (damaged, "refused_events")] {
        let (code, report) = replay(name(&write(&lines)), &[]);
        let found = (code, &report[counter], &report["state"]);
        assert_eq!(
            found,
            (Some(1), &json!(1), &json!("bootstrapping")),
            "{report}"
        );
    }
}

#[test]
fn files_that_cannot_be_replayed_are_explained() {
    for (capture, reason) in [
        ("missing.jsonl", "missing.jsonl cannot be read"),
        (
            "gemma3_bs32.requests.jsonl",
            "contains no KV events; --capture takes",
        ),
        ("gemma3_bs32.groups.json", "(gemma3_bs32.groups.json:1: "),
    ] {
        let (code, text) = doctor(&["--capture", capture, "--json"]);
        assert!(
            code == Some(2) && text.starts_with("{\"error\":") && text.contains(reason),
            "{text}"
        );
    }
    let untimed = write(&[json!({"tokens": [1], "hit_tokens": 0})]);
    let (code, text) = doctor(&["--capture", STREAM, "--requests", name(&untimed)]);
    assert!(
        code == Some(1) && text.contains(":1: the request has no time"),
        "{text}"
    );
}
