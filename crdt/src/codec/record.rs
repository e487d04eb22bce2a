//! Encoding of the parts of a worker record that ops and repair share.

use super::bytes::{ByteReader, ByteWriter, Decoded};
use super::names::{ReadNames, WriteNames};
use crate::state::record::WorkerMeta;

/// Labels in the metadata of one worker.
const LABELS_MAX: usize = 64;

const HAS_CAPACITY: u8 = 1;
const HAS_META: u8 = 2;

/// Capacity in tokens and metadata, if there are any.
type Details = (Option<u64>, Option<WorkerMeta>);

pub(super) fn write_details(
    rows: &mut ByteWriter,
    capacity_tokens: Option<u64>,
    meta: Option<&WorkerMeta>,
) {
    rows.u8(if capacity_tokens.is_some() {
        HAS_CAPACITY
    } else {
        0
    } | if meta.is_some() { HAS_META } else { 0 });
    if let Some(tokens) = capacity_tokens {
        rows.u64(tokens);
    }
    let Some(meta) = meta else { return };
    rows.timestamp(meta.timestamp);
    rows.u8(u8::try_from(meta.labels.len()).expect("labels are bounded"));
    for label in &meta.labels {
        rows.text(label);
    }
}

pub(super) fn read_details(rows: &mut ByteReader<'_>) -> Decoded<Details> {
    let at = rows.error();
    let flags = rows.u8()?;
    if flags & !(HAS_CAPACITY | HAS_META) != 0 {
        return Err(at);
    }
    let capacity_tokens = if flags & HAS_CAPACITY == 0 {
        None
    } else {
        Some(rows.u64()?)
    };
    let meta = if flags & HAS_META == 0 {
        None
    } else {
        Some(read_meta(rows)?)
    };
    Ok((capacity_tokens, meta))
}

fn read_meta(rows: &mut ByteReader<'_>) -> Decoded<WorkerMeta> {
    let timestamp = rows.timestamp()?;
    let at = rows.error();
    let labels_len = usize::from(rows.u8()?);
    if labels_len > LABELS_MAX {
        return Err(at);
    }
    let mut labels = Vec::with_capacity(labels_len);
    for _ in 0..labels_len {
        labels.push(rows.str()?.into());
    }
    Ok(WorkerMeta { timestamp, labels })
}
