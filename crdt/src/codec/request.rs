//! Encoding of repair requests. A bucket takes at most 19 bytes, a listed segment 5.

use super::blob::{BlobReader, BlobWriter};
use super::bytes::{DecodeError, Decoded};
use super::names::{ReadNames, WriteNames};
use crate::lane::LaneId;
use crate::repair::request::{Cursor, DiffRequest, Held, Question, Window};
use crate::timestamp::Timestamp;

const IS_LIST: u8 = 1;
const IS_OPEN: u8 = 2;

/// Encodes a repair request.
#[must_use]
pub fn encode_request(request: &DiffRequest) -> Vec<u8> {
    let mut blob = BlobWriter::with_capacity(64 + 12 * request.window.workers.len());
    blob.rows.u64(request.salt);
    write_cursor(&mut blob, request.cursor.as_ref());
    blob.rows.flag(request.window.until.is_some());
    if let Some(worker) = &request.window.until {
        blob.worker(worker);
    }
    blob.rows.count(request.window.workers.len());
    for (worker, fingerprint) in &request.window.workers {
        blob.rows.u32(*worker);
        blob.rows.u64(*fingerprint);
    }
    blob.rows.count(request.questions.len());
    for question in &request.questions {
        write_question(&mut blob, question);
    }
    blob.finish()
}

/// Decodes a repair request.
///
/// # Errors
/// [`DecodeError`] if the bytes are not one request.
pub fn decode_request(bytes: &[u8]) -> Result<DiffRequest, DecodeError> {
    let mut blob = BlobReader::new(bytes)?;
    let (salt, cursor) = (blob.rows.u64()?, read_cursor(&mut blob)?);
    let until = if blob.rows.flag()? {
        Some(blob.worker()?)
    } else {
        None
    };
    let count = blob.rows.count(12)?;
    let mut workers = Vec::with_capacity(count);
    for _ in 0..count {
        workers.push((blob.rows.u32()?, blob.rows.u64()?));
    }
    let mut questions = Vec::new();
    for _ in 0..blob.rows.count(29)? {
        questions.push(read_question(&mut blob)?);
    }
    blob.rows.end()?;
    Ok(DiffRequest {
        salt,
        questions,
        cursor,
        window: Window { workers, until },
    })
}

pub(super) fn write_cursor(blob: &mut BlobWriter, cursor: Option<&Cursor>) {
    match cursor {
        None => blob.rows.u8(0),
        Some(Cursor::Worker(None)) => blob.rows.u8(1),
        Some(Cursor::Worker(Some(worker))) => {
            blob.rows.u8(2);
            blob.worker(worker);
        }
        Some(Cursor::Holder {
            worker,
            keyspace,
            lane,
            after,
        }) => {
            blob.rows.u8(3);
            blob.worker(worker);
            blob.keyspace(keyspace);
            blob.rows.u8(lane.0);
            blob.optional_timestamp(*after);
        }
    }
}

pub(super) fn read_cursor(blob: &mut BlobReader<'_>) -> Decoded<Option<Cursor>> {
    let at = blob.rows.error();
    Ok(Some(match blob.rows.u8()? {
        0 => return Ok(None),
        1 => Cursor::Worker(None),
        2 => Cursor::Worker(Some(blob.worker()?)),
        3 => {
            let (worker, keyspace) = (blob.worker()?, blob.keyspace()?);
            Cursor::Holder {
                worker,
                keyspace,
                lane: LaneId(blob.rows.u8()?),
                after: blob.optional_timestamp()?,
            }
        }
        _ => return Err(at),
    }))
}

fn write_question(blob: &mut BlobWriter, question: &Question) {
    blob.rows.u32(question.worker);
    blob.rows.u64(question.holder);
    blob.rows.u32(question.incarnation);
    blob.rows.u64(question.watermark);
    blob.optional_timestamp(question.after);
    blob.rows.count(question.buckets.len());
    for (end, held) in &question.buckets {
        let list = if matches!(held, Held::List(_)) {
            IS_LIST
        } else {
            0
        };
        blob.rows.u8(list | if end.is_none() { IS_OPEN } else { 0 });
        if let Some(end) = end {
            blob.timestamp(*end);
        }
        match held {
            Held::Sum(sum) => blob.rows.u64(*sum),
            Held::List(list) => {
                blob.rows.count(list.len());
                list.iter()
                    .for_each(|short| blob.rows.bytes.extend_from_slice(&short.to_le_bytes()[..5]));
            }
        }
    }
}

fn read_question(blob: &mut BlobReader<'_>) -> Decoded<Question> {
    let (worker, holder) = (blob.rows.u32()?, blob.rows.u64()?);
    let (incarnation, watermark, after) = (
        blob.rows.u32()?,
        blob.rows.u64()?,
        blob.optional_timestamp()?,
    );
    let mut buckets: Vec<(Option<Timestamp>, Held)> = Vec::new();
    let mut before = after;
    for left in (0..blob.rows.count(5)?).rev() {
        let at = blob.rows.error();
        let (end, held) = read_bucket(blob)?;
        // The ends of buckets rise. Only the last bucket can be open.
        let is_valid = if end.is_none() {
            left == 0
        } else {
            end > before
        };
        if !is_valid {
            return Err(at);
        }
        before = end;
        buckets.push((end, held));
    }
    Ok(Question {
        worker,
        holder,
        incarnation,
        watermark,
        after,
        buckets,
    })
}

fn read_bucket(blob: &mut BlobReader<'_>) -> Decoded<(Option<Timestamp>, Held)> {
    let at = blob.rows.error();
    let flags = blob.rows.u8()?;
    if flags > IS_LIST | IS_OPEN {
        return Err(at);
    }
    let end = if flags & IS_OPEN == 0 {
        Some(blob.timestamp()?)
    } else {
        None
    };
    if flags & IS_LIST == 0 {
        return Ok((end, Held::Sum(blob.rows.u64()?)));
    }
    let count = blob.rows.count(5)?;
    let mut list = Vec::with_capacity(count);
    for _ in 0..count {
        let mut bytes = [0; 8];
        bytes[..5].copy_from_slice(blob.rows.take(5)?);
        list.push(u64::from_le_bytes(bytes));
    }
    Ok((end, Held::List(list)))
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
            let buckets = ends.iter().map(|end| (*end, Held::Sum(5))).collect();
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
