//! The wire format for the ops in a gateway's log.
//!
//! An op consists of its timestamp, a one-byte type tag, and the fields for that type. A *placement* records that a prompt
//! was placed on a worker, a *watermark* op evicts old blocks, and a *worker* op updates a worker's record.

use super::bytes::{ByteReader, ByteWriter, DecodeError, Decoded};
use super::names::{ReadNames, WriteNames};
use super::record::{read_capacity_and_meta, write_capacity_and_meta};
use crate::id::ReplicaId;
use crate::limits::OP_BYTES_MAX;
use crate::op::{Op, Placement, WatermarkRaise, WorkerUpdate};

const TAG_PLACEMENT: u8 = 1;
const TAG_WATERMARK: u8 = 2;
const TAG_WORKER: u8 = 3;
/// A placement that also carries a non-zero `prompt_blocks` count.
const TAG_PROMPT_PLACEMENT: u8 = 4;

/// The encoded size of a placement or watermark op, excluding its strings and `prompt_blocks`.
const FIXED_BYTES: usize = 83;

/// Encodes an op.
#[must_use]
pub fn encode_op(op: &Op) -> Vec<u8> {
    // Logs retain the returned buffer, so compute its size up front to avoid wasting memory.
    let has_prompt = matches!(op, Op::Placement(placement) if placement.prompt_blocks > 0);
    let prompt_bytes = usize::from(has_prompt) * size_of::<u32>();
    let mut writer = ByteWriter::with_capacity(FIXED_BYTES + prompt_bytes + text_bytes(op));

    writer.timestamp(op.timestamp());
    match op {
        Op::Placement(placement) => {
            if placement.prompt_blocks == 0 {
                writer.u8(TAG_PLACEMENT);
            } else {
                writer.u8(TAG_PROMPT_PLACEMENT);
                writer.u32(placement.prompt_blocks);
            }
            writer.holder(
                &placement.worker,
                &placement.incarnation,
                &placement.keyspace,
            );
            writer.tip(placement.tip);
        }
        Op::Watermark(raise) => {
            writer.u8(TAG_WATERMARK);
            writer.holder(&raise.worker, &raise.incarnation, &raise.keyspace);
            writer.watermark(raise.watermark);
        }
        Op::Worker(update) => {
            writer.u8(TAG_WORKER);
            writer.worker(&update.worker);
            writer.incarnation(&update.incarnation);
            write_capacity_and_meta(&mut writer, update.capacity_tokens, update.meta.as_ref());
        }
    }
    writer.bytes
}

/// Returns the total length of the op's worker name, boot ID and model name.
fn text_bytes(op: &Op) -> usize {
    let (incarnation, model) = match op {
        Op::Placement(Placement {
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

/// Decodes an op from the log written by `replica_id`.
///
/// # Errors
/// [`DecodeError`] if the input is not exactly one op, or if the op is too large or does not belong in this log.
pub fn decode_op(bytes: &[u8], replica_id: ReplicaId) -> Result<Op, DecodeError> {
    let mut reader = ByteReader::new(bytes);
    let op = read_op(&mut reader)?;
    reader.expect_end()?;

    if op.belongs_to(replica_id) && bytes.len() <= OP_BYTES_MAX {
        Ok(op)
    } else {
        Err(DecodeError { offset: 0 })
    }
}

/// Reads an op's timestamp and type tag, followed by the fields for that type.
fn read_op(reader: &mut ByteReader<'_>) -> Decoded<Op> {
    let timestamp = reader.timestamp()?;
    let invalid_op = reader.error_here();

    match reader.u8()? {
        tag @ (TAG_PLACEMENT | TAG_PROMPT_PLACEMENT) => {
            let prompt_blocks = if tag == TAG_PLACEMENT {
                0
            } else {
                reader.u32()?
            };
            let (worker, incarnation, keyspace) = reader.holder()?;
            let tip = reader.placed_tip()?;

            // The prompt is a prefix of the placed chain, and a count of 0 must use the plain tag.
            if tag == TAG_PROMPT_PLACEMENT && !(1..=tip.depth).contains(&prompt_blocks) {
                return Err(invalid_op);
            }
            Ok(Op::Placement(Placement {
                worker,
                keyspace,
                incarnation,
                tip,
                prompt_blocks,
                timestamp,
            }))
        }
        TAG_WATERMARK => {
            let (worker, incarnation, keyspace) = reader.holder()?;
            let watermark = reader.watermark()?;
            Ok(Op::Watermark(WatermarkRaise {
                worker,
                keyspace,
                incarnation,
                watermark,
                timestamp,
            }))
        }
        TAG_WORKER => {
            let worker = reader.worker()?;
            let incarnation = reader.incarnation()?;
            let (capacity_tokens, meta) = read_capacity_and_meta(reader)?;
            Ok(Op::Worker(WorkerUpdate {
                worker,
                incarnation,
                capacity_tokens,
                meta,
                timestamp,
            }))
        }
        _ => Err(invalid_op),
    }
}
