//! Encoding of an op of a replica ID's log.

use super::bytes::{ByteReader, ByteWriter, DecodeError, Decoded};
use super::names::{ReadNames, WriteNames};
use super::record::{read_details, write_details};
use crate::id::ReplicaId;
use crate::limits::OP_BYTES_MAX;
use crate::op::{Op, Touch, WatermarkRaise, WorkerUpdate};

const TOUCH: u8 = 1;
const WATERMARK: u8 = 2;
const WORKER: u8 = 3;
/// A placement with a number of prompt blocks above 0.
const PROMPT_TOUCH: u8 = 4;

/// Size of a placement or a watermark without the texts of its names.
const FIXED_BYTES: usize = 83;

/// Encodes an op.
#[must_use]
pub fn encode_op(op: &Op) -> Vec<u8> {
    // Logs retain the allocation, so it has the exact size.
    let has_prompt = matches!(op, Op::Touch(touch) if touch.prompt_blocks > 0);
    let prompt_bytes = usize::from(has_prompt) * size_of::<u32>();
    let mut rows = ByteWriter::with_capacity(FIXED_BYTES + prompt_bytes + text_bytes(op));
    rows.timestamp(op.timestamp());
    match op {
        Op::Touch(touch) => {
            if touch.prompt_blocks == 0 {
                rows.u8(TOUCH);
            } else {
                rows.u8(PROMPT_TOUCH);
                rows.u32(touch.prompt_blocks);
            }
            rows.holder(&touch.worker, &touch.incarnation, &touch.keyspace);
            rows.tip(touch.tip);
        }
        Op::Watermark(raise) => {
            rows.u8(WATERMARK);
            rows.holder(&raise.worker, &raise.incarnation, &raise.keyspace);
            rows.rank(raise.watermark);
        }
        Op::Worker(update) => {
            rows.u8(WORKER);
            rows.worker(&update.worker);
            rows.incarnation(&update.incarnation);
            write_details(&mut rows, update.capacity_tokens, update.meta.as_ref());
        }
    }
    rows.bytes
}

fn text_bytes(op: &Op) -> usize {
    let (incarnation, model) = match op {
        Op::Touch(Touch {
            incarnation,
            keyspace,
            ..
        })
        | Op::Watermark(WatermarkRaise {
            incarnation,
            keyspace,
            ..
        }) => (incarnation, keyspace.model.as_str()),
        Op::Worker(update) => (&update.incarnation, ""),
    };
    op.worker().name().len() + incarnation.boot_id.as_str().len() + model.len()
}

/// Decodes an op of the log of `replica_id`.
///
/// # Errors
/// [`DecodeError`] if the bytes are not one op, or the op is not valid in this log.
pub fn decode_op(bytes: &[u8], replica_id: ReplicaId) -> Result<Op, DecodeError> {
    let mut rows = ByteReader::new(bytes);
    let op = read_op(&mut rows)?;
    rows.end()?;
    if op.belongs_to(replica_id) && bytes.len() <= OP_BYTES_MAX {
        Ok(op)
    } else {
        Err(DecodeError { offset: 0 })
    }
}

fn read_op(rows: &mut ByteReader<'_>) -> Decoded<Op> {
    let (timestamp, at) = (rows.timestamp()?, rows.error());
    Ok(match rows.u8()? {
        kind @ (TOUCH | PROMPT_TOUCH) => {
            let prompt_blocks = if kind == TOUCH { 0 } else { rows.u32()? };
            let (worker, incarnation, keyspace) = rows.holder()?;
            let tip = rows.placed_tip()?;
            if kind == PROMPT_TOUCH && !(1..=tip.depth).contains(&prompt_blocks) {
                return Err(at);
            }
            Op::Touch(Touch {
                worker,
                keyspace,
                incarnation,
                tip,
                prompt_blocks,
                timestamp,
            })
        }
        WATERMARK => {
            let (worker, incarnation, keyspace) = rows.holder()?;
            Op::Watermark(WatermarkRaise {
                worker,
                keyspace,
                incarnation,
                watermark: rows.rank()?,
                timestamp,
            })
        }
        WORKER => {
            let (worker, incarnation) = (rows.worker()?, rows.incarnation()?);
            let (capacity_tokens, meta) = read_details(rows)?;
            Op::Worker(WorkerUpdate {
                worker,
                incarnation,
                capacity_tokens,
                meta,
                timestamp,
            })
        }
        _ => return Err(at),
    })
}
