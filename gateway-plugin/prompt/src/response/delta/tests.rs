//! Compares [`Delta`](super::Delta) with its reference model, the decoders.

use proptest::prelude::*;
use proptest::sample::select;
use serde_json::{Value, json};

use crate::response::event_scanner::EventScanner;
use crate::{Api, Output};

/// Token events as vLLM, SGLang and llama.cpp send them.
const TOKEN_EVENTS: [(Api, &str); 11] = [
    (
        Api::Chat,
        r#"{"id":"c","object":"chat.completion.chunk","created":1,"choices":[{"index":0,"delta":{"content":" \"é\u00e9\n"},"logprobs":null,"finish_reason":null}]}"#,
    ),
    (
        Api::Chat,
        r#"{"choices": [{"delta": {"role": null, "content": null, "reasoning_content": "hm", "tool_calls": null}, "index": 0}], "usage": null}"#,
    ),
    (
        Api::Chat,
        r#"{"choices":[{"delta":{"reasoning":"hm","tool_calls":[]},"index":1}]}"#,
    ),
    (
        Api::Chat,
        r#"{"choices":[{"delta":{"role":"assistant","content":""}}]}"#,
    ),
    (
        Api::Chat,
        r#"{"choices":[{"index":0,"delta":{"tool_calls":[{"id":null,"index":1,"function":{"name":null,"arguments":"{"}}]}}]}"#,
    ),
    (
        Api::Completions,
        r#"{"object":"text_completion","choices":[{"index":0,"text":"a","token_ids":[7]}]}"#,
    ),
    (
        Api::VllmGenerate,
        r#"{"choices":[{"index":0,"token_ids":[7,8]}]}"#,
    ),
    (
        Api::Messages,
        r#"{"type":"content_block_delta","index":0,"delta":{"type":"text_delta","text":"a"}}"#,
    ),
    (
        Api::Messages,
        r#"{"delta":{"thinking":"a","type":"thinking_delta"},"type":"content_block_delta"}"#,
    ),
    (
        Api::Messages,
        r#"{"type":"content_block_delta","delta":{"type":"input_json_delta","partial_json":"{"}}"#,
    ),
    (
        Api::Responses,
        r#"{"type":"response.output_text.delta","delta":"a","logprobs":[],"sequence_number":4}"#,
    ),
];

/// Every key that a decoder reads in a token event.
const KEYS: &str = "type object choices delta usage timings error index message text token_ids finish_reason content \
                    reasoning reasoning_content tool_calls id function name arguments thinking partial_json";

/// Returns a reader in the middle of a response.
fn started(api: Api) -> Output {
    let mut output = Output::for_api(api);
    output.completion.push_item(&json!({"type": "text"}));
    output.has_id = true;
    output
}

/// Checks that streaming `event` in pieces has the same effect as decoding it.
#[track_caller]
fn assert_matches_decoder(api: Api, event: &str, piece_bytes: usize) {
    let mut streamed = started(api);
    for piece in format!("data: {event}\n\n").as_bytes().chunks(piece_bytes) {
        streamed.read(piece, false);
    }

    let mut decoded = started(api);
    decoded.decode(event.as_bytes());

    // The decoders count no tokens.
    streamed.scan = None;
    decoded.scan = None;
    assert_eq!(format!("{streamed:?}"), format!("{decoded:?}"), "{event}");
}

/// Returns the JSON pointer of each object in `value`.
fn object_pointers(value: &Value, pointer: &str) -> Vec<String> {
    let mut pointers = Vec::from_iter(value.is_object().then(|| pointer.to_owned()));
    for (key, member) in value.as_object().into_iter().flatten() {
        pointers.extend(object_pointers(member, &format!("{pointer}/{key}")));
    }
    for (index, item) in value.as_array().into_iter().flatten().enumerate() {
        pointers.extend(object_pointers(item, &format!("{pointer}/{index}")));
    }
    pointers
}

#[test]
fn token_events_need_no_decoder() {
    for (api, event) in TOKEN_EVENTS {
        let mut scanner = EventScanner::default();
        scanner.feed(event.as_bytes());

        // Decoding these bytes would make the output partial.
        let mut output = started(api);
        output.on_event(b"unreadable", scanner.delta());
        assert!(output.has_begun() && !output.is_partial(), "{event}");
    }
}

#[test]
fn no_member_of_a_token_event_is_read_differently_than_by_the_decoder() {
    let counts = json!({"prompt_tokens": 9, "input_tokens": 9, "cache_n": 1, "prompt_n": 2});
    let values = json!([
        null,
        true,
        -1,
        3,
        5_000_000_000_u64,
        "",
        "error",
        "a".repeat(2_000),
        counts,
        [],
        ["a"],
        [3],
        [{}, {}]
    ]);

    for (api, event) in TOKEN_EVENTS {
        let event: Value = serde_json::from_str(event).expect("valid JSON");
        for pointer in object_pointers(&event, "") {
            for key in KEYS.split(' ') {
                for value in values.as_array().expect("a list") {
                    let mut changed = event.clone();
                    changed.pointer_mut(&pointer).expect("an object")[key] = value.clone();
                    assert_matches_decoder(api, &changed.to_string(), usize::MAX);
                }
            }
        }
    }
}

#[test]
fn a_truncated_event_adds_no_output() {
    for (api, event) in TOKEN_EVENTS {
        for (length, _) in event.char_indices() {
            assert_matches_decoder(api, &event[..length], usize::MAX);
        }
    }
}

/// Hazard: a proxy drops the blank line between events, and the output seems whole although it has a gap.
#[test]
fn joined_events_are_not_taken_for_the_first_one() {
    for (api, event) in TOKEN_EVENTS {
        for next in [event, "{}", "[DONE]"] {
            assert_matches_decoder(api, &format!("{event} {next}"), usize::MAX);
        }
    }
}

#[test]
fn an_escaped_surrogate_pair_stays_one_character() {
    let event = r#"{"choices":[{"delta":{"content":"\ud83d\ude00"}}]}"#;
    assert_matches_decoder(Api::Chat, event, usize::MAX);
}

proptest! {
    #[test]
    fn neither_the_api_nor_the_split_of_an_event_separates_the_delta_from_the_decoder(
        api in select(&Api::ALL[..]),
        (_, event) in select(&TOKEN_EVENTS[..]),
        piece_bytes in 1..200_usize,
    ) {
        assert_matches_decoder(api, event, piece_bytes);
    }
}
