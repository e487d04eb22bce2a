//! Fuzzes a mesh node with frames from an authenticated peer. The input's first byte selects the node's initial state.
//!
//! The states are snapshots from a recorded run, so each seed contains frames that the node expects at that point.

#![no_main]

mod recording;

use std::sync::LazyLock;

use bytes::Bytes;
use covey_fuzz::{MEMORY_BYTES_MAX, join, split, with_case, with_memory_limit, write_seeds};
use covey_mesh::input::Input;
use libfuzzer_sys::fuzz_target;

use self::recording::{Snapshot, record, step};

/// Time between two frames.
const PAUSE_MS: u64 = 20;
/// Time that passes after the last frame, so that the node's timers act on whatever it received.
const END_MS: u64 = 1_500;
/// Frame kinds that do not occur in the recorded run, without their wire version prefix.
const RARE_FRAMES: [&[u8]; 4] = [
    b"\x81\xa8MeshFull\x91\x02",
    b"\x81\xacOtherCluster\x91\xa1o",
    b"\x81\xaeContentRequest\x92\xc4\x1c\x0a\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\0\0\0\0\0",
    b"\x81\xaeRepairDeferred\x93\x01\x0a\xc2",
];

static SNAPSHOTS: LazyLock<Vec<Snapshot>> = LazyLock::new(record);

fuzz_target!(init: write_seeds(seeds()), |input: &[u8]| check(input));

/// Returns two seeds per snapshot: the frames that really came next, and one rare frame.
fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for (case, Snapshot { frames, .. }) in SNAPSHOTS.iter().enumerate() {
        let version = &frames[0][..2];
        let rare_frame = [version, RARE_FRAMES[case % RARE_FRAMES.len()]].concat();
        seeds.extend([with_case(case, join(frames)), with_case(case, rare_frame)]);
    }
    seeds
}

/// Delivers the input's frames to a copy of the selected node, and checks that its replicated state stays consistent.
fn check(input: &[u8]) {
    let [case, frames @ ..] = input else { return };
    let snapshot = &SNAPSHOTS[usize::from(*case) % SNAPSHOTS.len()];
    let mut node = snapshot.node.clone();
    let mut now_ms = snapshot.now_ms;
    let from = snapshot.peer;

    // Allow extra memory, because the node allocates up to 256 KiB for each reply frame.
    with_memory_limit(4 * MEMORY_BYTES_MAX, || {
        for frame in split(frames) {
            let bytes = Bytes::copy_from_slice(frame);
            step(&mut node, now_ms, Some(Input::Received { from, bytes }));
            now_ms += PAUSE_MS;
        }
        step(&mut node, now_ms + END_MS, None);
    });

    assert!(node.replica().is_consistent());
}
