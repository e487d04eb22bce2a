//! I9: logs, vectors, tombstones, held ops and the output of one turn are bounded.

use covey_mesh::limits::{FEED_LOG_BYTES_MAX, FRAME_BYTES_MAX, PULL_BYTES_MAX, Sizes};
use covey_mesh::node::Node;

use super::Violation;

/// Most frames of one turn of a node.
const TURN_FRAMES_MAX: usize = 2 * PULL_BYTES_MAX / OP_BYTES_MIN;

/// Size of the smallest frequent op.
const OP_BYTES_MIN: usize = 24;

/// Size of the ops of one turn, which are retained at least until the next one.
const TURN_BYTES_MAX: usize = 128 << 10;

/// Upper bounds of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    log_bytes: usize,
    held_bytes: usize,
    replica_ids: usize,
    tombstones: u64,
}

impl Bounds {
    /// Returns the bounds for the sizes of a node.
    #[must_use]
    pub fn new(sizes: &Sizes) -> Self {
        let sizes = sizes.bounded();
        Self {
            log_bytes: sizes.log_bytes + FEED_LOG_BYTES_MAX.min(sizes.log_bytes) + TURN_BYTES_MAX,
            // Gateway logs and feeds have a limit each, and a frame is processed as a whole.
            held_bytes: 2 * (sizes.held_bytes + FRAME_BYTES_MAX),
            replica_ids: sizes.replica_ids,
            tombstones: sizes.tombstones as u64,
        }
    }
}

/// Checks the number of frames of one turn.
#[must_use]
pub fn check_turn(name: &str, frames: usize) -> Option<Violation> {
    let what =
        || format!("{name}: one turn sent {frames} frames, at most {TURN_FRAMES_MAX} are allowed");
    (frames > TURN_FRAMES_MAX).then(|| Violation::new("I9", what()))
}

/// Checks the sizes of a node. `written` is the size of the ops since the last maintenance,
/// which trims the logs.
#[must_use]
pub fn check_node(name: &str, node: &Node, bounds: &Bounds, written: usize) -> Vec<Violation> {
    let mut found = Vec::new();
    let mut check = |what: &str, value: u64, most: u64| {
        if value > most {
            found.push(Violation::new(
                "I9",
                format!("{name}: {what}: {value}, at most {most} are allowed"),
            ));
        }
    };
    check(
        "bytes of retained ops",
        node.retained_bytes() as u64,
        (bounds.log_bytes + written) as u64,
    );
    check(
        "bytes of held ops",
        node.held_bytes() as u64,
        bounds.held_bytes as u64,
    );
    check(
        "replica IDs in the vector",
        node.vector().replica_ids().count() as u64,
        bounds.replica_ids as u64,
    );
    check(
        "tombstones",
        node.replica().counts().removed,
        bounds.tombstones,
    );
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::invariants::fixture;

    #[test]
    fn a_turn_with_too_many_frames_is_found() {
        assert_eq!(check_turn("gw-0", TURN_FRAMES_MAX), None);
        assert!(check_turn("gw-0", TURN_FRAMES_MAX + 1).is_some());
    }

    #[test]
    fn every_size_above_its_bound_is_found() {
        let made = fixture::with_coverage();
        let bounds = Bounds::new(&Sizes::default());
        assert_eq!(check_node("gw-0", &made.node, &bounds, 0), []);
        assert_eq!(
            check_node(
                "gw-0",
                &made.node,
                &Bounds {
                    log_bytes: 1,
                    ..bounds
                },
                0
            )
            .len(),
            1
        );
        assert_eq!(
            check_node(
                "gw-0",
                &made.node,
                &Bounds {
                    replica_ids: 0,
                    ..bounds
                },
                0
            )
            .len(),
            1
        );
    }
}
