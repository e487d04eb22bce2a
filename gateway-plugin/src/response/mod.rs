//! [`Output`]: reads the text, the token ids and the reported usage of responses.
//!
//! Engines send many forms of valid responses. If a part cannot be read, the text after it is ignored. Not here: the effect
//! on coverage (`choice`).

mod chunks;
mod items;
mod sse;

use serde_json::Value;

use self::chunks::{Chunk, UsageOnly};
pub use self::sse::{Overlong, SseParser};
use crate::request::{Answer, Api};

/// Maximum size of a non-streaming response, in bytes. The text of a larger one is ignored.
const PIECE_BYTES_MAX: usize = 16 << 20;

/// Token counts that a worker reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Tokens of the prompt; 0 if the worker does not report them.
    pub prompt_tokens: u64,
    /// Tokens of the prompt that were cached; `None` if the worker does not report them.
    pub cached_tokens: Option<u64>,
}

/// Contents of an event or a body, besides its text.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Part {
    /// Whether the engine has computed the prompt.
    has_begun: bool,
    has_error: bool,
    prompt_tokens: Option<u64>,
    cached_tokens: Option<u64>,
}

/// The received part of a response.
#[derive(Debug, Default)]
pub struct Output {
    /// `None`: a chat API.
    api: Option<Api>,
    /// Tool calls so far, for the messages API.
    calls: usize,
    format: Format,
    answer: Answer,
    usage: Option<Usage>,
    /// ID of a response of the responses API, until it is taken.
    id: Option<String>,
    has_id: bool,
    has_begun: bool,
    is_done: bool,
    has_error: bool,
    is_partial: bool,
}

/// Form of a response body.
#[derive(Debug, Default)]
enum Format {
    /// No byte has arrived.
    #[default]
    Unknown,
    Events(SseParser),
    /// The received part of a JSON body.
    Piece(Vec<u8>),
    /// The rest of the body is not read.
    Ignored,
}

impl Output {
    /// Creates a reader for a response of this API.
    #[must_use]
    pub fn of(api: Api) -> Self {
        Self {
            api: Some(api),
            ..Self::default()
        }
    }

    /// Creates a reader that ignores the body, for compressed bodies and other APIs.
    #[must_use]
    pub fn ignored() -> Self {
        Self {
            format: Format::Ignored,
            ..Self::default()
        }
    }

    /// Reads a part of the body. `is_last` states that the body ends with it.
    pub fn read(&mut self, data: &[u8], is_last: bool) {
        if let Format::Unknown = self.format {
            // A stream of events never starts with a brace, whatever its content type.
            self.format = match data.trim_ascii_start().first() {
                None => return,
                Some(b'{') => Format::Piece(Vec::new()),
                Some(_) => Format::Events(SseParser::default()),
            };
        }
        match &mut self.format {
            Format::Unknown | Format::Ignored => self.has_begun = true,
            Format::Events(_) => {
                self.events(|parser, on_event| parser.feed(data, on_event).is_ok())
            }
            Format::Piece(before) if is_last && before.is_empty() => {
                self.event(data);
                self.format = Format::Ignored;
            }
            Format::Piece(before) if before.len() + data.len() > PIECE_BYTES_MAX => self.give_up(),
            Format::Piece(before) => {
                before.extend_from_slice(data);
                self.has_begun = true;
            }
        }
    }

    /// Reads what is left when the body ends.
    pub fn end(&mut self) {
        match std::mem::take(&mut self.format) {
            Format::Piece(piece) => self.event(&piece),
            Format::Events(parser) => {
                self.format = Format::Events(parser);
                self.events(|parser, on_event| parser.finish(on_event).is_ok());
            }
            Format::Unknown | Format::Ignored => {}
        }
        self.format = Format::Ignored;
    }

    fn events(&mut self, parse: impl FnOnce(&mut SseParser, &mut dyn FnMut(&[u8])) -> bool) {
        let Format::Events(mut parser) = std::mem::take(&mut self.format) else {
            return;
        };
        let is_sound = parse(&mut parser, &mut |event| self.event(event));
        self.format = Format::Events(parser);
        if !is_sound {
            self.give_up();
        }
    }

    fn event(&mut self, data: &[u8]) {
        match data.trim_ascii() {
            b"" => {}
            b"[DONE]" => self.is_done = true,
            data => {
                let part = self.part(data);
                self.has_begun |= part.has_begun;
                self.has_error |= part.has_error;
                if let Some(prompt_tokens) = part.prompt_tokens {
                    // Some engines report usage with every event, and the cached tokens only once.
                    let before = self.usage.and_then(|usage| usage.cached_tokens);
                    self.usage = Some(Usage {
                        prompt_tokens,
                        cached_tokens: part.cached_tokens.or(before),
                    });
                }
            }
        }
    }

    fn part(&mut self, data: &[u8]) -> Part {
        let part = match self.api {
            None | Some(Api::Chat | Api::Completions) => {
                serde_json::from_slice::<Chunk>(data).map(|chunk| chunk.read(&mut self.answer))
            }
            Some(Api::Responses) => serde_json::from_slice::<Value>(data).map(|event| {
                if !self.has_id {
                    self.id = items::response_id(&event);
                    self.has_id = self.id.is_some();
                }
                items::response(&event, &mut self.answer)
            }),
            Some(Api::Messages) => serde_json::from_slice::<Value>(data)
                .map(|event| items::message(&event, &mut self.answer, &mut self.calls)),
        };
        part.unwrap_or_else(|_| {
            self.answer.close();
            self.is_partial = true;
            serde_json::from_slice::<UsageOnly>(data)
                .map_or_else(|_| Part::default(), UsageOnly::read)
        })
    }

    fn give_up(&mut self) {
        self.format = Format::Ignored;
        self.is_partial = true;
        self.answer.close();
    }

    /// Returns the ID by which later requests can refer to the response, once.
    pub const fn take_id(&mut self) -> Option<String> {
        self.id.take()
    }

    /// Returns whether a part of the response has arrived. Comments and empty events do not count.
    #[must_use]
    pub const fn has_begun(&self) -> bool {
        self.has_begun
    }

    /// Returns whether the stream contained its final event.
    #[must_use]
    pub const fn is_done(&self) -> bool {
        self.is_done
    }

    /// Returns whether the worker reported an error in the response.
    #[must_use]
    pub const fn has_error(&self) -> bool {
        self.has_error
    }

    /// Returns whether the body is not read.
    #[must_use]
    pub const fn is_ignored(&self) -> bool {
        matches!(self.format, Format::Ignored)
    }

    /// Returns whether a part of the response could not be read.
    #[must_use]
    pub const fn is_partial(&self) -> bool {
        self.is_partial
    }

    /// Returns the last usage that the worker reported.
    #[must_use]
    pub const fn usage(&self) -> Option<Usage> {
        self.usage
    }

    /// Returns the text that was read.
    #[must_use]
    pub fn into_answer(self) -> Answer {
        self.answer
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::request::AnswerForm;

    fn read(events: &[&str]) -> Output {
        let mut output = Output::default();
        events
            .iter()
            .for_each(|event| output.read(format!("data: {event}\n\n").as_bytes(), false));
        output.end();
        output
    }

    fn render(output: Output) -> Vec<u8> {
        output.into_answer().render(AnswerForm::Message)
    }

    const WHOLE: &str = r#"{"choices":[{"index":0,"message":{"role":"assistant","content":"Hello","tool_calls":[{"id":"c1","type":"function",
        "function":{"name":"f","arguments":"{\"a\":1}"}}]},"finish_reason":"tool_calls"}],"usage":{"prompt_tokens":9}}"#;

    #[test]
    fn a_stream_and_a_response_in_one_piece_have_the_same_text() {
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
            let mut whole = Output::default();
            for (at, piece) in WHOLE.as_bytes().chunks(size).enumerate() {
                whole.read(piece, (at + 1) * size >= WHOLE.len());
            }
            whole.end();
            assert!(whole.has_begun());
            assert_eq!(render(whole), b"Hello\xF9f\xF8{\"a\":1}\xF7c1\xFD");
        }
        assert_eq!(render(streamed), b"Hello\xF9f\xF8{\"a\":1}\xF7c1\xFD");
    }

    #[test]
    fn completions_contain_text() {
        let output = read(&[
            r#"{"choices":[{"index":0,"text":" wor"}]}"#,
            r#"{"choices":[{"text":"ld","finish_reason":"stop"}]}"#,
        ]);
        assert_eq!(output.into_answer().render(AnswerForm::Text), b" world");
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
        let texts = |api: Api, events: &[Value]| {
            let mut output = Output::of(api);
            events
                .iter()
                .for_each(|event| output.read(format!("data: {event}\n\n").as_bytes(), false));
            output.end();
            let usage = output.usage();
            (
                render(output),
                usage.map(|usage| (usage.prompt_tokens, usage.cached_tokens)),
            )
        };
        let expected = (
            b"Hello\xF9f\xF8{\"a\":1}\xF7c1\xFD".to_vec(),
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
        assert_eq!(texts(Api::Responses, &streamed), expected);
        let mut named = Output::of(Api::Responses);
        named.read(
            b"data: {\"type\":\"response.created\",\"response\":{\"id\":\"resp_1\"}}\n\n",
            false,
        );
        assert_eq!(
            (named.take_id().as_deref(), named.take_id()),
            (Some("resp_1"), None)
        );
        let mut body = Output::of(Api::Responses);
        body.read(whole.to_string().as_bytes(), true);
        assert_eq!(render(body), expected.0);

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
        assert_eq!(texts(Api::Messages, &streamed), expected);
        let call = json!({"type": "tool_use", "id": "c1", "name": "f", "input": {"a": 1}});
        let body = json!({"type": "message", "content": [{"type": "text", "text": "Hello"}, call], "usage": usage});
        let mut output = Output::of(Api::Messages);
        output.read(body.to_string().as_bytes(), true);
        assert_eq!(render(output), expected.0);
    }

    #[test]
    fn an_error_in_the_response_is_detected() {
        assert!(read(&[r#"{"error":{"message":"out of memory"}}"#]).has_error());
        assert!(!read(&[r#"{"error":null,"choices":[]}"#]).has_error());
    }
}
