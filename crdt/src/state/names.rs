//! Canonical encodings and hashes that identify workers and their caches (*holders*) in digests and repair messages.
//!
//! Peers compare the resulting hashes, so any change to these encodings requires a new wire version.

use xxhash_rust::xxh3::xxh3_64;

use super::lanes::LaneKey;
use crate::id::WorkerId;

/// Appends a length-prefixed string.
pub(crate) fn push_text(bytes: &mut Vec<u8>, text: &str) {
    bytes.extend_from_slice(&(text.len() as u32).to_be_bytes());
    bytes.extend_from_slice(text.as_bytes());
}

/// A buffer size that fits most encodings. Digests are computed often, so reallocation is worth avoiding.
const INITIAL_BUFFER_BYTES: usize = 256;

/// Returns the canonical bytes of a worker ID.
pub(crate) fn worker_bytes(worker: &WorkerId) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(INITIAL_BUFFER_BYTES);
    bytes.extend_from_slice(b"worker\0");
    push_text(&mut bytes, worker.name());
    bytes.extend_from_slice(&worker.rank().to_be_bytes());
    bytes
}

/// Appends the canonical bytes of a keyspace and lane.
fn push_lane(bytes: &mut Vec<u8>, (keyspace, lane): &LaneKey) {
    push_text(bytes, keyspace.model.as_str());
    bytes.push(keyspace.unit.to_byte());
    bytes.extend_from_slice(&keyspace.block_units.to_be_bytes());
    bytes.push(keyspace.scheme.0);
    bytes.extend_from_slice(&keyspace.key_id.0.to_be_bytes());
    bytes.push(lane.0);
}

/// Returns the hash of a keyspace and lane.
pub(crate) fn lane_hash(key: &LaneKey) -> u64 {
    let mut bytes = Vec::with_capacity(INITIAL_BUFFER_BYTES);
    push_lane(&mut bytes, key);
    xxh3_64(&bytes)
}

/// Returns the hash by which repair and inspection refer to a holder.
pub(crate) fn holder_hash(worker: &WorkerId, key: &LaneKey) -> u64 {
    let mut bytes = worker_bytes(worker);
    push_lane(&mut bytes, key);
    xxh3_64(&bytes)
}

/// Returns the hash by which repair refers to a worker.
pub(crate) fn worker_hash(worker: &WorkerId) -> u32 {
    xxh3_64(&worker_bytes(worker)) as u32
}
