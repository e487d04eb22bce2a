//! [`SseSplitter`] finds the data and the boundaries of
//! [server-sent events](https://html.spec.whatwg.org/multipage/server-sent-events.html#event-stream-interpretation).
//!
//! The splitter buffers nothing, so it works for events of any size.

/// The longest field name that the splitter recognizes is `data`.
const NAME_BYTES_MAX: usize = 4;

/// A part of an event stream.
#[derive(Clone, Copy, Debug)]
pub(super) enum SsePart<'a> {
    /// More data of the current event. Several `data` lines are joined with a line feed.
    Data(&'a [u8]),
    /// The end of an event that had at least one `data` line.
    EventEnd,
}

/// Splits an event stream, which may arrive in pieces of any size.
#[derive(Debug, Default)]
pub(super) struct SseSplitter {
    position: Position,
    /// The first bytes of the current line.
    name: [u8; NAME_BYTES_MAX],
    line_bytes: usize,
    event: EventProgress,
    /// Whether the last piece ended with a carriage return. A line feed after it belongs to the same line break.
    after_return: bool,
    has_event_ids: bool,
}

/// The position within a line.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Position {
    #[default]
    FieldName,
    /// After `data:`, where one space is optional.
    DataStart,
    Data,
    /// In a comment, or in a field other than `data`.
    Skipped,
}

/// What has arrived since the last empty line, apart from comments.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum EventProgress {
    #[default]
    Nothing,
    OtherFields,
    Data,
}

impl SseSplitter {
    /// Splits the next piece of the stream.
    pub(super) fn feed<'a>(&mut self, mut bytes: &'a [u8], emit: &mut impl FnMut(SsePart<'a>)) {
        while !bytes.is_empty() {
            if std::mem::take(&mut self.after_return) {
                bytes = bytes.strip_prefix(b"\n").unwrap_or(bytes);
            }

            let Some(line_end) = memchr::memchr2(b'\n', b'\r', bytes) else {
                return self.extend_line(bytes, emit);
            };
            self.extend_line(&bytes[..line_end], emit);
            self.end_line(emit);

            self.after_return = bytes[line_end] == b'\r';
            bytes = &bytes[line_end + 1..];
        }
    }

    /// Returns the length of the unfinished line, in bytes.
    pub(super) const fn line_bytes(&self) -> usize {
        self.line_bytes
    }

    /// Returns whether the stream so far consists of complete events only.
    pub(super) fn is_between_events(&self) -> bool {
        self.line_bytes == 0 && self.event == EventProgress::Nothing && !self.after_return
    }

    /// Returns whether any event so far had an `id` field.
    pub(super) const fn has_event_ids(&self) -> bool {
        self.has_event_ids
    }

    /// Processes more bytes of the current line: first the field name, then the value, which is emitted for `data`
    /// fields. `bytes` contains no line break.
    fn extend_line<'a>(&mut self, mut bytes: &'a [u8], emit: &mut impl FnMut(SsePart<'a>)) {
        while self.position == Position::FieldName
            && let Some((&byte, rest)) = bytes.split_first()
        {
            if byte == b':' {
                self.end_field_name(emit);
            } else if self.line_bytes < NAME_BYTES_MAX {
                self.name[self.line_bytes] = byte;
            } else {
                self.event = self.event.max(EventProgress::OtherFields);
                self.position = Position::Skipped;
            }
            self.line_bytes += 1;
            bytes = rest;
        }
        self.line_bytes += bytes.len();

        if self.position == Position::DataStart && !bytes.is_empty() {
            bytes = bytes.strip_prefix(b" ").unwrap_or(bytes);
            self.position = Position::Data;
        }
        if self.position == Position::Data {
            emit(SsePart::Data(bytes));
        }
    }

    /// Handles a complete field name. A `data` field starts or continues the event's data, and other lines are skipped.
    fn end_field_name<'a>(&mut self, emit: &mut impl FnMut(SsePart<'a>)) {
        let name = &self.name[..self.line_bytes];
        if name != b"data" {
            let is_comment = name.is_empty();
            self.has_event_ids |= name == b"id";
            if !is_comment {
                self.event = self.event.max(EventProgress::OtherFields);
            }
            self.position = Position::Skipped;
            return;
        }

        if self.event == EventProgress::Data {
            emit(SsePart::Data(b"\n"));
        }
        self.event = EventProgress::Data;
        self.position = Position::DataStart;
    }

    /// Handles a line break. An empty line ends the event.
    fn end_line<'a>(&mut self, emit: &mut impl FnMut(SsePart<'a>)) {
        if self.line_bytes == 0 {
            return self.end_event(emit);
        }

        // A line without a colon is a field with an empty value.
        if self.position == Position::FieldName {
            self.end_field_name(emit);
        }

        self.position = Position::FieldName;
        self.line_bytes = 0;
    }

    fn end_event<'a>(&mut self, emit: &mut impl FnMut(SsePart<'a>)) {
        if std::mem::take(&mut self.event) == EventProgress::Data {
            emit(SsePart::EventEnd);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_cut_of_the_stream_gives_the_same_events() {
        let stream = b": ping\r\n\r\ndata: {\"a\":1}\n\nevent: x\rdata: two\rdata:lines\r\rid: 7\n\ndata\n\ndata: [DONE]\n\n";

        for size in 1..=stream.len() {
            let mut splitter = SseSplitter::default();
            let mut events = Vec::new();
            for piece in stream.chunks(size) {
                splitter.feed(piece, &mut |part| match part {
                    SsePart::Data(bytes) => events.extend_from_slice(bytes),
                    SsePart::EventEnd => events.push(b'|'),
                });
            }

            assert_eq!(events, b"{\"a\":1}|two\nlines||[DONE]|", "pieces of {size}");
        }
    }

    #[test]
    fn the_stream_is_between_events_only_after_a_whole_event_or_comment() {
        let mut splitter = SseSplitter::default();

        for event in ["data: a\n\n", "event: b\r\ndata: c\r\n\r\n", ": ping\n"] {
            for (offset, byte) in event.bytes().enumerate() {
                splitter.feed(&[byte], &mut |_| ());

                let is_last = offset + 1 == event.len();
                assert_eq!(
                    splitter.is_between_events(),
                    is_last,
                    "{event:?} at {offset}"
                );
            }
        }
    }
}
