//! [`Event`] accumulates the output and the usage report of one stream event, or of a whole non-streaming body.

use strum::EnumCount as _;

use super::field::{Count, Field};
use super::text_estimate::TextEstimate;
use crate::request::AUDIO_TOKENS_PER_SECOND;
use crate::response::json_scanner::Value;

/// The values that have been scanned in the current event.
#[derive(Debug, Default)]
pub(super) struct Event {
    /// The index of the sequence that the event belongs to, if the event has one.
    pub(super) sequence: Option<u64>,
    pub(super) has_error: bool,
    /// Whether the event has any generated text, reasoning, tool call or token ID.
    pub(super) has_output: bool,
    text: TextEstimate,
    reasoning: TextEstimate,
    reasoning_content: TextEstimate,
    /// Whether the event has a string for generated text, even an empty one.
    has_text_field: bool,
    /// Whether the event has a role or a finish reason.
    is_boundary: bool,
    token_ids: u64,
    logprob_tokens: u64,
    counts: [u64; Count::COUNT],
}

impl Event {
    /// Returns an empty event that follows this one. A word can continue from one event to the next.
    pub(super) fn successor(&self) -> Self {
        Self {
            text: self.text.continuation(),
            reasoning: self.reasoning.continuation(),
            reasoning_content: self.reasoning_content.continuation(),
            ..Self::default()
        }
    }

    /// Records a value that the JSON scanner found at `field`. Values of an unexpected type are ignored.
    pub(super) fn record(&mut self, field: Field, value: Value<'_>) {
        match (field, value) {
            (
                Field::Content
                | Field::Delta
                | Field::Text
                | Field::Reasoning
                | Field::ReasoningContent,
                Value::StringStart,
            ) => self.has_text_field = true,
            (Field::Content | Field::Delta | Field::Text, Value::StringPart(text)) => {
                self.has_output |= !text.is_empty();
                self.text.add(text);
            }
            (Field::Reasoning, Value::StringPart(text)) => {
                self.has_output |= !text.is_empty();
                self.reasoning.add(text);
            }
            (Field::ReasoningContent, Value::StringPart(text)) => {
                self.has_output |= !text.is_empty();
                self.reasoning_content.add(text);
            }
            (Field::Boundary, Value::StringStart) => self.is_boundary = true,
            (Field::Error, Value::StringPart(_)) => self.has_error = true,
            (Field::TokenId, Value::Integer(_)) => {
                self.has_output = true;
                self.token_ids += 1;
            }
            (Field::LogprobToken, Value::StringStart) => self.logprob_tokens += 1,
            (Field::SequenceIndex, Value::Integer(index)) => self.sequence = Some(index),
            (Field::Count(count), Value::Integer(amount)) => {
                let sum = &mut self.counts[count as usize];
                *sum = sum.saturating_add(amount);
            }
            _ => {}
        }
    }

    /// Returns the estimated tokens of the event's text, including reasoning and tool calls.
    pub(super) fn text_tokens(&self) -> f64 {
        self.text.tokens() + self.reasoning.tokens().max(self.reasoning_content.tokens())
    }

    /// Returns a lower bound for the event's tokens that does not depend on the text length.
    pub(super) fn counted_tokens(&self) -> u64 {
        // An empty string counts as a token too: engines hide special tokens, and text that could begin a stop string.
        let has_token = self.text_tokens() > 0.0 || (self.has_text_field && !self.is_boundary);

        u64::from(has_token)
            .max(self.token_ids)
            .max(self.logprob_tokens)
    }

    /// Returns the prompt tokens in the event's usage report.
    pub(super) fn reported_prompt(&self) -> Option<u64> {
        if let Some(tokens) = self.first_count(&[Count::Prompt, Count::Input, Count::TimedPrompt]) {
            return Some(tokens);
        }
        if let Some(total) = self.first_count(&[Count::Total]) {
            let prompt = total.saturating_sub(self.reported_output().unwrap_or(0));
            return (prompt > 0).then_some(prompt);
        }

        let seconds = self.first_count(&[Count::AudioSeconds, Count::AudioDuration])?;
        Some(seconds.saturating_mul(AUDIO_TOKENS_PER_SECOND))
    }

    /// Returns the output tokens in the event's usage report.
    pub(super) fn reported_output(&self) -> Option<u64> {
        self.first_count(&[Count::Completion, Count::Output, Count::TimedOutput])
    }

    /// Returns the first of these counts that is above zero. Servers send zero as a placeholder.
    fn first_count(&self, counts: &[Count]) -> Option<u64> {
        let mut amounts = counts.iter().map(|count| self.counts[*count as usize]);
        amounts.find(|amount| *amount > 0)
    }
}
