//! [`Redactor`] removes the number of cached tokens from a response as it streams.
//!
//! On an engine that ignores cache salts, that number tells a tenant whether another tenant has sent the same prompt.
//! The redacted response must therefore be the same for a cache hit and a miss. Zeroing a count is not enough, because
//! some engines omit it on a miss, and Anthropic's API subtracts it from `input_tokens`.
//!
//! Members are matched by their position, so generated JSON such as a tool's arguments is never changed. Only a `usage`
//! object is buffered (I9: memory is bounded). Like [`JsonScanner`](super::json_scanner), this validates nothing.
//!
//! The names come from these sources:
//!
//! - vLLM 0.36: `vllm/entrypoints/{serve/engine,openai/responses,anthropic,cohere}/protocol.py`
//! - SGLang 1.0.1: `python/sglang/srt/entrypoints/{openai,anthropic}/protocol.py`, `managers/tokenizer_manager.py`
//! - TensorRT-LLM 1.3.0rc5: `tensorrt_llm/serve/openai_protocol.py`
//! - llama.cpp b13524: `tools/server/server-task.cpp`
//! - Ollama 0.41: `api/types.go`, `openai/openai.go`, `anthropic/anthropic.go`

use memchr::{memchr, memchr2};
use serde_json::{Map, Value};

/// The most bytes that are held back. A larger `usage` object becomes `null`, and a longer key matches no name.
const HELD_BYTES_MAX: usize = 8 << 10;
/// The deepest nesting of containers that are searched. The deepest real position is `choices[].meta_info`.
const DEPTH_MAX: usize = 8;
/// The start of a line that carries an event's JSON.
const DATA_PREFIX: &[u8] = b"data:";

/// Rewrites one response body: JSON, newline-delimited JSON, or server-sent events.
#[derive(Debug, Default)]
pub struct Redactor {
    position: Position,
    json: JsonFilter,
}

/// The position within the body's framing.
#[derive(Clone, Copy, Debug, Default)]
enum Position {
    /// Only whitespace has arrived so far.
    #[default]
    Start,
    /// The body is not an event stream.
    Json,
    /// In a line that so far consists of this many bytes of [`DATA_PREFIX`].
    LineStart(usize),
    DataLine,
    OtherLine,
}

impl Redactor {
    /// Returns the redacted form of the body's next piece. An incomplete key or `usage` object is held back.
    pub fn redact(&mut self, mut data: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(data.len());
        while !data.is_empty() {
            let consumed = self.advance(data, &mut out);
            data = &data[consumed..];
        }
        out
    }

    /// Handles the first bytes of `data`, and returns their number.
    fn advance(&mut self, data: &[u8], out: &mut Vec<u8>) -> usize {
        let byte = data[0];
        match self.position {
            Position::Start if matches!(byte, b'{' | b'[') => {
                self.position = Position::Json;
                return 0;
            }
            Position::Start if byte.is_ascii_graphic() => {
                self.position = Position::LineStart(0);
                return 0;
            }
            // Whitespace, or a byte order mark.
            Position::Start => {}
            Position::Json => {
                self.json.feed(data, out);
                return data.len();
            }
            // A blank line ends the event, so malformed JSON cannot affect the next one.
            Position::LineStart(0) if matches!(byte, b'\r' | b'\n') => self.json.reset(),
            Position::LineStart(matched) if byte != DATA_PREFIX[matched] => {
                self.position = Position::OtherLine;
                return 0;
            }
            Position::LineStart(matched) if matched + 1 < DATA_PREFIX.len() => {
                self.position = Position::LineStart(matched + 1);
            }
            Position::LineStart(_) => self.position = Position::DataLine,
            Position::DataLine | Position::OtherLine if byte == b'\n' => {
                self.position = Position::LineStart(0);
            }
            Position::DataLine | Position::OtherLine => {
                let length = memchr(b'\n', data).unwrap_or(data.len());
                if matches!(self.position, Position::DataLine) {
                    self.json.feed(&data[..length], out);
                } else {
                    out.extend_from_slice(&data[..length]);
                }
                return length;
            }
        }

        out.push(byte);
        1
    }
}

/// What happens to a JSON value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Action {
    /// The value's members or items are examined.
    #[default]
    Search,
    Keep,
    /// The member is removed, with its key.
    Remove,
    /// The value becomes 0, because it is always present and clients may require it.
    Zero,
    /// The value is passed through [`redact_usage`].
    RewriteUsage,
}

impl Action {
    /// Returns the action for the member `key` of an object that is being searched.
    fn for_member(key: &[u8]) -> Self {
        match key {
            b"response" | b"message" | b"choices" | b"predictions" | b"meta_info" | b"meta"
            | b"sglext" => Self::Search,
            b"usage" => Self::RewriteUsage,
            b"cached_tokens" | b"tokens_cached" => Self::Zero,
            // llama.cpp's timings count the computed tokens, and its rates reveal that count as well.
            b"timings" | b"prompt_progress" | b"__verbose" => Self::Remove,
            // With `response_fields`, llama.cpp moves a nested value to a key that spells its path.
            _ if key.starts_with(b"timings/") => Self::Remove,
            // Ollama's `prompt_eval_count` is the whole prompt, whether it was cached or not.
            b"prompt_eval_cached_count" | b"prompt_eval_duration" => Self::Remove,
            b"cached_tokens_details" => Self::Remove,
            _ => Self::Keep,
        }
    }
}

/// Applies the [`Action`]s to a sequence of JSON documents.
#[derive(Debug, Default)]
struct JsonFilter {
    state: State,
    /// The open containers that are being searched, outermost first.
    containers: Vec<Container>,
    /// The action for the current or next value.
    action: Action,
    /// The current key with its quotes, or the current `usage` value.
    held: Vec<u8>,
    string: StringState,
}

#[derive(Clone, Copy, Debug, Default)]
enum State {
    /// In a searched array, or outside any document, or between a key and its value.
    #[default]
    BeforeValue,
    /// Between the members of a searched object.
    BeforeKey,
    Key,
    /// In a value that is not searched, with this many of its brackets open.
    Value {
        depth: u64,
    },
}

#[derive(Clone, Copy, Debug)]
enum Container {
    Object { has_output: bool },
    Array,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum StringState {
    #[default]
    Outside,
    Inside,
    AfterBackslash,
}

impl JsonFilter {
    fn feed(&mut self, mut data: &[u8], out: &mut Vec<u8>) {
        while let Some(&byte) = data.first() {
            // Each step returns the number of bytes that it consumed.
            let consumed = match self.state {
                State::BeforeValue => self.start_value(byte, out),
                State::BeforeKey => self.start_key(byte, out),
                State::Key => self.continue_key(data, out),
                State::Value { depth } => self.continue_value(depth, data, out),
            };
            data = &data[consumed..];
        }
    }

    /// Discards an incomplete document, but keeps the allocations.
    fn reset(&mut self) {
        self.containers.clear();
        self.held.clear();
        self.string = StringState::Outside;
        self.end_value();
    }

    fn start_value(&mut self, byte: u8, out: &mut Vec<u8>) -> usize {
        let can_enter = self.action == Action::Search && self.containers.len() < DEPTH_MAX;
        match byte {
            b'{' if can_enter => {
                self.containers
                    .push(Container::Object { has_output: false });
                self.state = State::BeforeKey;
            }
            b'[' if can_enter => self.containers.push(Container::Array),
            b']' | b'}' => {
                self.containers.pop();
                self.end_value();
            }
            b':' | b',' | ..=b' ' if self.action == Action::Remove => return 1,
            b':' | b',' | ..=b' ' => {}
            _ => {
                self.state = State::Value { depth: 0 };
                return 0;
            }
        }

        out.push(byte);
        1
    }

    /// Skips to the next key. Whitespace and commas are dropped, because they could reveal a removed member.
    fn start_key(&mut self, byte: u8, out: &mut Vec<u8>) -> usize {
        match byte {
            b'"' => {
                self.held.push(byte);
                self.string = StringState::Inside;
                self.state = State::Key;
            }
            b'}' => {
                out.push(byte);
                self.containers.pop();
                self.end_value();
            }
            b',' | ..=b' ' => {}
            // This is not JSON, so nothing is dropped.
            _ => out.push(byte),
        }
        1
    }

    fn continue_key(&mut self, data: &[u8], out: &mut Vec<u8>) -> usize {
        let room = HELD_BYTES_MAX - self.held.len();
        let length = self.continue_string(&data[..data.len().min(room)]);
        self.held.extend_from_slice(&data[..length]);

        if self.string == StringState::Outside {
            self.action = Action::for_member(&self.held[1..self.held.len() - 1]);
            self.state = State::BeforeValue;
        } else if self.held.len() == HELD_BYTES_MAX {
            // The rest of the key is copied like a string value.
            self.action = Action::Keep;
            self.state = State::Value { depth: 0 };
        } else {
            return length;
        }

        if self.action != Action::Remove
            && let Some(Container::Object { has_output }) = self.containers.last_mut()
        {
            if *has_output {
                out.push(b',');
            }
            out.extend_from_slice(&self.held);
            *has_output = true;
        }
        self.held.clear();
        length
    }

    /// Advances through a value that is not searched, up to the delimiter that follows it.
    fn continue_value(&mut self, mut depth: u64, data: &[u8], out: &mut Vec<u8>) -> usize {
        let mut length = 0;
        let mut has_ended = false;
        while length < data.len() && !has_ended {
            if self.string != StringState::Outside {
                length += self.continue_string(&data[length..]);
                continue;
            }

            match data[length] {
                b',' | b'}' | b']' if depth == 0 => has_ended = true,
                b'"' => self.string = StringState::Inside,
                b'{' | b'[' => depth += 1,
                b'}' | b']' => depth -= 1,
                _ => {}
            }
            length += usize::from(!has_ended);
        }

        match self.action {
            Action::Search | Action::Keep => out.extend_from_slice(&data[..length]),
            Action::RewriteUsage => {
                let kept = length.min(HELD_BYTES_MAX - self.held.len());
                self.held.extend_from_slice(&data[..kept]);
            }
            Action::Remove | Action::Zero => {}
        }

        self.state = State::Value { depth };
        if has_ended {
            self.write_replacement(out);
            self.end_value();
        }
        length
    }

    /// Advances through a string, at most to its closing quote.
    fn continue_string(&mut self, data: &[u8]) -> usize {
        if self.string == StringState::AfterBackslash {
            self.string = StringState::Inside;
            return 1;
        }

        let Some(offset) = memchr2(b'"', b'\\', data) else {
            return data.len();
        };
        self.string = match data[offset] {
            b'"' => StringState::Outside,
            _ => StringState::AfterBackslash,
        };
        offset + 1
    }

    /// Writes the value that replaces the one that has just ended, if there is one.
    fn write_replacement(&mut self, out: &mut Vec<u8>) {
        match self.action {
            Action::Zero => out.push(b'0'),
            Action::RewriteUsage => {
                let mut usage = serde_json::from_slice(&self.held).unwrap_or(Value::Null);
                if let Value::Object(members) = &mut usage {
                    redact_usage(members);
                }
                out.extend_from_slice(usage.to_string().as_bytes());
                self.held.clear();
            }
            Action::Search | Action::Keep | Action::Remove => {}
        }
    }

    /// Prepares for whatever follows a value in the innermost container.
    fn end_value(&mut self) {
        self.action = Action::Search;
        self.state = match self.containers.last() {
            Some(Container::Object { .. }) => State::BeforeKey,
            Some(Container::Array) | None => State::BeforeValue,
        };
    }
}

/// Rewrites a `usage` object as if nothing had been cached.
fn redact_usage(usage: &mut Map<String, Value>) {
    // Anthropic's API splits the prompt into three counts.
    let parts = ["cache_read_input_tokens", "cache_creation_input_tokens"];
    let counts = parts.iter().filter_map(|name| usage.get(*name)?.as_u64());
    let cached = counts.fold(0, u64::saturating_add);
    if let Some(input) = usage.get_mut("input_tokens")
        && let Some(uncached) = input.as_u64()
    {
        *input = uncached.saturating_add(cached).into();
    }

    usage.retain(|name, value| match (name.as_str(), value) {
        // The Responses API requires these counts, so engines always send them.
        ("input_tokens_details", Value::Object(details)) => {
            details.retain(|name, count| !is_about_cache(name) || count.is_number());
            for (name, count) in details {
                if is_about_cache(name) {
                    *count = 0.into();
                }
            }
            true
        }
        // On a miss, engines leave these details out or send `null`.
        ("prompt_tokens_details", Value::Object(details)) => {
            details.retain(|name, count| !is_about_cache(name) && !count.is_null() && *count != 0);
            !details.is_empty()
        }
        ("prompt_tokens_details", _) => false,
        (name, _) => !is_about_cache(name),
    });
}

/// Returns whether a member of `usage` concerns the cache. Servers have many names for such counts.
fn is_about_cache(name: &str) -> bool {
    name.contains("cache")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Redacts a body, and checks that the result does not depend on how the body is split.
    fn redacted(body: &str) -> String {
        let whole = Redactor::default().redact(body.as_bytes());
        for size in [1, 2, 7] {
            let mut redactor = Redactor::default();
            let pieces = body.as_bytes().chunks(size);
            let joined: Vec<u8> = pieces.flat_map(|piece| redactor.redact(piece)).collect();
            assert_eq!(joined, whole, "{body}");
        }
        String::from_utf8(whole).expect("text")
    }

    #[test]
    fn a_hit_and_a_miss_become_the_same_bytes() {
        for [hit, miss, expected] in [
            [
                r#"{"usage":{"prompt_tokens":288,"prompt_tokens_details":{"cached_tokens":287,"audio_tokens":0}}}"#,
                r#"{"usage":{"prompt_tokens":288,"prompt_tokens_details":null}}"#,
                r#"{"usage":{"prompt_tokens":288}}"#,
            ],
            [
                r#"{"usage":{"prompt_cache_miss_tokens":1,"prompt_tokens_details":{"cached_tokens":9,"image_tokens":5}}}"#,
                r#"{"usage":{"prompt_cache_miss_tokens":10,"prompt_tokens_details":{"image_tokens":5}}}"#,
                r#"{"usage":{"prompt_tokens_details":{"image_tokens":5}}}"#,
            ],
            [
                r#"{"message":{"usage":{"cache_read_input_tokens":280,"input_tokens":1,"cache_creation_input_tokens":7}}}"#,
                r#"{"message":{"usage":{"input_tokens":288}}}"#,
                r#"{"message":{"usage":{"input_tokens":288}}}"#,
            ],
            [
                r#"{"response":{"usage":{"input_tokens":9,"input_tokens_details":{"cached_tokens":8,"cached_tokens_per_turn":[8]}}}}"#,
                r#"{"response":{"usage":{"input_tokens":9,"input_tokens_details":{"cached_tokens":0,"cached_tokens_per_turn":[0]}}}}"#,
                r#"{"response":{"usage":{"input_tokens":9,"input_tokens_details":{"cached_tokens":0}}}}"#,
            ],
            [
                r#"{"timings": {"cache_n": 287}, "tokens_cached": 290, "timings/prompt_n": 1, "a": NaN, "__verbose": {}}"#,
                r#"{"tokens_cached": 3, "a": NaN, "prompt_progress": {"cache": 0}}"#,
                r#"{"tokens_cached": 0,"a": NaN}"#,
            ],
            [
                r#"[{"meta_info":{"cached_tokens":287,"cached_tokens_details":{"device":287}}},{"text":"]"}]"#,
                r#"[{"meta_info":{"cached_tokens":0}},{"text":"]"}]"#,
                r#"[{"meta_info":{"cached_tokens":0}},{"text":"]"}]"#,
            ],
            [
                r#"{"prompt_eval_count":288,"prompt_eval_cached_count":287,"prompt_eval_duration":1}"#,
                r#"{"prompt_eval_count":288,"prompt_eval_duration":900}"#,
                r#"{"prompt_eval_count":288}"#,
            ],
        ] {
            for framing in [
                "JSON",
                "\n{\"a\":1}\nJSON\n",
                ": {\"\n\ndata: {\"broken\n\nevent: e\r\ndata: JSON\r\n\r\ndata: [DONE]\n\n",
            ] {
                let framed = |json| redacted(&framing.replace("JSON", json));
                assert_eq!(framed(hit), framed(miss));
                assert!(framed(hit).contains(expected), "{}", framed(hit));
            }
        }
    }

    #[test]
    fn generated_output_and_other_bodies_are_unchanged() {
        let long_key = format!(r#"{{"{}":[1],"b":2}}"#, "k".repeat(2 * HELD_BYTES_MAX));
        for body in [
            r#"{"content":[{"type":"tool_use","input":{"timings":1,"usage":{"cached_tokens":2}}}]}"#,
            r#"{"choices":[{"message":{"content":"\\\",\"timings\":1}"},"logprobs":{"usage":-1}}]}"#,
            r#"{"message":"text","response":null,"choices":[[[[[[[[[[1]]]]]]]]]],"usage":null}"#,
            "event: ping\ndata: {}\n\n: comment\n\ndata: [DONE]\n\n",
            r#"A transcript with {"timings": 1}."#,
            &long_key,
        ] {
            assert_eq!(redacted(body), body);
        }
    }

    #[test]
    fn an_oversized_usage_object_is_dropped_instead_of_forwarded() {
        let padding = "x".repeat(HELD_BYTES_MAX);
        let body = format!(r#"{{"usage":{{"a":"{padding}","cached_tokens":7}},"b":1}}"#);
        assert_eq!(redacted(&body), r#"{"usage":null,"b":1}"#);
    }

    proptest! {
        #[test]
        fn any_input_is_handled_and_valid_json_stays_valid(
            body in r#"(data:|\n)?\{("usage":|"timings":|"message":|"cached_tokens":|"a":|\{|\}|\[|\]|,|1|"|\\| |\n){0,9}\}"#,
        ) {
            let output = redacted(&body);
            let is_json = |text: &str| serde_json::from_str::<Value>(text).is_ok();
            prop_assert!(!is_json(&body) || is_json(&output));
        }
    }
}
