//! I9: a node's memory use and output are bounded.
//!
//! The bounds cover the op logs, the version vector, the tombstones of removed workers, *held* ops (received but not
//! yet applicable), and the frames sent in one *turn* (the handling of a single input).

use covey_mesh::limits::{FEED_LOG_BYTES_MAX, FRAME_BYTES_MAX, PULL_BYTES_MAX, Sizes};
use covey_mesh::node::Node;

use super::Violation;

/// The maximum number of frames that a node may send in one turn.
const TURN_FRAMES_MAX: usize = 2 * PULL_BYTES_MAX / OP_BYTES_MIN;

/// The size of the smallest common op.
const OP_BYTES_MIN: usize = 24;

/// The allowance for one turn's ops, which stay in the log at least until the next turn.
const TURN_BYTES_MAX: usize = 128 << 10;

/// Upper bounds on the size of a node's data structures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    log_bytes: usize,
    held_bytes: usize,
    replica_ids: usize,
    tombstones: usize,
}

impl Bounds {
    /// Derives the bounds from a node's configured sizes, allowing for temporary overshoot.
    #[must_use]
    pub fn new(sizes: &Sizes) -> Self {
        let sizes = sizes.bounded();
        Self {
            log_bytes: sizes.log_bytes + FEED_LOG_BYTES_MAX.min(sizes.log_bytes) + TURN_BYTES_MAX,
            // Gateway logs and KV event feeds have separate limits, and each can overshoot by one frame.
            held_bytes: 2 * (sizes.held_bytes + FRAME_BYTES_MAX),
            replica_ids: sizes.replica_ids,
            tombstones: sizes.tombstones,
        }
    }
}

/// Checks the number of frames that gateway `name` sent in one turn.
#[must_use]
pub fn check_turn(name: &str, frames: usize) -> Option<Violation> {
    let message = format_args!(
        "{name}: one turn sent {frames} frames, but at most {TURN_FRAMES_MAX} are allowed"
    );
    Violation::unless(frames <= TURN_FRAMES_MAX, "I9", message)
}

/// Reports each of the node's data structures that exceeds its bound.
///
/// Logs are only trimmed periodically, so they may exceed their bound by `untrimmed_bytes`, the size of the ops written
/// since the last trim.
#[must_use]
pub fn check_node(
    name: &str,
    node: &Node,
    bounds: &Bounds,
    untrimmed_bytes: usize,
) -> Vec<Violation> {
    let mut excesses = Vec::new();
    let mut check = |label: &str, size: usize, bound: usize| {
        if size > bound {
            excesses.push(format!("{label}: {size}, but at most {bound} are allowed"));
        }
    };

    let log_bytes_max = bounds.log_bytes + untrimmed_bytes;
    let replica_ids = node.vector().replica_ids().count();
    let tombstones = node.replica().counts().removed as usize;
    check(
        "bytes of retained ops",
        node.retained_bytes(),
        log_bytes_max,
    );
    check("bytes of held ops", node.held_bytes(), bounds.held_bytes);
    check("replica IDs in the vector", replica_ids, bounds.replica_ids);
    check("tombstones", tombstones, bounds.tombstones);
    Violation::for_each("I9", name, excesses)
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
