//! Fuzzes response parsing. The input's first byte selects the API, and the rest is a body that arrives in pieces. The
//! output and the token counts must not depend on where the body is split.

#![no_main]

use covey::Api;
use covey_fuzz::{
    MEMORY_BYTES_MAX, embedded_json, join, split, with_case, with_memory_limit, write_seeds,
};
use covey_prompt::{CompletionForm, Output, Redactor};
use libfuzzer_sys::fuzz_target;
use serde_json::json;

const EVENTS: [&str; 15] = [
    r#"{"choices":[{"index":0,"delta":{"role":"assistant","content":"Hi","reasoning":"Hm"},"token_ids":[1,2]}]}"#,
    r#"{"choices":[{"index":0,"delta":{"tool_calls":[{"index":0,"id":"c","function":{"name":"f","arguments":"{\"a\":1}"}}]}}]}"#,
    r#"{"choices":[{"index":0,"text":"Hi","message":{"content":"Hi"},"finish_reason":"stop"}]}"#,
    r#"{"usage":{"prompt_tokens":9,"completion_tokens":2,"prompt_tokens_details":{"cached_tokens":4}},"error":null}"#,
    r#"{"type":"response.created","response":{"id":"resp_1","output":[]}}"#,
    r#"{"type":"response.output_text.delta","output_index":0,"delta":"Hi"}"#,
    r#"{"type":"response.output_item.done","item":{"type":"function_call","call_id":"c","name":"f","arguments":"{}"}}"#,
    r#"{"id":"resp_1","status":"completed","output":[{"type":"message","content":[{"type":"output_text","text":"Hi"}]}],"usage":{"input_tokens":9}}"#,
    r#"{"type":"message_start","message":{"usage":{"input_tokens":9,"cache_read_input_tokens":4,"cache_creation_input_tokens":1}}}"#,
    r#"{"type":"content_block_start","index":0,"content_block":{"type":"tool_use","id":"c","name":"f","input":{}}}"#,
    r#"{"type":"content_block_delta","index":0,"delta":{"type":"input_json_delta","partial_json":"{}"}}"#,
    r#"{"type":"message","content":[{"type":"text","text":"Hi"}],"stop_reason":"end_turn","usage":{"output_tokens":2}}"#,
    r#"{"text":"Hé","output_ids":[1],"meta_info":{"prompt_tokens":9,"cached_tokens":4,"completion_tokens":1}}"#,
    r#"{"text":"Héllo","output_ids":[1,2],"meta_info":{"completion_tokens":2,"finish_reason":{"type":"stop"}}}"#,
    "[DONE]",
];
const FORMS: [CompletionForm; 5] = [
    CompletionForm::Message,
    CompletionForm::Continuation,
    CompletionForm::Items,
    CompletionForm::Blocks,
    CompletionForm::Text,
];

fuzz_target!(init: write_seeds(seeds()), |input: &[u8]| {
    with_memory_limit(MEMORY_BYTES_MAX, || check(input));
});

/// Returns seeds for every API: each event as a non-streaming body, and each run of three events as a stream.
fn seeds() -> Vec<Vec<u8>> {
    let mut bodies = EVENTS.map(Vec::from).to_vec();
    bodies.extend(EVENTS.windows(3).map(event_stream));
    for inner in embedded_json() {
        bodies.extend(bodies_with(&inner));
    }

    let mut seeds = Vec::new();
    for api in 0..Api::ALL.len() {
        seeds.extend(bodies.iter().map(|body| with_case(api, body)));
    }
    seeds
}

/// Returns responses that echo the JSON text `inner` as metadata, or carry it in a string as tool call arguments.
fn bodies_with(inner: &str) -> [Vec<u8>; 4] {
    let item = json!({"type": "function_call", "call_id": "c", "name": "f", "arguments": inner});
    let response =
        format!(r#"{{"id":"resp_1","status":"completed","metadata":{inner},"output":[{item}]}}"#);
    let completed = format!(r#"{{"type":"response.completed","response":{response}}}"#);

    let call = json!({"index": 0, "id": "c", "function": {"name": "f", "arguments": inner}});
    let chunk = json!({"choices": [{"index": 0, "delta": {"tool_calls": [call]}}]});

    let block = json!({"type": "tool_use", "id": "c", "name": "f", "input": {}});
    let start = json!({"type": "content_block_start", "index": 0, "content_block": block});
    let input = json!({"type": "input_json_delta", "partial_json": inner});
    let delta = json!({"type": "content_block_delta", "index": 0, "delta": input});

    [
        response.into_bytes(),
        event_stream(&[&completed]),
        event_stream(&[&chunk.to_string(), "[DONE]"]),
        event_stream(&[&start.to_string(), &delta.to_string()]),
    ]
}

/// Frames `events` as server-sent events, one per piece, with comments and mixed line endings.
fn event_stream(events: &[&str]) -> Vec<u8> {
    let pieces: Vec<_> = events
        .iter()
        .map(|event| format!(": ping\nevent: e\r\ndata: {event}\n\n"))
        .collect();
    join(&pieces)
}

/// Redacts the body both piece by piece and as a whole, and compares the results.
fn check_redaction(pieces: &[&[u8]]) {
    let mut redactor = Redactor::default();
    let redacted: Vec<_> = pieces.iter().map(|piece| redactor.redact(piece)).collect();
    assert_eq!(
        redacted.concat(),
        Redactor::default().redact(&pieces.concat())
    );
}

/// Parses the body both piece by piece and as a whole, and compares the results.
fn check(input: &[u8]) {
    let [case, rest @ ..] = input else { return };
    let pieces: Vec<_> = split(rest).collect();
    check_redaction(&pieces);

    let api = Api::ALL[usize::from(*case) % Api::ALL.len()];
    let mut output = Output::for_api(api);
    for (index, piece) in pieces.iter().enumerate() {
        let is_last = index + 1 == pieces.len();
        output.read(piece, is_last);
    }
    output.end();

    let mut unsplit = Output::for_api(api);
    unsplit.read(&pieces.concat(), true);
    unsplit.end();
    assert_eq!(output.tokens(), unsplit.tokens());
    assert_eq!(output.completion(), unsplit.completion());

    // Rendering the parsed response in any format must not panic.
    let response = output.into_completion();
    std::hint::black_box((
        response.computed_ids(),
        FORMS.map(|form| form.render(&response)),
    ));
}
