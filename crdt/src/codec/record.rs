//! The wire format for a worker record's optional fields: its cache capacity and its labels (the *metadata*). Ops and
//! repair replies share this format.

use super::bytes::{ByteReader, ByteWriter, Decoded};
use super::names::{ReadNames, WriteNames};
use crate::state::record::WorkerMeta;

/// The maximum number of labels per worker.
const LABELS_MAX: usize = 64;

const HAS_CAPACITY: u8 = 1;
const HAS_META: u8 = 2;

/// Writes a flags byte that says which fields are present, followed by those fields.
pub(super) fn write_capacity_and_meta(
    writer: &mut ByteWriter,
    capacity_tokens: Option<u64>,
    meta: Option<&WorkerMeta>,
) {
    let mut flags = 0;
    if capacity_tokens.is_some() {
        flags |= HAS_CAPACITY;
    }
    if meta.is_some() {
        flags |= HAS_META;
    }
    writer.u8(flags);

    if let Some(tokens) = capacity_tokens {
        writer.u64(tokens);
    }
    if let Some(meta) = meta {
        writer.timestamp(meta.timestamp);
        writer.u8(u8::try_from(meta.labels.len()).expect("the label count should fit in a u8"));
        for label in &meta.labels {
            writer.text(label);
        }
    }
}

/// Reads the capacity in tokens and the metadata, either of which may be absent. Rejects unknown flags.
pub(super) fn read_capacity_and_meta(
    reader: &mut ByteReader<'_>,
) -> Decoded<(Option<u64>, Option<WorkerMeta>)> {
    let unknown_flags = reader.error_here();
    let flags = reader.u8()?;
    if flags & !(HAS_CAPACITY | HAS_META) != 0 {
        return Err(unknown_flags);
    }

    let capacity_tokens = if flags & HAS_CAPACITY == 0 {
        None
    } else {
        Some(reader.u64()?)
    };
    let meta = if flags & HAS_META == 0 {
        None
    } else {
        Some(read_meta(reader)?)
    };
    Ok((capacity_tokens, meta))
}

/// Reads a worker's labels and the timestamp at which they were set.
fn read_meta(reader: &mut ByteReader<'_>) -> Decoded<WorkerMeta> {
    let timestamp = reader.timestamp()?;

    let too_many_labels = reader.error_here();
    let label_count = usize::from(reader.u8()?);
    if label_count > LABELS_MAX {
        return Err(too_many_labels);
    }

    let mut labels = Vec::with_capacity(label_count);
    for _ in 0..label_count {
        labels.push(reader.str()?.into());
    }
    Ok(WorkerMeta { timestamp, labels })
}
