//! Hazards of request logs: lost or invented sharing, wrong lengths and times, and lines that vanish unreported.

use std::io::Write as _;

use serde_json::{Value, json};

use crate::workload::ClientRequest;
use crate::workload::error::LINE_MIB_MAX;
use crate::workload::lines::tests::written;
use crate::workload::trace::tests::shared_tokens;
use crate::workload::trace::{ReadOptions, Trace};

/// 2026-01-01T00:00:00Z.
const START_S: u64 = 1_767_225_600;

fn to_bytes(lines: &[Value]) -> Vec<u8> {
    lines
        .iter()
        .flat_map(|line| format!("{line}\n").into_bytes())
        .collect()
}

pub(crate) fn read_bytes(bytes: &[u8]) -> (Vec<ClientRequest>, String) {
    let trace = Trace::read(written(bytes).path()).expect("a trace");
    (trace.requests().to_vec(), trace.warnings().join("\n"))
}

fn read(lines: &[Value]) -> (Vec<ClientRequest>, String) {
    read_bytes(&to_bytes(lines))
}

/// Returns a chat in which each letter stands for a message of 500 tokens. Capital letters are the assistant's.
fn chat(at_s: u64, letters: &str) -> Value {
    let message = |letter: char| {
        let role = if letter.is_uppercase() {
            "assistant"
        } else {
            "user"
        };
        json!({"role": role, "content": letter.to_string().repeat(2_000 - role.len())})
    };
    json!({"timestamp": START_S + at_s, "messages": letters.chars().map(message).collect::<Value>()})
}

fn with(mut line: Value, field: &str, value: impl Into<Value>) -> Value {
    line[field] = value.into();
    line
}

fn with_usage(line: Value, prompt: u32, output: u32) -> Value {
    with(
        line,
        "usage",
        json!({"prompt_tokens": prompt, "completion_tokens": output}),
    )
}

fn column<T>(requests: &[ClientRequest], field: fn(&ClientRequest) -> T) -> Vec<T> {
    requests.iter().map(field).collect()
}

#[track_caller]
fn assert_shared(earlier: &ClientRequest, later: &ClientRequest, tokens: usize) {
    let shared = shared_tokens(earlier, later);
    assert!(shared.abs_diff(tokens) < 64, "{shared} is not {tokens}");
}

#[track_caller]
pub(crate) fn assert_mentions(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "no {part:?} in: {text}");
    }
}

#[test]
fn conversations_and_branches_are_recovered_in_any_line_order() {
    let mut lines = [
        chat(0, "sa"),
        chat(1, "sb"),
        chat(2, "saAc"),
        chat(3, "saAd"),
        chat(3, "saAcCe"),
        chat(5, "sb"),
    ];
    let (requests, _) = read(&lines);

    assert_eq!(
        column(&requests, |request| request.session),
        [0, 1, 0, 3, 0, 5].map(Some)
    );
    assert_eq!(
        column(&requests, |request| request.is_followup),
        [false, false, true, true, true, false]
    );
    assert_shared(&requests[0], &requests[1], 500);
    assert_shared(&requests[0], &requests[2], 1_500);
    assert_shared(&requests[2], &requests[3], 1_500);
    assert_eq!(requests[4].at_us, 3_500_000);

    lines.reverse();
    assert_eq!(read(&lines).0, requests);
}

#[test]
fn wrappers_and_time_formats_are_equivalent() {
    let body = json!({"messages": chat(0, "a")["messages"], "max_tokens": 7});
    let (requests, _) = read(&[
        with(body.clone(), "timestamp", START_S),
        json!({"ts": (START_S + 1) * 1_000, "body": body}),
        json!({"time": "2026-01-01T02:00:02+02:00", "request": {"url": "/v1/chat/completions?a=b", "body": body}}),
        json!({"start_time": "2026-01-01 00:00:03", "request": "POST / HTTP/1.1", "request_body": body.to_string()}),
        json!({"@timestamp": "2026-01-01T00:00:04.25Z", "request": body}),
        json!({"timestamp": ((START_S + 5) * 1_000_000_000).to_string(), "body": body}),
    ]);

    assert_eq!(
        column(&requests, |request| request.at_us / 1_000),
        [0, 1_000, 2_000, 3_000, 4_250, 5_000]
    );
    for request in &requests {
        assert_eq!(
            (&request.blocks, request.output_tokens),
            (&requests[0].blocks, 7)
        );
    }
}

#[test]
fn only_content_that_reaches_the_model_affects_sharing() {
    let mut parts = chat(1, "ab");
    let text = parts["messages"][0]["content"].take();
    parts["messages"][0] =
        json!({"content": [{"type": "text", "text": text, "cache_control": {}}], "role": "user"});
    let tools = with(chat(2, "ab"), "tools", json!([{"name": "t".repeat(387)}]));
    let (requests, _) = read(&[chat(0, "ab"), parts, tools]);

    assert_shared(&requests[0], &requests[1], 1_000);
    assert_shared(&requests[0], &requests[2], 0);
    assert_eq!(requests[2].prompt_tokens, 1_100);
}

#[test]
fn an_image_is_neither_counted_as_text_nor_spread_over_the_shared_prefix() {
    let image = |at_s, data: &str| {
        let mut line = chat(at_s, "sa");
        line["messages"][1]["content"] =
            json!([{"type": "image_url", "image_url": {"url": data.repeat(300_000)}}]);
        line
    };
    let (requests, _) = read(&[
        with_usage(image(0, "a"), 4_500, 1),
        image(1, "b"),
        image(2, "a"),
    ]);

    assert_eq!(
        column(&requests, |request| request.prompt_tokens),
        [4_500, 1_501, 4_500]
    );
    assert_shared(&requests[0], &requests[1], 500);
    assert_shared(&requests[0], &requests[2], 4_500);
}

#[test]
fn dropped_reasoning_and_overestimated_prefixes_are_not_cache_hits() {
    let (requests, _) = read(&[
        with_usage(chat(0, "sa"), 2_000, 3_000),
        with_usage(chat(1, "saAbcd"), 6_000, 1),
        with_usage(chat(2, "sx"), 800, 1),
    ]);

    assert_shared(&requests[0], &requests[1], 2_000);
    assert_shared(&requests[0], &requests[2], 400);
}

#[test]
fn completions_are_linked_only_if_the_whole_prompt_is_extended() {
    let line = |at_s, end: &str| json!({"ts": START_S + at_s, "prompt": "s".repeat(2_100) + end});
    let batch = json!({"ts": START_S + 3, "prompt": [[1, 2, 3], [4]], "n": 2});
    let (requests, _) = read(&[line(0, "one"), line(1, "other"), line(2, "one more"), batch]);

    assert_eq!(
        column(&requests[..3], |request| request.session),
        [0, 1, 0].map(Some)
    );
    assert_shared(&requests[0], &requests[1], 525);
    assert_eq!(
        column(&requests[3..], |request| request.prompt_tokens),
        [3, 1, 3, 1]
    );
}

#[test]
fn output_lengths_come_from_the_best_source_and_assumptions_are_reported() {
    let limited = |at_s, letters, tokens: u32| with(chat(at_s, letters), "max_tokens", tokens);
    let response = json!({"choices": [{"text": "x".repeat(396)}]});
    let (requests, warnings) = read(&[
        with_usage(limited(0, "a", 900), 500, 30),
        with(chat(1, "b"), "response", response),
        limited(2, "c", 900),
        limited(3, "cCd", 900),
        limited(4, "e", 5),
    ]);
    assert_eq!(
        column(&requests, |request| request.output_tokens),
        [30, 100, 500, 100, 5]
    );
    assert_mentions(
        &warnings,
        &[
            "next turn (2 of 5",
            "100 tokens, the median",
            "`max_tokens`",
        ],
    );

    let (requests, _) = read(&[limited(0, "a", 900), limited(1, "b", 64_000), chat(2, "c")]);
    assert_eq!(
        column(&requests, |request| request.output_tokens),
        [900, 2_048, 200]
    );
}

#[test]
fn bad_lines_are_skipped_and_listed() {
    let mut bytes = b"starting\n\n{\"prompt\": \"\xff\"}\n".to_vec();
    bytes.extend(to_bytes(&[
        chat(0, "a"),
        json!([1]),
        with(chat(0, "a"), "messages", "oops"),
        json!({"prompt": "a"}),
        with(chat(0, "a"), "timestamp", "noon"),
        with(chat(0, "a"), "timestamp", 0),
        with_usage(chat(0, "a"), u32::MAX, 1),
    ]));
    bytes.extend(vec![b'x'; (LINE_MIB_MAX << 20) + 9]);
    bytes.extend(format!("\n{}", chat(1, "b")).repeat(99).bytes());
    bytes.extend(b"\n{\"path\": \"/health\"}\n{\"messages\": [");
    let (requests, warnings) = read_bytes(&bytes);

    assert_eq!(requests.len(), 100);
    assert_mentions(
        &warnings,
        &[
            "skipped 10 bad lines",
            "line 1: invalid JSON",
            "line 3: invalid UTF-8",
            "lines 5, 6: no valid",
            "line 7: no `timestamp`",
            "line 8: the timestamp is neither",
            "line 9: the timestamp is over",
            "line 10: more than",
            "line 11: longer",
            "no text are skipped: 1 (line 111)",
            "line 112: incomplete",
        ],
    );
}

#[test]
fn a_compressed_log_that_is_still_being_written_is_read() {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder
        .write_all(&to_bytes(&[chat(0, "a"), chat(1, "b")]))
        .expect("written");
    encoder.flush().expect("flushed");
    let (requests, warnings) = read_bytes(encoder.get_ref());

    assert_eq!(requests.len(), 2);
    assert_mentions(&warnings, &["line 3: the file is cut off"]);
}

#[test]
fn the_selected_model_survives_saving() {
    let lines = ["small", "large", "large"].map(|model| with(chat(0, "a"), "model", model));
    let file = written(&to_bytes(&lines));
    let select = |model| {
        Trace::read_with(
            file.path(),
            ReadOptions {
                model,
                progress: None,
            },
        )
    };

    for (model, count) in [(None, 2), (Some("small"), 1), (Some("*"), 3)] {
        let trace = select(model).expect("a trace");
        assert_eq!(trace.requests().len(), count);
        assert_eq!(
            serde_json::from_value::<Trace>(json!(trace)).expect("a trace"),
            trace
        );
    }

    let error = select(Some("tiny")).expect_err("no such model");
    assert_mentions(&error.to_string(), &["\"tiny\"", "\"large\": 2"]);
}

/// LiteLLM 1.115.1 wrote these payloads. Only its price tables and stack traces were removed.
#[test]
fn litellm_payloads_are_understood() {
    let (requests, warnings) = read_bytes(include_bytes!("litellm.jsonl"));
    let [
        chat,
        next_turn,
        image,
        _completion,
        stored,
        continued,
        _anthropic,
        truncated,
        _cache_miss,
        redacted,
    ] = &requests[..]
    else {
        panic!("{} requests: {warnings}", requests.len());
    };

    assert!(requests.iter().all(|request| request.output_tokens == 102));
    assert_eq!(
        (chat.session, stored.session),
        (next_turn.session, continued.session)
    );
    assert_shared(chat, next_turn, 523 + 102);
    assert_shared(chat, image, 380);
    assert_shared(stored, continued, 276 + 102);
    assert_eq!(
        (truncated.prompt_tokens, redacted.prompt_tokens),
        (3_264, 428)
    );
    assert_mentions(
        &warnings,
        &[
            "failed requests are skipped: 1 (line 4)",
            "no text are skipped: 1 (line 5)",
            "cache are skipped: 1 (line 12)",
            "complete messages (3 of 10",
        ],
    );
}

#[test]
fn content_that_the_logger_removed_is_not_shared() {
    let redacted = json!([{"role": "user", "content": "redacted-by-litellm"}]);
    let truncated = json!("s".repeat(4_000) + super::prompt::CUT_MARKER);

    for (messages, shared) in [(redacted, 0), (Value::Null, 0), (truncated, 1_000)] {
        let line = json!({"startTime": START_S, "messages": messages, "prompt_tokens": 5_000});
        let (requests, _) = read(&[line.clone(), line]);
        assert_shared(&requests[0], &requests[1], shared);
    }
}

#[test]
fn common_spellings_of_time_zones_are_accepted() {
    let times = [
        "2026-01-01 00:00:00 UTC",
        "2026-01-01T05:30:01+0530",
        "2025-12-31 16:00:02 -0800",
        "2026-01-01 00:00:03.5 +0000 UTC",
    ];
    let (requests, _) = read(&times.map(|time| json!({"timestamp": time, "prompt": "Hello"})));

    assert_eq!(
        column(&requests, |request| request.at_us / 1_000),
        [0, 1_000, 2_000, 3_500]
    );
}

#[test]
fn placeholders_and_silently_truncated_text_are_not_stretched_into_a_shared_prefix() {
    let system = json!({"role": "system", "content": "s".repeat(2_000)});
    for (field, prompt, shared) in [
        ("messages", json!("{}"), 0),
        ("messages", json!({}), 0),
        ("messages", json!([{"role": "user", "content": ""}]), 0),
        (
            "messages",
            json!([system, {"role": "user", "content": "<hidden>"}]),
            500,
        ),
        ("input", json!("***"), 0),
        ("prompt", json!("s".repeat(2_000)), 500),
        ("prompt", json!([1, 2, 3]), 0),
    ] {
        // The last two counts are each plausible for 2,000 bytes, but contradict each other.
        for counts in [[5_000, 5_000], [9_000, 3_000], [950, 800]] {
            let line = with(json!({"timestamp": START_S}), field, prompt.clone());
            let (requests, warnings) =
                read(&counts.map(|tokens| with_usage(line.clone(), tokens, 9)));

            assert_eq!(column(&requests, |request| request.prompt_tokens), counts);
            assert_shared(&requests[0], &requests[1], shared);
            assert!(!requests[1].is_followup);
            assert_mentions(&warnings, &["complete messages (2 of 2"]);
        }
    }
}

#[test]
fn an_incomplete_conversation_keeps_its_session_and_does_not_distort_other_prompts() {
    let (requests, _) = read(&[
        with_usage(chat(0, "sa"), 9_000, 500),
        with_usage(chat(1, "saAb"), 10_000, 500),
        chat(2, "sc"),
    ]);

    assert_eq!(requests[0].session, requests[1].session);
    assert_shared(&requests[0], &requests[1], 1_000);
    assert_eq!(requests[2].prompt_tokens, 1_000);
}

#[test]
fn densely_tokenized_text_is_not_mistaken_for_truncated_text() {
    for text in ["3.14,".repeat(400), "缓存".repeat(500)] {
        let line = with_usage(json!({"timestamp": START_S, "prompt": text}), 2_000, 9);
        let (requests, warnings) = read(&[line.clone(), line]);

        assert_shared(&requests[0], &requests[1], 2_000);
        assert_eq!(warnings, "");
    }
}

#[test]
fn media_is_shared_only_if_the_log_identifies_it() {
    let image = |url: &str| json!({"type": "image_url", "image_url": {"url": url}});
    for (parts, shared) in [
        (image("https://example.com/cat.png"), 4_000),
        (json!({"type": "input_file", "file_id": "file-1"}), 4_000),
        (
            json!([image("https://example.com/cat.png"), "[REDACTED]"]),
            1_500,
        ),
        (
            image("data:image/png;base64,[base64_data truncated: 2.9KB]"),
            500,
        ),
        (image("data:image/png;base64,iVBORw0KGgo"), 500),
        (image("https://[REDACTED]"), 500),
        (
            json!({"type": "image", "source": {"type": "base64", "data": "<omitted>"}}),
            500,
        ),
        (json!({"type": "input_audio"}), 500),
    ] {
        let mut line = with_usage(chat(0, "sa"), 4_000, 9);
        line["messages"][1]["content"] = parts;
        let (requests, _) = read(&[line.clone(), line]);
        assert_shared(&requests[0], &requests[1], shared);
    }
}
