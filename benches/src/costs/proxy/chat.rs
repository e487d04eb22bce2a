//! [`Turn`]: a generated chat request and its streamed response in vLLM's format.

use serde_json::{Value, json};

pub(super) const MODEL: &str = "benchmark";
pub(super) const API_KEY: &str = "benchmark-key-0123456789abcdef";

/// Prose and code, with the characters that JSON has to escape. Changing this text changes the instruction counts.
const TEXT: &str = "The test fails because the parser stops at the first empty line of the file. \
    Skip such lines instead, and report an error only at the end:\n\n\
    if line.is_empty() {\n    log(\"skipped an empty line\");\n    continue;\n}\n\n";
/// Text per message. Encoded as JSON, a message takes about 1 kB.
const CONTENT_BYTES: usize = 920;
const TOKENS_PER_MESSAGE: usize = 240;

/// One turn of a conversation.
pub(super) struct Turn {
    /// Different conversations share no prefix.
    pub(super) conversation: usize,
    pub(super) messages: usize,
    /// The number of messages that the worker reports as cached.
    pub(super) cached_messages: usize,
    pub(super) output_tokens: usize,
}

impl Turn {
    /// Returns the whole HTTP request.
    pub(super) fn request(&self) -> String {
        let messages: Vec<_> = (0..self.messages)
            .map(|index| self.message(index))
            .collect();
        let body = json!({
            "model": MODEL,
            "messages": messages,
            "stream": true,
            "stream_options": {"include_usage": true},
        });
        let body = body.to_string();

        format!(
            "POST /v1/chat/completions HTTP/1.1\r\n\
             host: localhost\r\n\
             authorization: Bearer {API_KEY}\r\n\
             content-type: application/json\r\n\
             content-length: {}\r\n\r\n{body}",
            body.len()
        )
    }

    /// Returns the server-sent events of the response.
    pub(super) fn response_events(&self) -> Vec<String> {
        let mut chunks = vec![chunk(&json!({"role": "assistant", "content": ""}), None)];
        for word in TEXT.split_inclusive(' ').cycle().take(self.output_tokens) {
            chunks.push(chunk(&json!({"content": word}), None));
        }
        chunks.push(chunk(&json!({"content": ""}), Some("stop")));
        chunks.push(self.usage_chunk());

        let mut events: Vec<_> = chunks
            .iter()
            .map(|chunk| format!("data: {chunk}\n\n"))
            .collect();
        events.push("data: [DONE]\n\n".to_owned());
        events
    }

    /// Returns the message at `index`. A numeric prefix makes its text unique.
    fn message(&self, index: usize) -> Value {
        let mut content = format!("{:04} {index:04} ", self.conversation);
        content.push_str(&TEXT.repeat(CONTENT_BYTES.div_ceil(TEXT.len())));
        content.truncate(CONTENT_BYTES);

        // Roles alternate, and the last message is the user's.
        let role = if (self.messages - index) % 2 == 1 {
            "user"
        } else {
            "assistant"
        };
        json!({"role": role, "content": content})
    }

    /// Returns the final chunk, which carries the token counts and no choices.
    fn usage_chunk(&self) -> Value {
        let prompt_tokens = self.messages * TOKENS_PER_MESSAGE;

        let mut chunk = chunk(&Value::Null, None);
        chunk["choices"] = json!([]);
        chunk["usage"] = json!({
            "prompt_tokens": prompt_tokens,
            "total_tokens": prompt_tokens + self.output_tokens,
            "completion_tokens": self.output_tokens,
            "prompt_tokens_details": {"cached_tokens": self.cached_messages * TOKENS_PER_MESSAGE},
        });
        chunk
    }
}

fn chunk(delta: &Value, finish_reason: Option<&str>) -> Value {
    json!({
        "id": "chatcmpl-9f1c2b7e5d3a4c60",
        "object": "chat.completion.chunk",
        "created": 1_764_400_000,
        "model": MODEL,
        "choices": [{"index": 0, "delta": delta, "logprobs": null, "finish_reason": finish_reason}],
    })
}
