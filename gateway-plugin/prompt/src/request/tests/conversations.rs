//! Generated conversations in each API: the view of a turn with its response is a prefix of the next turn, however the
//! client writes the JSON.

use std::fmt::Write as _;

use serde_json::json;

use super::*;
use crate::response::Output;

/// A part of the client's message.
#[derive(Clone, Debug)]
enum Part {
    Text(String),
    Image(String),
    Unknown(String),
    /// The result of a tool, with an image or without.
    Result(String, bool),
}

/// A message of the client and the response of the model.
#[derive(Clone, Debug)]
struct Turn {
    parts: Vec<Part>,
    reasoning: String,
    text: String,
    /// The argument of each tool call.
    calls: Vec<String>,
    /// Whether the response has an item or a block of an unknown type.
    has_unknown: bool,
}

/// The choices of a client that engines ignore.
#[derive(Clone, Copy, Debug)]
struct Style {
    /// Number of the object that gets `cache_control`, among those with a type.
    cache_control: usize,
    has_string_content: bool,
    has_reversed_keys: bool,
    is_ascii: bool,
    has_spaces: bool,
}

fn turn() -> impl Strategy<Value = Turn> {
    let part = prop_oneof![
        3 => text().prop_map(Part::Text),
        1 => text().prop_map(Part::Image),
        1 => text().prop_map(Part::Unknown),
        2 => (text(), any::<bool>()).prop_map(|(text, has_image)| Part::Result(text, has_image)),
    ];
    let (parts, calls) = (
        prop::collection::vec(part, 1..3),
        prop::collection::vec(text(), 0..3),
    );
    (parts, text(), text(), calls, any::<bool>()).prop_map(
        |(parts, reasoning, text, calls, has_unknown)| Turn {
            parts,
            reasoning,
            text,
            calls,
            has_unknown,
        },
    )
}

fn style() -> impl Strategy<Value = Style> {
    (0..12_usize, any::<[bool; 4]>()).prop_map(|(cache_control, flags)| Style {
        cache_control,
        has_string_content: flags[0],
        has_reversed_keys: flags[1],
        is_ascii: flags[2],
        has_spaces: flags[3],
    })
}

impl Part {
    fn json(&self, api: Api) -> Value {
        match (self, api) {
            (Self::Text(text), Api::Responses) => json!({"type": "input_text", "text": text}),
            (Self::Text(text), _) => json!({"type": "text", "text": text}),
            (Self::Image(url), Api::Responses) => json!({"type": "input_image", "image_url": url}),
            (Self::Image(data), Api::Messages) => {
                json!({"type": "image", "source": {"type": "base64", "data": data}})
            }
            (Self::Image(url), _) => json!({"type": "image_url", "image_url": {"url": url}}),
            (Self::Unknown(text), _) => json!({"type": "new", "a": {"b": [text, 1], "c": true}}),
            (Self::Result(text, has_image), _) => {
                let image = has_image.then(|| Self::Image(text.clone()));
                let parts = [Self::Text(text.clone())].into_iter().chain(image);
                let parts: Vec<_> = parts.map(|part| part.json(api)).collect();
                if api == Api::Responses {
                    json!({"type": "function_call_output", "call_id": "c", "output": parts})
                } else if api == Api::Messages {
                    json!({"type": "tool_result", "tool_use_id": "c", "content": parts})
                } else {
                    json!({"role": "tool", "tool_call_id": "c", "content": parts})
                }
            }
        }
    }
}

impl Turn {
    /// Returns the client's messages or items.
    fn said(&self, api: Api) -> Vec<Value> {
        let is_message = |part: &&Part| api != Api::Messages && matches!(part, Part::Result(..));
        let (results, parts): (Vec<_>, Vec<_>) = self.parts.iter().partition(is_message);
        let parts: Vec<_> = parts.iter().map(|part| part.json(api)).collect();
        let results = results.into_iter().map(|part| part.json(api));
        results
            .chain([json!({"role": "user", "content": parts})])
            .collect()
    }

    /// Returns the response as messages or items of the next turn, and as the events of a stream.
    fn response(&self, api: Api) -> (Vec<Value>, Vec<Value>) {
        if api == Api::Responses {
            self.items()
        } else if api == Api::Messages {
            self.blocks()
        } else {
            let calls = self.calls.iter().map(|argument| {
                json!({"id": "c", "type": "function", "function": {"name": "f", "arguments": argument}})
            });
            let message = json!({"role": "assistant", "reasoning_content": self.reasoning,
                "content": [{"type": "text", "text": self.text}], "tool_calls": calls.collect::<Value>()});
            let mut delta = message.clone();
            delta["content"] = json!(self.text);
            let event = json!({"choices": [{"delta": delta, "finish_reason": "stop"}]});
            (vec![message], vec![event])
        }
    }

    fn items(&self) -> (Vec<Value>, Vec<Value>) {
        let unknown = json!({"type": "web_search_call", "action": {"query": self.text}});
        let mut items = Vec::from_iter(self.has_unknown.then_some(unknown));
        items.push(if self.reasoning.is_empty() {
            json!({"type": "reasoning", "summary": [], "encrypted_content": "gAAA".repeat(99)})
        } else {
            json!({"type": "reasoning", "content": [{"type": "reasoning_text", "text": self.reasoning}]})
        });
        let content = json!([{"type": "output_text", "text": self.text}]);
        items.push(json!({"type": "message", "role": "assistant", "content": content}));
        items.extend(self.calls.iter().map(|argument| {
            json!({"type": "function_call", "call_id": "c", "name": "f", "arguments": argument})
        }));
        let mut output = items.clone();
        for item in &mut output {
            (item["id"], item["status"]) = (json!("item_1"), json!("completed"));
        }
        let response = json!({"status": "completed", "output": output});
        (
            items,
            vec![json!({"type": "response.completed", "response": response})],
        )
    }

    fn blocks(&self) -> (Vec<Value>, Vec<Value>) {
        let start = |block: &Value| json!({"type": "content_block_start", "content_block": block});
        let deltas = |kind: &str, field: &str, text: &str| {
            let (first, second) = text.split_at(text.floor_char_boundary(text.len() / 2));
            [first, second].map(
                |text| json!({"type": "content_block_delta", "delta": {"type": kind, field: text}}),
            )
        };
        let mut blocks = vec![
            json!({"type": "thinking", "thinking": self.reasoning, "signature": "s"}),
            json!({"type": "text", "text": self.text}),
        ];
        let mut events = vec![start(&json!({"type": "thinking", "thinking": ""}))];
        events.extend(deltas("thinking_delta", "thinking", &self.reasoning));
        events.push(start(&json!({"type": "text", "text": ""})));
        events.extend(deltas("text_delta", "text", &self.text));
        for argument in &self.calls {
            let (mut call, input) = (
                json!({"type": "tool_use", "id": "c", "name": "f", "input": {}}),
                json!({"a": argument}),
            );
            events.push(start(&call));
            // Models write spaces, and clients send the parsed input without them.
            events.extend(deltas(
                "input_json_delta",
                "partial_json",
                &format!("{input:#}"),
            ));
            call["input"] = input;
            blocks.push(call);
        }
        if self.has_unknown {
            blocks.push(json!({"type": "web_search_tool_result", "content": [self.text, 1]}));
            events.extend(blocks.last().map(start));
        }
        events.push(json!({"type": "message_delta", "delta": {"stop_reason": "end_turn"}}));
        (
            vec![json!({"role": "assistant", "content": blocks})],
            events,
        )
    }
}

impl Style {
    fn body(mut self, api: Api, messages: &[Value]) -> String {
        let system = json!([{"type": "text", "text": "be \"brief\""}]);
        let tools = json!([{"type": "web_search"}, {"type": "namespace", "tools": [{"name": "f/\u{4e2d}"}]}]);
        let field = if api == Api::Responses {
            "input"
        } else {
            "messages"
        };
        let body = json!({"model": "m", "system": system, "instructions": "be brief", "tools": tools, field: messages});
        let mut out = String::new();
        self.write("", &body, &mut out);
        out
    }

    fn write(&mut self, key: &str, value: &Value, out: &mut String) {
        let space = if self.has_spaces { " \r\n\t" } else { "" };
        out.push_str(space);
        match value {
            Value::String(text) => self.string(text, out),
            Value::Array(items) => match &items[..] {
                [only] if self.has_string_content && key != "tools" && only["text"].is_string() => {
                    self.write(key, &only["text"], out);
                }
                _ => {
                    out.push('[');
                    for (index, item) in items.iter().enumerate() {
                        out.push_str(if index > 0 { "," } else { "" });
                        self.write(key, item, out);
                    }
                    out.push(']');
                }
            },
            Value::Object(members) => self.object(key, members, out),
            Value::Null | Value::Bool(_) | Value::Number(_) => out.push_str(&value.to_string()),
        }
        out.push_str(space);
    }

    fn object(&mut self, key: &str, members: &serde_json::Map<String, Value>, out: &mut String) {
        let (mut members, mark) = (members.clone(), json!({"type": "ephemeral"}));
        if members.contains_key("type") {
            if self.cache_control == 0 {
                members.shift_insert(
                    usize::from(self.has_spaces),
                    "cache_control".to_owned(),
                    mark,
                );
            }
            self.cache_control = self.cache_control.wrapping_sub(1);
        }
        let mut members = Vec::from_iter(members);
        // Templates render tools in the order of their keys.
        if self.has_reversed_keys && key != "tools" {
            members.reverse();
        }
        out.push('{');
        for (index, (key, member)) in members.iter().enumerate() {
            out.push_str(if index > 0 { "," } else { "" });
            self.write("", &json!(key), out);
            out.push(':');
            self.write(key, member, out);
        }
        out.push('}');
    }

    fn string(self, text: &str, out: &mut String) {
        if !self.is_ascii {
            return out.push_str(&json!(text).to_string());
        }
        out.push('"');
        for unit in text.encode_utf16() {
            let _ = match u8::try_from(unit) {
                Ok(b'/') => write!(out, "\\/"),
                Ok(byte @ b'f'..=b'z') => out.write_char(byte.into()),
                Ok(_) | Err(_) => write!(out, "\\u{unit:04X}"),
            };
        }
        out.push('"');
    }
}

fn answer(api: Api, events: &[Value]) -> Completion {
    let mut output = Output::for_api(api);
    for event in events {
        output.read(format!("data: {event}\n\n").as_bytes(), false);
    }
    output.into_completion()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn each_turn_continues_the_view_of_the_previous_one(turns in prop::collection::vec((turn(), style()), 1..4), last in style()) {
        for api in [Api::Chat, Api::Responses, Api::Messages] {
            let (mut messages, mut before) = (Vec::new(), Vec::new());
            for (turn, style) in &turns {
                messages.extend(turn.said(api));
                let body = style.body(api, &messages);
                let view = view_of_bytes(api, body.as_bytes());
                prop_assert!(view.bytes.starts_with(&before), "{api:?}: {body}");
                let (response, events) = turn.response(api);
                let output = view.form.render(&answer(api, &events));
                // The output must not be a prefix only because it is missing.
                prop_assert!(output.len() > turn.reasoning.len() + turn.text.len() + turn.calls.concat().len());
                let interrupted = answer(api, &events[..style.cache_control.min(events.len())]);
                prop_assert!(output.starts_with(&view.form.render(&interrupted)));
                before = [view.bytes, output].concat();
                messages.extend(response);
            }
            let body = last.body(api, &messages);
            prop_assert!(view_of_bytes(api, body.as_bytes()).bytes.starts_with(&before), "{api:?}: {body}");
        }
    }

    #[test]
    fn escaping_does_not_change_a_text(text in text(), style in style()) {
        let mut body = String::new();
        style.clone().write("", &json!({"prompt": text}), &mut body);
        let canonical = json!(text).to_string();
        let view = view_of_bytes(Api::Completions, body.as_bytes());
        prop_assert_eq!(&view.bytes, &canonical.as_bytes()[1..canonical.len() - 1]);
    }

    #[test]
    fn any_change_of_a_part_changes_the_view(turn in turn()) {
        for api in [Api::Chat, Api::Responses, Api::Messages] {
            let mut changed = turn.clone();
            let (Part::Text(text) | Part::Image(text) | Part::Unknown(text) | Part::Result(text, _)) = &mut changed.parts[0];
            text.push('x');
            let view = |turn: &Turn| view_of(api, &json!({"messages": turn.said(api), "input": turn.said(api)}));
            prop_assert_ne!(view(&turn), view(&changed));
        }
    }

    #[test]
    fn a_damaged_conversation_has_a_view(turn in turn(), style in style(), at in any::<prop::sample::Index>(), byte in any::<u8>()) {
        for api in [Api::Chat, Api::Responses, Api::Messages] {
            let mut body = style.body(api, &[turn.said(api), turn.response(api).0].concat()).into_bytes();
            let at = at.index(body.len());
            let cut = view_of_bytes(api, &body[..at]);
            prop_assert!(cut.form == CompletionForm::Opaque || body[at..].trim_ascii().is_empty());
            body[at] = byte;
            view_of_bytes(api, &body);
        }
    }
}
