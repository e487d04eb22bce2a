//! [`Text`]: the content of a JSON string, and its canonical form.
//!
//! The canonical form is the escaping of [RFC 8785](https://www.rfc-editor.org/rfc/rfc8785#section-3.2.2.2), which
//! `serde_json` writes, too: only quotes, backslashes and control characters are escaped. Most clients send this form,
//! so their texts are hashed in place. Decoding would cost a mispredicted branch for each line and each quote.

use std::ops::Range;

use super::Json;

/// Length of `\uXXXX`.
const ESCAPE_BYTES: usize = 6;
/// Upper bound for the lengths of known keys and types.
pub(crate) const WORD_BYTES_MAX: usize = 64;

/// The bytes between the quotes of a string.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Text<'a>(pub(super) Json<'a>);

impl<'a> Text<'a> {
    pub(crate) const fn is_empty(self) -> bool {
        self.0.is_missing()
    }

    /// Returns the size in the body. The canonical form is at most as long.
    pub(crate) const fn raw_bytes(self) -> usize {
        (self.0.end - self.0.start) as usize
    }

    /// Returns a value by which keys are sorted. It does not depend on their escaping.
    pub(crate) fn order(self) -> [u8; 32] {
        let mut start = [0; 32];
        self.start(&mut start);
        start
    }

    /// Passes the canonical form to `out`, in pieces. Invalid escapes and invalid UTF-8 are unchanged.
    #[inline]
    pub(crate) fn canonical(self, mut out: impl FnMut(&[u8])) {
        let (document, Range { mut start, end }) = (self.0.document, self.0.range());
        let mut at = start;
        while let Some(letter) = document.next_optional(at + 1..end) {
            let escape = letter - 1;
            out(&document.bytes[start..escape]);
            start = end - rewrite_escapes(&document.bytes[escape..end], &mut out).len();
            // An invalid escape stays, and the search continues behind it.
            at = start.max(letter);
        }
        out(&document.bytes[start..end]);
    }

    /// Returns the start of the canonical form, as much of it as fits into `buffer`.
    pub(crate) fn start(self, buffer: &mut [u8]) -> &[u8] {
        let (raw_bytes, mut filled) = (self.raw_bytes().min(buffer.len() * ESCAPE_BYTES), 0);
        let end = self.0.start + raw_bytes as u32;
        Text(Json { end, ..self.0 }).canonical(|piece| {
            let count = piece.len().min(buffer.len() - filled);
            buffer[filled..filled + count].copy_from_slice(&piece[..count]);
            filled += count;
        });
        &buffer[..filled]
    }

    /// Returns the position of this text among names that need no escapes.
    #[inline(always)]
    pub(crate) fn position(self, names: &[&str]) -> Option<usize> {
        let mut buffer = [0; WORD_BYTES_MAX];
        let word = self.word(&mut buffer);
        // Most names of equal length differ in their last byte, and comparing it needs no call.
        let is_word =
            |name: &&str| name.as_bytes().last() == word.last() && name.as_bytes() == word;
        names.iter().position(is_word)
    }

    /// Returns the canonical form of a key or the name of a type. It is empty if the text is too long to be one.
    #[inline(always)]
    pub(super) fn word<'b>(self, buffer: &'b mut [u8; WORD_BYTES_MAX]) -> &'b [u8]
    where
        'a: 'b,
    {
        if self.raw_bytes() > WORD_BYTES_MAX * ESCAPE_BYTES {
            return b"";
        }
        let word = if self.0.is_canonical() {
            self.0.bytes()
        } else {
            self.start(buffer)
        };
        if word.len() < WORD_BYTES_MAX {
            word
        } else {
            b""
        }
    }
}

/// Rewrites consecutive escapes of the forms `\uXXXX` and `\/`. Returns the bytes after them.
fn rewrite_escapes<'a>(mut rest: &'a [u8], out: &mut impl FnMut(&[u8])) -> &'a [u8] {
    // Python escapes each character of a Chinese text, so these are collected.
    let (mut buffer, mut filled) = ([0; 96], 0);
    while filled + ESCAPE_BYTES <= buffer.len()
        && let Some((character, after)) = unescape(rest)
    {
        filled += escape(character, &mut buffer[filled..]);
        rest = after;
    }
    out(&buffer[..filled]);
    rest
}

#[inline]
fn unescape(bytes: &[u8]) -> Option<(char, &[u8])> {
    if let Some(rest) = bytes.strip_prefix(b"\\/") {
        return Some(('/', rest));
    }
    let (first, rest) = code_unit(bytes)?;
    if let Some(character) = char::from_u32(first.into()) {
        return Some((character, rest));
    }
    let pair = code_unit(rest).and_then(|(second, rest)| {
        let character = char::decode_utf16([first, second]).next()?.ok()?;
        Some((character, rest))
    });
    Some(pair.unwrap_or((char::REPLACEMENT_CHARACTER, rest)))
}

#[inline]
fn code_unit(bytes: &[u8]) -> Option<(u16, &[u8])> {
    // A table avoids a branch between digits and letters, which is unpredictable.
    const DIGITS: [u8; 256] = {
        let (mut digits, mut byte) = ([u8::MAX; 256], 0);
        while byte < 128_u8 {
            if let Some(digit) = (byte as char).to_digit(16) {
                digits[byte as usize] = digit as u8;
            }
            byte += 1;
        }
        digits
    };
    let (hex, rest) = bytes.strip_prefix(b"\\u")?.split_first_chunk::<4>()?;
    let digit = |at: usize| u16::from(DIGITS[usize::from(hex[at])]);
    let (a, b, c, d) = (digit(0), digit(1), digit(2), digit(3));
    (a | b | c | d < 16).then_some((a << 12 | b << 8 | c << 4 | d, rest))
}

/// Writes the canonical form of a character. Returns its length.
#[inline]
fn escape(character: char, out: &mut [u8]) -> usize {
    let letter = match character {
        '"' | '\\' => character as u8,
        '\u{8}' => b'b',
        '\u{c}' => b'f',
        '\n' => b'n',
        '\r' => b'r',
        '\t' => b't',
        ..'\u{20}' => {
            let hex = |digit: u8| b"0123456789abcdef"[usize::from(digit)];
            let (high, low) = (hex(character as u8 >> 4), hex(character as u8 & 0xF));
            out[..ESCAPE_BYTES].copy_from_slice(&[b'\\', b'u', b'0', b'0', high, low]);
            return ESCAPE_BYTES;
        }
        _ => return character.encode_utf8(out).len(),
    };
    out[..2].copy_from_slice(&[b'\\', letter]);
    2
}
