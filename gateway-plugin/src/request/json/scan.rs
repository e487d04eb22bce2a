//! Finds the ends of JSON values, with SIMD within strings.
//!
//! All functions accept any bytes. They neither recurse nor allocate, and their time is linear.

use memchr::memchr;
use wide::u8x16;

/// Bytes that one SIMD instruction compares.
const LANES: usize = 16;

/// Returns the first position from `at` that is not whitespace.
#[inline]
pub(in crate::request) fn skip_space(bytes: &[u8], mut at: usize) -> usize {
    while bytes.get(at).is_some_and(|byte| *byte <= b' ') {
        at += 1;
    }
    at
}

/// Returns the position after the value that starts at `start`. A value without an end takes the rest of the bytes.
#[inline(always)]
pub(in crate::request) fn value_end(bytes: &[u8], start: usize) -> usize {
    match bytes.get(start) {
        None => bytes.len(),
        Some(b'"') => string_end(bytes, start),
        Some(b'[' | b'{') => container_end(bytes, start),
        Some(_) => {
            let is_delimiter = |byte: &u8| matches!(byte, 0..=b' ' | b',' | b']' | b'}' | b'"');
            let length = bytes[start + 1..].iter().position(is_delimiter);
            length.map_or(bytes.len(), |length| start + 1 + length)
        }
    }
}

#[inline(never)]
fn container_end(bytes: &[u8], mut at: usize) -> usize {
    let mut depth = 0_usize;
    while let Some(byte) = bytes.get(at) {
        match byte {
            b'"' => {
                at = string_end(bytes, at);
                continue;
            }
            b'[' | b'{' => depth += 1,
            b']' | b'}' if depth == 1 => return at + 1,
            b']' | b'}' => depth -= 1,
            // A prompt can have 100,000 token IDs.
            b'0'..=b'9' => {
                at = next_structure(bytes, at + 1);
                continue;
            }
            _ => {}
        }
        at += 1;
    }
    bytes.len()
}

/// Returns a position from `at` that is not after the next quote, bracket or brace.
#[inline(never)]
fn next_structure(bytes: &[u8], at: usize) -> usize {
    let is_structure = |window: &[u8]| {
        let brackets = equal(window, b'[') | equal(window, b']');
        brackets | equal(window, b'{') | equal(window, b'}') | equal(window, b'"')
    };
    find(bytes, at, is_structure).unwrap_or_else(|rest| rest)
}

/// Returns the position after the string whose opening quote is at `start`.
#[inline(always)]
fn string_end(bytes: &[u8], start: usize) -> usize {
    // Most strings are keys, types and roles.
    if let Some(first) = bytes[start + 1..].first_chunk::<LANES>() {
        let length = equal(first, b'"').to_bitmask().trailing_zeros() as usize;
        if length < LANES && bytes[start + length] != b'\\' {
            return start + length + 2;
        }
    }
    long_string_end(bytes, start + 1)
}

#[inline(never)]
fn long_string_end(bytes: &[u8], mut at: usize) -> usize {
    while let Some(quote) = next_quote(bytes, at) {
        at = quote + 1;
        if !is_escaped(bytes, quote) {
            return at;
        }
    }
    bytes.len()
}

/// Returns the position of the next quote that may end a string.
///
/// `memchr` would stop at each `\"`, and source code has thousands of them.
#[inline(always)]
fn next_quote(bytes: &[u8], at: usize) -> Option<usize> {
    let is_candidate = |window: &[u8]| {
        let follows_one_backslash = equal(&window[1..], b'\\') & !equal(window, b'\\');
        equal(&window[2..], b'"') & !follows_one_backslash
    };
    match find(bytes, at.wrapping_sub(2), is_candidate) {
        Ok(window) => Some(window + 2),
        Err(window) => {
            let rest = window.wrapping_add(2);
            Some(rest + memchr(b'"', bytes.get(rest..)?)?)
        }
    }
}

/// Returns the position of the next backslash before `u` or `/`. The backslash can be escaped itself.
#[inline]
pub(super) fn next_optional_escape(bytes: &[u8], at: usize) -> Option<usize> {
    let is_escape = |window: &[u8]| {
        equal(window, b'\\') & (equal(&window[1..], b'u') | equal(&window[1..], b'/'))
    };
    find(bytes, at, is_escape).map_or_else(
        |rest| {
            let mut pairs = bytes.get(rest..)?.windows(2);
            Some(rest + pairs.position(|pair| matches!(pair, [b'\\', b'u' | b'/']))?)
        },
        Some,
    )
}

/// Returns the first position from `at` whose lane `test` sets. `test` can look two bytes ahead.
///
/// # Errors
/// The first position that was not tested, because too few bytes follow it.
#[inline(always)]
fn find(bytes: &[u8], mut at: usize, test: impl Fn(&[u8]) -> u8x16) -> Result<usize, usize> {
    while let Some(window) = window::<{ 4 * LANES + 2 }>(bytes, at) {
        let (a, b) = (test(window), test(&window[LANES..]));
        let (c, d) = (test(&window[2 * LANES..]), test(&window[3 * LANES..]));
        if (a | b | c | d).to_bitmask() != 0 {
            let bits = |lanes: u8x16, nth: usize| u64::from(lanes.to_bitmask()) << (nth * LANES);
            let found = bits(a, 0) | bits(b, 1) | bits(c, 2) | bits(d, 3);
            return Ok(at + found.trailing_zeros() as usize);
        }
        at += 4 * LANES;
    }
    while let Some(window) = window::<{ LANES + 2 }>(bytes, at) {
        let found = test(window).to_bitmask();
        if found != 0 {
            return Ok(at + found.trailing_zeros() as usize);
        }
        at += LANES;
    }
    Err(at)
}

/// Returns whether an odd number of backslashes precedes a position.
#[inline]
pub(super) fn is_escaped(bytes: &[u8], at: usize) -> bool {
    let backslashes = bytes[..at].iter().rev().take_while(|byte| **byte == b'\\');
    backslashes.count() % 2 == 1
}

#[inline(always)]
fn window<const N: usize>(bytes: &[u8], at: usize) -> Option<&[u8; N]> {
    bytes.get(at..)?.first_chunk()
}

/// Compares the first [`LANES`] bytes with one byte.
#[inline(always)]
fn equal(bytes: &[u8], byte: u8) -> u8x16 {
    let lanes: &[u8; LANES] = bytes.first_chunk().expect("a window has enough bytes");
    u8x16::from(*lanes).simd_eq(u8x16::splat(byte))
}
