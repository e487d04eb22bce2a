//! [`Document`] indexes the structure of a JSON text in a single SIMD pass.
//!
//! The index consists of bitmaps with one bit per input byte. Readers use them to jump to the end of a value, so string
//! contents are read a second time only for hashing. The technique is the first stage of simdjson ([Langdale and
//! Lemire, 2019](https://arxiv.org/abs/1902.08318), section 3.1). simdjson then builds a position list, which can be
//! four times as large as the body. We keep the bitmaps instead, which always take 3/8 of the body size.
//!
//! All functions accept arbitrary bytes, run in linear time, and never recurse.

use std::ops::Range;

use fearless_simd::prelude::*;
use fearless_simd::{Level, dispatch, u8x64};

use super::Json;

/// The number of input bytes that one [`Marks`] describes.
const CHUNK_BYTES: usize = 64;
/// A mask of all odd bit positions.
const ODD_BITS: u64 = 0xAAAA_AAAA_AAAA_AAAA;

/// A JSON text and its structural index.
#[derive(Debug)]
pub(crate) struct Document<'a> {
    pub(super) bytes: &'a [u8],
    marks: Vec<Marks>,
}

/// The bitmaps for one chunk, with one bit per byte.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Marks {
    /// Quotes that are not escaped.
    quotes: u64,
    /// Brackets and braces outside of strings.
    brackets: u64,
    /// Bytes that canonicalization may remove: whitespace outside of strings, and `u` or `/` after a backslash.
    noncanonical: u64,
}

impl<'a> Document<'a> {
    /// Builds the structural index of `body`.
    pub(crate) fn scan(body: &'a [u8]) -> Self {
        // Engines use Python's parser, which skips a byte order mark.
        let bytes = body.strip_prefix(b"\xef\xbb\xbf").unwrap_or(body);
        let bytes = bytes.trim_ascii();

        // Offsets are stored in 32 bits, so anything beyond 4 GiB is ignored.
        let bytes = &bytes[..bytes.len().min(u32::MAX as usize)];

        let marks = dispatch!(Level::new(), simd => scan(simd, bytes));
        Self { bytes, marks }
    }

    /// Creates a document without an index. `json` must be empty, or a single string without escapes.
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

    /// Returns the end offset of the value that starts `range`. An unterminated value extends to the end of the range.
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

    /// Returns the offset just past the closing bracket of an array or object. `inside` starts after the opening
    /// bracket.
    #[inline(never)]
    fn container_end(&self, mut inside: Range<usize>) -> usize {
        let mut depth = 1_usize;
        while let Some(bracket) = self.next(inside.clone(), |marks| marks.brackets) {
            inside.start = bracket + 1;

            // Bit 1 is set in `[` and `{` but not in `]` and `}`, so this adds or subtracts 1 without an unpredictable
            // branch.
            depth = depth + usize::from(self.bytes[bracket] & 2) - 1;
            if depth == 0 {
                return inside.start;
            }
        }
        inside.end
    }

    /// Finds the first byte in `range` that is whitespace outside of strings, or the second byte of `\u` or `\/`.
    #[inline]
    pub(super) fn next_noncanonical(&self, range: Range<usize>) -> Option<usize> {
        self.next(range, |marks| marks.noncanonical)
    }

    /// Returns the first offset in `range` whose bit is set in the selected bitmap.
    #[inline(always)]
    fn next(&self, range: Range<usize>, bitmap: impl Fn(&Marks) -> u64) -> Option<usize> {
        let mut chunk = range.start / CHUNK_BYTES;
        let mut bits = bitmap(self.marks.get(chunk)?) & u64::MAX << (range.start % CHUNK_BYTES);

        if bits == 0 {
            let later_chunks = self.marks.get(chunk + 1..=range.end / CHUNK_BYTES)?;
            chunk += 1 + later_chunks.iter().position(|marks| bitmap(marks) != 0)?;
            bits = bitmap(&self.marks[chunk]);
        }

        let offset = chunk * CHUNK_BYTES + bits.trailing_zeros() as usize;
        (offset < range.end).then_some(offset)
    }
}

/// Returns the length of the number or keyword, such as `null`, at the start of `bytes`.
#[inline(never)]
fn word_bytes(bytes: &[u8]) -> usize {
    let is_end = |byte: &u8| matches!(byte, 0..=b' ' | b',' | b']' | b'}' | b'"');
    bytes.iter().position(is_end).unwrap_or(bytes.len())
}

/// Computes the bitmaps of all chunks. Everything is inlined, so that it is compiled once per instruction set.
#[inline(always)]
fn scan<S: Simd>(simd: S, bytes: &[u8]) -> Vec<Marks> {
    let (chunks, rest) = bytes.as_chunks::<CHUNK_BYTES>();
    let mut scanner = Scanner::default();
    let mut marks = Vec::with_capacity(chunks.len() + 1);

    for chunk in chunks {
        marks.push(scanner.scan(u8x64::from_slice(simd, chunk)));
    }

    // Pad the final partial chunk with spaces.
    let mut last = [b' '; CHUNK_BYTES];
    last[..rest.len()].copy_from_slice(rest);
    marks.push(scanner.scan(u8x64::from_slice(simd, &last)));
    marks
}

/// The state that carries over from one chunk to the next.
#[derive(Default)]
struct Scanner {
    /// 1 if the first byte of the next chunk is escaped.
    is_escaped: u64,
    /// All bits are set if the next chunk starts within a string.
    is_in_string: u64,
}

impl Scanner {
    /// Computes the bitmaps of the next chunk.
    #[inline(always)]
    fn scan<S: Simd>(&mut self, chunk: u8x64<S>) -> Marks {
        let escaped = self.escaped(chunk.simd_eq(b'\\').to_bitmask());
        let quotes = chunk.simd_eq(b'"').to_bitmask() & !escaped;
        let mut marks = Marks {
            quotes,
            brackets: 0,
            noncanonical: (chunk.simd_eq(b'u') | chunk.simd_eq(b'/')).to_bitmask() & escaped,
        };

        // Fast path: most chunks of a conversation lie entirely inside a string.
        if quotes == 0 && self.is_in_string != 0 {
            return marks;
        }

        // A byte is inside a string if an odd number of quotes precedes it. A prefix XOR computes that parity.
        let parity = [1, 2, 4, 8, 16, 32]
            .iter()
            .fold(quotes, |bits, shift| bits ^ (bits << shift));
        let in_string = parity ^ self.is_in_string;

        // Carry the last byte's state into the next chunk, as all zeros or all ones.
        self.is_in_string = 0_u64.wrapping_sub(in_string >> 63);

        // Setting bit 5 turns `[` and `]` into `{` and `}`, which saves two comparisons.
        let braces = chunk | 0x20;
        marks.brackets = (braces.simd_eq(b'{') | braces.simd_eq(b'}')).to_bitmask() & !in_string;
        marks.noncanonical |= chunk.simd_le(b' ').to_bitmask() & !in_string;
        marks
    }

    /// Returns a bitmap of the escaped bytes, which are those that follow an odd number of backslashes.
    #[inline(always)]
    fn escaped(&mut self, backslashes: u64) -> u64 {
        let unescaped = backslashes & !self.is_escaped;

        // The subtraction's borrow ripples through each run of backslashes. It sets every second bit of the run, and
        // also the bit after a run of odd length.
        let alternating = (unescaped << 1 | ODD_BITS).wrapping_sub(unescaped) ^ ODD_BITS;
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
                ..=b' ' if !is_in_string => marks.noncanonical |= bit,
                b'u' | b'/' if is_escaped => marks.noncanonical |= bit,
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
            prop_assert_eq!(&Document::scan(&bytes).marks[..expected.len()], &expected[..]);
        }
    }
}
