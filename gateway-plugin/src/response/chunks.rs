//! Events and bodies of the chat and completions APIs.

use serde::Deserialize;
use serde::de::IgnoredAny;

use super::Part;
use crate::request::{Answer, ToolCallDelta};

/// An event of a stream, or a whole body.
#[derive(Deserialize)]
pub(super) struct Chunk {
    choices: Option<Vec<Choice>>,
    usage: Option<Usage>,
    error: Option<IgnoredAny>,
}

#[derive(Deserialize)]
struct Choice {
    index: Option<u64>,
    delta: Option<Delta>,
    message: Option<Delta>,
    text: Option<String>,
    /// Ids of the generated tokens, if the request has `return_token_ids`.
    token_ids: Option<Vec<u32>>,
    finish_reason: Option<IgnoredAny>,
}

#[derive(Deserialize)]
struct Delta {
    content: Option<String>,
    reasoning_content: Option<String>,
    reasoning: Option<String>,
    tool_calls: Option<Vec<ToolCall>>,
}

#[derive(Deserialize)]
struct ToolCall {
    index: Option<usize>,
    id: Option<String>,
    function: Option<Function>,
}

#[derive(Deserialize)]
struct Function {
    name: Option<String>,
    arguments: Option<String>,
}

/// Reported token counts.
#[derive(Deserialize)]
struct Usage {
    prompt_tokens: Option<u64>,
    prompt_tokens_details: Option<PromptDetails>,
}

#[derive(Deserialize)]
struct PromptDetails {
    cached_tokens: Option<u64>,
}

/// The usage of an event with other parts that cannot be read.
#[derive(Deserialize)]
pub(super) struct UsageOnly {
    usage: Option<Usage>,
}

impl UsageOnly {
    pub(super) fn read(self) -> Part {
        Part {
            has_begun: true,
            ..usage(self.usage)
        }
    }
}

impl Chunk {
    /// Adds the text to `answer`. Only the first choice is read, because the next turn of a conversation contains one
    /// response.
    pub(super) fn read(self, answer: &mut Answer) -> Part {
        for choice in self.choices.into_iter().flatten() {
            if choice.index.unwrap_or_default() == 0 {
                choice.read(answer);
            }
        }
        Part {
            has_begun: true,
            has_error: self.error.is_some(),
            ..usage(self.usage)
        }
    }
}

fn usage(usage: Option<Usage>) -> Part {
    let cached = |usage: &Usage| usage.prompt_tokens_details.as_ref()?.cached_tokens;
    let (prompt_tokens, cached_tokens) = usage.map_or((None, None), |usage| {
        (Some(usage.prompt_tokens.unwrap_or(0)), cached(&usage))
    });
    Part {
        prompt_tokens,
        cached_tokens,
        ..Part::default()
    }
}

impl Choice {
    fn read(self, answer: &mut Answer) {
        if let Some(delta) = self.delta.or(self.message) {
            answer.reasoning(
                delta
                    .reasoning_content
                    .or(delta.reasoning)
                    .as_deref()
                    .unwrap_or_default(),
            );
            answer.content(delta.content.as_deref().unwrap_or_default());
            for (at, call) in delta.tool_calls.into_iter().flatten().enumerate() {
                let (name, arguments) = call
                    .function
                    .map_or((None, None), |function| (function.name, function.arguments));
                answer.tool_call(&ToolCallDelta {
                    index: call.index.unwrap_or(at),
                    id: call.id,
                    name,
                    arguments,
                });
            }
        }
        answer.content(self.text.as_deref().unwrap_or_default());
        answer.token_ids(self.token_ids.as_deref().unwrap_or_default());
        if self.finish_reason.is_some() {
            answer.finish();
        }
    }
}
