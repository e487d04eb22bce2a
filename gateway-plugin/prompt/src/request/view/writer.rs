//! [`Writer`]: passes the bytes of a text view on as they are made, so that the view is never in memory.

use super::frame::{ARGUMENTS, BODY, CALL, CALL_ID, END, MESSAGE, REASONING};
use super::media::MediaBudget;
use crate::request::json::{Document, Json, Text};

/// Size of the buffer that collects short pieces. Longer pieces are passed on in place.
const BUFFER_BYTES: usize = 1024;

/// The role of the model's messages.
pub(super) static ASSISTANT: Document<'static> = Document::literal("\"assistant\"");
/// The role of a system prompt that is a field of the request.
pub(super) static SYSTEM: Document<'static> = Document::literal("\"system\"");

/// Writes the fields of a text view.
pub(super) struct Writer<'o> {
    out: &'o mut dyn FnMut(&[u8]),
    buffer: [u8; BUFFER_BYTES],
    filled: usize,
    /// Whether the last message has no end yet.
    is_open: bool,
    pub(super) media: MediaBudget,
}

impl Writer<'_> {
    /// Passes everything that `write` writes to `out`.
    pub(super) fn with<T>(
        out: &mut dyn FnMut(&[u8]),
        write: impl FnOnce(&mut Writer<'_>) -> T,
    ) -> T {
        let mut writer = Writer {
            out,
            buffer: [0; BUFFER_BYTES],
            filled: 0,
            is_open: false,
            media: MediaBudget::default(),
        };
        let result = write(&mut writer);
        writer.flush();
        result
    }

    #[inline]
    pub(super) fn bytes(&mut self, bytes: &[u8]) {
        if bytes.len() > BUFFER_BYTES - self.filled {
            self.flush();
            if bytes.len() > BUFFER_BYTES / 2 {
                return (self.out)(bytes);
            }
        }
        self.buffer[self.filled..self.filled + bytes.len()].copy_from_slice(bytes);
        self.filled += bytes.len();
    }

    #[inline]
    pub(super) fn byte(&mut self, byte: u8) {
        self.bytes(&[byte]);
    }

    fn flush(&mut self) {
        (self.out)(&self.buffer[..self.filled]);
        self.filled = 0;
    }

    pub(super) fn text(&mut self, text: Text<'_>) {
        text.canonical(|piece| self.bytes(piece));
    }

    /// Writes the content of a string, or any other value as compact JSON.
    pub(super) fn value(&mut self, value: Json<'_>) {
        match value.text() {
            Some(text) => self.text(text),
            None => self.compact(value),
        }
    }

    pub(super) fn field(&mut self, tag: u8, value: Json<'_>) {
        self.byte(tag);
        self.value(value);
    }

    /// Writes a field unless its value is empty.
    pub(super) fn optional_field(&mut self, tag: u8, value: Json<'_>) {
        if !value.is_empty() {
            self.field(tag, value);
        }
    }

    /// Ends the previous message and starts the next one.
    pub(super) fn start_message(&mut self, role: Json<'_>) {
        self.end_message();
        self.field(MESSAGE, role);
        self.byte(BODY);
        self.is_open = true;
    }

    /// Continues a message that another writer has started.
    pub(super) const fn resume_message(&mut self) {
        self.is_open = true;
    }

    pub(super) fn end_message(&mut self) {
        if std::mem::take(&mut self.is_open) {
            self.byte(END);
        }
    }

    pub(super) fn reasoning(&mut self, text: Json<'_>) {
        if !text.is_empty() {
            self.field(REASONING, text);
            self.byte(BODY);
        }
    }

    pub(super) fn tool_call(&mut self, name: Json<'_>, arguments: Json<'_>, id: Json<'_>) {
        self.field(CALL, name);
        self.field(ARGUMENTS, arguments);
        self.field(CALL_ID, id);
    }
}
