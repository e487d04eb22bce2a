//! [`Text`] gives access to the contents of a JSON string in canonical form, so that hashes do not depend on how a
//! client escapes its text.
//!
//! The canonical form is the escaping of [RFC 8785](https://www.rfc-editor.org/rfc/rfc8785#section-3.2.2.2), which
//! `serde_json` also uses: only quotes, backslashes and control characters are escaped. Most clients already send this
//! form, so their text is hashed in place. Fully decoding it would cost a branch misprediction for every line break and
//! quote.

use std::ops::Range;

use super::Json;

/// Length of `\uXXXX`.
const ESCAPE_BYTES: usize = 6;
/// All known keys and type names are shorter than this.
pub(crate) const KEYWORD_BYTES_MAX: usize = 64;

/// The bytes between the quotes of a string.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Text<'a>(pub(super) Json<'a>);

impl<'a> Text<'a> {
    pub(crate) const fn is_empty(self) -> bool {
        self.0.is_missing()
    }

    /// Returns the text's size in the body. The canonical form is never longer.
    pub(crate) const fn raw_bytes(self) -> usize {
        (self.0.end - self.0.start) as usize
    }

    /// Returns a key for sorting object members that does not depend on escaping.
    pub(crate) fn sort_key(self) -> [u8; 32] {
        let mut start = [0; 32];
        self.prefix(&mut start);
        start
    }

    /// Passes the canonical form to `out`, in pieces. Invalid escapes and invalid UTF-8 are passed on unchanged.
    #[inline]
    pub(crate) fn write_canonical(self, mut out: impl FnMut(&[u8])) {
        let document = self.0.document;
        let Range { mut start, end } = self.0.range();

        // Each match is the `u` or `/` after a backslash. The bytes between such escapes are already canonical.
        let mut search_from = start;
        while let Some(letter) = document.next_noncanonical(search_from + 1..end) {
            let backslash = letter - 1;
            out(&document.bytes[start..backslash]);

            let remaining = rewrite_escapes(&document.bytes[backslash..end], &mut out);
            start = end - remaining.len();

            // An invalid escape is not consumed, so the search has to step over it.
            search_from = start.max(letter);
        }

        out(&document.bytes[start..end]);
    }

    /// Copies as much of the canonical form as fits into `buffer`, and returns the filled part.
    pub(crate) fn prefix(self, buffer: &mut [u8]) -> &[u8] {
        // Read only as much input as could be needed, which is one escape per output byte.
        let raw_bytes = self.raw_bytes().min(buffer.len() * ESCAPE_BYTES);
        let end = self.0.start + raw_bytes as u32;

        let mut filled = 0;
        Text(Json { end, ..self.0 }).write_canonical(|piece| {
            let count = piece.len().min(buffer.len() - filled);
            buffer[filled..filled + count].copy_from_slice(&piece[..count]);
            filled += count;
        });
        &buffer[..filled]
    }

    /// Returns the index of this text in `names`, which must not contain characters that need escaping.
    #[inline(always)]
    pub(crate) fn position(self, names: &[&str]) -> Option<usize> {
        let mut buffer = [0; KEYWORD_BYTES_MAX];
        let keyword = self.keyword(&mut buffer);

        // Most names of equal length differ in their last byte, so checking it first avoids a call to `memcmp`.
        names
            .iter()
            .position(|name| name.as_bytes().last() == keyword.last() && name.as_bytes() == keyword)
    }

    /// Returns the canonical form of a key or type name, or an empty slice if the text is too long to be one. `buffer`
    /// is used only if the text needs unescaping.
    #[inline(always)]
    pub(super) fn keyword<'b>(self, buffer: &'b mut [u8; KEYWORD_BYTES_MAX]) -> &'b [u8]
    where
        'a: 'b,
    {
        if self.raw_bytes() > KEYWORD_BYTES_MAX * ESCAPE_BYTES {
            return b"";
        }

        let keyword = if self.0.is_canonical() {
            self.0.bytes()
        } else {
            self.prefix(buffer)
        };

        if keyword.len() < KEYWORD_BYTES_MAX {
            keyword
        } else {
            b""
        }
    }
}

/// Canonicalizes the run of `\uXXXX` and `\/` escapes at the start of `rest`, and returns the unconsumed bytes.
fn rewrite_escapes<'a>(mut rest: &'a [u8], out: &mut impl FnMut(&[u8])) -> &'a [u8] {
    // Python escapes every non-ASCII character, so runs can be long. Batch them to save calls to `out`.
    let mut buffer = [0; 16 * ESCAPE_BYTES];
    let mut filled = 0;
    while filled + ESCAPE_BYTES <= buffer.len()
        && let Some((character, after)) = unescape(rest)
    {
        filled += escape(character, &mut buffer[filled..]);
        rest = after;
    }

    out(&buffer[..filled]);
    rest
}

/// Decodes the `\/` or `\uXXXX` escape at the start of `bytes`. Returns the character and the remaining bytes.
#[inline]
fn unescape(bytes: &[u8]) -> Option<(char, &[u8])> {
    if let Some(rest) = bytes.strip_prefix(b"\\/") {
        return Some(('/', rest));
    }

    let (first, rest) = code_unit(bytes)?;
    if let Some(character) = char::from_u32(first.into()) {
        return Some((character, rest));
    }

    // `first` is a UTF-16 surrogate, which is valid only as part of a pair.
    if let Some((second, after_pair)) = code_unit(rest)
        && let Some(Ok(character)) = char::decode_utf16([first, second]).next()
    {
        return Some((character, after_pair));
    }
    Some((char::REPLACEMENT_CHARACTER, rest))
}

/// Parses the `\uXXXX` escape at the start of `bytes`. Returns the UTF-16 code unit and the remaining bytes.
#[inline]
fn code_unit(bytes: &[u8]) -> Option<(u16, &[u8])> {
    // Maps each hex digit to its value, and other bytes to 255. A table lookup avoids an unpredictable branch between
    // digits and letters.
    const DIGITS: [u8; 256] = {
        let mut digits = [u8::MAX; 256];
        let mut byte = 0;
        while byte < 128_u8 {
            if let Some(digit) = (byte as char).to_digit(16) {
                digits[byte as usize] = digit as u8;
            }
            byte += 1;
        }
        digits
    };

    let (hex, rest) = bytes.strip_prefix(b"\\u")?.split_first_chunk::<4>()?;
    let digit = |index: usize| u16::from(DIGITS[usize::from(hex[index])]);

    let is_valid = (digit(0) | digit(1) | digit(2) | digit(3)) < 16;
    let unit = digit(0) << 12 | digit(1) << 8 | digit(2) << 4 | digit(3);
    is_valid.then_some((unit, rest))
}

/// Writes the canonical form of `character` to `out`, and returns the number of bytes written.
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
            let high = hex(character as u8 >> 4);
            let low = hex(character as u8 & 0xF);
            out[..ESCAPE_BYTES].copy_from_slice(&[b'\\', b'u', b'0', b'0', high, low]);
            return ESCAPE_BYTES;
        }
        _ => return character.encode_utf8(out).len(),
    };

    out[..2].copy_from_slice(&[b'\\', letter]);
    2
}
