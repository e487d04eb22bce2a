//! I3: coverage (the blocks that a replica records as cached) is always prefix-closed.
//!
//! Using a block also uses the whole prefix before it. Every block except the first of a prompt, which has depth 1,
//! must therefore have its parent in the coverage, with a timestamp that is at least as recent.

use super::{NodeState, Violation};
use crate::check::oracle::Oracle;

/// Reports every block whose parent is missing or older than the block itself.
pub(super) fn check(node: &NodeState, oracle: &Oracle) -> Vec<Violation> {
    let mut mismatches = Vec::new();
    for (key, (_, blocks)) in &node.state.coverage {
        for (path, (timestamp, depth)) in blocks {
            let parent_path = oracle.paths.parent(*path);
            let parent = parent_path.and_then(|parent| blocks.get(&parent));
            let has_valid_parent =
                parent.is_some_and(|(parent_timestamp, _)| parent_timestamp >= timestamp);
            if *depth == 1 || has_valid_parent {
                continue;
            }

            mismatches.push(format!(
                "{} covers {path:?} at depth {depth}, but its parent is missing or older",
                key.worker
            ));
        }
    }
    Violation::for_each("I3", &node.name, mismatches)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::invariants::fixture;

    #[test]
    fn a_gap_and_a_timestamp_that_increases_with_depth_are_found() {
        let made = fixture::with_coverage();
        let sound = made.state("gw-0");
        assert_eq!(check(&sound, &made.oracle), []);
        let at = |node: &NodeState, depth: u32| {
            let blocks = &node.state.coverage.values().next().expect("a holder").1;
            let newest = blocks
                .values()
                .map(|(timestamp, _)| *timestamp)
                .max()
                .expect("blocks");
            let found = blocks
                .iter()
                .find(|(_, (timestamp, other))| *other == depth && *timestamp < newest);
            (*found.expect("the older chain is deeper").0, newest)
        };
        let mut gap = sound.clone();
        let (second, newest) = at(&gap, 2);
        gap.state
            .coverage
            .values_mut()
            .for_each(|(_, blocks)| _ = blocks.remove(&second));
        assert_eq!(check(&gap, &made.oracle).len(), 1);
        let mut increasing = sound;
        let (third, _) = at(&increasing, 3);
        let change = |blocks: &mut covey_crdt::replica::Blocks| {
            blocks.get_mut(&third).expect("covered").0 = newest
        };
        increasing
            .state
            .coverage
            .values_mut()
            .for_each(|(_, blocks)| change(blocks));
        assert_eq!(check(&increasing, &made.oracle).len(), 1);
    }
}
