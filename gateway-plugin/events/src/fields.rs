//! Serialization helpers for the subscriber state that one gateway hands off to another.
//!
//! Integers are little-endian, and strings and lists have a 32-bit length prefix. The `take_*` functions advance their
//! input, and check each length against the remaining bytes before anything is allocated.

use bytes::{Buf as _, BufMut as _};
use covey_crdt::lane::LaneId;

use super::Malformed;

pub(super) fn put_count(out: &mut Vec<u8>, count: usize) {
    out.put_u32_le(u32::try_from(count).expect("the table size should fit in a u32"));
}

pub(super) fn put_text(out: &mut Vec<u8>, text: &str) {
    put_count(out, text.len());
    out.put_slice(text.as_bytes());
}

pub(super) fn put_option(out: &mut Vec<u8>, value: Option<u64>) {
    out.put_u8(value.is_some().into());
    if let Some(value) = value {
        out.put_u64_le(value);
    }
}

pub(super) fn take_bool(input: &mut &[u8]) -> Result<bool, Malformed> {
    match input.try_get_u8()? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(Malformed),
    }
}

/// Reads a list's length. Fails if it exceeds `max`, or if that many items of at least `item_bytes` each cannot fit in
/// the remaining input.
pub(super) fn take_count(
    input: &mut &[u8],
    max: usize,
    item_bytes: usize,
) -> Result<usize, Malformed> {
    let count = input.try_get_u32_le()? as usize;
    if count > max || count * item_bytes > input.len() {
        Err(Malformed)
    } else {
        Ok(count)
    }
}

pub(super) fn take_text<'a>(input: &mut &'a [u8], bytes_max: usize) -> Result<&'a str, Malformed> {
    let count = take_count(input, bytes_max, 1)?;
    let (text, rest) = input.split_at(count);
    *input = rest;
    std::str::from_utf8(text).map_err(|_| Malformed)
}

pub(super) fn take_option(input: &mut &[u8]) -> Result<Option<u64>, Malformed> {
    if take_bool(input)? {
        Ok(Some(input.try_get_u64_le()?))
    } else {
        Ok(None)
    }
}

/// Reads a lane ID, and rejects one with an unknown memory tier.
pub(super) fn take_lane(input: &mut &[u8]) -> Result<LaneId, Malformed> {
    let lane = LaneId(input.try_get_u8()?);
    LaneId::new(lane.group(), lane.tier())
        .filter(|valid| *valid == lane)
        .ok_or(Malformed)
}
