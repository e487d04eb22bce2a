//! [`Output`]: reads the text, the token ids and the reported usage of responses.
//!
//! Engines send many forms of valid responses. If a part cannot be read, the text after it is ignored. The effect
//! on coverage is in [`crate::Lease`].

mod chunks;
mod error;
mod generation;
mod items;
mod meter;
mod sse;
mod sse_splitter;
#[cfg(test)]
mod tests;

use serde_json::Value;

use self::chunks::{Chunk, UsageOnly};
use self::generation::Generation;
pub use self::meter::{TokenCounts, TokenMeter};
pub use self::sse::{Overlong, SseParser};
use crate::request::json::has_small_tree;
use crate::request::{Answer, Api, Request, Work};

/// Maximum size of a non-streaming response, in bytes. The text of a larger one is ignored.
const PIECE_BYTES_MAX: usize = 16 << 20;

/// Token counts that a worker reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Tokens of the prompt; 0 if the worker does not report them.
    pub prompt_tokens: u64,
    /// Tokens of the prompt that were cached; `None` if the worker does not report them.
    pub cached_tokens: Option<u64>,
}

/// The forms in which an engine refuses a request, besides a status for overload. They count as status 503.
#[derive(Clone, Copy, Debug, Default)]
pub struct Refusals {
    /// Parts of the messages of errors with status 500.
    pub messages: &'static [&'static str],
    /// Whether a success is one if it is unfinished and has no output.
    pub can_be_empty: bool,
}

/// Contents of an event or a body, besides its text.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Part {
    /// Whether the engine has computed the prompt.
    has_begun: bool,
    /// Whether it contains generated text.
    has_output: bool,
    has_error: bool,
    /// Whether it ends a request that the engine has not finished, without an error.
    is_aborted: bool,
    /// Whether it is a chunk with a `finish_reason`.
    has_finish_reason: bool,
    prompt_tokens: Option<u64>,
    cached_tokens: Option<u64>,
    output_tokens: Option<u64>,
}

/// The received part of a response.
#[derive(Debug, Default)]
pub struct Output {
    /// `None`: a chat API.
    api: Option<Api>,
    refusals: Refusals,
    has_finish_reason: bool,
    /// State of a response of SGLang's native API.
    generation: Generation,
    format: Format,
    answer: Answer,
    usage: Option<Usage>,
    /// `None` if the tokens cannot be counted. Boxed, because an `Output` is moved often.
    meter: Option<Box<TokenMeter>>,
    output_events: u64,
    /// ID of a response of the responses API, until it is taken.
    id: Option<String>,
    has_id: bool,
    has_begun: bool,
    is_done: bool,
    error_status: Option<u16>,
    is_partial: bool,
}

/// Form of a response body.
#[derive(Debug, Default)]
enum Format {
    /// No byte has arrived.
    #[default]
    Unknown,
    Events(SseParser),
    /// The received part of a JSON body.
    Piece(Vec<u8>),
    /// The rest of the body is not read.
    Ignored,
}

impl Output {
    /// Creates a reader for a response of this API.
    #[must_use]
    pub fn of(api: Api) -> Self {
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
            Some(api) => Self::of(api),
            // The usage in a stored response was counted when that response was generated.
            None if request.work == Work::Information => Self::ignored(),
            None => Self {
                meter: Some(Box::default()),
                ..Self::ignored()
            },
        }
    }

    /// Makes it recognize the refusals of an engine.
    #[must_use]
    pub const fn with_refusals(mut self, refusals: Refusals) -> Self {
        self.refusals = refusals;
        self
    }

    /// Returns whether an event or the body of an error has the message of a refusal.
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

    /// Reads a part of the body. `is_last` states that the body ends with it.
    pub fn read(&mut self, data: &[u8], is_last: bool) {
        if let Some(meter) = &mut self.meter {
            meter.read(data);
        }

        if let Format::Unknown = self.format {
            // A stream of events never starts with a brace or a bracket, whatever its content type.
            self.format = match data.trim_ascii_start().first() {
                None => return,
                Some(b'{' | b'[') => Format::Piece(Vec::new()),
                Some(_) => Format::Events(SseParser::default()),
            };
        }
        match &mut self.format {
            Format::Unknown | Format::Ignored => self.has_begun = true,
            Format::Events(_) => {
                self.events(|parser, on_event| parser.feed(data, on_event).is_ok())
            }
            Format::Piece(before) if is_last && before.is_empty() => {
                self.event(data);
                self.format = Format::Ignored;
            }
            Format::Piece(before) if before.len() + data.len() > PIECE_BYTES_MAX => self.give_up(),
            Format::Piece(before) => {
                before.extend_from_slice(data);
                self.has_begun = true;
            }
        }
    }

    /// Reads what is left when the body ends.
    pub fn end(&mut self) {
        match std::mem::take(&mut self.format) {
            Format::Piece(piece) => self.event(&piece),
            Format::Events(parser) => {
                self.format = Format::Events(parser);
                self.events(|parser, on_event| parser.finish(on_event).is_ok());
            }
            Format::Unknown | Format::Ignored => {}
        }
        self.format = Format::Ignored;
    }

    fn events(&mut self, parse: impl FnOnce(&mut SseParser, &mut dyn FnMut(&[u8])) -> bool) {
        let Format::Events(mut parser) = std::mem::take(&mut self.format) else {
            return;
        };
        let is_sound = parse(&mut parser, &mut |event| self.event(event));
        self.format = Format::Events(parser);
        if !is_sound {
            self.give_up();
        }
    }

    fn event(&mut self, data: &[u8]) {
        match data.trim_ascii() {
            b"" => {}
            b"[DONE]" => {
                self.is_done = true;
                // vLLM leaves out the chunk of an abort if there was no token.
                let has_chunks = matches!(self.api, Some(Api::Chat | Api::Completions));
                if has_chunks && !self.has_finish_reason && !self.is_partial {
                    self.refuse_if_empty();
                }
            }
            data => {
                let part = self.part(data);
                self.has_begun |= part.has_begun;
                self.output_events += u64::from(part.has_output);
                self.has_finish_reason |= part.has_finish_reason;
                if part.has_error && self.error_status.is_none() {
                    let status = error::status(data);
                    let is_refusal = status == 500 && self.is_refusal(data);
                    self.error_status = Some(if is_refusal { 503 } else { status });
                } else if part.is_aborted && part.output_tokens == Some(0) {
                    self.refuse_if_empty();
                }
                if let Some(prompt_tokens) = part.prompt_tokens {
                    // Some engines report usage with every event, and the cached tokens only once.
                    let before = self.usage.and_then(|usage| usage.cached_tokens);
                    self.usage = Some(Usage {
                        prompt_tokens,
                        cached_tokens: part.cached_tokens.or(before),
                    });
                }
            }
        }
    }

    fn refuse_if_empty(&mut self) {
        if self.refusals.can_be_empty && self.output_events == 0 {
            self.error_status.get_or_insert(503);
        }
    }

    fn part(&mut self, data: &[u8]) -> Part {
        self.find_id(data);
        // A response can repeat any JSON of its request.
        let tree =
            || serde_json::from_slice::<Value>(Some(data).filter(|it| has_small_tree(it))?).ok();
        let part = match self.api {
            None | Some(Api::Chat | Api::Completions | Api::VllmGenerate) => {
                let chunk = serde_json::from_slice::<Chunk>(data).ok();
                chunk.map(|chunk| chunk.read(&mut self.answer))
            }
            Some(Api::Responses) => tree().map(|event| items::response(&event, &mut self.answer)),
            Some(Api::Messages) => tree().map(|event| items::message(&event, &mut self.answer)),
            Some(Api::SglangGenerate) => Some(self.generation.read(data, &mut self.answer)),
        };
        part.unwrap_or_else(|| {
            self.answer.close();
            self.is_partial = true;
            serde_json::from_slice::<UsageOnly>(data)
                .map_or_else(|_| Part::default(), UsageOnly::read)
        })
    }

    /// Looks for the ID of a response of the responses API in an event or a body, which can be incomplete.
    fn find_id(&mut self, data: &[u8]) {
        if self.api == Some(Api::Responses) && !self.has_id {
            self.id = items::response_id(data);
            self.has_id = self.id.is_some();
        }
    }

    /// Returns the memory for the parts that were read, in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        let unread = match &self.format {
            Format::Piece(piece) => piece.capacity(),
            Format::Events(parser) => parser.memory_bytes(),
            Format::Unknown | Format::Ignored => 0,
        };
        unread + self.answer.memory_bytes()
    }

    /// Stops collecting the text, and frees the parts that are incomplete. Tokens are still counted.
    pub fn give_up(&mut self) {
        if let Format::Piece(start) = std::mem::replace(&mut self.format, Format::Ignored) {
            self.find_id(&start);
        }
        self.is_partial = true;
        self.answer.close();
    }

    /// Returns the ID by which later requests can refer to the response, once.
    pub const fn take_id(&mut self) -> Option<String> {
        self.id.take()
    }

    /// Returns whether the engine has generated a token. Comments, pings and the events that engines
    /// send before they compute do not count.
    #[must_use]
    pub const fn has_begun(&self) -> bool {
        self.has_begun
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

    /// Returns the HTTP status that the first such error stands for, from 400 to 599.
    #[must_use]
    pub const fn error_status(&self) -> Option<u16> {
        self.error_status
    }

    /// Returns whether the body is not read.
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

    /// Returns the text that was read, without the part of a native stream that can still change.
    #[must_use]
    pub const fn answer(&self) -> &Answer {
        &self.answer
    }

    /// Returns the text that was read.
    #[must_use]
    pub fn into_answer(mut self) -> Answer {
        self.generation.flush(&mut self.answer);
        self.answer
    }
}
