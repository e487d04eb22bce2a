//! The wire format for *feeds*, which replicate an engine's KV events as a sequence of ops.
//!
//! An op has a header with the worker, the feed position and flags. An optional *layout* follows, which describes the
//! worker's caches (its *lanes*), and then the block ranges that each lane adds and removes. A feed's full state uses
//! the same format, as one large op that starts from scratch.
//!
//! The encoding is canonical, so two gateways that publish the same events produce identical bytes (P3).

use std::sync::Arc;

use super::bytes::{ByteReader, ByteWriter, DecodeError, Decoded};
use super::names::{ReadNames, WriteNames};
use crate::hash::BlockHash;
use crate::lane::{LaneId, LaneKind, LaneMeta, Layout};
use crate::limits::{
    CHAIN_BLOCKS_MAX, HASHES_PER_OP_MAX, KEYSPACES_PER_WORKER_MAX, STORED_BLOCKS_MAX,
};
use crate::state::address::Address;
use crate::state::stored::{Added, Generation, Removed, StoredKey, StoredLane, StoredOp};

/// Flag: the op starts from an empty state, instead of continuing the previous op.
const RESETS_STATE: u8 = 1;
/// Flag: the op is the last part of its event batch.
const IS_LAST: u8 = 2;
/// Flag: the feed contains every block in the engine's cache.
const IS_COMPLETE: u8 = 4;
/// Flag: a layout follows the header.
const HAS_LAYOUT: u8 = 8;
const KNOWN_FLAGS: u8 = RESETS_STATE | IS_LAST | IS_COMPLETE | HAS_LAYOUT;

const HASH_BYTES: usize = size_of::<u64>();
const COUNT_BYTES: usize = size_of::<u32>();
const ADDRESS_BYTES: usize = 16;
const ADDED_BYTES_MIN: usize = ADDRESS_BYTES + 2 * COUNT_BYTES + HASH_BYTES;
const REMOVED_BYTES: usize = ADDRESS_BYTES + COUNT_BYTES;
const LAYOUT_HEADER_BYTES: usize = 8;
const LANE_META_BYTES: usize = 10;
/// The size of an op, excluding its strings, layout and lanes.
const OP_HEADER_BYTES: usize = 51;
/// The size of a lane, excluding its model name and block ranges.
const LANE_HEADER_BYTES: usize = 25;

/// Encodes a feed op, which may also hold a feed's full state.
#[must_use]
pub fn encode_stored(op: &StoredOp) -> Vec<u8> {
    // Logs retain the returned buffer, so size it up front instead of letting it grow by doubling.
    let mut writer = ByteWriter::with_capacity(encoded_bytes_max(op));

    write_header(&mut writer, op);
    if let Some(layout) = &op.layout {
        write_layout(&mut writer, layout);
    }

    writer.count(op.lanes.len());
    for lane in &op.lanes {
        write_lane(&mut writer, lane);
    }
    writer.bytes
}

/// Decodes one op from a feed's log.
///
/// # Errors
/// [`DecodeError`] if the input is malformed or too large, or if the op starts from scratch in the middle of a batch.
pub fn decode_stored(bytes: &[u8]) -> Result<StoredOp, DecodeError> {
    let op = read_op(bytes)?;

    let resets_mid_batch = op.resets_state && op.key.part > 0;
    if op.size_in_hashes() > HASHES_PER_OP_MAX || resets_mid_batch {
        return Err(DecodeError { offset: 0 });
    }
    Ok(op)
}

/// Decodes a feed's full state, which may be much larger than an op in its log.
///
/// # Errors
/// [`DecodeError`] if the input is malformed, exceeds a feed's size limits, or is only an incremental update.
pub fn decode_feed(bytes: &[u8]) -> Result<StoredOp, DecodeError> {
    let op = read_op(bytes)?;
    let is_valid = op.resets_state
        && op.lanes.len() <= KEYSPACES_PER_WORKER_MAX
        && op.blocks() <= 2 * STORED_BLOCKS_MAX;
    if is_valid {
        Ok(op)
    } else {
        Err(DecodeError { offset: 0 })
    }
}

/// Returns a close upper bound on the op's encoded size.
fn encoded_bytes_max(op: &StoredOp) -> usize {
    let mut bytes =
        OP_HEADER_BYTES + op.worker.name().len() + op.key.incarnation.boot_id.as_str().len();
    if let Some(layout) = &op.layout {
        bytes += LAYOUT_HEADER_BYTES + LANE_META_BYTES * layout.lanes().len();
    }
    for lane in &op.lanes {
        bytes += LANE_HEADER_BYTES + lane.keyspace.model.as_str().len();
    }
    bytes + HASH_BYTES * op.size_in_hashes()
}

/// Writes the worker ID, the feed position and the flags.
fn write_header(writer: &mut ByteWriter, op: &StoredOp) {
    writer.worker(&op.worker);
    writer.incarnation(&op.key.incarnation);
    writer.u32(op.key.generation.counter);
    writer.u128(op.key.generation.replica_id);
    writer.u64(op.key.position);
    writer.u32(op.key.part);

    let mut flags = 0;
    if op.resets_state {
        flags |= RESETS_STATE;
    }
    if op.is_last {
        flags |= IS_LAST;
    }
    if op.is_complete {
        flags |= IS_COMPLETE;
    }
    if op.layout.is_some() {
        flags |= HAS_LAYOUT;
    }
    writer.u8(flags);
}

/// Reads exactly one op, with the validation that applies to both incremental ops and full states.
fn read_op(bytes: &[u8]) -> Decoded<StoredOp> {
    let reader = &mut ByteReader::new(bytes);
    let worker = reader.worker()?;
    let key = StoredKey {
        incarnation: reader.incarnation()?,
        generation: Generation {
            counter: reader.u32()?,
            replica_id: reader.u128()?,
        },
        position: reader.u64()?,
        part: reader.u32()?,
    };

    let invalid_header = reader.error_here();
    let flags = reader.u8()?;
    let layout = if flags & HAS_LAYOUT != 0 {
        Some(read_layout(reader)?)
    } else {
        None
    };
    let lane_count = reader.count(LANE_HEADER_BYTES)?;
    if flags & !KNOWN_FLAGS != 0 || lane_count > 2 * KEYSPACES_PER_WORKER_MAX {
        return Err(invalid_header);
    }

    let mut lanes = Vec::with_capacity(lane_count);
    for _ in 0..lane_count {
        let lane = read_lane(reader, &lanes)?;
        lanes.push(lane);
    }
    reader.expect_end()?;

    // An op that starts from an empty state has nothing to remove.
    let resets_state = flags & RESETS_STATE != 0;
    if resets_state && lanes.iter().any(|lane| !lane.removed.is_empty()) {
        return Err(reader.error_here());
    }

    Ok(StoredOp {
        worker,
        key,
        resets_state,
        is_last: flags & IS_LAST != 0,
        is_complete: flags & IS_COMPLETE != 0,
        layout,
        lanes,
    })
}

/// Writes a lane's identity, followed by its added and its removed block ranges.
fn write_lane(writer: &mut ByteWriter, lane: &StoredLane) {
    writer.keyspace(&lane.keyspace);
    writer.u8(lane.lane.0);

    writer.count(lane.added.len());
    for added in &lane.added {
        write_address(writer, added.after);
        writer.u32(added.skipped);
        writer.count(added.hashes.len());
        writer.hashes(&added.hashes);
    }

    writer.count(lane.removed.len());
    for removed in &lane.removed {
        write_address(writer, removed.last);
        writer.u32(removed.blocks);
    }
}

/// Reads one lane's changes. A lane may appear only once per op, so it must not be among `earlier_lanes`.
fn read_lane(reader: &mut ByteReader<'_>, earlier_lanes: &[StoredLane]) -> Decoded<StoredLane> {
    let keyspace = reader.keyspace()?;
    let lane = LaneId(reader.u8()?);
    let is_duplicate = earlier_lanes
        .iter()
        .any(|earlier| earlier.lane == lane && earlier.keyspace == keyspace);
    if is_duplicate {
        return Err(reader.error_here());
    }

    let added = (0..reader.count(ADDED_BYTES_MIN)?)
        .map(|_| read_added(reader))
        .collect::<Decoded<_>>()?;
    let removed = (0..reader.count(REMOVED_BYTES)?)
        .map(|_| read_removed(reader))
        .collect::<Decoded<_>>()?;

    Ok(StoredLane {
        keyspace,
        lane,
        added,
        removed,
    })
}

fn write_layout(writer: &mut ByteWriter, layout: &Layout) {
    writer.u32(layout.unit_tokens());
    writer.count(layout.lanes().len());
    for meta in layout.lanes() {
        writer.u8(meta.lane.0);
        writer.u8(meta.kind.to_byte());
        writer.u32(meta.window_tokens);
        writer.u32(meta.block_tokens);
    }
}

/// Reads the description of a worker's lanes, and validates it with [`Layout::new`].
fn read_layout(reader: &mut ByteReader<'_>) -> Decoded<Arc<Layout>> {
    let invalid_layout = reader.error_here();
    let unit_tokens = reader.u32()?;

    let mut lanes = Vec::new();
    for _ in 0..reader.count(LANE_META_BYTES)? {
        lanes.push(LaneMeta {
            lane: LaneId(reader.u8()?),
            kind: LaneKind::from_byte(reader.u8()?),
            window_tokens: reader.u32()?,
            block_tokens: reader.u32()?,
        });
    }

    let layout = Layout::new(unit_tokens, lanes).ok_or(invalid_layout)?;
    Ok(Arc::new(layout))
}

fn write_address(writer: &mut ByteWriter, address: Address) {
    writer.u32(address.depth);
    writer.u64(address.hash.0);
    writer.u32(address.anchor);
}

fn read_address(reader: &mut ByteReader<'_>) -> Decoded<Address> {
    Ok(Address {
        depth: reader.u32()?,
        hash: BlockHash(reader.u64()?),
        anchor: reader.u32()?,
    })
}

/// Reads a range of added blocks. The first `skipped` hashes only connect the range to a known block, so at least one
/// more hash must follow them.
fn read_added(reader: &mut ByteReader<'_>) -> Decoded<Added> {
    let invalid_range = reader.error_here();
    let after = read_address(reader)?;
    let skipped = reader.u32()?;
    let hash_count = reader.count(HASH_BYTES)?;

    let end_depth = after.depth as usize + hash_count;
    if skipped as usize >= hash_count || end_depth > CHAIN_BLOCKS_MAX as usize {
        return Err(invalid_range);
    }

    Ok(Added {
        after,
        hashes: reader.hashes(hash_count)?,
        skipped,
    })
}

/// Reads a range of removed blocks, which must be non-empty and lie within its chain.
fn read_removed(reader: &mut ByteReader<'_>) -> Decoded<Removed> {
    let invalid_range = reader.error_here();
    let last = read_address(reader)?;
    let blocks = reader.u32()?;

    if !(1..=last.depth).contains(&blocks) || last.depth > CHAIN_BLOCKS_MAX {
        return Err(invalid_range);
    }
    Ok(Removed { last, blocks })
}
