//! Hashes that repair compares.
//!
//! Fingerprints of content are seeded with the number of the session and the incarnation of the worker. Two different
//! contents with equal fingerprints in one session therefore differ in the next one. A segment is identified by
//! timestamp and tip. Its start is left out: the blocks above it have newer timestamps anyway. So if two holders have
//! equal fingerprints, each block of the donor is at the receiver with a timestamp that is at least as new.
//!
//! Fingerprints are never stored and never compared across sessions.

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::id::Incarnation;
use crate::state::placed::{Placed, Segment};
use crate::state::worker::Worker;
use crate::timestamp::Watermark;

/// Bits of a segment's fingerprint by which a receiver lists its segments.
const SHORT_BITS: u64 = (1 << 40) - 1;

/// Returns the fingerprint of a segment.
pub(super) fn segment_fingerprint(seed: u64, segment: &Segment) -> u64 {
    let mut bytes = [0; 40];
    bytes[..24].copy_from_slice(&segment.timestamp.to_bytes());
    bytes[24..].copy_from_slice(&segment.tip.path.0.to_be_bytes());
    xxh3_64_with_seed(&bytes, seed)
}

/// Returns the part of a segment's fingerprint that requests contain.
pub(super) const fn short(fingerprint: u64) -> u64 {
    fingerprint & SHORT_BITS
}

/// Returns the seed for the fingerprints of a worker in a session.
pub(super) fn seed(incarnation: &Incarnation, salt: u64) -> u64 {
    xxh3_64_with_seed(&incarnation_bytes(incarnation), salt)
}

/// Returns the hash of an incarnation, never 0.
pub(super) fn incarnation_hash(incarnation: &Incarnation) -> u32 {
    (xxh3_64(&incarnation_bytes(incarnation)) as u32).max(1)
}

/// Returns the hash of a watermark.
pub(super) fn watermark_hash(watermark: Watermark) -> u64 {
    let mut bytes = [0; 28];
    bytes[..24].copy_from_slice(&watermark.timestamp.to_bytes());
    bytes[24..].copy_from_slice(&watermark.depth.to_be_bytes());
    xxh3_64(&bytes)
}

/// Returns the fingerprint of the watermark and segments of a holder.
pub(super) fn holder_fingerprint(seed: u64, placed: &Placed) -> u64 {
    xxh3_64_with_seed(&placed.digest().0.to_be_bytes(), seed)
}

/// Returns the fingerprint of the record and placed coverage of a worker.
pub(super) fn worker_fingerprint(worker: &Worker, salt: u64) -> u64 {
    xxh3_64_with_seed(&worker.placed_digest().0.to_be_bytes(), salt)
}

fn incarnation_bytes(incarnation: &Incarnation) -> Vec<u8> {
    let mut bytes = incarnation.counter.to_be_bytes().to_vec();
    bytes.extend_from_slice(incarnation.boot_id.as_str().as_bytes());
    bytes
}
