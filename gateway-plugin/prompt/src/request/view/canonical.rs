//! Writes JSON values that the view does not interpret: tools, options, arguments, and unknown parts.
//!
//! The result does not depend on whitespace, on escaping, or on the position of `cache_control`.

use std::sync::LazyLock;

use memchr::memmem;
use smallvec::SmallVec;
use xxhash_rust::xxh3::Xxh3Default;

use super::frame::OPAQUE;
use super::writer::Writer;
use crate::request::json::{Json, Text};

/// Field with which clients mark the end of a cached prefix. They move it in each turn, and engines do not render it.
const CACHE_CONTROL: &str = "cache_control";
/// Minimum length of a string that counts as encoded data. Shorter ones can be words or IDs.
const ENCODED_BYTES_MIN: usize = 256;
/// Levels of an unknown value whose keys are sorted. This bounds the recursion and the scans of each byte.
const SORTED_DEPTH_MAX: u8 = 4;
/// Maximum number of members of an object whose keys are sorted.
const SORTED_MEMBERS_MAX: usize = 16;

/// Writes a string of a JSON value, without its quotes.
type WriteString = fn(&mut Writer<'_>, Text<'_>);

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

    fn of_written(write: impl FnOnce(&mut Writer<'_>)) -> Self {
        let (mut hasher, mut bytes) = (Xxh3Default::new(), 0);
        let mut out = |piece: &[u8]| {
            hasher.update(piece);
            bytes += piece.len() as u64;
        };
        Writer::with(&mut out, write);
        let hash = hasher.digest128();
        Self { hash, bytes }
    }

    /// Returns the hash in hexadecimal digits, which cannot be mistaken for a frame.
    pub(super) fn hex(&self) -> [u8; 32] {
        std::array::from_fn(|at| b"0123456789abcdef"[(self.hash >> (4 * at)) as usize & 0xF])
    }
}

impl Writer<'_> {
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

/// Returns whether [`Writer::tokens`] would change nothing. That holds for the tools of most clients.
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

fn verbatim(writer: &mut Writer<'_>, text: Text<'_>) {
    writer.text(text);
}

/// Writes a data URL as media, and Base64 such as encrypted reasoning as its hash. Their sizes are not those of their
/// tokens.
fn hashed_if_encoded(writer: &mut Writer<'_>, text: Text<'_>) {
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
