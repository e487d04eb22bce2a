//! Encoding of an op of a life's log.
//!
//! Not here: sequence numbers (`covey-mesh`).

use super::bytes::{DecodeError, Decoded, Reader, Writer};
use super::names::{ReadNames, WriteNames};
use super::record::{read_details, write_details};
use crate::id::LifeId;
use crate::limits::OP_BYTES_MAX;
use crate::op::{FloorRaise, Op, Touch, WorkerUpdate};

const TOUCH: u8 = 1;
const FLOOR: u8 = 2;
const WORKER: u8 = 3;

/// Size of a placement or a floor without the texts of its names.
const FIXED_BYTES: usize = 83;

/// Encodes an op.
#[must_use]
pub fn encode_op(op: &Op) -> Vec<u8> {
    // Logs retain the allocation, so it has the exact size.
    let mut rows = Writer::with_capacity(FIXED_BYTES + text_bytes(op));
    rows.stamp(op.stamp());
    match op {
        Op::Touch(touch) => {
            rows.u8(TOUCH);
            rows.holder(&touch.worker, &touch.incarnation, &touch.keyspace);
            rows.tip(touch.tip);
        }
        Op::Floor(raise) => {
            rows.u8(FLOOR);
            rows.holder(&raise.worker, &raise.incarnation, &raise.keyspace);
            rows.rank(raise.floor);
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
        Op::Touch(Touch { incarnation, keyspace, .. }) | Op::Floor(FloorRaise { incarnation, keyspace, .. }) => {
            (incarnation, keyspace.model.as_str())
        }
        Op::Worker(update) => (&update.incarnation, ""),
    };
    op.worker().name().len() + incarnation.token.as_str().len() + model.len()
}

/// Decodes an op of the log of `life`.
///
/// # Errors
/// [`DecodeError`] if the bytes are not one op, or the op is not valid in this log.
pub fn decode_op(bytes: &[u8], life: LifeId) -> Result<Op, DecodeError> {
    let mut rows = Reader::new(bytes);
    let op = read_op(&mut rows)?;
    rows.end()?;
    if op.belongs_to(life) && bytes.len() <= OP_BYTES_MAX { Ok(op) } else { Err(DecodeError { offset: 0 }) }
}

fn read_op(rows: &mut Reader<'_>) -> Decoded<Op> {
    let (stamp, at) = (rows.stamp()?, rows.error());
    Ok(match rows.u8()? {
        TOUCH => {
            let (worker, incarnation, keyspace) = rows.holder()?;
            Op::Touch(Touch { worker, keyspace, incarnation, tip: rows.placed_tip()?, stamp })
        }
        FLOOR => {
            let (worker, incarnation, keyspace) = rows.holder()?;
            Op::Floor(FloorRaise { worker, keyspace, incarnation, floor: rows.rank()?, stamp })
        }
        WORKER => {
            let (worker, incarnation) = (rows.worker()?, rows.incarnation()?);
            let (capacity_tokens, meta) = read_details(rows)?;
            Op::Worker(WorkerUpdate { worker, incarnation, capacity_tokens, meta, stamp })
        }
        _ => return Err(at),
    })
}
