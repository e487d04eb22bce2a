//! Converts the sections of state file format 1, which predates mesh time, to the current format.
//!
//! In format 1, timestamps and the ends of grace periods were wall clock times. Mesh time therefore simply continues
//! from the wall clock.

use covey_crdt::codec::{decode_reply, encode_reply};
use covey_crdt::timestamp::WallMs;
use covey_crdt::worker::{DRAINED, TIME_MARKER};
use serde::Deserialize;
use serde_bytes::ByteBuf;

use super::{MalformedSection, SavedSection};

/// A [`SavedSection`] without its two times.
#[derive(Deserialize)]
struct OldSection {
    chunks: ByteBuf,
    reply: ByteBuf,
    vector: ByteBuf,
    targets: ByteBuf,
    is_last: bool,
}

/// Converts a section of format 1. `saved_at` is the time in its file's header.
///
/// # Errors
///
/// Returns [`MalformedSection`] if the section cannot be decoded.
pub fn convert_format_1(bytes: &[u8], saved_at: WallMs) -> Result<Vec<u8>, MalformedSection> {
    let old: OldSection = rmp_serde::from_slice(bytes).map_err(|_| MalformedSection)?;
    let mut reply = decode_reply(&old.reply).map_err(|_| MalformedSection)?;

    let records = reply.records_mut().iter_mut();
    let metas = records.filter_map(|(_, record)| record.meta.as_mut());
    for label in metas.flat_map(|meta| &mut meta.labels) {
        if let Some(grace_end) = label.strip_prefix("drained=") {
            *label = format!("{DRAINED}{TIME_MARKER}{grace_end}").into();
        }
    }

    // The header was written first, so a section can have later timestamps.
    let newest_ms = reply.newest().map_or(0, |newest| newest.hlc.ms());
    let time_ms = saved_at.0.max(newest_ms);

    let section = SavedSection {
        chunks: old.chunks,
        reply: ByteBuf::from(encode_reply(&reply)),
        vector: old.vector,
        targets: old.targets,
        is_last: old.is_last,
        time_ms,
        wall_ms: time_ms,
    };
    Ok(section.encode())
}
