//! [`Response`]: a worker's output, rendered as the OpenAI-style body that a gateway reads.

use std::ops::Range;

use super::served::Served;

/// What a worker generates.
#[derive(Clone)]
pub(crate) enum Response {
    Text(Vec<u8>),
    /// The content of an assistant message, in ASCII.
    Chat(String),
    TokenIds(Vec<u32>),
}

/// The token counts that a response includes.
#[derive(Clone, Copy, Debug)]
pub(crate) enum UsageDetail {
    /// No counts, as in a stream whose client did not set `stream_options.include_usage`.
    Absent,
    /// The prompt and output lengths, which is vLLM's default.
    Lengths,
    /// Both lengths and `cached_tokens`.
    Full,
}

impl Response {
    /// Renders the whole body. A stream with usage is rendered as one JSON object, which is cheaper to parse and gives
    /// a gateway the same information.
    pub(crate) fn body(&self, served: &Served, detail: UsageDetail) -> String {
        let details = match detail {
            UsageDetail::Absent => return self.event_stream(served.output_tokens as usize),
            UsageDetail::Lengths => "null".to_owned(),
            UsageDetail::Full => format!(r#"{{"cached_tokens":{}}}"#, served.cached_tokens),
        };

        let output = match self {
            Self::Chat(content) => {
                format!(r#""message":{{"content":"{content}"}},"finish_reason":"stop""#)
            }
            Self::Text(_) | Self::TokenIds(_) => self.output_field(0..self.len()),
        };

        format!(
            r#"{{"choices":[{{"index":0,{output}}}],"usage":{{"prompt_tokens":{},"completion_tokens":{},"prompt_tokens_details":{details}}}}}"#,
            served.prompt_tokens, served.output_tokens,
        )
    }

    /// Renders one server-sent event per token. Without usage, a gateway estimates the output length from these events.
    fn event_stream(&self, tokens: usize) -> String {
        let offset = |token: usize| token * self.len() / tokens;

        let mut body = String::new();
        for token in 0..tokens {
            body.push_str(r#"data: {"choices":[{"index":0,"#);
            body.push_str(&self.output_field(offset(token)..offset(token + 1)));
            if token + 1 == tokens {
                body.push_str(r#","finish_reason":"stop""#);
            }
            body.push_str("}]}\n\n");
        }

        body + "data: [DONE]\n\n"
    }

    /// Returns the number of bytes or token IDs.
    const fn len(&self) -> usize {
        match self {
            Self::Text(text) => text.len(),
            Self::Chat(content) => content.len(),
            Self::TokenIds(ids) => ids.len(),
        }
    }

    /// Renders a range of the bytes or token IDs as a JSON field. Simulated text needs no escaping.
    fn output_field(&self, range: Range<usize>) -> String {
        match self {
            Self::Text(text) => format!(r#""text":"{}""#, String::from_utf8_lossy(&text[range])),
            Self::Chat(content) => format!(r#""delta":{{"content":"{}"}}"#, &content[range]),
            Self::TokenIds(ids) => format!(r#""token_ids":{:?}"#, &ids[range]),
        }
    }
}
