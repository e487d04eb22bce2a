//! [`EventScanner`] makes the single pass over each event that supplies both its token count and its output.

use super::delta::{Delta, Part};
use super::envelope::Envelope;
use super::json_scanner::{JsonScanner, Selector, Value};
use super::meter::{Field, TokenMeter};

/// Scans the events of one stream in turn, or one non-streaming body.
#[derive(Debug)]
pub(super) struct EventScanner {
    json: JsonScanner<Position>,
    envelope: Envelope<Position>,
    delta: Delta,
    pub(super) meter: TokenMeter,
}

/// What a position in the JSON means to the meter, and to the delta.
#[derive(Clone, Copy, Debug)]
struct Position {
    field: Option<Field>,
    part: Option<Part>,
}

impl EventScanner {
    /// Prepares for a non-streaming body instead of events.
    pub(super) fn expect_body(&mut self) {
        self.json = JsonScanner::new(Position::BODY);
    }

    /// Scans more data of a non-streaming body.
    pub(super) fn feed_body(&mut self, data: &[u8]) {
        self.json.feed(data, &mut |position, value| {
            if let Some(field) = position.field {
                self.meter.record(field, value);
            }
        });
    }

    /// Scans more data of the current event.
    pub(super) fn feed(&mut self, data: &[u8]) {
        let mut record = |position: Position, value: Value<'_>| {
            if let Some(field) = position.field {
                self.meter.record(field, value);
            }
            if let Some(part) = position.part {
                self.delta.record(part, value);
            }
        };

        self.envelope
            .feed(&mut self.json, data, Position::is_text, &mut record);
    }

    /// Returns the delta of the current event, unless its JSON is cut off.
    pub(super) fn delta(&self) -> Option<&Delta> {
        self.json.is_complete().then_some(&self.delta)
    }

    /// Counts the tokens of the current event, and prepares for the next one.
    pub(super) fn end_event(&mut self) {
        self.meter.end_event();
        self.json = JsonScanner::new(Position::EVENT);
        self.delta = Delta::default();
    }
}

impl Default for EventScanner {
    fn default() -> Self {
        Self {
            json: JsonScanner::new(Position::EVENT),
            envelope: Envelope::default(),
            delta: Delta::default(),
            meter: TokenMeter::default(),
        }
    }
}

impl Position {
    const EVENT: Self = Self {
        field: Some(Field::Event),
        part: Some(Part::Event),
    };
    const BODY: Self = Self {
        field: Some(Field::Body),
        part: None,
    };

    const fn is_text(self) -> bool {
        matches!(self.part, Some(Part::Text(_)))
    }
}

impl Selector for Position {
    fn member(self, key: &[u8]) -> Option<Self> {
        let field = self.field.and_then(|field| field.member(key));
        let part = self.part.and_then(|part| part.member(key));

        (field.is_some() || part.is_some()).then_some(Self { field, part })
    }

    fn item(self) -> Self {
        Self {
            field: self.field.map(Field::item),
            part: self.part.map(Part::item),
        }
    }
}
