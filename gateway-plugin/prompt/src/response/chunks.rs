//! Events and bodies of the chat and completions APIs, and of vLLM's native API.

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::Part;
use crate::request::{Answer, ToolCallDelta};

/// An event of a stream, or a whole body.
#[derive(Deserialize)]
pub(super) struct Chunk {
    choices: Option<Vec<Choice>>,
    usage: Option<Usage>,
    error: Option<IgnoredAny>,
    object: Option<Value>,
    /// llama.cpp's counts. Unlike `usage`, they are in every stream.
    timings: Option<Value>,
}

fn is_error(field: Option<&Value>) -> bool {
    field.is_some_and(|value| value == "error")
}

#[derive(Deserialize)]
struct Choice {
    index: Option<u64>,
    delta: Option<Delta>,
    message: Option<Delta>,
    text: Option<String>,
    /// Ids of the generated tokens, if the request has `return_token_ids`.
    token_ids: Option<Vec<u32>>,
    finish_reason: Option<Value>,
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
    completion_tokens: Option<u64>,
    prompt_tokens_details: Option<PromptDetails>,
}

#[derive(Deserialize)]
struct PromptDetails {
    cached_tokens: Option<u64>,
}

/// The usage and error of an event with other parts that cannot be read.
#[derive(Deserialize)]
pub(super) struct UsageOnly {
    usage: Option<Usage>,
    error: Option<IgnoredAny>,
}

impl UsageOnly {
    pub(super) fn read(self) -> Part {
        Part {
            has_begun: self.error.is_none(),
            has_output: self.error.is_none(),
            has_error: self.error.is_some(),
            ..usage(self.usage)
        }
    }
}

impl Chunk {
    /// Adds the text to `answer`. Only the first choice is read, because the next turn of a conversation contains one
    /// response.
    pub(super) fn read(self, answer: &mut Answer) -> Part {
        let choices = self.choices.unwrap_or_default();
        // Most errors are in the field `error`. Older engines send the error object itself.
        let has_error = self.error.is_some()
            || is_error(self.object.as_ref())
            || choices
                .iter()
                .any(|choice| is_error(choice.finish_reason.as_ref()));
        let part = Part {
            // An event with only the role counts: vLLM and SGLang send it with the first token, and
            // their parsers of tool calls can hold back the text.
            has_begun: !choices.is_empty()
                || (self.usage.as_ref()).is_some_and(|it| it.completion_tokens != Some(0)),
            has_finish_reason: choices.iter().any(|it| it.finish_reason.is_some()),
            has_output: choices.iter().any(Choice::has_output),
            has_error,
            is_aborted: (choices.iter())
                .any(|it| it.finish_reason.as_ref().is_some_and(|it| it == "abort")),
            ..usage(with_timings(self.usage, self.timings.as_ref()))
        };
        for choice in choices {
            if choice.index.unwrap_or_default() == 0 {
                choice.read(answer);
            }
        }
        part
    }
}

/// Completes the usage. Earlier builds of llama.cpp have the cached tokens only in `timings`.
fn with_timings(usage: Option<Usage>, timings: Option<&Value>) -> Option<Usage> {
    let count = |name: &str| timings?[name].as_u64();
    let (Some(cached), Some(computed)) = (count("cache_n"), count("prompt_n")) else {
        return usage;
    };
    Some(Usage {
        prompt_tokens_details: Some(PromptDetails {
            cached_tokens: Some(cached),
        }),
        ..usage.unwrap_or(Usage {
            prompt_tokens: Some(cached.saturating_add(computed)),
            completion_tokens: count("predicted_n"),
            prompt_tokens_details: None,
        })
    })
}

fn usage(usage: Option<Usage>) -> Part {
    usage.map_or_else(Part::default, |usage| Part {
        prompt_tokens: Some(usage.prompt_tokens.unwrap_or(0)),
        cached_tokens: usage
            .prompt_tokens_details
            .and_then(|details| details.cached_tokens),
        output_tokens: usage.completion_tokens,
        ..Part::default()
    })
}

impl Choice {
    fn has_output(&self) -> bool {
        let has_text = |text: &Option<String>| text.as_ref().is_some_and(|text| !text.is_empty());
        let in_delta = |delta: &Delta| {
            [&delta.content, &delta.reasoning_content, &delta.reasoning]
                .into_iter()
                .any(has_text)
                || delta
                    .tool_calls
                    .as_ref()
                    .is_some_and(|calls| !calls.is_empty())
        };
        let has_ids = self.token_ids.as_ref().is_some_and(|ids| !ids.is_empty());
        has_ids || has_text(&self.text) || self.delta.as_ref().is_some_and(in_delta)
    }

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
