//! [`Document`]: JSON with bitmaps of its structure, which one pass with SIMD creates.
//!
//! Readers find the end of a value in the bitmaps, so the bytes of a text are read again only to hash them. The method
//! is the first stage of simdjson ([Langdale and Lemire, 2019](https://arxiv.org/abs/1902.08318), 3.1). Its list of
//! positions can be four times as large as the body, while the bitmaps always have 3/8 of its size.
//!
//! All functions accept any bytes. They do not recurse, and their time is linear.

use std::ops::Range;

use fearless_simd::prelude::*;
use fearless_simd::{Level, dispatch, u8x64};

use super::Json;

/// Bytes that one [`Marks`] describes.
const CHUNK_BYTES: usize = 64;
/// Bits at odd positions.
const ODD: u64 = 0xAAAA_AAAA_AAAA_AAAA;

/// JSON and its structure.
#[derive(Debug)]
pub(crate) struct Document<'a> {
    pub(super) bytes: &'a [u8],
    marks: Vec<Marks>,
}

/// One bit for each byte of a chunk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Marks {
    /// Quotes that are not escaped.
    quotes: u64,
    /// Brackets and braces outside of strings.
    brackets: u64,
    /// Bytes that the canonical form lacks: whitespace outside of strings, and `u` or `/` after a backslash.
    optional: u64,
}

impl<'a> Document<'a> {
    /// Finds the structure of a body.
    pub(crate) fn of(body: &'a [u8]) -> Self {
        // Engines use Python's parser, which skips a byte order mark.
        let bytes = body.strip_prefix(b"\xef\xbb\xbf").unwrap_or(body);
        let bytes = bytes.trim_ascii();
        // Positions have 32 bits. The rest of a larger body counts as missing.
        let bytes = &bytes[..bytes.len().min(u32::MAX as usize)];
        let marks = dispatch!(Level::new(), simd => scan(simd, bytes));
        Self { bytes, marks }
    }

    /// Creates a document that is empty, or one string without escapes.
    pub(in crate::request) const fn literal(json: &'a str) -> Self {
        Self {
            bytes: json.as_bytes(),
            marks: Vec::new(),
        }
    }

    /// Returns the outermost value.
    pub(crate) fn root(&'a self) -> Json<'a> {
        Json::new(self, 0..self.bytes.len())
    }

    /// Returns the position after the value at the start of `range`. A value without an end takes the whole range.
    #[inline(always)]
    pub(super) fn value_end(&self, range: Range<usize>) -> usize {
        let inside = range.start + 1..range.end;
        match self.bytes[range.clone()] {
            [] => range.end,
            [b'"', ..] => self
                .next(inside, |marks| marks.quotes)
                .map_or(range.end, |quote| quote + 1),
            [b'[' | b'{', ..] => self.container_end(inside),
            [_, ref rest @ ..] => inside.start + word_bytes(rest),
        }
    }

    #[inline(never)]
    fn container_end(&self, mut inside: Range<usize>) -> usize {
        let mut depth = 1_usize;
        while let Some(bracket) = self.next(inside.clone(), |marks| marks.brackets) {
            inside.start = bracket + 1;
            // Only `[` and `{` have this bit. A branch on the kind of bracket would be unpredictable.
            depth = depth + usize::from(self.bytes[bracket] & 2) - 1;
            if depth == 0 {
                return inside.start;
            }
        }
        inside.end
    }

    /// Returns the first byte in `range` that is whitespace outside of strings, or the second byte of `\u` or `\/`.
    #[inline]
    pub(super) fn next_optional(&self, range: Range<usize>) -> Option<usize> {
        self.next(range, |marks| marks.optional)
    }

    /// Returns the first position in `range` whose bit is set in a bitmap.
    #[inline(always)]
    fn next(&self, range: Range<usize>, bitmap: impl Fn(&Marks) -> u64) -> Option<usize> {
        let mut chunk = range.start / CHUNK_BYTES;
        let mut bits = bitmap(self.marks.get(chunk)?) & u64::MAX << (range.start % CHUNK_BYTES);
        if bits == 0 {
            let later = self.marks.get(chunk + 1..=range.end / CHUNK_BYTES)?;
            chunk += 1 + later.iter().position(|marks| bitmap(marks) != 0)?;
            bits = bitmap(&self.marks[chunk]);
        }
        Some(chunk * CHUNK_BYTES + bits.trailing_zeros() as usize).filter(|at| *at < range.end)
    }
}

/// Returns the length of a number or a word such as `null`.
#[inline(never)]
fn word_bytes(bytes: &[u8]) -> usize {
    let is_end = |byte: &u8| matches!(byte, 0..=b' ' | b',' | b']' | b'}' | b'"');
    bytes.iter().position(is_end).unwrap_or(bytes.len())
}

/// Returns the marks of all chunks. Everything is inlined, so that it is compiled for each instruction set.
#[inline(always)]
fn scan<S: Simd>(simd: S, bytes: &[u8]) -> Vec<Marks> {
    let (chunks, rest) = bytes.as_chunks::<CHUNK_BYTES>();
    let (mut scanner, mut marks) = (Scanner::default(), Vec::with_capacity(chunks.len() + 1));
    for chunk in chunks {
        marks.push(scanner.scan(u8x64::from_slice(simd, chunk)));
    }
    let mut last = [b' '; CHUNK_BYTES];
    last[..rest.len()].copy_from_slice(rest);
    marks.push(scanner.scan(u8x64::from_slice(simd, &last)));
    marks
}

/// The state between two chunks.
#[derive(Default)]
struct Scanner {
    /// 1 if the first byte of the next chunk is escaped.
    is_escaped: u64,
    /// All bits are set if the next chunk starts within a string.
    is_in_string: u64,
}

impl Scanner {
    #[inline(always)]
    fn scan<S: Simd>(&mut self, chunk: u8x64<S>) -> Marks {
        let escaped = self.escaped(chunk.simd_eq(b'\\').to_bitmask());
        let quotes = chunk.simd_eq(b'"').to_bitmask() & !escaped;
        let mut marks = Marks {
            quotes,
            brackets: 0,
            optional: (chunk.simd_eq(b'u') | chunk.simd_eq(b'/')).to_bitmask() & escaped,
        };
        // Most chunks of a conversation are within a text.
        if quotes == 0 && self.is_in_string != 0 {
            return marks;
        }
        // A byte is within a string if an odd number of quotes precedes it.
        let parity = [1, 2, 4, 8, 16, 32].iter();
        let in_string = parity.fold(quotes, |bits, by| bits ^ bits << by) ^ self.is_in_string;
        self.is_in_string = 0_u64.wrapping_sub(in_string >> 63);
        // Brackets and braces differ in one bit.
        let braces = chunk | 0x20;
        marks.brackets = (braces.simd_eq(b'{') | braces.simd_eq(b'}')).to_bitmask() & !in_string;
        marks.optional |= chunk.simd_le(b' ').to_bitmask() & !in_string;
        marks
    }

    /// Returns the bytes that follow an odd number of backslashes.
    #[inline(always)]
    fn escaped(&mut self, backslashes: u64) -> u64 {
        let unescaped = backslashes & !self.is_escaped;
        // In a run of backslashes, the borrow of the subtraction sets every second bit from the start of the run, and
        // the bit after a run of odd length.
        let alternating = (unescaped << 1 | ODD).wrapping_sub(unescaped) ^ ODD;
        let escaped = alternating ^ (backslashes | self.is_escaped);
        self.is_escaped = (alternating & backslashes) >> 63;
        escaped
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Finds the structure byte by byte.
    fn reference(bytes: &[u8]) -> Vec<Marks> {
        let mut all = vec![Marks::default(); bytes.len().div_ceil(CHUNK_BYTES)];
        let (mut is_escaped, mut is_in_string) = (false, false);
        for (at, &byte) in bytes.iter().enumerate() {
            let (marks, bit) = (&mut all[at / CHUNK_BYTES], 1 << (at % CHUNK_BYTES));
            match byte {
                b'"' if !is_escaped => {
                    marks.quotes |= bit;
                    is_in_string = !is_in_string;
                }
                b'[' | b']' | b'{' | b'}' if !is_in_string => marks.brackets |= bit,
                ..=b' ' if !is_in_string => marks.optional |= bit,
                b'u' | b'/' if is_escaped => marks.optional |= bit,
                _ => {}
            }
            is_escaped = byte == b'\\' && !is_escaped;
        }
        all
    }

    proptest! {
        #[test]
        fn the_bitmaps_equal_those_of_the_reference(
            runs in prop::collection::vec(
                (prop::sample::select(&b"\\\\\\\"\"u/ \n[]{};a\xdb\xfd"[..]), 1..70_usize, any::<bool>()),
                0..60,
            ),
        ) {
            let run = |(byte, count, is_long)| vec![byte; if is_long { count } else { 1 }];
            let mut bytes = vec![b'0'];
            bytes.extend(runs.into_iter().flat_map(run));
            bytes.resize((bytes.len() + 1).next_multiple_of(CHUNK_BYTES), b'0');
            let expected = reference(&bytes);
            prop_assert_eq!(&Document::of(&bytes).marks[..expected.len()], &expected[..]);
        }
    }
}
