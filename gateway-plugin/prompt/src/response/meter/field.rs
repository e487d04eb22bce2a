//! [`Field`] identifies the places in a response that hold generated output or token counts.
//!
//! One table covers all APIs, because endpoints such as `/invocations` can respond in any of their formats. Only exact
//! JSON paths match. A `usage` object inside a document or metadata that the engine echoes is therefore never mistaken
//! for a usage report.

use crate::response::json_scanner::Selector;

/// A position in a response body, or in one event of a stream.
#[derive(Clone, Copy, Debug)]
pub(in crate::response) enum Field {
    /// The root of a non-streaming response.
    Body,
    /// The root of an event.
    Event,
    /// An object that wraps a response. Only its usage counts, because its text repeats earlier events.
    Envelope,
    Choice,
    /// The `delta` at the root of an event. It is content, but in Cohere's API it can also hold the usage.
    Delta,
    /// The index of the sequence that an event belongs to.
    SequenceIndex,
    /// Generated text, or an object whose strings are generated text.
    Content,
    /// Generated text. Unlike with `Content`, an object in this position is skipped.
    Text,
    Reasoning,
    /// The older name of `reasoning`. Some vLLM versions send the same text under both names.
    ReasoningContent,
    /// A role or a finish reason, which marks the first or the last chunk of a sequence.
    Boundary,
    TokenId,
    Logprobs,
    LogprobToken,
    Error,
    Usage,
    Count(Count),
}

/// A number in a usage report. Each API's names are counted separately, because some servers send several of them.
#[derive(Clone, Copy, Debug, strum::EnumCount)]
pub(in crate::response) enum Count {
    /// The chat and completions APIs, and SGLang's native API.
    Prompt,
    Completion,
    /// The responses and messages APIs.
    Input,
    Output,
    /// llama.cpp's `timings`, which it sends even if the client did not ask for usage.
    TimedPrompt,
    TimedOutput,
    /// Rerankers report only a total.
    Total,
    /// Transcriptions report only seconds: in their usage, or as the `duration` of the format `verbose_json`.
    AudioSeconds,
    AudioDuration,
}

impl Selector for Field {
    /// Returns the meaning of the member `key` in an object at this position, or `None` if it is irrelevant.
    fn member(self, key: &[u8]) -> Option<Self> {
        let member = match (self, key) {
            (Self::Body | Self::Event, b"choices") => Self::Choice,
            (Self::Body | Self::Event, b"response" | b"message" | b"predictions") => Self::Envelope,
            (
                Self::Body | Self::Event | Self::Envelope,
                b"usage" | b"timings" | b"meta_info" | b"meta",
            ) => Self::Usage,
            (Self::Body, b"output" | b"content") => Self::Content,
            (Self::Body, b"duration") => Self::Count(Count::AudioDuration),
            (Self::Event, b"delta") => Self::Delta,
            (Self::Body | Self::Event, b"error") | (Self::Error, b"message") => Self::Error,
            (Self::Event | Self::Choice, b"index") => Self::SequenceIndex,
            // In an event, a top-level `text` repeats the output so far.
            (Self::Body | Self::Choice, b"text") => Self::Text,

            (Self::Choice, b"delta" | b"message") => Self::Content,
            (Self::Choice, b"finish_reason") => Self::Boundary,
            (Self::Choice, b"token_ids") => Self::TokenId,
            (Self::Choice, b"logprobs") | (Self::Logprobs, b"content") => Self::Logprobs,
            (Self::Logprobs, b"token" | b"tokens") => Self::LogprobToken,

            (Self::Delta, b"usage") => Self::Usage,
            (Self::Content | Self::Delta, _) => content_member(key)?,
            (Self::Usage, b"billed_units") => Self::Usage,
            (Self::Usage, _) => Self::Count(usage_member(key)?),
            _ => return None,
        };
        Some(member)
    }
}

/// Classifies a member of a content object. Unknown members count as text, so that new kinds of output are charged too.
fn content_member(key: &[u8]) -> Option<Field> {
    match key {
        b"reasoning" => Some(Field::Reasoning),
        b"reasoning_content" => Some(Field::ReasoningContent),
        b"role" | b"finish_reason" | b"stop_reason" => Some(Field::Boundary),
        // Metadata.
        b"id" | b"type" | b"status" | b"stop_sequence" | b"logprobs" | b"reasoning_details" => None,
        // Encoded data, whose size says nothing about tokens.
        b"signature" | b"encrypted_content" | b"data" | b"url" => None,
        _ => Some(Field::Content),
    }
}

/// Maps a key in a usage report to the count that it adds to.
fn usage_member(key: &[u8]) -> Option<Count> {
    match key {
        b"prompt_tokens" => Some(Count::Prompt),
        b"completion_tokens" => Some(Count::Completion),
        // The messages API and llama.cpp report the prompt in parts, which are added up.
        b"input_tokens" | b"cache_read_input_tokens" | b"cache_creation_input_tokens" => {
            Some(Count::Input)
        }
        b"prompt_n" | b"cache_n" => Some(Count::TimedPrompt),
        b"output_tokens" => Some(Count::Output),
        b"predicted_n" => Some(Count::TimedOutput),
        b"total_tokens" => Some(Count::Total),
        b"seconds" => Some(Count::AudioSeconds),
        _ => None,
    }
}
