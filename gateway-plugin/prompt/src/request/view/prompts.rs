//! [`Prompts`]: the texts or token IDs of the completions API and of the native APIs, which have no chat template.
//!
//! The view of a batch has all its prompts, one after the other. So it has their total length, and finds the coverage
//! of the first one.

use memchr::memchr_iter;

use super::frame::PART;
use super::writer::{Digest, ViewWriter};
use crate::request::body::Body;
use crate::request::json::{Json, Text};
use crate::request::{AnswerForm, Api};

/// Words in the placeholders of media, such as `<image>`, `<|image_pad|>`, `<start_of_image>` and `<IMG_CONTEXT>`.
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
    pub(in crate::request) has_ids: bool,
}

impl<'a> Prompts<'a> {
    /// Returns the prompts of a request; `None` for the APIs of conversations.
    pub(in crate::request) fn of(api: Api, body: &Body<'a>) -> Option<Self> {
        match api {
            Api::Chat | Api::Responses | Api::Messages => return None,
            Api::Completions | Api::SglangGenerate | Api::VllmGenerate => {}
        }
        let is_ids = |value: Json<'_>| {
            value.is_array()
                && value
                    .first()
                    .bytes()
                    .first()
                    .is_some_and(u8::is_ascii_digit)
        };
        let value = body.content(api);
        let is_list = value.is_array() && !is_ids(value);
        Some(Self {
            value,
            is_list,
            count: if is_list { value.items().count() } else { 1 },
            has_ids: is_ids(if is_list { value.first() } else { value }),
        })
    }

    /// Returns about the size of the view.
    pub(in crate::request) fn estimated_bytes(&self) -> usize {
        if self.has_ids {
            size_of::<u32>() * (memchr_iter(b',', self.value.bytes()).count() + 1)
        } else {
            self.value.bytes().len()
        }
    }

    fn each(self) -> impl Iterator<Item = Json<'a>> {
        let (list, one) = if self.is_list {
            (self.value, None)
        } else {
            (Json::default(), Some(self.value))
        };
        list.items().chain(one)
    }

    pub(super) fn write(self, writer: &mut ViewWriter<'_>, body: &Body<'_>) -> AnswerForm {
        let lists = [body.image_data, body.video_data, body.audio_data];
        let mut media = lists.into_iter().flat_map(Json::items).peekable();
        for (index, prompt) in self.each().enumerate() {
            if self.has_ids {
                write_ids(writer, prompt);
                continue;
            }
            if index > 0 {
                writer.byte(PART);
            }
            match prompt.text() {
                Some(text) if media.peek().is_some() => with_media(writer, text, &mut media),
                Some(text) => writer.text(text),
                None => writer.unknown(prompt, &[]),
            }
        }
        // The media of token IDs are part of the salt.
        let has_unplaced_media = !self.has_ids && media.peek().is_some();
        if has_unplaced_media {
            media.for_each(|medium| writer.medium(&Digest::of(medium)));
        }
        if self.count > 1 || has_unplaced_media || body.echo.flag() == Some(true) {
            AnswerForm::Opaque
        } else {
            AnswerForm::Text
        }
    }
}

/// Writes each number of a list as four little-endian bytes, from which blocks of tokens are hashed, too. Engines
/// reject lists with other content, so its meaning does not matter.
fn write_ids(writer: &mut ViewWriter<'_>, list: Json<'_>) {
    let (mut id, mut has_digits) = (0_u32, false);
    for byte in list.bytes() {
        if byte.is_ascii_digit() {
            id = id.wrapping_mul(10).wrapping_add(u32::from(byte - b'0'));
            has_digits = true;
        } else if std::mem::take(&mut has_digits) {
            writer.bytes(&std::mem::take(&mut id).to_le_bytes());
        }
    }
}

/// Writes a text with one medium after each placeholder, where the engine inserts its tokens.
fn with_media<'a>(
    writer: &mut ViewWriter<'_>,
    text: Text<'_>,
    media: &mut impl Iterator<Item = Json<'a>>,
) {
    // The bytes since the last `<`. A tag can span pieces.
    let (mut tag, mut is_in_tag) = (String::with_capacity(PLACEHOLDER_BYTES_MAX), false);
    text.canonical(|piece| {
        for &byte in piece {
            writer.byte(byte);
            if byte == b'<' {
                tag.clear();
                is_in_tag = true;
            } else if is_in_tag && byte == b'>' {
                is_in_tag = false;
                if is_placeholder(&tag)
                    && let Some(medium) = media.next()
                {
                    writer.medium(&Digest::of(medium));
                }
            } else if is_in_tag {
                tag.push(char::from(byte.to_ascii_lowercase()));
                // This excludes closing tags and HTML.
                is_in_tag = (byte.is_ascii_alphanumeric() || b"|_".contains(&byte))
                    && tag.len() < PLACEHOLDER_BYTES_MAX;
            }
        }
    });
}

fn is_placeholder(tag: &str) -> bool {
    PLACEHOLDER_WORDS.iter().any(|word| tag.contains(word)) && !tag.contains("end")
}
