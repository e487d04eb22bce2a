//! [`Output`] observes a response as it streams, and extracts the generated output, the token usage and any error.
//!
//! The router uses the output to predict the conversation's next turn, and the errors to decide on retries. Engines
//! send many forms of valid responses, so parsing never fails. If an event cannot be parsed, the output from that point
//! on is no longer collected, but its tokens are still counted.
//!
//! The body is split into events once, and [`EventScanner`] makes one pass over each. For an event that only adds
//! tokens, that pass supplies the commit point, the text and the token count. Other events, and non-streaming bodies,
//! also go through their API's decoder.

mod chunks;
mod delta;
mod envelope;
mod error;
mod event_scanner;
mod framing;
mod generation;
mod items;
mod json_scanner;
mod meter;
mod redactor;
mod refusals;
mod sse_splitter;
#[cfg(test)]
mod tests;
mod usage_filter;

use covey_crdt::limits::BYTES_PER_TOKEN;
use serde_json::Value;

use self::chunks::{Chunk, UsageOnly};
use self::delta::Delta;
use self::event_scanner::EventScanner;
use self::framing::Framing;
use self::generation::Generation;
pub use self::meter::TokenCounts;
use self::meter::TokenMeter;
pub use self::redactor::Redactor;
pub use self::refusals::{Refusal, Refusals};
use self::sse_splitter::{SsePart, SseSplitter};
pub use self::usage_filter::UsageFilter;
use crate::request::json::has_small_tree;
use crate::request::{Api, Completion, Request, Work};

/// The largest non-streaming body that is buffered, in bytes. The output of a larger body is not collected.
const BODY_BYTES_MAX: usize = 16 << 20;
/// The largest line or event that is decoded, in bytes. Collection stops at a larger one (I9: memory is bounded).
const EVENT_BYTES_MAX: usize = 4 << 20;

/// Token counts that a worker reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The number of prompt tokens, or 0 if the worker does not report it.
    pub prompt_tokens: u64,
    /// The number of prompt tokens served from the cache, or `None` if the worker does not report it.
    pub cached_tokens: Option<u64>,
}

/// A prompt or a piece of output.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(untagged)]
pub enum Content<'a> {
    /// Plain text.
    Text(&'a str),
    /// The model's token IDs.
    Tokens(&'a [u32]),
}

/// The status and usage reported by one stream event, or by a whole non-streaming body.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct EventSummary {
    /// Whether the event shows that the engine finished the prefill.
    has_begun: bool,
    /// Whether the event contains generated output.
    has_output: bool,
    has_error: bool,
    /// Whether the engine ended the request early, without reporting an error.
    is_aborted: bool,
    /// Whether the event says why the generation has ended.
    has_finish_reason: bool,
    prompt_tokens: Option<u64>,
    cached_tokens: Option<u64>,
    output_tokens: Option<u64>,
}

/// An incremental reader for one response body. The default reader ignores the body.
#[derive(Debug, Default)]
pub struct Output {
    /// The response's API. With `None`, no output is collected.
    api: Option<Api>,
    refusals: Refusals,
    has_finish_reason: bool,
    /// The parser state for SGLang's native API.
    generation: Generation,
    /// The incomplete event or body, in case it needs a decoder. `None` if the output is not being collected.
    buffer: Option<Vec<u8>>,
    completion: Completion,
    usage: Option<Usage>,
    /// `None` if the tokens cannot be counted. Boxed, because an `Output` is moved often.
    scan: Option<Box<Scan>>,
    output_events: u64,
    /// The response ID in the Responses API, until [`Self::take_id`] takes it.
    id: Option<String>,
    has_id: bool,
    has_begun: bool,
    is_done: bool,
    error_status: Option<u16>,
    is_partial: bool,
}

/// The progress of the pass over a response body.
#[derive(Debug, Default)]
struct Scan {
    framing: Framing,
    scanner: EventScanner,
}

impl Output {
    /// Creates a reader for a response in the format of `api`.
    #[must_use]
    pub fn for_api(api: Api) -> Self {
        Self {
            api: Some(api),
            buffer: Some(Vec::new()),
            scan: Some(Box::default()),
            ..Self::default()
        }
    }

    /// Creates a reader for the response to a request. Outside the known APIs, the reader only counts tokens.
    #[must_use]
    pub fn for_request(request: &Request) -> Self {
        match request.api {
            Some(api) => Self::for_api(api),
            // The usage in a stored response was counted when that response was generated.
            None if request.work == Work::Information => Self::ignored(),
            None => Self {
                scan: Some(Box::default()),
                ..Self::ignored()
            },
        }
    }

    /// Sets the engine-specific refusals that the reader recognizes.
    #[must_use]
    pub const fn with_refusals(mut self, refusals: Refusals) -> Self {
        self.refusals = refusals;
        self
    }

    /// Creates a reader that ignores the body, for example because it is compressed.
    #[must_use]
    pub fn ignored() -> Self {
        Self::default()
    }

    /// Reads the next piece of the body. If `is_last` is set, a JSON body that arrives in one piece is parsed without
    /// copying it.
    pub fn read(&mut self, data: &[u8], is_last: bool) {
        // Without the events, any data has to count as the first token.
        self.has_begun |= self.is_ignored();

        // Move the scan out, so that its callbacks can borrow `self`.
        let Some(mut scan) = self.scan.take() else {
            return;
        };
        let Scan { framing, scanner } = &mut *scan;

        if framing.detect(data) {
            scanner.expect_body();
        }
        match framing {
            Framing::Unknown(splitter) | Framing::Events(splitter) => {
                self.read_events(splitter, scanner, data)
            }
            Framing::Json => {
                scanner.feed_body(data);
                self.read_json(data, is_last);
            }
        }

        self.scan = Some(scan);
    }

    /// Reads a piece of an event stream.
    fn read_events(&mut self, splitter: &mut SseSplitter, scanner: &mut EventScanner, data: &[u8]) {
        // Most events arrive in one piece, so their data is buffered only if more of it follows.
        let mut unbuffered: &[u8] = &[];

        splitter.feed(data, &mut |part| match part {
            SsePart::Data(bytes) => {
                scanner.feed(bytes);
                self.extend_buffer(std::mem::replace(&mut unbuffered, bytes), EVENT_BYTES_MAX);
            }
            SsePart::EventEnd => {
                self.end_event(std::mem::take(&mut unbuffered), scanner.delta());
                scanner.end_event();
            }
        });

        self.extend_buffer(unbuffered, EVENT_BYTES_MAX);
        if splitter.line_bytes() > EVENT_BYTES_MAX && !self.is_ignored() {
            self.stop_collecting();
        }
    }

    /// Handles a stream event whose data ends with `tail`.
    fn end_event(&mut self, tail: &[u8], delta: Option<&Delta>) {
        if self.buffer.as_ref().is_some_and(Vec::is_empty) && tail.len() <= EVENT_BYTES_MAX {
            return self.on_event(tail, delta);
        }

        self.extend_buffer(tail, EVENT_BYTES_MAX);
        if let Some(event) = self.buffer.as_mut().map(std::mem::take) {
            self.on_event(&event, delta);
        }
    }

    /// Reads a piece of a non-streaming body.
    fn read_json(&mut self, data: &[u8], is_last: bool) {
        if is_last && self.buffer.take_if(|buffer| buffer.is_empty()).is_some() {
            return self.decode(data);
        }

        self.extend_buffer(data, BODY_BYTES_MAX);
        // Part of a body shows that the prompt is computed, unless the body has proved too large to read.
        self.has_begun |= !self.is_ignored();
    }

    /// Buffers `data`, or stops collecting if the buffer would exceed `bytes_max`.
    fn extend_buffer(&mut self, data: &[u8], bytes_max: usize) {
        match &mut self.buffer {
            Some(buffer) if buffer.len() + data.len() > bytes_max => self.stop_collecting(),
            Some(buffer) => buffer.extend_from_slice(data),
            None => {}
        }
    }

    /// Appends output that the caller has decoded itself.
    pub fn push(&mut self, content: Content<'_>) {
        let tokens = match content {
            Content::Text(text) => {
                self.completion.push_content(text);
                (text.len() as u64).div_ceil(BYTES_PER_TOKEN)
            }
            Content::Tokens(ids) => {
                self.completion.push_token_ids(ids);
                ids.len() as u64
            }
        };

        self.has_begun = true;
        self.output_events += 1;
        let meter = &mut self.scan.get_or_insert_default().scanner.meter;
        meter.add_output(tokens);
    }

    /// Records token counts that the caller has decoded itself.
    pub fn set_usage(&mut self, usage: Usage, output_tokens: u64) {
        self.usage = Some(usage);
        let meter = &mut self.scan.get_or_insert_default().scanner.meter;
        meter.set_usage(usage.prompt_tokens, output_tokens);
    }

    /// Decodes any buffered data. Call this when the body ends. Some engines omit the empty line after the last event.
    pub fn end(&mut self) {
        if let Some(buffer) = self.buffer.take() {
            self.decode(&buffer);
        }
    }

    /// Handles a complete stream event. Decodes its data only if the scan's `delta` is not sufficient.
    fn on_event(&mut self, data: &[u8], delta: Option<&Delta>) {
        if let (Some(api), Some(delta)) = (self.api, delta)
            && let Some(summary) = delta.read(api, &mut self.completion)
        {
            self.find_id(data);
            self.record(summary, data);
        } else {
            self.decode(data);
        }
    }

    /// Decodes the data of one stream event, or a whole non-streaming body.
    fn decode(&mut self, data: &[u8]) {
        match data.trim_ascii() {
            b"" => {}
            b"[DONE]" => self.on_done(),
            json => {
                let summary = self.parse_event(json);
                self.record(summary, json);
            }
        }
    }

    /// Handles the `[DONE]` marker that ends a stream.
    fn on_done(&mut self) {
        self.is_done = true;

        // If vLLM 0.32 aborts a request before the first token, it ends the stream without a finish reason.
        if self.lacks_finish_reason() {
            self.refuse_if_empty();
        }
    }

    /// Updates the response's progress, error status and usage with the summary of the event or body in `data`.
    fn record(&mut self, summary: EventSummary, data: &[u8]) {
        self.has_begun |= summary.has_begun;
        self.output_events += u64::from(summary.has_output);
        self.has_finish_reason |= summary.has_finish_reason;

        if summary.has_error && self.error_status.is_none() {
            let status = error::status(data);
            self.error_status = Some(self.refusals.effective_status(status, data));
        } else if summary.is_aborted && summary.output_tokens == Some(0) {
            self.refuse_if_empty();
        }

        if let Some(prompt_tokens) = summary.prompt_tokens {
            // Some engines report usage with every event, but the cached tokens only once.
            let earlier_cached_tokens = self.usage.and_then(|usage| usage.cached_tokens);
            self.usage = Some(Usage {
                prompt_tokens,
                cached_tokens: summary.cached_tokens.or(earlier_cached_tokens),
            });
        }
    }

    /// Treats an aborted response without output as status 503, if the engine refuses requests that way.
    fn refuse_if_empty(&mut self) {
        if self.refusals.can_be_empty && self.output_events == 0 {
            self.error_status.get_or_insert(503);
        }
    }

    /// Parses an event in the format of the response's API, collects its output, and returns its status and usage.
    fn parse_event(&mut self, data: &[u8]) -> EventSummary {
        self.find_id(data);

        let summary = match self.api {
            None | Some(Api::Chat | Api::Completions | Api::VllmGenerate) => {
                let chunk = serde_json::from_slice::<Chunk>(data).ok();
                chunk.map(|chunk| chunk.read(&mut self.completion))
            }
            Some(Api::Responses) => parse_tree(data)
                .map(|event| items::read_responses_event(&event, &mut self.completion)),
            Some(Api::Messages) => parse_tree(data)
                .map(|event| items::read_messages_event(&event, &mut self.completion)),
            Some(Api::SglangGenerate) => Some(self.generation.read(data, &mut self.completion)),
        };

        // An unreadable event leaves a gap in the output, so stop collecting. The usage may still be readable.
        summary.unwrap_or_else(|| {
            self.completion.close();
            self.is_partial = true;
            serde_json::from_slice::<UsageOnly>(data)
                .map_or_else(|_| EventSummary::default(), UsageOnly::read)
        })
    }

    /// Looks for the response ID in a Responses API event or body, which may be truncated.
    fn find_id(&mut self, data: &[u8]) {
        if self.api == Some(Api::Responses) && !self.has_id {
            self.id = items::response_id(data);
            self.has_id = self.id.is_some();
        }
    }

    /// Returns the memory used by buffered data and collected output, in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        let buffered_bytes = self.buffer.as_ref().map_or(0, Vec::capacity);
        buffered_bytes + self.completion.memory_bytes()
    }

    /// Stops collecting output and frees the buffered data. Tokens are still counted.
    pub fn stop_collecting(&mut self) {
        if let Some(start) = self.buffer.take() {
            self.find_id(&start);
        }
        self.is_partial = true;
        self.completion.close();
    }

    /// Takes the ID that later requests can use to refer to this response. Returns it only once.
    pub const fn take_id(&mut self) -> Option<String> {
        self.id.take()
    }

    /// Returns whether the engine has generated a token. Comments, pings and events sent before the prefill do not
    /// count.
    #[must_use]
    pub const fn has_begun(&self) -> bool {
        self.has_begun
    }

    /// Returns whether the response so far certainly contains neither generated output nor an error.
    #[must_use]
    pub fn is_blank(&self) -> bool {
        self.output_events == 0
            && self.api.is_some()
            && !self.is_partial
            && !self.has_error()
            && self.meter().is_some_and(|meter| !meter.has_output())
    }

    /// Returns whether the API ends every generation with a finish reason, and the response certainly has none so far.
    #[must_use]
    pub const fn lacks_finish_reason(&self) -> bool {
        let has_choices = matches!(self.api, Some(Api::Chat | Api::Completions));
        has_choices && !self.has_finish_reason && !self.is_partial
    }

    /// Returns whether a stream has output, but nothing that marks its end. A proxy can cut a stream off and still end
    /// the HTTP body properly.
    #[must_use]
    pub fn is_unfinished_stream(&self) -> bool {
        let has_end = self.is_done || self.has_finish_reason || self.completion.is_finished();
        !has_end
            && self.output_events > 0
            && !self.is_partial
            && matches!(
                self.api,
                Some(Api::Chat | Api::Completions | Api::Messages | Api::Responses)
            )
            && self.has_events()
    }

    /// Returns whether the stream contained its final event.
    #[must_use]
    pub const fn is_done(&self) -> bool {
        self.is_done
    }

    /// Returns whether the worker reported an error in the response.
    #[must_use]
    pub const fn has_error(&self) -> bool {
        self.error_status.is_some()
    }

    /// Returns the HTTP status, from 400 to 599, that corresponds to the first error in the response.
    #[must_use]
    pub const fn error_status(&self) -> Option<u16> {
        self.error_status
    }

    /// Returns whether the rest of the body is ignored, apart from token counting.
    #[must_use]
    pub const fn is_ignored(&self) -> bool {
        self.buffer.is_none()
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

    /// Returns the tokens of the response so far.
    #[must_use]
    pub fn tokens(&self) -> TokenCounts {
        let Some(scan) = &self.scan else {
            return TokenCounts::default();
        };
        scan.scanner.meter.counts(&scan.framing)
    }

    /// Returns whether the response is a stream with at least one complete event.
    #[must_use]
    pub fn has_events(&self) -> bool {
        self.meter().is_some_and(TokenMeter::has_events)
    }

    /// Returns whether the response contains an error message. Unlike [`Self::has_error`], this also covers unknown
    /// APIs, and the part of a response that is no longer collected.
    #[must_use]
    pub fn has_error_message(&self) -> bool {
        self.meter().is_some_and(TokenMeter::has_error)
    }

    /// Returns whether an SSE comment could be inserted now without splitting an event.
    #[must_use]
    pub fn is_between_events(&self) -> bool {
        self.splitter().is_some_and(SseSplitter::is_between_events)
    }

    /// Returns whether any event so far had an SSE `id` field.
    #[must_use]
    pub fn has_event_ids(&self) -> bool {
        self.splitter().is_some_and(SseSplitter::has_event_ids)
    }

    fn meter(&self) -> Option<&TokenMeter> {
        Some(&self.scan.as_ref()?.scanner.meter)
    }

    fn splitter(&self) -> Option<&SseSplitter> {
        self.scan.as_ref()?.framing.splitter()
    }

    /// Returns the number of events with generated text. An event can hold any number of tokens.
    #[must_use]
    pub const fn output_events(&self) -> u64 {
        self.output_events
    }

    /// Returns the output collected so far. This excludes cumulative SGLang output that a later event may replace.
    #[must_use]
    pub const fn completion(&self) -> &Completion {
        &self.completion
    }

    /// Returns all collected output.
    #[must_use]
    pub fn into_completion(mut self) -> Completion {
        self.generation.flush(&mut self.completion);
        self.completion
    }
}

/// Parses `data` into a JSON tree, unless that would take too much memory. A response can echo arbitrary JSON from its
/// request, so its structure is untrusted.
fn parse_tree(data: &[u8]) -> Option<Value> {
    if !has_small_tree(data) {
        return None;
    }
    serde_json::from_slice(data).ok()
}
