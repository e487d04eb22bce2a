//! Encoding of repair replies. A segment takes 38 bytes.

use super::blob::{BlobReader, BlobWriter};
use super::bytes::{DecodeError, Decoded};
use super::names::{ReadNames, WriteNames};
use super::record::{read_details, write_details};
use super::request::{read_cursor, write_cursor};
use crate::id::WorkerId;
use crate::repair::reply::{DiffReply, HolderSlice, Outline};
use crate::state::record::WorkerRecord;
use crate::timestamp::Timestamp;

/// Encodes a repair reply.
#[must_use]
pub fn encode_reply(reply: &DiffReply) -> Vec<u8> {
    let segments = reply
        .holders
        .iter()
        .map(|holder| holder.segments.len())
        .sum::<usize>();
    let mut blob = BlobWriter::with_capacity(64 + 38 * segments);
    blob.timestamp(reply.tombstone_watermark);
    blob.rows.u32(reply.answered);
    blob.optional_timestamp(reply.answered_to);
    write_cursor(&mut blob, reply.next.as_ref());
    blob.rows.count(reply.workers.len());
    for (worker, record) in &reply.workers {
        blob.worker(worker);
        blob.incarnation(&record.incarnation);
        write_details(&mut blob.rows, record.capacity_tokens, record.meta.as_ref());
        blob.optional_timestamp(record.removed_at);
    }
    blob.rows.count(reply.holders.len());
    for holder in &reply.holders {
        blob.holder(&holder.worker, &holder.incarnation, &holder.keyspace);
        blob.rank(holder.watermark);
        blob.rows.count(holder.segments.len());
        for (timestamp, tip) in &holder.segments {
            blob.timestamp(*timestamp);
            blob.rows.tip(*tip);
        }
    }
    blob.rows.count(reply.outlines.len());
    for outline in &reply.outlines {
        blob.rows.u32(outline.worker);
        blob.rows.u64(outline.holder);
        blob.rows.u64(outline.fingerprint);
        blob.rows.u32(outline.segments);
        blob.rows.count(outline.buckets.len());
        for (end, sum) in &outline.buckets {
            blob.timestamp(*end);
            blob.rows.u64(*sum);
        }
    }
    blob.finish()
}

/// Decodes a repair reply.
///
/// # Errors
/// [`DecodeError`] if the bytes are not one reply.
pub fn decode_reply(bytes: &[u8]) -> Result<DiffReply, DecodeError> {
    let mut blob = BlobReader::new(bytes)?;
    let mut reply = DiffReply {
        tombstone_watermark: blob.timestamp()?,
        ..DiffReply::default()
    };
    (reply.answered, reply.answered_to) = (blob.rows.u32()?, blob.optional_timestamp()?);
    reply.next = read_cursor(&mut blob)?;
    for _ in 0..blob.rows.count(16)? {
        reply.workers.push(read_worker(&mut blob)?);
    }
    for _ in 0..blob.rows.count(48)? {
        reply.holders.push(read_holder(&mut blob)?);
    }
    for _ in 0..blob.rows.count(28)? {
        reply.outlines.push(read_outline(&mut blob)?);
    }
    blob.rows.end()?;
    Ok(reply)
}

fn read_worker(blob: &mut BlobReader<'_>) -> Decoded<(WorkerId, WorkerRecord)> {
    let (worker, incarnation) = (blob.worker()?, blob.incarnation()?);
    let (capacity_tokens, meta) = read_details(&mut blob.rows)?;
    let record = WorkerRecord {
        incarnation,
        capacity_tokens,
        meta,
        removed_at: blob.optional_timestamp()?,
    };
    Ok((worker, record))
}

fn read_holder(blob: &mut BlobReader<'_>) -> Decoded<HolderSlice> {
    let (worker, incarnation, keyspace) = blob.holder()?;
    let watermark = blob.rank()?;
    let count = blob.rows.count(38)?;
    let mut segments = Vec::with_capacity(count);
    for _ in 0..count {
        segments.push((blob.timestamp()?, blob.rows.placed_tip()?));
    }
    Ok(HolderSlice {
        worker,
        keyspace,
        incarnation,
        watermark,
        segments,
    })
}

fn read_outline(blob: &mut BlobReader<'_>) -> Decoded<Outline> {
    let (worker, holder) = (blob.rows.u32()?, blob.rows.u64()?);
    let (fingerprint, segments) = (blob.rows.u64()?, blob.rows.u32()?);
    let count = blob.rows.count(18)?;
    let mut buckets: Vec<(Timestamp, u64)> = Vec::with_capacity(count);
    for _ in 0..count {
        let at = blob.rows.error();
        let end = blob.timestamp()?;
        if buckets.last().is_some_and(|(before, _)| *before >= end) {
            return Err(at);
        }
        buckets.push((end, blob.rows.u64()?));
    }
    Ok(Outline {
        worker,
        holder,
        fingerprint,
        segments,
        buckets,
    })
}
