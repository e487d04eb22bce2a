//! The wire format for anti-entropy replies.
//!
//! A header says how much of the request the reply answers. Three length-prefixed lists follow:
//!
//! 1. Worker records.
//! 2. Coverage for individual caches (*holders*): an eviction watermark, and *segments* that each consist of a
//!    timestamp and the tip of a chain.
//! 3. *Outlines*, which summarize a holder's segments with one fingerprint sum per timestamp range (*bucket*).
//!
//! The message is a *blob*, in which strings and replica IDs are dictionary-encoded.

use super::blob::{BlobReader, BlobWriter};
use super::bytes::{DecodeError, Decoded};
use super::names::{ReadNames, WriteNames};
use super::record::{read_capacity_and_meta, write_capacity_and_meta};
use super::request::{read_cursor, write_cursor};
use crate::id::WorkerId;
use crate::repair::reply::{DiffReply, HolderSlice, Outline};
use crate::state::record::WorkerRecord;
use crate::timestamp::Timestamp;

/// The buffer space reserved for the header.
const HEADER_BYTES: usize = 64;

// Encoded sizes of list elements. The decoder uses them to reject lengths that cannot fit in the input.
const WORKER_BYTES_MIN: usize = 16;
const HOLDER_BYTES_MIN: usize = 48;
const OUTLINE_BYTES_MIN: usize = 28;
const SEGMENT_BYTES: usize = 38;
const BUCKET_BYTES: usize = 18;

/// Encodes a repair reply.
#[must_use]
pub fn encode_reply(reply: &DiffReply) -> Vec<u8> {
    let segment_count: usize = reply
        .holders
        .iter()
        .map(|holder| holder.segments.len())
        .sum();
    let mut blob = BlobWriter::with_capacity(HEADER_BYTES + SEGMENT_BYTES * segment_count);

    blob.timestamp(reply.tombstone_watermark);
    blob.body.u32(reply.answered);
    blob.optional_timestamp(reply.answered_through);
    write_cursor(&mut blob, reply.next.as_ref());

    blob.body.count(reply.workers.len());
    for (worker, record) in &reply.workers {
        write_worker(&mut blob, worker, record);
    }

    blob.body.count(reply.holders.len());
    for holder in &reply.holders {
        write_holder(&mut blob, holder);
    }

    blob.body.count(reply.outlines.len());
    for outline in &reply.outlines {
        write_outline(&mut blob, outline);
    }
    blob.finish()
}

/// Decodes a repair reply.
///
/// # Errors
/// [`DecodeError`] if the input is not exactly one valid reply.
pub fn decode_reply(bytes: &[u8]) -> Result<DiffReply, DecodeError> {
    let mut blob = BlobReader::new(bytes)?;
    let mut reply = DiffReply {
        tombstone_watermark: blob.timestamp()?,
        answered: blob.body.u32()?,
        answered_through: blob.optional_timestamp()?,
        next: read_cursor(&mut blob)?,
        ..DiffReply::default()
    };

    for _ in 0..blob.body.count(WORKER_BYTES_MIN)? {
        reply.workers.push(read_worker(&mut blob)?);
    }
    for _ in 0..blob.body.count(HOLDER_BYTES_MIN)? {
        reply.holders.push(read_holder(&mut blob)?);
    }
    for _ in 0..blob.body.count(OUTLINE_BYTES_MIN)? {
        reply.outlines.push(read_outline(&mut blob)?);
    }

    blob.body.expect_end()?;
    Ok(reply)
}

fn write_worker(blob: &mut BlobWriter, worker: &WorkerId, record: &WorkerRecord) {
    blob.worker(worker);
    blob.incarnation(&record.incarnation);
    write_capacity_and_meta(&mut blob.body, record.capacity_tokens, record.meta.as_ref());
    blob.optional_timestamp(record.removed_at);
}

/// Reads a worker's ID and record.
fn read_worker(blob: &mut BlobReader<'_>) -> Decoded<(WorkerId, WorkerRecord)> {
    let worker = blob.worker()?;
    let incarnation = blob.incarnation()?;
    let (capacity_tokens, meta) = read_capacity_and_meta(&mut blob.body)?;
    let removed_at = blob.optional_timestamp()?;

    let record = WorkerRecord {
        incarnation,
        capacity_tokens,
        meta,
        removed_at,
    };
    Ok((worker, record))
}

fn write_holder(blob: &mut BlobWriter, holder: &HolderSlice) {
    blob.holder(&holder.worker, &holder.incarnation, &holder.keyspace);
    blob.watermark(holder.watermark);

    blob.body.count(holder.segments.len());
    for (timestamp, tip) in &holder.segments {
        blob.timestamp(*timestamp);
        blob.body.tip(*tip);
    }
}

/// Reads one holder's identity, watermark and segments.
fn read_holder(blob: &mut BlobReader<'_>) -> Decoded<HolderSlice> {
    let (worker, incarnation, keyspace) = blob.holder()?;
    let watermark = blob.watermark()?;

    let segment_count = blob.body.count(SEGMENT_BYTES)?;
    let mut segments = Vec::with_capacity(segment_count);
    for _ in 0..segment_count {
        segments.push((blob.timestamp()?, blob.body.placed_tip()?));
    }

    Ok(HolderSlice {
        worker,
        keyspace,
        incarnation,
        watermark,
        segments,
    })
}

fn write_outline(blob: &mut BlobWriter, outline: &Outline) {
    blob.body.u32(outline.worker);
    blob.body.u64(outline.holder);
    blob.body.u64(outline.fingerprint);
    blob.body.u32(outline.segments);

    blob.body.count(outline.buckets.len());
    for (end, fingerprint_sum) in &outline.buckets {
        blob.timestamp(*end);
        blob.body.u64(*fingerprint_sum);
    }
}

/// Reads an outline, and checks that its buckets end at strictly increasing timestamps.
fn read_outline(blob: &mut BlobReader<'_>) -> Decoded<Outline> {
    let worker = blob.body.u32()?;
    let holder = blob.body.u64()?;
    let fingerprint = blob.body.u64()?;
    let segments = blob.body.u32()?;

    let bucket_count = blob.body.count(BUCKET_BYTES)?;
    let mut buckets: Vec<(Timestamp, u64)> = Vec::with_capacity(bucket_count);
    for _ in 0..bucket_count {
        let out_of_order = blob.body.error_here();
        let end = blob.timestamp()?;
        if buckets
            .last()
            .is_some_and(|(previous_end, _)| *previous_end >= end)
        {
            return Err(out_of_order);
        }

        let fingerprint_sum = blob.body.u64()?;
        buckets.push((end, fingerprint_sum));
    }

    Ok(Outline {
        worker,
        holder,
        fingerprint,
        segments,
        buckets,
    })
}
