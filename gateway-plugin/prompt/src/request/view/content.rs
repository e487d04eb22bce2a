//! The content of a message in the chat and responses APIs, and the parts that all APIs have.
//!
//! A string and a list with one text part have the same view.

use super::frame::PART;
use super::writer::{Digest, ViewWriter};
use crate::request::json::Json;

/// Types of parts with text.
const TEXTS: [&str; 4] = ["text", "input_text", "output_text", "refusal"];
/// Words in the types of parts with media.
const MEDIA: [&[u8]; 4] = [b"image", b"audio", b"video", b"file"];

/// Writes a string or a list of parts.
pub(super) fn write(writer: &mut ViewWriter<'_>, content: Json<'_>) {
    if let Some(text) = content.text() {
        return writer.text(text);
    }
    let parts = content.records(["type", "text", "refusal"]);
    for (index, (whole, [kind, text, refusal])) in parts.enumerate() {
        if index > 0 {
            writer.byte(PART);
        }
        let text = if text.is_missing() { refusal } else { text };
        part(writer, whole, kind, text);
    }
}

/// Writes a part whose members `type` and `text` are known.
pub(super) fn part(writer: &mut ViewWriter<'_>, whole: Json<'_>, kind: Json<'_>, text: Json<'_>) {
    let is_text = kind.is_missing() || kind.is_any(&TEXTS);
    if let Some(text) = whole.text().or_else(|| text.text().filter(|_| is_text)) {
        writer.text(text);
    } else if is_medium(whole, kind) {
        writer.medium(&Digest::of(whole));
    } else {
        writer.unknown(whole, &[]);
    }
}

fn is_medium(whole: Json<'_>, kind: Json<'_>) -> bool {
    let mut buffer = [0; _];
    let kind = kind.word(&mut buffer);
    if kind == b"document" {
        // Anthropic's documents can be plain text: https://docs.claude.com/en/docs/build-with-claude/citations
        let [source] = whole.fields(["source"]);
        let [form] = source.fields(["type"]);
        return !form.is_any(&["text", "content"]);
    }
    // Results of tools, such as `text_editor_view_file_result`, are text.
    let mut words = kind.split(|byte| *byte == b'_');
    words.any(|word| MEDIA.contains(&word)) && !kind.ends_with(b"result")
}
