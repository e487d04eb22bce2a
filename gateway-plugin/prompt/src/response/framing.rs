//! [`Framing`] tells an event stream from a JSON body.

use super::sse_splitter::SseSplitter;

/// The framing of a response body.
#[derive(Debug)]
pub(super) enum Framing {
    /// Only whitespace has arrived so far.
    Unknown(SseSplitter),
    Events(SseSplitter),
    Json,
}

impl Framing {
    /// Detects the framing from the next piece of the body, unless it is known. An event stream never starts with a
    /// brace or a bracket, which is more reliable than the content type. Returns whether `data` starts a JSON body.
    pub(super) fn detect(&mut self, data: &[u8]) -> bool {
        let Self::Unknown(splitter) = self else {
            return false;
        };

        match data.trim_ascii_start().first() {
            Some(b'{' | b'[') => *self = Self::Json,
            Some(_) => *self = Self::Events(std::mem::take(splitter)),
            None => {}
        }
        matches!(self, Self::Json)
    }

    /// Returns the event splitter, or `None` for a JSON body.
    pub(super) const fn splitter(&self) -> Option<&SseSplitter> {
        match self {
            Self::Unknown(splitter) | Self::Events(splitter) => Some(splitter),
            Self::Json => None,
        }
    }
}

impl Default for Framing {
    fn default() -> Self {
        Self::Unknown(SseSplitter::default())
    }
}
