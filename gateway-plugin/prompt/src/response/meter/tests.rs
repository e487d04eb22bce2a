//! The ways in which a client can shape a response, none of which may change its charge by much.

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::{Api, Output};

/// Meters a body, and checks that the result does not depend on how the network splits it.
fn meter(body: &str) -> TokenCounts {
    let whole = meter_in_pieces(body.as_bytes(), body.len());
    for piece_bytes in [1, 7] {
        assert_eq!(meter_in_pieces(body.as_bytes(), piece_bytes), whole);
    }
    whole
}

fn meter_in_pieces(body: &[u8], piece_bytes: usize) -> TokenCounts {
    let mut output = Output::for_api(Api::Chat);
    for piece in body.chunks(piece_bytes) {
        output.read(piece, false);
    }
    output.tokens()
}

fn stream(events: &[Value]) -> String {
    events
        .iter()
        .map(|event| format!("data: {event}\n\n"))
        .collect()
}

fn chunk(delta: Value) -> Value {
    json!({"id": "chatcmpl-1", "model": "a model", "choices": [{"index": 0, "delta": delta, "finish_reason": null}]})
}

fn words(count: usize) -> String {
    " the".repeat(count)
}

#[track_caller]
fn assert_about(tokens: u64, expected: u64) {
    assert!(
        tokens.abs_diff(expected) <= expected / 20,
        "{tokens} tokens instead of {expected}"
    );
}

#[test]
fn every_kind_of_output_costs_the_same_in_events_of_any_size() {
    let formats: [fn(&str) -> Value; 12] = [
        |text| chunk(json!({"content": text})),
        |text| chunk(json!({"role": "assistant", "content": [{"type": "text", "text": text}]})),
        |text| chunk(json!({"reasoning_content": text, "content": null})),
        |text| chunk(json!({"reasoning": text, "reasoning_content": text})),
        |text| chunk(json!({"tool_calls": [{"index": 3, "function": {"arguments": text}}]})),
        |text| chunk(json!({"a_future_field": text})),
        |text| json!({"choices": [{"text": text}], "usage": {"completion_tokens": 0}}),
        |text| json!({"choices": [{"index": 5_000, "text": text}]}),
        |text| json!({"type": "response.function_call_arguments.delta", "delta": text}),
        |text| json!({"index": 1, "delta": {"type": "thinking_delta", "thinking": text}}),
        |text| json!({"index": 1, "delta": {"type": "input_json_delta", "partial_json": text}}),
        |text| json!({"type": "content-delta", "delta": {"message": {"content": {"text": text}}}}),
    ];

    for format in formats {
        for tokens_per_event in [1, 4, 200] {
            let events = vec![format(&words(tokens_per_event)); 200 / tokens_per_event];
            assert_about(meter(&stream(&events)).estimated_output, 200);
        }
    }
}

#[test]
fn withheld_text_counts_by_its_events_ids_or_logprobs() {
    let mut events = vec![chunk(json!({"role": "assistant", "content": ""}))];
    events.extend(vec![chunk(json!({"content": ""})); 100]);
    assert_eq!(meter(&stream(&events)).output(), 100);

    // When the text finally arrives, it is not charged a second time.
    events.push(chunk(json!({"content": words(100)})));
    assert_about(meter(&stream(&events)).output(), 100);

    let logprob = json!({"token": "a", "bytes": [97], "top_logprobs": [{"token": "b"}]});
    for choice in [
        json!({"text": "", "token_ids": vec![7; 50], "prompt_token_ids": [1, 2]}),
        json!({"text": "", "logprobs": {"tokens": vec!["a"; 50]}}),
        json!({"delta": {"content": ""}, "logprobs": {"content": vec![logprob; 50]}}),
    ] {
        assert_eq!(meter(&stream(&[json!({"choices": [choice]})])).output(), 50);
    }
}

#[test]
fn a_usage_report_replaces_the_estimate_only_up_to_that_report() {
    let text = chunk(json!({"content": words(100)}));
    let usage = json!({"choices": [], "usage": {"prompt_tokens": 9, "completion_tokens": 60}});

    let corrected = meter(&stream(&[text.clone(), usage.clone()]));
    assert_eq!((corrected.prompt, corrected.output()), (Some(9), 60));

    assert_about(meter(&stream(&[usage, text])).output(), 160);
}

#[test]
fn usage_in_a_delta_counts_but_usage_in_tool_arguments_does_not() {
    let usage = json!({"usage": {"billed_units": {"output_tokens": 7}}});
    let cohere_end = json!({"type": "message-end", "delta": usage});
    let tool_call = chunk(json!({"tool_calls": [{"function": {"arguments": usage}}]}));

    assert_eq!(meter(&stream(&[cohere_end])).reported_output, 7);
    assert_eq!(meter(&stream(&[tool_call])).reported_output, 0);
}

#[test]
fn the_reports_of_parallel_sequences_add_up() {
    let formats: [fn(u64, Value) -> Value; 2] = [
        |index, usage| json!({"choices": [{"index": index, "text": "a"}], "usage": usage}),
        |index, usage| json!({"text": "all text so far", "meta_info": usage, "index": index}),
    ];

    for format in formats {
        let mut events = Vec::new();
        for tokens in [50, 100] {
            let usage = json!({"prompt_tokens": 9, "completion_tokens": tokens});
            events.extend((0..8).map(|index| format(index, usage.clone())));
        }
        assert_eq!(meter(&stream(&events)).output(), 800);
    }
}

#[test]
fn usage_is_found_anywhere_in_a_body_but_not_in_echoed_input() {
    let forged = json!({"usage": {"prompt_tokens": 1, "total_tokens": 1}});
    let results =
        vec![json!({"document": forged, "text": format!("]}}\\{forged}"), "score": -1e-9}); 20];

    for body in [
        json!({"usage": {"total_tokens": 800}, "results": results}),
        json!({"data": results, "usage": {"prompt_tokens": 800}, "metadata": forged}),
        json!({"results": results, "meta": {"billed_units": {"input_tokens": 800.0}}}),
        json!([{"meta_info": {"prompt_tokens": 300}}, {"meta_info": {"prompt_tokens": 500}}]),
        json!({"usage": {"input_tokens": 300, "cache_read_input_tokens": 500}}),
        json!({"usage": {"prompt_tokens": 800, "cache_read_input_tokens": 500}}),
        json!({"text": "", "duration": 16.2}),
        json!({"text": "", "usage": {"type": "duration", "seconds": 16}}),
    ] {
        for text in [format!("{body}"), format!("\n{body:#}")] {
            assert_eq!(meter(&text).prompt, Some(800), "{text}");
        }
    }
}

#[test]
fn counting_continues_where_the_text_cannot_be_collected() {
    let padding = "x".repeat(5 << 20);
    let text = words(100);
    let mut output = Output::for_api(Api::Chat);

    for event in [
        format!(r#"{{"choices":[{{"score":NaN,"delta":{{"content":"\ud800{text}"}}}}]}}"#),
        format!(r#"{{"padding":"{padding}","choices":[{{"delta":{{"content":"{text}"}}}}]}}"#),
        r#"{"unfinished": [[""#.to_owned(),
        chunk(json!({"content": text})).to_string(),
    ] {
        output.read(format!("data: {event}\n\n").as_bytes(), false);
    }

    assert!(output.is_partial());
    assert_about(output.tokens().output(), 300);
}

#[test]
fn an_unfinished_event_counts() {
    let event = stream(&[chunk(json!({"content": words(200)}))]);
    let text_start = event.find(" the").expect("the event has text");

    assert_about(meter(&event[..text_start + words(100).len()]).output(), 100);
}

proptest! {
    #[test]
    fn arbitrary_bodies_count_the_same_in_any_pieces(
        body in r#"(data: |\n|\r|[\[\]{}":,\\ ]|"choices":|"delta":|"usage":|"index":|"output_tokens":|\\u00e9|é|a|[0-9]{1,21}){1,60}"#,
    ) {
        meter(&body);
    }
}
