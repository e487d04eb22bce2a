//! A parser for server-sent events (SSE) with bounded memory.
//!
//! A line or event larger than [`EVENT_BYTES_MAX`] is an error, so that a stream without line breaks cannot exhaust
//! memory (I9: memory is bounded).

use super::sse_splitter::{SsePart, SseSplitter};

/// Maximum size of a line, and of the data of an event, in bytes.
const EVENT_BYTES_MAX: usize = 4 << 20;

/// The sender exceeded the 4 MiB limit for a line or an event. The parser cannot be used after this error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Overlong;

/// Splits a stream into events. The stream may arrive in pieces of any size.
#[derive(Debug, Default)]
pub struct SseParser {
    splitter: SseSplitter,
    event: EventBuffer,
}

impl SseParser {
    /// Returns the size of the buffer for the current event, in bytes.
    pub(super) const fn memory_bytes(&self) -> usize {
        self.event.data.capacity()
    }

    /// Parses the next piece and calls `on_event` with the data of each completed event.
    pub fn feed(&mut self, bytes: &[u8], on_event: &mut dyn FnMut(&[u8])) -> Result<(), Overlong> {
        self.splitter
            .feed(bytes, &mut |part| self.event.push(part, on_event));
        self.check_size()
    }

    /// Ends the stream. An event without its final empty line counts, because some engines omit that line.
    pub fn finish(&mut self, on_event: &mut dyn FnMut(&[u8])) -> Result<(), Overlong> {
        self.splitter
            .finish(&mut |part| self.event.push(part, on_event));
        self.check_size()
    }

    const fn check_size(&self) -> Result<(), Overlong> {
        if self.event.has_overflowed || self.splitter.line_bytes() > EVENT_BYTES_MAX {
            return Err(Overlong);
        }
        Ok(())
    }
}

/// The data of the current event.
#[derive(Debug, Default)]
struct EventBuffer {
    data: Vec<u8>,
    has_overflowed: bool,
}

impl EventBuffer {
    /// Buffers event data, and passes it to `on_event` when the event ends. Ignores everything after an overflow.
    fn push(&mut self, part: SsePart<'_>, on_event: &mut dyn FnMut(&[u8])) {
        if self.has_overflowed {
            return;
        }

        match part {
            SsePart::Data(bytes) if self.data.len() + bytes.len() > EVENT_BYTES_MAX => {
                self.has_overflowed = true
            }
            SsePart::Data(bytes) => self.data.extend_from_slice(bytes),
            SsePart::EventEnd => {
                on_event(&self.data);
                self.data.clear();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STREAM: &[u8] =
        b": ping\r\n\r\ndata: {\"a\":1}\n\nevent: x\rdata: two\rdata:lines\r\rid: 7\n\ndata\n\ndata: [DONE]\n\n";

    fn events(pieces: &[&[u8]]) -> Vec<Vec<u8>> {
        let (mut parser, mut events) = (SseParser::default(), Vec::new());
        let mut on_event = |event: &[u8]| events.push(event.to_vec());
        for piece in pieces {
            parser.feed(piece, &mut on_event).expect("short");
        }
        parser.finish(&mut on_event).expect("short");
        events
    }

    #[test]
    fn any_cut_of_the_stream_gives_the_same_events() {
        let expected: Vec<Vec<u8>> = [&b"{\"a\":1}"[..], b"two\nlines", b"", b"[DONE]"]
            .iter()
            .map(|data| data.to_vec())
            .collect();
        for size in 1..=STREAM.len() {
            let pieces: Vec<_> = STREAM.chunks(size).collect();
            assert_eq!(events(&pieces), expected, "pieces of {size}");
        }
    }

    #[test]
    fn a_last_event_without_its_empty_line_counts_at_the_end() {
        assert_eq!(events(&[b"data: [DONE]"]), [b"[DONE]".to_vec()]);
    }

    #[test]
    fn an_endless_line_and_an_endless_event_are_errors() {
        let piece = vec![b'x'; 64 << 10];
        let mut parser = SseParser::default();
        let fed = (0..1_000).find_map(|i| parser.feed(&piece, &mut |_| ()).err().map(|_| i));
        assert_eq!(fed, Some(EVENT_BYTES_MAX / piece.len()));
        let mut parser = SseParser::default();
        let line = [b"data: ", &piece[..], b"\n"].concat();
        assert!((0..1_000).any(|_| parser.feed(&line, &mut |_| ()).is_err()));
        assert!(parser.event.data.len() <= EVENT_BYTES_MAX);
    }
}
