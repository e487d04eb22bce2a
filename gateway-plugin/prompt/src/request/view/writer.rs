//! [`ViewWriter`]: passes the bytes of a text view on as they are made, so that the view is never in memory.

use std::sync::LazyLock;

use covey_crdt::limits::BYTES_PER_TOKEN;
use memchr::memmem;
use smallvec::SmallVec;
use xxhash_rust::xxh3::Xxh3Default;

use super::frame::{ARGUMENTS, BODY, CALL, CALL_ID, END, MESSAGE, OPAQUE, REASONING};
use crate::request::json::{Document, Json, Text};

/// Size of the buffer that collects short pieces. Longer pieces are passed on in place.
const BUFFER_BYTES: usize = 1024;

/// The role of the model's messages.
pub(super) static ASSISTANT: Document<'static> = Document::literal("\"assistant\"");
/// The role of a system prompt that is a field of the request.
pub(super) static SYSTEM: Document<'static> = Document::literal("\"system\"");

/// Writes the fields of a text view.
pub(super) struct ViewWriter<'o> {
    out: &'o mut dyn FnMut(&[u8]),
    buffer: [u8; BUFFER_BYTES],
    filled: usize,
    /// Whether the last message has no end yet.
    is_open: bool,
    /// Number of the model's messages, including the one that it has to generate. It stops at 2.
    pub(super) answers: u8,
    pub(super) media: MediaBudget,
}

impl ViewWriter<'_> {
    /// Passes everything that `write` writes to `out`.
    pub(super) fn with<T>(
        out: &mut dyn FnMut(&[u8]),
        write: impl FnOnce(&mut ViewWriter<'_>) -> T,
    ) -> T {
        let mut writer = ViewWriter {
            out,
            buffer: [0; BUFFER_BYTES],
            filled: 0,
            is_open: false,
            answers: 0,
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
        self.answers += u8::from(self.answers < 2 && role.is_any(&["assistant"]));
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

/// Field with which clients mark the end of a cached prefix. They move it in each turn, and engines do not render it.
const CACHE_CONTROL: &str = "cache_control";
/// Minimum length of a string that counts as encoded data. Shorter ones can be words or IDs.
const ENCODED_BYTES_MIN: usize = 256;
/// Levels of an unknown value whose keys are sorted. This bounds the recursion and the scans of each byte.
const SORTED_DEPTH_MAX: u8 = 4;
/// Maximum number of members of an object whose keys are sorted.
const SORTED_MEMBERS_MAX: usize = 16;

/// Writes a string of a JSON value, without its quotes.
type WriteString = fn(&mut ViewWriter<'_>, Text<'_>);

/// The hash of a value, and its size.
pub(super) struct Digest {
    pub(super) hash: u128,
    pub(super) bytes: u64,
}

impl Digest {
    /// Hashes a value. The order of its keys has no effect.
    pub(super) fn of(value: Json<'_>) -> Self {
        Self::of_written(|writer| writer.sorted(value, &[], SORTED_DEPTH_MAX, verbatim))
    }

    pub(super) fn of_text(text: Text<'_>) -> Self {
        Self::of_written(|writer| writer.text(text))
    }

    fn of_written(write: impl FnOnce(&mut ViewWriter<'_>)) -> Self {
        let (mut hasher, mut bytes) = (Xxh3Default::new(), 0);
        let mut out = |piece: &[u8]| {
            hasher.update(piece);
            bytes += piece.len() as u64;
        };
        ViewWriter::with(&mut out, write);
        let hash = hasher.digest128();
        Self { hash, bytes }
    }

    /// Returns the hash in hexadecimal digits, which cannot be mistaken for a frame.
    pub(super) fn hex(&self) -> [u8; 32] {
        std::array::from_fn(|at| b"0123456789abcdef"[(self.hash >> (4 * at)) as usize & 0xF])
    }
}

/// Writes JSON values that the view does not interpret: tools, options, arguments, and unknown parts.
///
/// The result does not depend on whitespace, on escaping, or on the position of `cache_control`.
impl ViewWriter<'_> {
    /// Writes a value with its keys in their order, which chat templates keep.
    pub(super) fn compact(&mut self, value: Json<'_>) {
        if is_compact(value) {
            self.bytes(value.bytes());
        } else {
            self.tokens(value, verbatim);
        }
    }

    /// Writes an unknown part, item or message without the members `ignored`.
    ///
    /// Clients that parse a response and send it again can reorder its keys and add `null`s, so these have no effect.
    pub(super) fn unknown(&mut self, value: Json<'_>, ignored: &[&str]) {
        self.byte(OPAQUE);
        self.sorted(value, ignored, SORTED_DEPTH_MAX, hashed_if_encoded);
    }

    fn sorted(&mut self, value: Json<'_>, ignored: &[&str], depth: u8, string: WriteString) {
        if depth == 0 || !value.is_object() {
            return self.tokens(value, string);
        }
        let mut members = SmallVec::<[_; SORTED_MEMBERS_MAX]>::new();
        for (key, member) in value.members() {
            if member.is_missing() || is_cache_control(key) || key.position(ignored).is_some() {
                continue;
            }
            if members.len() == SORTED_MEMBERS_MAX {
                return self.tokens(value, string);
            }
            members.push((key.order(), key, member));
        }
        members.sort_unstable_by_key(|(order, ..)| *order);
        self.byte(b'{');
        for (_, key, member) in &members {
            self.text(*key);
            self.byte(b':');
            self.sorted(*member, &[], depth - 1, string);
        }
        self.byte(b'}');
    }

    /// Copies a value token by token, so that its depth does not matter.
    fn tokens(&mut self, value: Json<'_>, string: WriteString) {
        let (bytes, mut at, mut follows_value) = (value.bytes(), 0, false);
        while let Some(&byte) = bytes.get(at) {
            let start = at;
            at += 1;
            match byte {
                // Commas are written anew, because members can be dropped.
                ..=b' ' | b',' => {}
                b':' | b']' | b'}' => {
                    self.byte(byte);
                    follows_value = byte != b':';
                }
                b'[' | b'{' => {
                    self.comma(std::mem::take(&mut follows_value));
                    self.byte(byte);
                }
                _ => {
                    let token = value.value_at(start);
                    at = start + token.bytes().len();
                    let (text, colon) = (token.text(), skip_space(bytes, at));
                    if bytes.get(colon) == Some(&b':') && text.is_some_and(is_cache_control) {
                        at = skip_space(bytes, colon + 1);
                        at += value.value_at(at).bytes().len();
                        continue;
                    }
                    self.comma(std::mem::replace(&mut follows_value, true));
                    match text {
                        Some(text) => {
                            self.byte(b'"');
                            string(self, text);
                            self.byte(b'"');
                        }
                        None => self.bytes(&bytes[start..at]),
                    }
                }
            }
        }
    }

    fn comma(&mut self, is_needed: bool) {
        if is_needed {
            self.byte(b',');
        }
    }
}

/// Returns whether [`ViewWriter::tokens`] would change nothing. That holds for the tools of most clients.
fn is_compact(value: Json<'_>) -> bool {
    static FINDER: LazyLock<memmem::Finder<'_>> =
        LazyLock::new(|| memmem::Finder::new(CACHE_CONTROL));
    value.is_canonical() && FINDER.find(value.bytes()).is_none()
}

/// Returns the first position from `at` that is not whitespace.
fn skip_space(bytes: &[u8], at: usize) -> usize {
    at + bytes[at..].iter().take_while(|byte| **byte <= b' ').count()
}

fn is_cache_control(key: Text<'_>) -> bool {
    key.raw_bytes() >= CACHE_CONTROL.len() && key.position(&[CACHE_CONTROL]).is_some()
}

fn verbatim(writer: &mut ViewWriter<'_>, text: Text<'_>) {
    writer.text(text);
}

/// Writes a data URL as media, and Base64 such as encrypted reasoning as its hash. Their sizes are not those of their
/// tokens.
fn hashed_if_encoded(writer: &mut ViewWriter<'_>, text: Text<'_>) {
    if text.raw_bytes() >= ENCODED_BYTES_MIN {
        let is_base64 = |byte: &u8| byte.is_ascii_alphanumeric() || b"+/=-_".contains(byte);
        let mut buffer = [0; ENCODED_BYTES_MIN];
        match text.start(&mut buffer) {
            start if start.len() < ENCODED_BYTES_MIN => {}
            start if start.starts_with(b"data:") => return writer.medium(&Digest::of_text(text)),
            start if start.iter().all(is_base64) => {
                return writer.bytes(&Digest::of_text(text).hex());
            }
            _ => {}
        }
    }
    writer.text(text);
}

/// Encoded bytes for each token. A screenshot of 1280 × 800 pixels has about 330 kB in Base64, and 1,300 tokens in
/// models with one token for 28 × 28 pixels (Qwen2.5-VL, <https://arxiv.org/abs/2502.13923>).
const ENCODED_BYTES_PER_TOKEN: u64 = 256;
/// Tokens of a URL or a small image. Gemma 3 has this number for every image (<https://arxiv.org/abs/2503.19786>).
const TOKENS_MIN: u64 = 256;
/// Tokens of a large medium. Engines scale images down and sample the frames of videos.
const TOKENS_MAX: u64 = 4096;
/// Bytes by which the media in a view can exceed their size in the body: enough for 256 URLs. Further small media count
/// by their own size, so that a short body cannot cause much work.
const EXCESS_BYTES_MAX: u64 = 256 * TOKENS_MIN * BYTES_PER_TOKEN;

/// Sizes of the media so far.
#[derive(Debug, Default)]
pub(super) struct MediaBudget {
    pub(super) body_bytes: u64,
    pub(super) view_bytes: u64,
}

/// Images, audio, video and files in the text view: a hash, repeated to the size of the estimated tokens.
///
/// The size must be equal on all gateways and in all turns, so it depends only on the medium and on those before it.
impl ViewWriter<'_> {
    pub(super) fn medium(&mut self, digest: &Digest) {
        let hex = digest.hex();
        let tokens = (digest.bytes / ENCODED_BYTES_PER_TOKEN).clamp(TOKENS_MIN, TOKENS_MAX);
        self.media.body_bytes += digest.bytes;
        let room = (self.media.body_bytes + EXCESS_BYTES_MAX).saturating_sub(self.media.view_bytes);
        let mut rest = (tokens * BYTES_PER_TOKEN).min(room) as usize;
        self.media.view_bytes += rest as u64;
        self.byte(OPAQUE);
        while rest > 0 {
            let count = rest.min(hex.len());
            self.bytes(&hex[..count]);
            rest -= count;
        }
    }
}
