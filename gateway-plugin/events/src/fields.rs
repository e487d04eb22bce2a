//! Fields of the state that gateways transfer: little-endian numbers, and texts and lists after their lengths.
//!
//! A length is compared with the remaining bytes before memory is allocated.

use bytes::{Buf as _, BufMut as _};
use covey_crdt::lane::LaneId;

use super::Malformed;

pub(super) fn put_count(out: &mut Vec<u8>, count: usize) {
    out.put_u32_le(u32::try_from(count).expect("all tables are bounded"));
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

pub(super) fn take_bool(from: &mut &[u8]) -> Result<bool, Malformed> {
    match from.try_get_u8()? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(Malformed),
    }
}

/// Reads the length of a list of at most `max` items, each of which has at least `item_bytes` bytes.
pub(super) fn take_count(
    from: &mut &[u8],
    max: usize,
    item_bytes: usize,
) -> Result<usize, Malformed> {
    let count = from.try_get_u32_le()? as usize;
    if count > max || count * item_bytes > from.len() {
        Err(Malformed)
    } else {
        Ok(count)
    }
}

pub(super) fn take_text<'a>(from: &mut &'a [u8], bytes_max: usize) -> Result<&'a str, Malformed> {
    let count = take_count(from, bytes_max, 1)?;
    let (text, rest) = from.split_at(count);
    *from = rest;
    std::str::from_utf8(text).map_err(|_| Malformed)
}

pub(super) fn take_option(from: &mut &[u8]) -> Result<Option<u64>, Malformed> {
    if take_bool(from)? {
        Ok(Some(from.try_get_u64_le()?))
    } else {
        Ok(None)
    }
}

pub(super) fn take_lane(from: &mut &[u8]) -> Result<LaneId, Malformed> {
    let lane = LaneId(from.try_get_u8()?);
    LaneId::of(lane.group(), lane.tier())
        .filter(|valid| *valid == lane)
        .ok_or(Malformed)
}
