//! [`Envelope`] memoizes the scan of the JSON around a token's text, which most streams repeat in every event.
//!
//! A token has about four bytes of text, but its event has about 200. Comparing the rest with an earlier event costs a
//! fraction of scanning it. The caller gets exactly the values that [`JsonScanner`] would report.
//!
//! Events that also differ outside their text, for example in a sequence number, are scanned every time.

use std::ops::Range;

use memchr::{memchr, memchr2};

use super::json_scanner::{JsonScanner, Selector, Value};

/// An event with more bytes or more selected values is not remembered (I9: memory is bounded).
const BYTES_MAX: usize = 1 << 10;
const VALUES_MAX: usize = 32;

/// An earlier event, and the values that the scanner found in it.
#[derive(Debug)]
pub(super) struct Envelope<S> {
    bytes: Vec<u8>,
    /// The location of the generated text in `bytes`. `None` if no event is remembered.
    text: Option<Range<usize>>,
    values: Vec<(S, Memo)>,
}

/// A remembered [`Value`].
#[derive(Debug)]
enum Memo {
    Text,
    /// The location of any other string.
    String(Range<usize>),
    Other(Value<'static>),
}

impl<S: Selector> Envelope<S> {
    /// Has the same effect as `scanner.feed(data, emit)`. `is_text` identifies the position of the generated text.
    pub(super) fn feed(
        &mut self,
        scanner: &mut JsonScanner<S>,
        data: &[u8],
        is_text: impl Fn(S) -> bool,
        emit: &mut impl FnMut(S, Value<'_>),
    ) {
        if !scanner.is_at_start() {
            return scanner.feed(data, emit);
        }

        if let Some(text) = self.find_text(data) {
            self.replay(text, emit);
            scanner.skip_document();
        } else if data.len() <= BYTES_MAX && memchr(b'\\', data).is_none() {
            self.remember(scanner, data, is_text, emit);
        } else {
            scanner.feed(data, emit);
        }
    }

    /// Returns the text of `event`, if nothing else differs from the remembered event and the text has no escapes.
    fn find_text<'a>(&self, event: &'a [u8]) -> Option<&'a [u8]> {
        let location = self.text.as_ref()?;
        let text = event
            .strip_prefix(&self.bytes[..location.start])?
            .strip_suffix(&self.bytes[location.end..])?;

        memchr2(b'"', b'\\', text).is_none().then_some(text)
    }

    /// Emits the remembered values, with `text` in place of the earlier text.
    fn replay(&self, text: &[u8], emit: &mut impl FnMut(S, Value<'_>)) {
        for (position, memo) in &self.values {
            let value = match memo {
                Memo::Text if text.is_empty() => continue,
                Memo::Text => Value::StringPart(text),
                Memo::String(location) => Value::StringPart(&self.bytes[location.clone()]),
                Memo::Other(value) => *value,
            };
            emit(*position, value);
        }
    }

    /// Scans an event without escapes, and remembers it if it is complete and has a text.
    fn remember(
        &mut self,
        scanner: &mut JsonScanner<S>,
        event: &[u8],
        is_text: impl Fn(S) -> bool,
        emit: &mut impl FnMut(S, Value<'_>),
    ) {
        let mut text = None;
        self.values.clear();

        scanner.feed(event, &mut |position, value| {
            let memo = match value {
                Value::StringPart(part) => {
                    let start = event.element_offset(&part[0]);
                    let start =
                        start.expect("a string without escapes should be part of the event");
                    let location = start..start + part.len();

                    if text.is_none() && is_text(position) {
                        text = Some(location);
                        Memo::Text
                    } else {
                        Memo::String(location)
                    }
                }
                Value::StringStart => Memo::Other(Value::StringStart),
                Value::Integer(integer) => Memo::Other(Value::Integer(integer)),
                Value::ObjectStart => Memo::Other(Value::ObjectStart),
                Value::ArrayStart => Memo::Other(Value::ArrayStart),
                Value::OtherLiteral => Memo::Other(Value::OtherLiteral),
            };

            if self.values.len() < VALUES_MAX {
                self.values.push((position, memo));
            }
            emit(position, value);
        });

        let is_whole = scanner.is_complete() && self.values.len() < VALUES_MAX;
        self.text = text.filter(|_| is_whole);
        event.clone_into(&mut self.bytes);
    }
}

impl<S> Default for Envelope<S> {
    fn default() -> Self {
        Self {
            bytes: Vec::new(),
            text: None,
            values: Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Selects every value, and is `true` for the members named `text`.
    impl Selector for bool {
        fn member(self, key: &[u8]) -> Option<Self> {
            Some(key == b"text")
        }
    }

    /// Returns the values of an event in two pieces, and whether it is complete.
    fn scan(mut envelope: Option<&mut Envelope<bool>>, pieces: [&str; 2]) -> (Vec<String>, bool) {
        let mut scanner = JsonScanner::new(false);
        let mut values = Vec::new();
        let mut emit = |is_text, value: Value<'_>| values.push(format!("{is_text} {value:?}"));

        for piece in pieces.map(str::as_bytes) {
            match &mut envelope {
                Some(envelope) => envelope.feed(&mut scanner, piece, |is_text| is_text, &mut emit),
                None => scanner.feed(piece, &mut emit),
            }
        }
        (values, scanner.is_complete())
    }

    #[test]
    fn an_escape_does_not_displace_the_remembered_event() {
        let mut envelope = Envelope::default();
        for event in [r#"{"id":"a","text":"b"}"#, r#"{"id":"a","text":"\n"}"#] {
            scan(Some(&mut envelope), [event, "\n"]);
        }

        let text = envelope.find_text(br#"{"id":"a","text":"cd"}"#);
        assert_eq!(text, Some(&b"cd"[..]));
        assert_eq!(envelope.find_text(br#"{"id":"b","text":"cd"}"#), None);
    }

    proptest! {
        #[test]
        fn a_remembered_event_never_changes_the_values(
            start in r#"\{("id":"a",|"n":\[1,-1,null\],|"text":"b",){0,9}"text":""#,
            end in r#""(,"id":"a"|,"text":"b"){0,2}\}?"#,
            events in prop::collection::vec((r#"(a|é|\}|\\n|\\|"|","n":7,"text":"){0,2}"#, r#"|\}|\{"n":1\}"#), 1..9),
        ) {
            let mut envelope = Envelope::default();
            for (text, rest) in &events {
                let event = format!("{start}{text}{end}");
                for pieces in [[&event[..], rest], [rest, &event]] {
                    prop_assert_eq!(scan(Some(&mut envelope), pieces), scan(None, pieces));
                }
            }
        }
    }
}
