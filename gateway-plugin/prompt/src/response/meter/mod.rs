//! [`TokenMeter`] counts the tokens of a response while it streams, for quotas and metrics.
//!
//! A client controls much of a response's form: whether it has usage, how many tokens share an event, and how large an
//! event is. The meter therefore works for every API, needs no valid JSON, and buffers nothing (I9: memory is bounded).
//! It keeps counting after [`Output`](super::Output) stops collecting the text (I14: no tenant can exceed its fair
//! share).
//!
//! The engine's usage report is trusted for the output up to that report. Later output is estimated as the larger of
//! the event count and an estimate from the text.

mod event;
mod field;
#[cfg(test)]
mod tests;
mod text_estimate;

use smallvec::SmallVec;

use self::event::Event;
pub(super) use self::field::Field;
use super::framing::Framing;
use super::json_scanner::Value;
use crate::request::Request;

/// The number of sequences whose usage reports are kept apart. The output of further sequences is estimated.
const SEQUENCES_MAX: usize = 1024;

/// The tokens of a response so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TokenCounts {
    /// The prompt tokens that the engine reported for the whole request, including cached ones.
    pub prompt: Option<u64>,
    /// The longest prompt that the engine reported for one sequence. A batch can have more prompts.
    pub sequence_prompt: Option<u64>,
    /// The output tokens that the engine reported, over all sequences.
    pub reported_output: u64,
    /// The estimated tokens of the output that no report covers.
    pub estimated_output: u64,
}

impl TokenCounts {
    /// Returns the reported tokens of all the request's prompts.
    #[must_use]
    pub fn reported_prompt(&self, request: &Request) -> Option<u64> {
        // Outside the known APIs, the number of sequences is unknown.
        if request.api.is_some() && request.sequences == 1 {
            self.prompt.or(self.sequence_prompt)
        } else {
            self.prompt
        }
    }

    /// Returns the reported tokens of all the request's prompts, or else at least `estimate`.
    #[must_use]
    pub fn prompt_tokens(&self, request: &Request, estimate: u64) -> u64 {
        let lower_bound = self.sequence_prompt.unwrap_or(0);
        self.reported_prompt(request)
            .unwrap_or(estimate.max(lower_bound))
    }

    /// Returns all output tokens, whether reported or estimated.
    #[must_use]
    pub const fn output(&self) -> u64 {
        self.reported_output.saturating_add(self.estimated_output)
    }
}

/// Counts the tokens of one response, from the values that the JSON scanner finds in it.
#[derive(Debug, Default)]
pub(super) struct TokenMeter {
    event: Event,
    totals: Totals,
}

impl TokenMeter {
    /// Records a value of the current event.
    pub(super) fn record(&mut self, field: Field, value: Value<'_>) {
        self.event.record(field, value);
    }

    /// Adds the current event to the totals.
    pub(super) fn end_event(&mut self) {
        self.totals.add(self.event.sequence, &self.event);
        self.event = self.event.successor();
    }

    /// Counts output that did not arrive as a response body.
    pub(super) const fn add_output(&mut self, tokens: u64) {
        self.totals.has_output = true;
        self.totals.response.counted_tokens += tokens;
    }

    /// Replaces all estimates with the engine's counts for the whole response.
    pub(super) fn set_usage(&mut self, prompt_tokens: u64, output_tokens: u64) {
        self.totals.has_output |= output_tokens > 0;
        self.totals.sequences.clear();
        self.totals.response = Tally {
            reported_prompt: (prompt_tokens > 0).then_some(prompt_tokens),
            reported_output: output_tokens,
            ..Tally::default()
        };
    }

    /// Returns the tokens so far. An incomplete event counts too, because the client has received its text.
    pub(super) fn counts(&self, framing: &Framing) -> TokenCounts {
        let pending_sequence = match framing {
            Framing::Unknown(splitter) | Framing::Events(splitter) => {
                if splitter.is_between_events() {
                    return self.totals.counts();
                }
                self.event.sequence
            }
            // The usage of a non-streaming response covers all of its choices.
            Framing::Json => None,
        };

        let mut totals = self.totals.clone();
        totals.add(pending_sequence, &self.event);
        totals.counts()
    }

    /// Returns whether the response is a stream with at least one complete event.
    pub(super) const fn has_events(&self) -> bool {
        self.totals.has_events
    }

    /// Returns whether the client has received any generated output, whatever the usage report says.
    pub(super) const fn has_output(&self) -> bool {
        self.totals.has_output || self.event.has_output
    }

    /// Returns whether the response contains an error message.
    pub(super) const fn has_error(&self) -> bool {
        self.totals.has_error || self.event.has_error
    }
}

/// The tokens of all complete events.
///
/// With `continuous_usage_stats`, and in SGLang's native API, the report in an event covers only that event's sequence.
/// Taking such a report for the total would let a client pay for one of `n` sequences.
#[derive(Clone, Debug, Default)]
struct Totals {
    /// The events without a sequence index. A usage report in one of them covers the whole response.
    response: Tally,
    /// Most responses have one sequence. Storing it inline avoids a cache miss for each token.
    sequences: SmallVec<[Tally; 1]>,
    has_events: bool,
    has_output: bool,
    has_error: bool,
}

/// The last usage report of a sequence, and its output since then.
#[derive(Clone, Copy, Debug, Default)]
struct Tally {
    reported_prompt: Option<u64>,
    reported_output: u64,
    counted_tokens: u64,
    text_tokens: f64,
}

impl Totals {
    /// Adds an event to the tally of its sequence, or to that of the whole response if it has no sequence index.
    fn add(&mut self, sequence: Option<u64>, event: &Event) {
        self.has_events = true;
        self.has_output |= event.has_output;
        self.has_error |= event.has_error;

        match sequence {
            None => {
                // A report for the whole response supersedes the per-sequence tallies.
                if event.reported_output().is_some() {
                    self.sequences.clear();
                }
                self.response.add(event);
            }
            Some(index) if index < SEQUENCES_MAX as u64 => {
                let index = index as usize;
                if self.sequences.len() <= index {
                    self.sequences.resize(index + 1, Tally::default());
                }
                self.sequences[index].add(event);
            }
            Some(_) => self.response.add_unreported(event),
        }
    }

    /// Sums the reported and the estimated tokens over all tallies.
    fn counts(&self) -> TokenCounts {
        let mut counts = TokenCounts {
            prompt: self.response.reported_prompt,
            sequence_prompt: self
                .sequences
                .iter()
                .filter_map(|tally| tally.reported_prompt)
                .max(),
            ..TokenCounts::default()
        };

        for tally in self.sequences.iter().chain([&self.response]) {
            counts.reported_output = counts.reported_output.saturating_add(tally.reported_output);
            counts.estimated_output += tally.counted_tokens.max(tally.text_tokens as u64);
        }
        counts
    }
}

impl Tally {
    /// Adds an event. A usage report is cumulative, so it replaces the earlier report and all estimates.
    fn add(&mut self, event: &Event) {
        self.reported_prompt = self.reported_prompt.max(event.reported_prompt());

        if let Some(tokens) = event.reported_output() {
            self.reported_output = tokens;
            self.counted_tokens = 0;
            self.text_tokens = 0.0;
        } else {
            self.add_unreported(event);
        }
    }

    fn add_unreported(&mut self, event: &Event) {
        self.counted_tokens += event.counted_tokens();
        self.text_tokens += event.text_tokens();
    }
}
