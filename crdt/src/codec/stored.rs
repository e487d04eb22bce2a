//! Encoding of feeds: one op, or one whole state. The bytes of an op are canonical, so the ops of two publishers
//! can be compared (P3).

use std::sync::Arc;

use super::bytes::{ByteReader, ByteWriter, DecodeError, Decoded};
use super::names::{ReadNames, WriteNames};
use crate::hash::BlockHash;
use crate::id::WorkerId;
use crate::lane::{LaneId, LaneKind, LaneMeta, Layout};
use crate::limits::{
    CHAIN_BLOCKS_MAX, HASHES_PER_OP_MAX, KEYSPACES_PER_WORKER_MAX, STORED_BLOCKS_MAX,
};
use crate::state::address::Address;
use crate::state::stored::{Added, Generation, Removed, StoredKey, StoredLane, StoredOp};

const BEGINS: u8 = 1;
const IS_LAST: u8 = 2;
const IS_COMPLETE: u8 = 4;
const HAS_LAYOUT: u8 = 8;

/// Sizes of entries: an address and two numbers with at least one hash, or an address and one number.
const ADDED_BYTES_MIN: usize = 16 + 8 + 8;
const LANE_META_BYTES: usize = 2 + 4 + 4;
const REMOVED_BYTES: usize = 16 + 4;
/// Sizes of an op and of a lane, without their entries and the texts of their names.
const HEAD_BYTES: usize = 51;
const LANE_BYTES: usize = 25;

/// Encodes one op of a feed, or the whole state of a feed as an op that begins it.
#[must_use]
pub fn encode_stored(op: &StoredOp) -> Vec<u8> {
    // Logs retain the allocation, so it must not grow by doubling.
    let head = HEAD_BYTES + op.worker.name().len() + op.key.incarnation.boot_id.as_str().len();
    let lanes: usize = op
        .lanes
        .iter()
        .map(|lane| LANE_BYTES + lane.keyspace.model.as_str().len())
        .sum();
    let layout = op
        .layout
        .as_ref()
        .map_or(0, |it| 8 + LANE_META_BYTES * it.lanes().len());
    let mut rows = ByteWriter::with_capacity(head + layout + lanes + 8 * op.hashes());
    let flags = u8::from(op.begins) | u8::from(op.is_last) << 1 | u8::from(op.is_complete) << 2;
    let flags = flags | if op.layout.is_some() { HAS_LAYOUT } else { 0 };
    write_head(&mut rows, &op.worker, &op.key, flags);
    if let Some(layout) = &op.layout {
        write_layout(&mut rows, layout);
    }
    rows.count(op.lanes.len());
    for lane in &op.lanes {
        rows.keyspace(&lane.keyspace);
        rows.u8(lane.lane.0);
        rows.count(lane.added.len());
        for added in &lane.added {
            write_address(&mut rows, added.after);
            rows.u32(added.skipped);
            rows.count(added.hashes.len());
            rows.hashes(&added.hashes);
        }
        rows.count(lane.removed.len());
        for removed in &lane.removed {
            write_address(&mut rows, removed.last);
            rows.u32(removed.blocks);
        }
    }
    rows.bytes
}

/// Decodes one op of a feed.
///
/// # Errors
/// [`DecodeError`] if the bytes do not parse or exceed a bound.
pub fn decode_stored(bytes: &[u8]) -> Result<StoredOp, DecodeError> {
    let op = read(bytes)?;
    let is_valid = op.hashes() <= HASHES_PER_OP_MAX && (op.key.part == 0 || !op.begins);
    if is_valid {
        Ok(op)
    } else {
        Err(DecodeError { offset: 0 })
    }
}

/// Decodes the whole state of a feed.
///
/// # Errors
/// [`DecodeError`] if the bytes do not parse or exceed a bound.
pub fn decode_feed(bytes: &[u8]) -> Result<StoredOp, DecodeError> {
    let op = read(bytes)?;
    let is_valid = op.begins
        && op.lanes.len() <= KEYSPACES_PER_WORKER_MAX
        && op.blocks() <= 2 * STORED_BLOCKS_MAX;
    if is_valid {
        Ok(op)
    } else {
        Err(DecodeError { offset: 0 })
    }
}

fn write_head(rows: &mut ByteWriter, worker: &WorkerId, key: &StoredKey, flags: u8) {
    rows.worker(worker);
    rows.incarnation(&key.incarnation);
    rows.u32(key.generation.counter);
    rows.u128(key.generation.replica_id);
    rows.u64(key.position);
    rows.u32(key.part);
    rows.u8(flags);
}

fn read(bytes: &[u8]) -> Decoded<StoredOp> {
    let rows = &mut ByteReader::new(bytes);
    let (worker, incarnation) = (rows.worker()?, rows.incarnation()?);
    let generation = Generation {
        counter: rows.u32()?,
        replica_id: rows.u128()?,
    };
    let (position, part) = (rows.u64()?, rows.u32()?);
    let key = StoredKey {
        incarnation,
        generation,
        position,
        part,
    };
    let at = rows.error();
    let flags = rows.u8()?;
    let layout = (flags & HAS_LAYOUT != 0).then(|| read_layout(rows));
    let (layout, count) = (layout.transpose()?, rows.count(LANE_BYTES)?);
    let known_flags = BEGINS | IS_LAST | IS_COMPLETE | HAS_LAYOUT;
    if flags & !known_flags != 0 || count > 2 * KEYSPACES_PER_WORKER_MAX {
        return Err(at);
    }
    let mut lanes: Vec<StoredLane> = Vec::with_capacity(count);
    for _ in 0..count {
        let (keyspace, lane) = (rows.keyspace()?, LaneId(rows.u8()?));
        if lanes
            .iter()
            .any(|other| other.lane == lane && other.keyspace == keyspace)
        {
            return Err(rows.error());
        }
        let added = (0..rows.count(ADDED_BYTES_MIN)?)
            .map(|_| read_added(rows))
            .collect::<Decoded<_>>()?;
        let removed = (0..rows.count(REMOVED_BYTES)?)
            .map(|_| read_removed(rows))
            .collect::<Decoded<_>>()?;
        lanes.push(StoredLane {
            keyspace,
            lane,
            added,
            removed,
        });
    }
    let at = rows.error();
    rows.end()?;
    let begins = flags & BEGINS != 0;
    if begins && lanes.iter().any(|lane| !lane.removed.is_empty()) {
        return Err(at);
    }
    let (is_last, is_complete) = (flags & IS_LAST != 0, flags & IS_COMPLETE != 0);
    Ok(StoredOp {
        worker,
        key,
        begins,
        is_last,
        is_complete,
        layout,
        lanes,
    })
}

fn write_layout(rows: &mut ByteWriter, layout: &Layout) {
    rows.u32(layout.unit_tokens());
    rows.count(layout.lanes().len());
    for meta in layout.lanes() {
        rows.u8(meta.lane.0);
        rows.u8(meta.kind.to_byte());
        rows.u32(meta.window_tokens);
        rows.u32(meta.block_tokens);
    }
}

fn read_layout(rows: &mut ByteReader<'_>) -> Decoded<Arc<Layout>> {
    let (at, unit_tokens, count) = (rows.error(), rows.u32()?, rows.count(LANE_META_BYTES)?);
    let meta = |_| {
        Ok(LaneMeta {
            lane: LaneId(rows.u8()?),
            kind: LaneKind::from_byte(rows.u8()?),
            window_tokens: rows.u32()?,
            block_tokens: rows.u32()?,
        })
    };
    let lanes = (0..count).map(meta).collect::<Decoded<_>>()?;
    Layout::new(unit_tokens, lanes).map(Arc::new).ok_or(at)
}

fn write_address(rows: &mut ByteWriter, address: Address) {
    rows.u32(address.depth);
    rows.u64(address.hash.0);
    rows.u32(address.anchor);
}

fn read_address(rows: &mut ByteReader<'_>) -> Decoded<Address> {
    Ok(Address {
        depth: rows.u32()?,
        hash: BlockHash(rows.u64()?),
        anchor: rows.u32()?,
    })
}

fn read_added(rows: &mut ByteReader<'_>) -> Decoded<Added> {
    let (at, after, skipped, count) = (
        rows.error(),
        read_address(rows)?,
        rows.u32()?,
        rows.count(8)?,
    );
    let is_valid =
        (skipped as usize) < count && after.depth as usize + count <= CHAIN_BLOCKS_MAX as usize;
    if is_valid {
        Ok(Added {
            after,
            hashes: rows.hashes(count)?,
            skipped,
        })
    } else {
        Err(at)
    }
}

fn read_removed(rows: &mut ByteReader<'_>) -> Decoded<Removed> {
    let (at, last, blocks) = (rows.error(), read_address(rows)?, rows.u32()?);
    let is_valid = (1..=last.depth).contains(&blocks) && last.depth <= CHAIN_BLOCKS_MAX;
    if is_valid {
        Ok(Removed { last, blocks })
    } else {
        Err(at)
    }
}
