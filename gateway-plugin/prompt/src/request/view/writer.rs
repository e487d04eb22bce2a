//! [`ViewWriter`] produces the text view, the canonical form of a prompt that is hashed for prefix matching.
//!
//! The writer streams its output to a callback, so the whole view is never held in memory. Each field starts with a tag
//! byte from [`super::frame`].

use std::sync::LazyLock;

use covey_crdt::limits::BYTES_PER_TOKEN;
use memchr::memmem;
use smallvec::SmallVec;
use xxhash_rust::xxh3::Xxh3Default;

use super::frame::{ARGUMENTS, BODY, CALL, CALL_ID, END, MESSAGE, OPAQUE, REASONING};
use crate::request::json::{Document, Json, Text};

/// The size of the buffer that batches short writes. Long writes bypass the buffer.
const BUFFER_BYTES: usize = 1024;

/// The role of the model's messages.
pub(super) static ASSISTANT: Document<'static> = Document::literal("\"assistant\"");
/// The role given to a system prompt that comes from a top-level request field.
pub(super) static SYSTEM: Document<'static> = Document::literal("\"system\"");

/// Writes the fields of a text view.
pub(super) struct ViewWriter<'o> {
    out: &'o mut dyn FnMut(&[u8]),
    buffer: [u8; BUFFER_BYTES],
    filled: usize,
    /// Whether the last message still needs its end tag.
    is_open: bool,
    /// The number of assistant messages, including the one to be generated. Saturates at 2, which is enough to
    /// recognize a first turn.
    pub(super) assistant_messages: u8,
    pub(super) media: MediaBudget,
}

impl ViewWriter<'_> {
    /// Runs `write` with a new writer that sends its output to `out`, and flushes the writer afterwards.
    pub(super) fn with<T>(
        out: &mut dyn FnMut(&[u8]),
        write: impl FnOnce(&mut ViewWriter<'_>) -> T,
    ) -> T {
        let mut writer = ViewWriter {
            out,
            buffer: [0; BUFFER_BYTES],
            filled: 0,
            is_open: false,
            assistant_messages: 0,
            media: MediaBudget::default(),
        };

        let result = write(&mut writer);
        writer.flush();
        result
    }

    /// Writes raw bytes.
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

    /// Writes a string's contents with canonical escaping.
    pub(super) fn text(&mut self, text: Text<'_>) {
        text.write_canonical(|piece| self.bytes(piece));
    }

    /// Writes the content of a string, or any other value as compact JSON.
    pub(super) fn value(&mut self, value: Json<'_>) {
        match value.text() {
            Some(text) => self.text(text),
            None => self.compact(value),
        }
    }

    /// Writes a tag byte followed by a value.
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

        if self.assistant_messages < 2 && role.is_any(&["assistant"]) {
            self.assistant_messages += 1;
        }

        self.field(MESSAGE, role);
        self.byte(BODY);
        self.is_open = true;
    }

    /// Continues a message that another writer started.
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

/// The field that clients use to mark the end of a cacheable prefix. It is left out of the view, because clients move
/// it in every turn and engines do not render it.
const CACHE_CONTROL: &str = "cache_control";
/// The shortest string that may be treated as encoded data. Shorter strings could be words or IDs.
const ENCODED_BYTES_MIN: usize = 256;
/// The nesting depth up to which object keys are sorted. This bounds the recursion, and how often a byte is scanned.
const SORTED_DEPTH_MAX: u8 = 4;
/// Objects with more members than this keep their key order.
const SORTED_MEMBERS_MAX: usize = 16;

/// A function that writes the contents of a string inside a JSON value.
type WriteString = fn(&mut ViewWriter<'_>, Text<'_>);

/// The hash and size of a value's canonical form.
pub(super) struct Digest {
    pub(super) hash: u128,
    pub(super) bytes: u64,
}

impl Digest {
    /// Hashes a JSON value, ignoring key order.
    pub(super) fn from_json(value: Json<'_>) -> Self {
        Self::from_writes(|writer| writer.sorted(value, &[], SORTED_DEPTH_MAX, verbatim))
    }

    pub(super) fn from_text(text: Text<'_>) -> Self {
        Self::from_writes(|writer| writer.text(text))
    }

    /// Hashes everything that `write` writes.
    fn from_writes(write: impl FnOnce(&mut ViewWriter<'_>)) -> Self {
        let mut hasher = Xxh3Default::new();
        let mut bytes = 0;
        let mut out = |piece: &[u8]| {
            hasher.update(piece);
            bytes += piece.len() as u64;
        };
        ViewWriter::with(&mut out, write);

        let hash = hasher.digest128();
        Self { hash, bytes }
    }

    /// Returns the hash as hexadecimal digits, which cannot be mistaken for tag bytes.
    pub(super) fn hex(&self) -> [u8; 32] {
        std::array::from_fn(|nibble| {
            b"0123456789abcdef"[(self.hash >> (4 * nibble)) as usize & 0xF]
        })
    }
}

/// Writes JSON values that the view does not interpret: tools, options, arguments, and unknown parts.
///
/// The result does not depend on whitespace, on escaping, or on the position of `cache_control`.
impl ViewWriter<'_> {
    /// Writes a value as compact JSON. Key order is preserved, because chat templates preserve it too.
    pub(super) fn compact(&mut self, value: Json<'_>) {
        if is_compact(value) {
            self.bytes(value.bytes());
        } else {
            self.minified(value, verbatim);
        }
    }

    /// Writes an unknown part, item or message, leaving out the `ignored` members.
    ///
    /// Clients that parse a response and send it back may reorder keys and add `null` members, so neither affects the
    /// output.
    pub(super) fn unknown(&mut self, value: Json<'_>, ignored: &[&str]) {
        self.byte(OPAQUE);
        self.sorted(value, ignored, SORTED_DEPTH_MAX, hashed_if_encoded);
    }

    /// Writes `value` with its object keys sorted, down to `depth` levels. Skips `cache_control`, `null` members, and
    /// the top-level members in `ignored`. Arrays, large objects and deeper levels keep their order.
    fn sorted(&mut self, value: Json<'_>, ignored: &[&str], depth: u8, write_string: WriteString) {
        if depth == 0 || !value.is_object() {
            return self.minified(value, write_string);
        }

        let mut members = SmallVec::<[_; SORTED_MEMBERS_MAX]>::new();
        for (key, member) in value.members() {
            if member.is_missing() || is_cache_control(key) || key.position(ignored).is_some() {
                continue;
            }
            if members.len() == SORTED_MEMBERS_MAX {
                return self.minified(value, write_string);
            }
            members.push((key.sort_key(), key, member));
        }
        members.sort_unstable_by_key(|(order, ..)| *order);

        self.byte(b'{');
        for (_, key, member) in &members {
            self.text(*key);
            self.byte(b':');
            self.sorted(*member, &[], depth - 1, write_string);
        }
        self.byte(b'}');
    }

    /// Copies a JSON value without whitespace and `cache_control` members. Works token by token instead of recursing,
    /// so any nesting depth is safe.
    fn minified(&mut self, value: Json<'_>, write_string: WriteString) {
        let bytes = value.bytes();
        let mut offset = 0;
        let mut follows_value = false;

        while let Some(&byte) = bytes.get(offset) {
            let start = offset;
            offset += 1;

            match byte {
                // Commas are regenerated instead of copied, because members may be dropped.
                ..=b' ' | b',' => {}
                b':' | b']' | b'}' => {
                    self.byte(byte);
                    follows_value = byte != b':';
                }
                b'[' | b'{' => {
                    self.comma_if(follows_value);
                    self.byte(byte);
                    follows_value = false;
                }
                _ => {
                    let token = value.value_at(start);
                    offset = start + token.bytes().len();
                    let text = token.text();

                    // If the token is the key `cache_control`, skip it along with its value.
                    let colon = skip_space(bytes, offset);
                    if bytes.get(colon) == Some(&b':') && text.is_some_and(is_cache_control) {
                        offset = skip_space(bytes, colon + 1);
                        offset += value.value_at(offset).bytes().len();
                        continue;
                    }

                    self.comma_if(follows_value);
                    follows_value = true;
                    match text {
                        Some(text) => {
                            self.byte(b'"');
                            write_string(self, text);
                            self.byte(b'"');
                        }
                        None => self.bytes(&bytes[start..offset]),
                    }
                }
            }
        }
    }

    fn comma_if(&mut self, is_needed: bool) {
        if is_needed {
            self.byte(b',');
        }
    }
}

/// Returns whether [`ViewWriter::minified`] would leave `value` unchanged, as it does for most clients' tools.
fn is_compact(value: Json<'_>) -> bool {
    static FINDER: LazyLock<memmem::Finder<'_>> =
        LazyLock::new(|| memmem::Finder::new(CACHE_CONTROL));
    value.is_canonical() && FINDER.find(value.bytes()).is_none()
}

/// Returns the offset of the first non-whitespace byte at or after `offset`.
fn skip_space(bytes: &[u8], offset: usize) -> usize {
    offset
        + bytes[offset..]
            .iter()
            .take_while(|byte| **byte <= b' ')
            .count()
}

fn is_cache_control(key: Text<'_>) -> bool {
    key.raw_bytes() >= CACHE_CONTROL.len() && key.position(&[CACHE_CONTROL]).is_some()
}

fn verbatim(writer: &mut ViewWriter<'_>, text: Text<'_>) {
    writer.text(text);
}

/// Writes a data URL as a media placeholder, Base64 data such as encrypted reasoning as a hash, and other text as is.
/// Copying encoded data would inflate the token estimate, which is based on the view's size.
fn hashed_if_encoded(writer: &mut ViewWriter<'_>, text: Text<'_>) {
    if text.raw_bytes() < ENCODED_BYTES_MIN {
        return writer.text(text);
    }

    let mut buffer = [0; ENCODED_BYTES_MIN];
    let prefix = text.prefix(&mut buffer);
    let is_long = prefix.len() == ENCODED_BYTES_MIN;
    let is_base64 = |byte: &u8| byte.is_ascii_alphanumeric() || b"+/=-_".contains(byte);

    if is_long && prefix.starts_with(b"data:") {
        writer.media_placeholder(&Digest::from_text(text));
    } else if is_long && prefix.iter().all(is_base64) {
        writer.bytes(&Digest::from_text(text).hex());
    } else {
        writer.text(text);
    }
}

/// The assumed size of encoded media per token. A 1280 × 800 screenshot takes about 330 kB in Base64, and 1,300 tokens
/// in models that use one token per 28 × 28 pixels (Qwen2.5-VL, <https://arxiv.org/abs/2502.13923>).
const ENCODED_BYTES_PER_TOKEN: u64 = 256;
/// The token estimate for a URL or a small image. Gemma 3 uses this many tokens for every image
/// (<https://arxiv.org/abs/2503.19786>).
const MEDIA_TOKENS_MIN: u64 = 256;
/// The cap on a media item's token estimate. Engines downscale images and sample video frames.
const MEDIA_TOKENS_MAX: u64 = 4096;
/// How far the media placeholders may exceed the media's size in the body, in total. This is enough for 256 URLs. The
/// limit keeps a small body from causing a large amount of hashing.
const EXCESS_BYTES_MAX: u64 = 256 * MEDIA_TOKENS_MIN * BYTES_PER_TOKEN;

/// The total size of the media written so far, in the request body and in the view.
#[derive(Debug, Default)]
pub(super) struct MediaBudget {
    pub(super) body_bytes: u64,
    pub(super) view_bytes: u64,
}

/// Writes images, audio, video and files.
impl ViewWriter<'_> {
    /// Writes a placeholder for a media item: its hash, repeated to fill four bytes per estimated token.
    ///
    /// The placeholder must be the same on all gateways and in all turns, so its size depends only on this item and the
    /// items before it.
    pub(super) fn media_placeholder(&mut self, digest: &Digest) {
        let hex = digest.hex();
        let tokens =
            (digest.bytes / ENCODED_BYTES_PER_TOKEN).clamp(MEDIA_TOKENS_MIN, MEDIA_TOKENS_MAX);

        self.media.body_bytes += digest.bytes;
        let budget =
            (self.media.body_bytes + EXCESS_BYTES_MAX).saturating_sub(self.media.view_bytes);
        let mut remaining = (tokens * BYTES_PER_TOKEN).min(budget) as usize;
        self.media.view_bytes += remaining as u64;

        self.byte(OPAQUE);
        while remaining > 0 {
            let count = remaining.min(hex.len());
            self.bytes(&hex[..count]);
            remaining -= count;
        }
    }
}
