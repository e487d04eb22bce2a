//! Frames of an accepted peer: they are decoded and handled by a node. The first byte selects the state of the node.
//!
//! The states are snapshots of a recorded run, so each seed is a frame that its node expects.

#![no_main]

mod recording;

use std::sync::LazyLock;

use bytes::Bytes;
use covey_fuzz::{MEMORY_BYTES_MAX, join, seed, split, with_case, within};
use covey_mesh::input::Input;
use libfuzzer_sys::fuzz_target;

use self::recording::{Snapshot, record, step};

/// Time between two frames.
const PAUSE_MS: u64 = 20;
/// Time after the last frame. The node then uses what it has learned in pulls, repairs and summaries.
const END_MS: u64 = 1_500;
/// The kinds of frames that the recorded run does not contain, without the wire version.
const RARE: [&[u8]; 4] = [
    b"\x81\xa8MeshFull\x91\x02",
    b"\x81\xacOtherCluster\x91\xa1o",
    b"\x81\xaeContentRequest\x92\xc4\x0c\x0a\0\0\0\0\0\0\0\x02\0\0\0\xc3",
    b"\x81\xaeRepairDeferred\x93\x01\x0a\xc2",
];

static SNAPSHOTS: LazyLock<Vec<Snapshot>> = LazyLock::new(record);

fuzz_target!(init: seed(seeds()), |input: &[u8]| check(input));

fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for (case, Snapshot { frames, .. }) in SNAPSHOTS.iter().enumerate() {
        let version = &frames[0][..2];
        let rare = [version, RARE[case % RARE.len()]].concat();
        seeds.extend([with_case(case, join(frames)), with_case(case, rare)]);
    }
    seeds
}

fn check(input: &[u8]) {
    let [case, frames @ ..] = input else { return };
    let snapshot = &SNAPSHOTS[usize::from(*case) % SNAPSHOTS.len()];
    let (mut node, mut now_ms, from) = (snapshot.node.clone(), snapshot.now_ms, snapshot.peer);
    // A node answers with frames of up to 256 KiB, and has a buffer for each.
    within(4 * MEMORY_BYTES_MAX, || {
        for frame in split(frames) {
            let bytes = Bytes::copy_from_slice(frame);
            step(&mut node, now_ms, Some(Input::Received { from, bytes }));
            now_ms += PAUSE_MS;
        }
        step(&mut node, now_ms + END_MS, None);
    });
    assert!(node.replica().is_consistent());
}
