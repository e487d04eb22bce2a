//! [`Output`] observes a response as it streams, and extracts the generated output, the token usage and any error.
//!
//! The router uses the output to predict the conversation's next turn, and the errors to decide on retries. Engines
//! send many forms of valid responses, so parsing never fails. If an event cannot be parsed, the output from that point
//! on is no longer collected, but its tokens are still counted.

mod chunks;
mod error;
mod generation;
mod items;
mod meter;
mod sse;
mod sse_splitter;
#[cfg(test)]
mod tests;

use covey_crdt::limits::BYTES_PER_TOKEN;
use serde_json::Value;

use self::chunks::{Chunk, UsageOnly};
use self::generation::Generation;
pub use self::meter::{TokenCounts, TokenMeter};
pub use self::sse::{Overlong, SseParser};
use crate::request::json::has_small_tree;
use crate::request::{Api, Completion, Request, Work};

/// The largest non-streaming body that is buffered, in bytes. The output of a larger body is not collected.
const BODY_BYTES_MAX: usize = 16 << 20;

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

/// The ways in which an engine refuses a request without using an overload status. Each is treated as status 503.
#[derive(Clone, Copy, Debug, Default)]
pub struct Refusals {
    /// Substrings that identify a refusal in the message of a status 500 error.
    pub messages: &'static [&'static str],
    /// Whether a successful but unfinished response without any output is a refusal.
    pub can_be_empty: bool,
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

/// An incremental reader for one response body.
#[derive(Debug, Default)]
pub struct Output {
    /// The response's API. With `None`, events are parsed as chat chunks.
    api: Option<Api>,
    refusals: Refusals,
    has_finish_reason: bool,
    /// The parser state for SGLang's native API.
    generation: Generation,
    format: Format,
    completion: Completion,
    usage: Option<Usage>,
    /// `None` if the tokens cannot be counted. Boxed, because an `Output` is moved often.
    meter: Option<Box<TokenMeter>>,
    output_events: u64,
    /// The response ID in the Responses API, until [`Self::take_id`] takes it.
    id: Option<String>,
    has_id: bool,
    has_begun: bool,
    is_done: bool,
    error_status: Option<u16>,
    is_partial: bool,
}

/// The framing of a response body, with its parser state.
#[derive(Debug, Default)]
enum Format {
    /// Nothing but whitespace has arrived yet.
    #[default]
    Unknown,
    Events(SseParser),
    /// A non-streaming JSON body, buffered until it ends.
    Json(Vec<u8>),
    /// The rest of the body is not read.
    Ignored,
}

impl Output {
    /// Creates a reader for a response in the format of `api`.
    #[must_use]
    pub fn for_api(api: Api) -> Self {
        Self {
            api: Some(api),
            meter: Some(Box::default()),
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
                meter: Some(Box::default()),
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

    /// Returns whether an error event or error body contains one of the engine's refusal messages.
    #[must_use]
    pub fn is_refusal(&self, data: &[u8]) -> bool {
        let contains = |text: &&str| memchr::memmem::find(data, text.as_bytes()).is_some();
        self.refusals.messages.iter().any(contains)
    }

    /// Creates a reader that ignores the body, for example because it is compressed.
    #[must_use]
    pub fn ignored() -> Self {
        Self {
            format: Format::Ignored,
            ..Self::default()
        }
    }

    /// Reads the next piece of the body. If `is_last` is set, a JSON body that arrives in one piece is parsed without
    /// copying it.
    pub fn read(&mut self, data: &[u8], is_last: bool) {
        if let Some(meter) = &mut self.meter {
            meter.read(data);
        }

        if let Format::Unknown = self.format {
            // Detect the framing from the data instead of the content type. An event stream never starts with a brace
            // or a bracket.
            self.format = match data.trim_ascii_start().first() {
                None => return,
                Some(b'{' | b'[') => Format::Json(Vec::new()),
                Some(_) => Format::Events(SseParser::default()),
            };
        }

        match &mut self.format {
            Format::Unknown | Format::Ignored => self.has_begun = true,
            Format::Events(_) => {
                self.parse_events(|parser, on_event| parser.feed(data, on_event).is_ok())
            }
            Format::Json(buffer) if is_last && buffer.is_empty() => {
                self.on_event(data);
                self.format = Format::Ignored;
            }
            Format::Json(buffer) if buffer.len() + data.len() > BODY_BYTES_MAX => {
                self.stop_collecting()
            }
            Format::Json(buffer) => {
                buffer.extend_from_slice(data);
                self.has_begun = true;
            }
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
        self.meter.get_or_insert_default().add_output(tokens);
    }

    /// Records token counts that the caller has decoded itself.
    pub fn set_usage(&mut self, usage: Usage, output_tokens: u64) {
        self.usage = Some(usage);
        let meter = self.meter.get_or_insert_default();
        meter.set_usage(usage.prompt_tokens, output_tokens);
    }

    /// Parses any buffered data. Call this when the body ends.
    pub fn end(&mut self) {
        match std::mem::take(&mut self.format) {
            Format::Json(buffer) => self.on_event(&buffer),
            Format::Events(parser) => {
                self.format = Format::Events(parser);
                self.parse_events(|parser, on_event| parser.finish(on_event).is_ok());
            }
            Format::Unknown | Format::Ignored => {}
        }
        self.format = Format::Ignored;
    }

    /// Runs `parse` on the SSE parser, and handles each event that it completes. Stops collecting output if `parse`
    /// returns `false`.
    fn parse_events(&mut self, parse: impl FnOnce(&mut SseParser, &mut dyn FnMut(&[u8])) -> bool) {
        // Move the parser out, so that the callback can borrow `self`.
        let Format::Events(mut parser) = std::mem::take(&mut self.format) else {
            return;
        };
        let succeeded = parse(&mut parser, &mut |event| self.on_event(event));
        self.format = Format::Events(parser);

        if !succeeded {
            self.stop_collecting();
        }
    }

    /// Handles the data of one stream event, or a whole non-streaming body.
    fn on_event(&mut self, data: &[u8]) {
        match data.trim_ascii() {
            b"" => {}
            b"[DONE]" => self.on_done(),
            json => self.on_json(json),
        }
    }

    /// Handles the `[DONE]` marker that ends a stream.
    fn on_done(&mut self) {
        self.is_done = true;

        // If vLLM aborts a request before the first token, it ends the stream without a finish reason.
        if self.lacks_finish_reason() {
            self.refuse_if_empty();
        }
    }

    /// Parses a JSON event or body, and updates the response's progress, error status and usage.
    fn on_json(&mut self, data: &[u8]) {
        let summary = self.parse_event(data);
        self.has_begun |= summary.has_begun;
        self.output_events += u64::from(summary.has_output);
        self.has_finish_reason |= summary.has_finish_reason;

        if summary.has_error && self.error_status.is_none() {
            let status = error::status(data);
            let is_refusal = status == 500 && self.is_refusal(data);
            self.error_status = Some(if is_refusal { 503 } else { status });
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
        let buffered_bytes = match &self.format {
            Format::Json(buffer) => buffer.capacity(),
            Format::Events(parser) => parser.memory_bytes(),
            Format::Unknown | Format::Ignored => 0,
        };
        buffered_bytes + self.completion.memory_bytes()
    }

    /// Stops collecting output and frees the buffered data. Tokens are still counted.
    pub fn stop_collecting(&mut self) {
        if let Format::Json(start) = std::mem::replace(&mut self.format, Format::Ignored) {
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
            && self.meter().is_some_and(TokenMeter::has_events)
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
        matches!(self.format, Format::Ignored)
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

    /// Returns the token meter, or `None` if the body is ignored entirely.
    #[must_use]
    pub fn meter(&self) -> Option<&TokenMeter> {
        self.meter.as_deref()
    }

    /// Returns the tokens of the response so far.
    #[must_use]
    pub fn tokens(&self) -> TokenCounts {
        self.meter().map(TokenMeter::counts).unwrap_or_default()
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
