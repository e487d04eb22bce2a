//! The view of chats and completions: a turn is a prefix of the next one, and different conversations differ.

use serde_json::json;

use super::*;

fn chat(messages: &[Value]) -> TextView {
    view_of(Api::Chat, &json!({"model": "m", "messages": messages}))
}

#[derive(Clone, Debug)]
struct Call {
    id: String,
    name: String,
    arguments: String,
}

/// Messages of the client, the response, and the form in which the client repeats it.
#[derive(Clone, Debug)]
struct Turn {
    said: Vec<Value>,
    reasoning: String,
    content: String,
    calls: Vec<Call>,
    pieces: usize,
    null_content: bool,
    as_part: bool,
}

fn said() -> impl Strategy<Value = Value> {
    prop_oneof![
        text().prop_map(|t| json!({"role": "user", "content": t})),
        text().prop_map(
            |t| json!({"role": "system", "content": [{"type": "text", "text": t}, {"type": "text", "text": "b"}]})
        ),
        (text(), text()).prop_map(|(t, id)| json!({"role": "tool", "content": t, "tool_call_id": id})),
        (text(), text()).prop_map(|(t, name)| json!({"role": "user", "name": name, "content": t, "refusal": null})),
        text().prop_map(|u| json!({"role": "user", "content": [{"type": "image_url", "image_url": {"url": u}}]})),
        Just(json!({"role": "user"})),
    ]
}

fn turn() -> impl Strategy<Value = Turn> {
    let call = (text(), text(), text()).prop_map(|(id, name, arguments)| Call {
        id,
        name,
        arguments,
    });
    (
        prop::collection::vec(said(), 1..4),
        prop_oneof![Just(String::new()), text()],
        text(),
        prop::collection::vec(call, 0..3),
        1..6usize,
        any::<bool>(),
        any::<bool>(),
    )
        .prop_map(
            |(said, reasoning, content, calls, pieces, null_content, as_part)| Turn {
                said,
                reasoning,
                content,
                calls,
                pieces,
                null_content,
                as_part,
            },
        )
}

fn pieces(text: &str, count: usize) -> Vec<String> {
    let chars: Vec<char> = text.chars().collect();
    chars
        .chunks(chars.len().div_ceil(count).max(1))
        .map(|chunk| chunk.iter().collect())
        .collect()
}

impl Turn {
    /// Returns the response of a stream.
    fn streamed(&self) -> Completion {
        let mut answer = Completion::default();
        pieces(&self.reasoning, self.pieces)
            .iter()
            .for_each(|piece| answer.push_reasoning(piece));
        pieces(&self.content, self.pieces)
            .iter()
            .for_each(|piece| answer.push_content(piece));
        for (index, call) in self.calls.iter().enumerate() {
            let (id, name) = (Some(call.id.clone()), Some(call.name.clone()));
            answer.push_tool_call(&ToolCallDelta {
                index,
                id,
                name,
                arguments: None,
            });
            for piece in pieces(&call.arguments, self.pieces) {
                answer.push_tool_call(&ToolCallDelta {
                    index,
                    id: None,
                    name: None,
                    arguments: Some(piece),
                });
            }
        }
        answer.finish();
        answer
    }

    /// Returns the response as a message of the next turn.
    fn echoed(&self) -> Value {
        let calls: Vec<Value> = self
            .calls
            .iter()
            .map(|c| json!({"id": c.id, "type": "function", "function": {"name": c.name, "arguments": c.arguments}}))
            .collect();
        let content = match (self.content.is_empty() && self.null_content, self.as_part) {
            (true, _) => Value::Null,
            (false, true) => json!([{"type": "text", "text": self.content}]),
            (false, false) => json!(self.content),
        };
        let mut message =
            json!({"role": "assistant", "content": content, "refusal": null, "annotations": []});
        if !self.reasoning.is_empty() {
            message["reasoning_content"] = json!(self.reasoning);
        }
        if !calls.is_empty() || self.null_content {
            message["tool_calls"] = if calls.is_empty() {
                Value::Null
            } else {
                json!(calls)
            };
        }
        message
    }
}

/// Returns the fields of a rendering.
fn parse_back(bytes: &[u8]) -> Vec<(u8, Vec<u8>)> {
    let mut fields: Vec<(u8, Vec<u8>)> = Vec::new();
    for byte in bytes {
        if matches!(byte, 0xC0 | 0xC1 | 0xF5..=0xFF) {
            fields.push((*byte, Vec::new()));
        } else {
            fields
                .last_mut()
                .expect("a rendering opens with a frame")
                .1
                .push(*byte);
        }
    }
    fields
}

/// Returns the expected fields of a message.
fn fields_of(message: &Value) -> Vec<(u8, Vec<u8>)> {
    let text = |value: &Value| {
        let quoted = value.to_string().into_bytes();
        quoted[1..quoted.len() - 1].to_vec()
    };
    let mut fields = vec![(0xFF, text(&message["role"])), (0xFE, Vec::new())];
    match &message["content"] {
        Value::Array(parts) => {
            for (i, part) in parts.iter().enumerate() {
                if i > 0 {
                    fields.push((0xFC, Vec::new()));
                }
                match part["text"].as_str() {
                    Some(_) => fields
                        .last_mut()
                        .expect("a body")
                        .1
                        .extend(text(&part["text"])),
                    None => fields.push((0xFB, Vec::new())),
                }
            }
        }
        content @ Value::String(_) => fields.last_mut().expect("a body").1.extend(text(content)),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Object(_) => {}
    }
    for (tag, key) in [(0xF6, "name"), (0xF5, "tool_call_id")] {
        if message[key].as_str().is_some_and(|value| !value.is_empty()) {
            fields.push((tag, text(&message[key])));
        }
    }
    fields.push((0xFD, Vec::new()));
    fields
}

proptest! {
    #[test]
    fn a_turn_and_its_response_are_a_prefix_of_the_next_turn(turns in prop::collection::vec(turn(), 1..6)) {
        let mut messages = Vec::new();
        let mut before: Vec<u8> = Vec::new();
        for turn in &turns {
            messages.extend(turn.said.iter().cloned());
            let prompt = chat(&messages);
            prop_assert!(prompt.bytes.starts_with(&before));
            before = prompt.bytes.clone();
            before.extend(prompt.form.render(&turn.streamed()));
            messages.push(turn.echoed());
        }
        prop_assert!(chat(&messages).bytes.starts_with(&before));
    }

    #[test]
    fn an_incomplete_response_is_a_prefix_of_the_complete_one(turn in turn(), take in 0..8usize) {
        let mut whole = chat(&turn.said).bytes;
        whole.extend(CompletionForm::Message.render(&turn.streamed()));
        let mut answer = Completion::default();
        answer.push_reasoning(&turn.reasoning);
        pieces(&turn.content, 4).iter().take(take).for_each(|piece| answer.push_content(piece));
        if take > 4 {
            for (index, call) in turn.calls.iter().enumerate().take(take - 4) {
                let (id, name) = (Some(call.id.clone()), Some(call.name.clone()));
                answer.push_tool_call(&ToolCallDelta { index, id, name, arguments: Some(call.arguments.clone()) });
            }
        }
        let mut part = chat(&turn.said).bytes;
        part.extend(CompletionForm::Message.render(&answer));
        prop_assert!(whole.starts_with(&part));
    }

    #[test]
    fn different_conversations_have_different_renderings(said in prop::collection::vec(said(), 1..6)) {
        let mut found = parse_back(&chat(&said).bytes);
        for field in &mut found {
            if field.0 == 0xFB {
                field.1.clear();
            }
        }
        let mut expected: Vec<_> = said.iter().flat_map(fields_of).collect();
        expected.extend([(0xFF, b"assistant".to_vec()), (0xFE, Vec::new())]);
        prop_assert_eq!(found, expected);
    }

    #[test]
    fn a_completion_continues_its_prompt(prompt_text in text(), answer_text in text()) {
        let first = view_of(Api::Completions, &json!({"prompt": prompt_text}));
        let mut answer = Completion::default();
        answer.push_content(&answer_text);
        answer.finish();
        let mut before = first.bytes.clone();
        before.extend(first.form.render(&answer));
        let next = view_of(Api::Completions, &json!({"prompt": format!("{prompt_text}{answer_text} more")}));
        prop_assert!(next.bytes.starts_with(&before));
    }
}

#[test]
fn text_is_unchanged() {
    let bytes = chat(&[json!({"role": "user", "content": "h\u{e9}llo \u{1F600}"})]).bytes;
    assert_eq!(
        bytes,
        [
            b"\xFFuser\xFEh\xC3\xA9llo \xF0\x9F\x98\x80\xFD".as_slice(),
            b"\xFFassistant\xFE"
        ]
        .concat()
    );
}

#[test]
fn tools_and_template_options_precede_the_messages() {
    let spaced = br#"{"messages":[{"role":"user","content":"x"}],"tools":[ {"b": 1,  "a": 2} ]}"#;
    let tight = br#"{"messages":[{"role":"user","content":"x"}],"tools":[{"b":1,"a":2}]}"#;
    let render = |body: &[u8]| view_of_bytes(Api::Chat, body).bytes;
    assert_eq!(render(spaced), render(tight));
    assert!(render(tight).starts_with(b"\xC1[{\"b\":1,\"a\":2}]\xFFuser\xFE"));
    let without = br#"{"messages":[{"role":"user","content":"x"}],"tools":[]}"#;
    assert!(render(without).starts_with(b"\xFFuser"));
    let thinking = br#"{"messages":[],"chat_template_kwargs":{"enable_thinking":false}}"#;
    assert!(render(thinking).starts_with(b"\xC0\xC0{\"enable_thinking\":false}\xC0"));
}

#[test]
fn reasoning_does_not_continue_an_open_message() {
    let body = json!({"messages": [{"role": "assistant", "content": "Once"}], "continue_final_message": true});
    let open = view_of(Api::Chat, &body);
    assert_eq!(
        (open.bytes.as_slice(), open.form),
        (
            b"\xFFassistant\xFEOnce".as_slice(),
            CompletionForm::Continuation
        )
    );
    let mut answer = Completion::default();
    answer.push_content(" upon");
    answer.finish();
    assert_eq!(open.form.render(&answer), b" upon\xFD");
    answer.push_reasoning("hm");
    assert!(open.form.render(&answer).is_empty());
}

#[test]
fn only_the_start_of_a_long_response_is_used() {
    let mut answer = Completion::default();
    answer.push_content("short");
    answer.push_content(&"x".repeat(COMPLETION_BYTES_MAX));
    answer.push_content("late");
    answer.push_tool_call(&ToolCallDelta {
        index: usize::MAX,
        ..ToolCallDelta::default()
    });
    answer.finish();
    assert_eq!(CompletionForm::Message.render(&answer), b"short");
}
