//! [`Prompts`] holds the text or token IDs of APIs without a chat template: completions and the engines' native APIs.
//! It writes them to the text view, the canonical form of a prompt that is hashed for prefix matching.
//!
//! The prompts of a batch are concatenated. The view therefore has their total length, and matches the cached prefix of
//! the first prompt.

use memchr::memchr_iter;

use super::frame::PART;
use super::writer::{Digest, ViewWriter};
use crate::request::body::Body;
use crate::request::json::{Json, Text};
use crate::request::{Api, CompletionForm};

/// Words that identify media placeholders, such as `<image>`, `<|image_pad|>`, `<start_of_image>` and `<IMG_CONTEXT>`.
const PLACEHOLDER_WORDS: [&str; 4] = ["image", "img", "video", "audio"];
/// Maximum length of a placeholder between its angle brackets.
const PLACEHOLDER_BYTES_MAX: usize = 32;

/// One prompt, or a batch.
#[derive(Clone, Copy, Debug)]
pub(in crate::request) struct Prompts<'a> {
    value: Json<'a>,
    /// Whether `value` is a list of prompts.
    is_list: bool,
    pub(in crate::request) count: usize,
    /// Whether the prompts are token IDs rather than text.
    pub(in crate::request) has_ids: bool,
}

impl<'a> Prompts<'a> {
    /// Returns the request's prompts, or `None` if `api` takes a conversation.
    pub(in crate::request) fn from_body(api: Api, body: &Body<'a>) -> Option<Self> {
        match api {
            Api::Chat | Api::Responses | Api::Messages => return None,
            Api::Completions | Api::SglangGenerate | Api::VllmGenerate => {}
        }

        let value = body.content(api);
        let is_list = value.is_array() && !is_token_list(value);

        Some(Self {
            value,
            is_list,
            count: if is_list { value.items().count() } else { 1 },
            has_ids: is_token_list(if is_list { value.first() } else { value }),
        })
    }

    /// Returns the approximate size of the view.
    pub(in crate::request) fn estimated_bytes(&self) -> usize {
        if self.has_ids {
            size_of::<u32>() * (memchr_iter(b',', self.value.bytes()).count() + 1)
        } else {
            self.value.bytes().len()
        }
    }

    /// Iterates over the individual prompts.
    fn iter(self) -> impl Iterator<Item = Json<'a>> {
        let (list, single) = if self.is_list {
            (self.value, None)
        } else {
            (Json::default(), Some(self.value))
        };
        list.items().chain(single)
    }

    /// Writes all prompts and their media, and returns how the generated output will continue the view.
    pub(super) fn write(self, writer: &mut ViewWriter<'_>, body: &Body<'_>) -> CompletionForm {
        let media_lists = [body.image_data, body.video_data, body.audio_data];
        let mut media = media_lists.into_iter().flat_map(Json::items).peekable();

        for (index, prompt) in self.iter().enumerate() {
            if self.has_ids {
                write_ids(writer, prompt);
                continue;
            }

            if index > 0 {
                writer.byte(PART);
            }
            match prompt.text() {
                Some(text) if media.peek().is_some() => write_with_media(writer, text, &mut media),
                Some(text) => writer.text(text),
                None => writer.unknown(prompt, &[]),
            }
        }

        // Append the media that had no placeholder. For token IDs, the caller hashes the media into the salt instead.
        let has_unplaced_media = !self.has_ids && media.peek().is_some();
        if has_unplaced_media {
            media.for_each(|item| writer.media_placeholder(&Digest::from_json(item)));
        }

        if self.count > 1 || has_unplaced_media || body.echo.flag() == Some(true) {
            CompletionForm::Opaque
        } else {
            CompletionForm::Text
        }
    }
}

/// Writes each number in `list` as four little-endian bytes, the form in which token blocks are hashed. Any non-digit
/// acts as a separator, which is safe because engines reject lists with other content.
fn write_ids(writer: &mut ViewWriter<'_>, list: Json<'_>) {
    let mut id = 0_u32;
    let mut has_digits = false;

    for byte in list.bytes() {
        if byte.is_ascii_digit() {
            id = id.wrapping_mul(10).wrapping_add(u32::from(byte - b'0'));
            has_digits = true;
        } else if has_digits {
            writer.bytes(&id.to_le_bytes());
            id = 0;
            has_digits = false;
        }
    }
}

/// Returns whether `value` is an array that starts with a number.
fn is_token_list(value: Json<'_>) -> bool {
    value.is_array()
        && value
            .first()
            .bytes()
            .first()
            .is_some_and(u8::is_ascii_digit)
}

/// Writes `text`, and inserts the next item of `media` after each placeholder tag. That is where the engine inserts the
/// item's tokens.
fn write_with_media<'a>(
    writer: &mut ViewWriter<'_>,
    text: Text<'_>,
    media: &mut impl Iterator<Item = Json<'a>>,
) {
    // The lowercased bytes since the last `<`. A tag can span several pieces.
    let mut tag = String::with_capacity(PLACEHOLDER_BYTES_MAX);
    let mut is_in_tag = false;

    text.write_canonical(|piece| {
        for &byte in piece {
            writer.byte(byte);

            if byte == b'<' {
                tag.clear();
                is_in_tag = true;
            } else if is_in_tag && byte == b'>' {
                is_in_tag = false;
                if is_placeholder(&tag)
                    && let Some(item) = media.next()
                {
                    writer.media_placeholder(&Digest::from_json(item));
                }
            } else if is_in_tag {
                tag.push(char::from(byte.to_ascii_lowercase()));
                // Placeholders contain no slashes or spaces, unlike closing tags and HTML tags with attributes.
                is_in_tag = (byte.is_ascii_alphanumeric() || b"|_".contains(&byte))
                    && tag.len() < PLACEHOLDER_BYTES_MAX;
            }
        }
    });
}

/// Returns whether `tag` marks the position of a media item. End markers such as `<end_of_image>` do not count.
fn is_placeholder(tag: &str) -> bool {
    PLACEHOLDER_WORDS.iter().any(|word| tag.contains(word)) && !tag.contains("end")
}
