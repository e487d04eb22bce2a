//! I2 (a replica's state follows from its version vector), relaxed for workers whose exact state is unpredictable.
//!
//! After faults such as ops lost with their writer, the oracle can only give bounds: the state must reflect every op
//! that the version vector counts, and contain nothing that was never written.

use super::{NodeState, Violation};
use crate::check::oracle::Oracle;

/// Checks a node against the oracle's bounds, provided that it is clean (its version vector describes its state).
pub(super) fn check(node: &NodeState, oracle: &Oracle) -> Vec<Violation> {
    if !node.is_clean {
        return Vec::new();
    }

    let mismatches = oracle.out_of_bounds(&node.vector, &node.state);
    Violation::for_each("I2", &node.name, mismatches)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::invariants::fixture;

    #[test]
    fn a_lost_block_is_found_although_the_log_was_copied() {
        let mut made = fixture::with_coverage();
        let last = made.node.vector().seq(made.node.replica_id());
        let before = made.state("gw-0");
        let _ = made.oracle.copy_process(made.node.replica_id(), last - 1);
        assert_eq!(
            check(&before, &made.oracle),
            [],
            "the last op may be another one"
        );
        let mut without_last = before.clone();
        let newest = |node: &NodeState| {
            let blocks = node
                .state
                .coverage
                .values()
                .flat_map(|(_, blocks)| blocks.values());
            blocks
                .map(|(timestamp, _)| *timestamp)
                .max()
                .expect("blocks")
        };
        let timestamp = newest(&before);
        let remove = |node: &mut NodeState, timestamp| {
            node.state
                .coverage
                .values_mut()
                .for_each(|(_, blocks)| blocks.retain(|_, (at, _)| *at != timestamp));
        };
        remove(&mut without_last, timestamp);
        assert_eq!(
            check(&without_last, &made.oracle),
            [],
            "its absence is allowed as well"
        );
        let timestamp = newest(&without_last);
        remove(&mut without_last, timestamp);
        assert_eq!(
            check(&without_last, &made.oracle).len(),
            1,
            "the op before it is certain"
        );
    }
}
