//! Parses responses of the chat and completions APIs, and of vLLM's native API.
//!
//! A stream event and a non-streaming body have nearly the same shape, so both are parsed as a [`Chunk`].

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::EventSummary;
use crate::request::{Completion, ToolCallDelta};

/// One stream event, or a whole non-streaming body.
#[derive(Deserialize)]
pub(super) struct Chunk {
    choices: Option<Vec<Choice>>,
    usage: Option<Usage>,
    error: Option<IgnoredAny>,
    object: Option<Value>,
    /// llama.cpp's token counts. Unlike `usage`, these are sent even if the client did not ask for them.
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
    /// The generated token IDs, if the request set `return_token_ids`.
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

/// A fallback that extracts only the usage and the error from an event that cannot be parsed in full.
#[derive(Deserialize)]
pub(super) struct UsageOnly {
    usage: Option<Usage>,
    error: Option<IgnoredAny>,
}

impl UsageOnly {
    /// Summarizes the event. Unless it is an error, the unparsed part is assumed to be output.
    pub(super) fn read(self) -> EventSummary {
        EventSummary {
            has_begun: self.error.is_none(),
            has_output: self.error.is_none(),
            has_error: self.error.is_some(),
            ..usage_summary(self.usage)
        }
    }
}

impl Chunk {
    /// Appends the chunk's output to `completion`, and returns its status and usage. Only the first choice is
    /// collected, because a conversation continues with a single response.
    pub(super) fn read(self, completion: &mut Completion) -> EventSummary {
        let choices = self.choices.unwrap_or_default();

        // Most errors are nested in an `error` field, but older engines send the error object at the top level.
        let has_error = self.error.is_some()
            || is_error(self.object.as_ref())
            || choices
                .iter()
                .any(|choice| is_error(choice.finish_reason.as_ref()));

        // A choice with only a role also shows that generation began. vLLM and SGLang send the role with the first
        // token, and their tool call parsers may hold back the text.
        let has_begun = !choices.is_empty()
            || self
                .usage
                .as_ref()
                .is_some_and(|usage| usage.completion_tokens != Some(0));

        let mut summary = EventSummary {
            has_begun,
            has_finish_reason: choices.iter().any(|choice| choice.finish_reason.is_some()),
            has_output: choices.iter().any(Choice::has_output),
            has_error,
            is_aborted: choices.iter().any(Choice::is_aborted),
            ..usage_summary(with_timings(self.usage, self.timings.as_ref()))
        };

        // The chunks of a stream have no usage, unless the client asks for it.
        if summary.is_aborted && choices.iter().all(Choice::is_empty) {
            summary.output_tokens.get_or_insert(0);
        }

        for choice in choices {
            if choice.index.unwrap_or_default() == 0 {
                choice.read(completion);
            }
        }
        summary
    }
}

/// Fills in the usage from llama.cpp's `timings`. Older builds report the cached tokens only there.
fn with_timings(usage: Option<Usage>, timings: Option<&Value>) -> Option<Usage> {
    let count = |name: &str| timings?[name].as_u64();
    let (Some(cached), Some(computed)) = (count("cache_n"), count("prompt_n")) else {
        return usage;
    };

    let mut usage = usage.unwrap_or(Usage {
        prompt_tokens: Some(cached.saturating_add(computed)),
        completion_tokens: count("predicted_n"),
        prompt_tokens_details: None,
    });
    usage.prompt_tokens_details = Some(PromptDetails {
        cached_tokens: Some(cached),
    });
    Some(usage)
}

/// Returns a summary that contains only the reported token counts.
fn usage_summary(usage: Option<Usage>) -> EventSummary {
    usage.map_or_else(EventSummary::default, |usage| EventSummary {
        prompt_tokens: Some(usage.prompt_tokens.unwrap_or(0)),
        cached_tokens: usage
            .prompt_tokens_details
            .and_then(|details| details.cached_tokens),
        output_tokens: usage.completion_tokens,
        ..EventSummary::default()
    })
}

fn has_text(text: Option<&str>) -> bool {
    text.is_some_and(|text| !text.is_empty())
}

impl Delta {
    fn has_output(&self) -> bool {
        has_text(self.content.as_deref())
            || has_text(self.reasoning_content.as_deref())
            || has_text(self.reasoning.as_deref())
            || self
                .tool_calls
                .as_ref()
                .is_some_and(|calls| !calls.is_empty())
    }
}

impl Choice {
    fn is_aborted(&self) -> bool {
        self.finish_reason
            .as_ref()
            .is_some_and(|reason| reason == "abort")
    }

    fn is_empty(&self) -> bool {
        !self.has_output() && !self.message.as_ref().is_some_and(Delta::has_output)
    }

    /// Returns whether the choice carries token IDs, completion text or a non-empty delta.
    fn has_output(&self) -> bool {
        let has_ids = self.token_ids.as_ref().is_some_and(|ids| !ids.is_empty());
        has_ids
            || has_text(self.text.as_deref())
            || self.delta.as_ref().is_some_and(Delta::has_output)
    }

    /// Appends the choice's reasoning, text, tool calls and token IDs to `completion`.
    fn read(self, completion: &mut Completion) {
        if let Some(delta) = self.delta.or(self.message) {
            let reasoning = delta.reasoning_content.or(delta.reasoning);
            completion.push_reasoning(reasoning.as_deref().unwrap_or_default());
            completion.push_content(delta.content.as_deref().unwrap_or_default());

            for (position, call) in delta.tool_calls.into_iter().flatten().enumerate() {
                let (name, arguments) = call
                    .function
                    .map_or((None, None), |function| (function.name, function.arguments));
                completion.push_tool_call(&ToolCallDelta {
                    index: call.index.unwrap_or(position),
                    id: call.id,
                    name,
                    arguments,
                });
            }
        }

        completion.push_content(self.text.as_deref().unwrap_or_default());
        completion.push_token_ids(self.token_ids.as_deref().unwrap_or_default());

        if self.finish_reason.is_some() {
            completion.finish();
        }
    }
}
