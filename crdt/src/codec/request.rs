//! The wire format for anti-entropy requests, in which a replica describes the state that it already has.
//!
//! After the session's salt, a request has three parts:
//!
//! 1. A *cursor* that says where to resume the walk over all workers.
//! 2. A *window* with fingerprints for the next workers.
//! 3. *Questions*, each of which describes one cache (*holder*). A question divides the holder's coverage segments into
//!    timestamp ranges (*buckets*), and gives either the sum or the list of the segment fingerprints in each.
//!
//! A bucket takes at most 19 bytes, plus 5 bytes per listed segment. The message is a *blob*, in which strings and
//! replica IDs are dictionary-encoded.

use super::blob::{BlobReader, BlobWriter};
use super::bytes::{DecodeError, Decoded};
use super::names::{ReadNames, WriteNames};
use crate::lane::LaneId;
use crate::repair::request::{
    BucketSummary, Cursor, DiffRequest, Question, QuestionBucket, Window,
};
use crate::timestamp::Timestamp;

/// Bucket flag: the bucket has a list of fingerprints instead of their sum.
const IS_LIST: u8 = 1;
/// Bucket flag: the bucket has no end timestamp.
const IS_OPEN_ENDED: u8 = 2;

// Type tags for cursors.
const CURSOR_NONE: u8 = 0;
const CURSOR_START: u8 = 1;
const CURSOR_AFTER_WORKER: u8 = 2;
const CURSOR_IN_HOLDER: u8 = 3;

/// The buffer space reserved for the fields before the window's entries.
const HEADER_BYTES: usize = 64;

// Encoded sizes of list elements. The decoder uses them to reject lengths that cannot fit in the input.
const WINDOW_ENTRY_BYTES: usize = 12;
const QUESTION_BYTES_MIN: usize = 29;
const BUCKET_BYTES_MIN: usize = 5;
const SHORT_FINGERPRINT_BYTES: usize = 5;

/// Encodes a repair request.
#[must_use]
pub fn encode_request(request: &DiffRequest) -> Vec<u8> {
    let window = &request.window;
    let mut blob =
        BlobWriter::with_capacity(HEADER_BYTES + WINDOW_ENTRY_BYTES * window.workers.len());
    blob.body.u64(request.salt);
    write_cursor(&mut blob, request.cursor.as_ref());

    blob.body.flag(window.until.is_some());
    if let Some(last_worker) = &window.until {
        blob.worker(last_worker);
    }
    blob.body.count(window.workers.len());
    for (id_hash, fingerprint) in &window.workers {
        blob.body.u32(*id_hash);
        blob.body.u64(*fingerprint);
    }

    blob.body.count(request.questions.len());
    for question in &request.questions {
        write_question(&mut blob, question);
    }
    blob.finish()
}

/// Decodes a repair request.
///
/// # Errors
/// [`DecodeError`] if the input is not exactly one valid request.
pub fn decode_request(bytes: &[u8]) -> Result<DiffRequest, DecodeError> {
    let mut blob = BlobReader::new(bytes)?;
    let salt = blob.body.u64()?;
    let cursor = read_cursor(&mut blob)?;
    let window = read_window(&mut blob)?;

    let mut questions = Vec::new();
    for _ in 0..blob.body.count(QUESTION_BYTES_MIN)? {
        questions.push(read_question(&mut blob)?);
    }

    blob.body.expect_end()?;
    Ok(DiffRequest {
        salt,
        questions,
        cursor,
        window,
    })
}

/// Reads a window: the worker at which it ends, if any, and then one entry per worker.
fn read_window(blob: &mut BlobReader<'_>) -> Decoded<Window> {
    let has_end = blob.body.flag()?;
    let until = if has_end { Some(blob.worker()?) } else { None };

    let worker_count = blob.body.count(WINDOW_ENTRY_BYTES)?;
    let mut workers = Vec::with_capacity(worker_count);
    for _ in 0..worker_count {
        let id_hash = blob.body.u32()?;
        let fingerprint = blob.body.u64()?;
        workers.push((id_hash, fingerprint));
    }
    Ok(Window { workers, until })
}

/// Writes an optional cursor as a type tag, followed by the fields for that type.
pub(super) fn write_cursor(blob: &mut BlobWriter, cursor: Option<&Cursor>) {
    match cursor {
        None => blob.body.u8(CURSOR_NONE),
        Some(Cursor::Worker(None)) => blob.body.u8(CURSOR_START),
        Some(Cursor::Worker(Some(worker))) => {
            blob.body.u8(CURSOR_AFTER_WORKER);
            blob.worker(worker);
        }
        Some(Cursor::Holder {
            worker,
            keyspace,
            lane,
            after,
        }) => {
            blob.body.u8(CURSOR_IN_HOLDER);
            blob.worker(worker);
            blob.keyspace(keyspace);
            blob.body.u8(lane.0);
            blob.optional_timestamp(*after);
        }
    }
}

/// Reads an optional cursor in the format of [`write_cursor`].
pub(super) fn read_cursor(blob: &mut BlobReader<'_>) -> Decoded<Option<Cursor>> {
    let unknown_tag = blob.body.error_here();
    let cursor = match blob.body.u8()? {
        CURSOR_NONE => return Ok(None),
        CURSOR_START => Cursor::Worker(None),
        CURSOR_AFTER_WORKER => Cursor::Worker(Some(blob.worker()?)),
        CURSOR_IN_HOLDER => Cursor::Holder {
            worker: blob.worker()?,
            keyspace: blob.keyspace()?,
            lane: LaneId(blob.body.u8()?),
            after: blob.optional_timestamp()?,
        },
        _ => return Err(unknown_tag),
    };
    Ok(Some(cursor))
}

fn write_question(blob: &mut BlobWriter, question: &Question) {
    blob.body.u32(question.worker);
    blob.body.u64(question.holder);
    blob.body.u32(question.incarnation);
    blob.body.u64(question.watermark);
    blob.optional_timestamp(question.after);

    blob.body.count(question.buckets.len());
    for (end, summary) in &question.buckets {
        write_bucket(blob, *end, summary);
    }
}

/// Reads a question. Its buckets must end at strictly increasing timestamps, and only the last one may be open-ended.
fn read_question(blob: &mut BlobReader<'_>) -> Decoded<Question> {
    let mut question = Question {
        worker: blob.body.u32()?,
        holder: blob.body.u64()?,
        incarnation: blob.body.u32()?,
        watermark: blob.body.u64()?,
        after: blob.optional_timestamp()?,
        buckets: Vec::new(),
    };

    let bucket_count = blob.body.count(BUCKET_BYTES_MIN)?;
    let mut previous_end = question.after;
    for index in 0..bucket_count {
        let out_of_order = blob.body.error_here();
        let (end, summary) = read_bucket(blob)?;
        let is_in_order = match end {
            Some(_) => end > previous_end,
            None => index + 1 == bucket_count,
        };
        if !is_in_order {
            return Err(out_of_order);
        }

        previous_end = end;
        question.buckets.push((end, summary));
    }
    Ok(question)
}

/// Writes a bucket: a flags byte, the end timestamp if there is one, and then the fingerprint sum or list.
fn write_bucket(blob: &mut BlobWriter, end: Option<Timestamp>, summary: &BucketSummary) {
    let mut flags = 0;
    if matches!(summary, BucketSummary::List(_)) {
        flags |= IS_LIST;
    }
    if end.is_none() {
        flags |= IS_OPEN_ENDED;
    }
    blob.body.u8(flags);

    if let Some(end) = end {
        blob.timestamp(end);
    }
    match summary {
        BucketSummary::Sum(sum) => blob.body.u64(*sum),
        BucketSummary::List(fingerprints) => {
            blob.body.count(fingerprints.len());
            for fingerprint in fingerprints {
                let low_bytes = &fingerprint.to_le_bytes()[..SHORT_FINGERPRINT_BYTES];
                blob.body.bytes.extend_from_slice(low_bytes);
            }
        }
    }
}

/// Reads a bucket in the format of [`write_bucket`].
fn read_bucket(blob: &mut BlobReader<'_>) -> Decoded<QuestionBucket> {
    let unknown_flags = blob.body.error_here();
    let flags = blob.body.u8()?;
    if flags & !(IS_LIST | IS_OPEN_ENDED) != 0 {
        return Err(unknown_flags);
    }

    let end = if flags & IS_OPEN_ENDED == 0 {
        Some(blob.timestamp()?)
    } else {
        None
    };
    if flags & IS_LIST == 0 {
        return Ok((end, BucketSummary::Sum(blob.body.u64()?)));
    }

    let count = blob.body.count(SHORT_FINGERPRINT_BYTES)?;
    let mut fingerprints = Vec::with_capacity(count);
    for _ in 0..count {
        let low_bytes = blob.body.take(SHORT_FINGERPRINT_BYTES)?;
        let mut padded = [0; size_of::<u64>()];
        padded[..SHORT_FINGERPRINT_BYTES].copy_from_slice(low_bytes);
        fingerprints.push(u64::from_le_bytes(padded));
    }
    Ok((end, BucketSummary::List(fingerprints)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::ReplicaId;
    use crate::timestamp::Hlc;

    #[test]
    fn buckets_out_of_order_are_rejected() {
        let at = |ms| {
            Some(Timestamp {
                hlc: Hlc::new(ms, 0),
                replica_id: ReplicaId(1),
            })
        };
        let is_valid = |after, ends: &[Option<Timestamp>]| {
            let buckets = ends
                .iter()
                .map(|end| (*end, BucketSummary::Sum(5)))
                .collect();
            let question = Question {
                worker: 1,
                holder: 2,
                incarnation: 3,
                watermark: 4,
                after,
                buckets,
            };
            decode_request(&encode_request(&DiffRequest {
                questions: vec![question],
                ..DiffRequest::default()
            }))
            .is_ok()
        };
        assert!(is_valid(at(1), &[at(2), at(3), None]));
        assert!(
            !is_valid(at(1), &[None, at(2)]),
            "an open bucket before another one"
        );
        assert!(!is_valid(at(1), &[at(1), None]), "an empty bucket");
        assert!(!is_valid(None, &[at(3), at(2)]), "descending ends");
    }
}
