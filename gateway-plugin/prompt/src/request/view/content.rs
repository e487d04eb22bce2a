//! Writes message content to the text view, the canonical form of a prompt that is hashed for prefix matching.
//!
//! Content is a string or a list of parts. A string produces the same bytes as a list with a single text part.

use super::frame::PART;
use super::writer::{Digest, ViewWriter};
use crate::request::json::Json;

/// The part types that hold text.
const TEXT_TYPES: [&str; 4] = ["text", "input_text", "output_text", "refusal"];
/// Words that mark a part type as media, as in `image_url` or `input_audio`.
const MEDIA_WORDS: [&[u8]; 4] = [b"image", b"audio", b"video", b"file"];

/// Writes a string or a list of parts.
pub(super) fn write(writer: &mut ViewWriter<'_>, content: Json<'_>) {
    if let Some(text) = content.text() {
        return writer.text(text);
    }

    let parts = content.records(["type", "text", "refusal"]);
    for (index, (value, [kind, text, refusal])) in parts.enumerate() {
        if index > 0 {
            writer.byte(PART);
        }
        let text = if text.is_missing() { refusal } else { text };
        write_part(writer, value, kind, text);
    }
}

/// Writes one content part as text, as a media placeholder, or as opaque JSON. `kind` and `text` are the part's `type`
/// and `text` members, which the caller already located.
pub(super) fn write_part(
    writer: &mut ViewWriter<'_>,
    value: Json<'_>,
    kind: Json<'_>,
    text: Json<'_>,
) {
    let is_text = kind.is_missing() || kind.is_any(&TEXT_TYPES);

    if let Some(text) = value.text() {
        writer.text(text);
    } else if is_text && let Some(text) = text.text() {
        writer.text(text);
    } else if is_media(value, kind) {
        writer.media_placeholder(&Digest::from_json(value));
    } else {
        writer.unknown(value, &[]);
    }
}

/// Returns whether a content part of type `kind` holds an image, audio, video or a binary file.
fn is_media(value: Json<'_>, kind: Json<'_>) -> bool {
    let mut buffer = [0; _];
    let kind = kind.keyword(&mut buffer);

    if kind == b"document" {
        // Anthropic's documents can be plain text: https://docs.claude.com/en/docs/build-with-claude/citations
        let [source] = value.fields(["source"]);
        let [source_type] = source.fields(["type"]);
        return !source_type.is_any(&["text", "content"]);
    }

    // Tool results such as `text_editor_view_file_result` are text, even if their type contains a media word.
    let mut words = kind.split(|byte| *byte == b'_');
    words.any(|word| MEDIA_WORDS.contains(&word)) && !kind.ends_with(b"result")
}
