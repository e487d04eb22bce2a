//! Streams and bodies of all APIs, as the engines send them.

use serde_json::json;

use super::*;
use crate::request::CompletionForm;

fn read(events: &[&str]) -> Output {
    let mut output = Output::for_api(Api::Chat);
    events
        .iter()
        .for_each(|event| output.read(format!("data: {event}\n\n").as_bytes(), false));
    output.end();
    output
}

fn render(output: Output) -> Vec<u8> {
    CompletionForm::Message.render(&output.into_completion())
}

const WHOLE: &str = r#"{"choices":[{"index":0,"message":{"role":"assistant","content":"Hello","tool_calls":[{"id":"c1","type":"function",
        "function":{"name":"f","arguments":"{\"a\":1}"}}]},"finish_reason":"tool_calls"}],"usage":{"prompt_tokens":9}}"#;

#[test]
fn a_stream_and_a_non_streaming_response_have_the_same_text() {
    let streamed = read(&[
        r#"{"choices":[{"index":0,"delta":{"role":"assistant","content":""}}]}"#,
        r#"{"choices":[{"index":1,"delta":{"content":"other"}},{"index":0,"delta":{"content":"Hel"}}]}"#,
        r#"{"choices":[{"index":0,"delta":{"content":"lo"},"finish_reason":null}]}"#,
        r#"{"choices":[{"index":0,"delta":{"tool_calls":[{"index":0,"id":"c1","function":{"name":"f","arguments":""}}]}}]}"#,
        r#"{"choices":[{"index":0,"delta":{"tool_calls":[{"index":0,"function":{"arguments":"{\"a\":"}}]}}]}"#,
        r#"{"choices":[{"index":0,"delta":{"tool_calls":[{"index":0,"function":{"arguments":"1}"}}]}}]}"#,
        r#"{"choices":[{"index":0,"delta":{},"finish_reason":"tool_calls"}]}"#,
        r#"{"choices":[],"usage":{"prompt_tokens":9,"prompt_tokens_details":{"cached_tokens":4}}}"#,
        "[DONE]",
    ]);
    assert!(streamed.is_done() && !streamed.is_partial());
    assert_eq!(
        streamed.usage(),
        Some(Usage {
            prompt_tokens: 9,
            cached_tokens: Some(4)
        })
    );
    for size in [1, 100, WHOLE.len()] {
        let mut whole = Output::for_api(Api::Chat);
        for (at, piece) in WHOLE.as_bytes().chunks(size).enumerate() {
            whole.read(piece, (at + 1) * size >= WHOLE.len());
        }
        whole.end();
        assert!(whole.has_begun());
        assert_eq!(render(whole), b"Hello\xF9f\xF8{\\\"a\\\":1}\xF7c1\xFD");
    }
    assert_eq!(render(streamed), b"Hello\xF9f\xF8{\\\"a\\\":1}\xF7c1\xFD");
}

#[test]
fn completions_contain_text() {
    let output = read(&[
        r#"{"choices":[{"index":0,"text":" wor"}]}"#,
        r#"{"choices":[{"text":"ld","finish_reason":"stop"}]}"#,
    ]);
    assert_eq!(
        CompletionForm::Text.render(&output.into_completion()),
        b" world"
    );
}

/// Valid responses of llama.cpp, TGI and others. The text before the unreadable part stays.
#[test]
fn unusual_parts_end_the_text_and_nothing_else() {
    let unusual = [
        r#"{"choices":[{"index":0,"delta":{"tool_calls":[{"function":{"name":"f","arguments":{"a":1}}}]}}]}"#,
        r#"{"choices":[{"index":0,"delta":{"tool_calls":{"function":{"name":"f"}}}}]}"#,
        r#"{"choices":[{"index":0,"delta":{"content":[{"type":"text","text":"x"}]}}]}"#,
        r#"{"choices":[{"index":0,"delta":{"content":"x"},"logprobs":{"content":[{"logprob":NaN}]}}]}"#,
        r#"{"choices":[{"index":0,"delta":{"content":"\ud800"}}]}"#,
        "<html>",
        "[1]",
    ];
    for event in unusual {
        let hello = r#"{"choices":[{"index":0,"delta":{"content":"Hello"}}]}"#;
        let output = read(&[
            hello,
            event,
            hello,
            r#"{"choices":[],"usage":{"prompt_tokens":9}}"#,
        ]);
        assert!(output.is_partial() && !output.has_error(), "{event}");
        assert_eq!(
            output.usage().map(|usage| usage.prompt_tokens),
            Some(9),
            "{event}"
        );
        assert_eq!(render(output), b"Hello", "{event}");
    }
    let both = r#"{"choices":[{"delta":{"content":"a"},"message":{"content":"a"}}]}"#;
    assert_eq!(
        render(read(&["", both])),
        b"a",
        "delta next to message, after an empty event"
    );
}

#[test]
fn other_apis_report_the_same_response() {
    let texts = |api: Api, events: &[Value], form: CompletionForm| {
        let output = stream(api, events);
        let usage = output.usage();
        (
            form.render(&output.into_completion()),
            usage.map(|usage| (usage.prompt_tokens, usage.cached_tokens)),
        )
    };
    // The next item can be the model's, too, so its message has no end.
    let expected = (
        b"Hello\xF9f\xF8{\\\"a\\\":1}\xF7c1".to_vec(),
        Some((9, Some(4))),
    );
    let output = json!([
        {"type": "message", "role": "assistant", "content": [{"type": "output_text", "text": "Hello"}]},
        {"type": "function_call", "call_id": "c1", "name": "f", "arguments": "{\"a\":1}"},
    ]);
    let usage = json!({"input_tokens": 9, "input_tokens_details": {"cached_tokens": 4}});
    let whole =
        json!({"object": "response", "status": "completed", "output": output, "usage": usage});
    let delta = json!({"type": "response.output_text.delta", "delta": "Hello"});
    let streamed = [
        json!({"type": "response.created"}),
        delta,
        json!({"type": "response.completed", "response": whole}),
    ];
    assert_eq!(
        texts(Api::Responses, &streamed, CompletionForm::Items),
        expected
    );
    let mut named = Output::for_api(Api::Responses);
    named.read(
        b"data: {\"type\":\"response.created\",\"response\":{\"id\":\"resp_1\"}}\n\n",
        false,
    );
    assert_eq!(
        (named.take_id().as_deref(), named.take_id()),
        (Some("resp_1"), None)
    );
    let answer = body(Api::Responses, &whole).into_completion();
    assert_eq!(CompletionForm::Items.render(&answer), expected.0);

    let expected = (b"Hello\xF9f\xF8{\"a\":1}\xF7c1\xFD".to_vec(), expected.1);
    let usage = json!({"input_tokens": 5, "cache_read_input_tokens": 4});
    let call = json!({"type": "tool_use", "id": "c1", "name": "f", "input": {}});
    let streamed = [
        json!({"type": "message_start", "message": {"usage": usage}}),
        json!({"type": "ping"}),
        json!({"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}}),
        json!({"type": "content_block_delta", "index": 0, "delta": {"type": "text_delta", "text": "Hello"}}),
        json!({"type": "content_block_start", "index": 1, "content_block": call}),
        json!({"type": "content_block_delta", "index": 1, "delta": {"type": "input_json_delta", "partial_json": "{\"a\":1}"}}),
        json!({"type": "message_delta", "delta": {"stop_reason": "tool_use"}, "usage": {"output_tokens": 3}}),
        json!({"type": "message_stop"}),
    ];
    assert_eq!(
        texts(Api::Messages, &streamed, CompletionForm::Blocks),
        expected
    );
    let call = json!({"type": "tool_use", "id": "c1", "name": "f", "input": {"a": 1}});
    let whole = json!({"type": "message", "content": [{"type": "text", "text": "Hello"}, call], "usage": usage});
    let answer = body(Api::Messages, &whole).into_completion();
    assert_eq!(CompletionForm::Blocks.render(&answer), expected.0);
}

#[test]
fn all_forms_of_sglangs_native_response_have_the_same_output() {
    let result = |text: &str, ids: &[u32], tokens: u32| {
        let finish = (tokens == 3).then(|| json!({"type": "length", "length": 3}));
        let meta = json!({"finish_reason": finish, "prompt_tokens": 9, "completion_tokens": tokens, "cached_tokens": 4});
        json!({"text": text, "output_ids": ids, "meta_info": meta})
    };
    let (api, whole) = (Api::SglangGenerate, result("aab", &[1, 1, 2], 3));
    let mut other = result("x", &[9], 1);
    other["index"] = json!(1);
    for output in [
        body(api, &whole),
        stream(
            api,
            &[
                result("a", &[1], 1),
                result("aa", &[1, 1], 2),
                other,
                whole.clone(),
            ],
        ),
        stream(
            api,
            &[
                result("a", &[1], 1),
                result("a", &[1], 2),
                result("b", &[2], 3),
            ],
        ),
    ] {
        let usage = output
            .usage()
            .map(|usage| (usage.prompt_tokens, usage.cached_tokens));
        assert_eq!(
            (usage, output.tokens().reported_output),
            (Some((9, Some(4))), 3)
        );
        assert!(output.has_begun() && !output.has_error());
        let answer = output.into_completion();
        assert_eq!(CompletionForm::Text.render(&answer), b"aab");
        assert_eq!(
            (answer.computed_ids(), answer.is_finished()),
            (&[1, 1][..], true)
        );
    }
    let batch = body(api, &json!([whole, whole]));
    assert_eq!(batch.usage().map(|usage| usage.prompt_tokens), Some(18));
    let aborted =
        json!({"text": "", "meta_info": {"finish_reason": {"type": "abort", "status_code": 503}}});
    let aborted = stream(api, &[aborted]);
    assert!(aborted.has_error() && !aborted.has_begun());
}

#[test]
fn an_aborted_stream_is_a_refusal_unless_it_had_output() {
    let has_error = |deltas: &[Value]| {
        let refusals = Refusals {
            errors: &[],
            can_be_empty: true,
        };
        let mut output = Output::for_api(Api::Chat).with_refusals(refusals);

        let events = deltas
            .iter()
            .map(|delta| json!({"choices": [{"delta": delta}]}));
        let abort = json!({"choices": [{"delta": {"content": ""}, "finish_reason": "abort"}]});
        for event in events.chain([abort]) {
            output.read(format!("data: {event}\n\n").as_bytes(), false);
        }
        output.has_error()
    };

    assert!(has_error(&[]));
    assert!(has_error(&[json!({"role": "assistant", "content": ""})]));
    assert!(!has_error(&[json!({"content": "a"})]));
}

#[test]
fn an_aborted_body_with_output_is_no_refusal_even_without_usage() {
    let chat = json!({"choices": [{"message": {"content": "a"}, "finish_reason": "abort"}]});
    let content = json!([{"type": "text", "text": "a"}]);
    let message = json!({"type": "message", "content": content});
    let response =
        json!({"status": "incomplete", "output": [{"type": "message", "content": content}]});

    for (api, body) in [
        (Api::Chat, chat),
        (Api::Messages, message),
        (Api::Responses, response),
    ] {
        let refusals = Refusals {
            errors: &[],
            can_be_empty: true,
        };
        let mut output = Output::for_api(api).with_refusals(refusals);

        output.read(body.to_string().as_bytes(), true);

        assert!(!output.has_error(), "{api:?}");
    }
}

#[test]
fn an_error_in_the_response_is_detected() {
    assert!(read(&[r#"{"error":{"message":"out of memory"}}"#]).has_error());
    assert!(!read(&[r#"{"error":null,"choices":[]}"#]).has_error());
}

#[test]
fn a_last_event_without_its_empty_line_counts_at_the_end() {
    let mut output = Output::for_api(Api::Chat);
    output.read(b"data: [DONE]", false);
    assert!(!output.is_done());

    output.end();
    assert!(output.is_done());
}

#[test]
fn an_endless_line_or_event_stops_the_collection() {
    let text = "x".repeat(64 << 10);

    for piece in [format!("data: {text}\n"), text] {
        let mut output = Output::for_api(Api::Chat);
        for _ in 0..=EVENT_BYTES_MAX >> 16 {
            assert!(output.memory_bytes() <= 2 * EVENT_BYTES_MAX);
            output.read(piece.as_bytes(), false);
        }

        assert!(output.is_partial() && output.is_ignored());
        assert_eq!(output.memory_bytes(), 0);
    }
}

fn stream(api: Api, events: &[Value]) -> Output {
    let mut output = Output::for_api(api);
    for event in events {
        output.read(format!("data: {event}\n\n").as_bytes(), false);
    }
    output
}

fn body(api: Api, body: &Value) -> Output {
    let mut output = Output::for_api(api);
    output.read(body.to_string().as_bytes(), true);
    output
}

#[test]
fn output_tokens_are_read_for_every_api() {
    let chunk = json!({"choices": [], "usage": {"prompt_tokens": 9, "completion_tokens": 7}});
    let usage = json!({"input_tokens": 9, "output_tokens": 7});
    let response = json!({"status": "completed", "output": [], "usage": usage});
    let completed = json!({"type": "response.completed", "response": response});
    let message = json!({"type": "message", "content": [], "usage": usage});
    let delta = json!({"type": "message_delta", "delta": {}, "usage": usage});
    for (api, event, whole) in [
        (Api::Chat, &chunk, &chunk),
        (Api::Completions, &chunk, &chunk),
        (Api::Responses, &completed, &response),
        (Api::Messages, &delta, &message),
    ] {
        for output in [stream(api, std::slice::from_ref(event)), body(api, whole)] {
            assert_eq!(output.tokens().reported_output, 7, "{api:?}");
            assert_eq!(output.usage().map(|usage| usage.prompt_tokens), Some(9));
        }
    }
}

#[test]
fn events_before_the_first_token_do_not_count_and_text_does() {
    let start = json!({"type": "message_start", "message": {"usage": {"input_tokens": 9, "output_tokens": 1}}});
    let block =
        json!({"type": "content_block_start", "content_block": {"type": "text", "text": ""}});
    let created = json!({"type": "response.created", "response": {"output": [], "error": null}});
    let cases = [
        (
            Api::Chat,
            vec![json!({}), json!({"choices": []})],
            json!({"choices": [{"delta": {"content": "a"}}]}),
        ),
        (
            Api::Completions,
            vec![json!({"choices": []})],
            json!({"choices": [{"text": "a"}]}),
        ),
        (
            Api::VllmGenerate,
            vec![json!({"choices": []})],
            json!({"choices": [{"index": 0, "token_ids": [7]}]}),
        ),
        (
            Api::Responses,
            vec![created, json!({"type": "response.in_progress"})],
            json!({"type": "response.output_text.delta", "delta": "a"}),
        ),
        (
            Api::Messages,
            vec![start, json!({"type": "ping"}), block],
            json!({"type": "content_block_delta", "delta": {"type": "text_delta", "text": "a"}}),
        ),
    ];
    for (api, mut events, token) in cases {
        let mut output = stream(api, &events);
        output.read(b": keep-alive\n\n", false);
        assert!(!output.has_begun() && !output.has_error(), "{api:?}");
        events.extend([token.clone(), token]);
        let output = stream(api, &events);
        assert!(output.has_begun(), "{api:?}");
        assert_eq!(
            (output.tokens().estimated_output, output.output_events()),
            (2, 2),
            "{api:?}"
        );
    }
}

#[test]
fn errors_within_streams_are_detected_for_every_api() {
    let nested = json!({"error": {"message": "out of memory", "code": 500}});
    let flat = json!({"object": "error", "message": "out of memory", "code": 500});
    for api in Api::ALL {
        for error in [&nested, &flat] {
            let output = stream(api, std::slice::from_ref(error));
            assert!(output.has_error() && !output.has_begun(), "{api:?} {error}");
        }
    }
    for (api, error) in [
        (
            Api::Chat,
            json!({"choices": [{"index": 1, "finish_reason": "error"}]}),
        ),
        (
            Api::Chat,
            json!({"choices": "unreadable", "error": "out of memory"}),
        ),
        (Api::Responses, json!({"type": "response.failed"})),
        (
            Api::Responses,
            json!({"type": "error", "message": "out of memory"}),
        ),
        (Api::Responses, json!({"status": "failed", "output": []})),
        (
            Api::Messages,
            json!({"type": "error", "error": {"type": "api_error"}}),
        ),
    ] {
        assert!(
            stream(api, std::slice::from_ref(&error)).has_error(),
            "{error}"
        );
    }
}
