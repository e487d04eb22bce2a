//! I2: the placed coverage of a clean replica consists of the most recent blocks of all touches that its vector counts,
//! up to the capacity and above the watermark. The expected state is computed from the list of all ops.

use covey_crdt::id::WorkerId;

use super::{NodeState, Violation};
use crate::check::oracle::Oracle;

pub(super) fn check(node: &NodeState, oracle: &Oracle) -> Vec<Violation> {
    if !node.is_clean {
        return Vec::new();
    }
    // A repair session can transfer the incarnation of a feed before the feed.
    let records = node
        .state
        .records
        .iter()
        .map(|(worker, record)| (worker.clone(), record.incarnation.clone()));
    let feeds = records
        .filter(|(worker, incarnation)| oracle.has_feed(worker, incarnation))
        .collect();
    let (incarnations, coverage) = oracle.expect(&node.vector, &feeds);
    let mut found = Vec::new();
    for (worker, incarnation) in &incarnations {
        let held = node
            .state
            .records
            .get(worker)
            .map(|record| &record.incarnation);
        if held != Some(incarnation) {
            let what = format!(
                "{}: {worker} has incarnation {held:?}, expected {incarnation:?}",
                node.name
            );
            found.push(Violation::new("I2", what));
        }
    }
    let is_certain = |worker: &WorkerId| oracle.is_certain(worker);
    let held = node
        .state
        .coverage
        .iter()
        .filter(|(key, (_, blocks))| !blocks.is_empty() && is_certain(&key.worker));
    for (key, (_, blocks)) in held {
        if coverage.get(key) != Some(blocks) {
            let expected = coverage.get(key).map_or(0, std::collections::BTreeMap::len);
            let what = format!(
                "{}: {} covers {} blocks, expected {expected}",
                node.name,
                key.worker,
                blocks.len()
            );
            found.push(Violation::new("I2", what));
        }
    }
    for key in coverage.keys() {
        if node
            .state
            .coverage
            .get(key)
            .is_none_or(|(_, blocks)| blocks.is_empty())
        {
            found.push(Violation::new(
                "I2",
                format!("{}: {} lost all its coverage", node.name, key.worker),
            ));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use covey_crdt::replica::Blocks;

    use super::*;
    use crate::check::invariants::fixture::{self, worker};

    #[test]
    fn coverage_other_than_the_most_recent_blocks_is_found() {
        let made = fixture::with_coverage();
        let sound = made.state("gw-0");
        assert_eq!(check(&sound, &made.oracle), []);
        let with = |change: &dyn Fn(&mut NodeState)| {
            let mut node = sound.clone();
            change(&mut node);
            check(&node, &made.oracle).len()
        };
        let blocks = |node: &mut NodeState, act: &dyn Fn(&mut Blocks)| {
            node.state
                .coverage
                .values_mut()
                .for_each(|(_, blocks)| act(blocks));
        };
        assert_eq!(
            with(&|node| blocks(node, &|blocks| _ = blocks.pop_first())),
            1,
            "a block that fits is missing"
        );
        assert_eq!(
            with(&|node| blocks(node, &Blocks::clear)),
            1,
            "a holder is missing"
        );
        assert_eq!(
            with(&|node| drop(node.state.records.remove(&worker(1)))),
            1,
            "a record is missing"
        );
        let without_last =
            |node: &mut NodeState| node.vector.values_mut().for_each(|seq| *seq -= 1);
        assert_eq!(
            with(&without_last),
            1,
            "the state contains an op that the vector does not count"
        );
        let dirty = |node: &mut NodeState| {
            without_last(node);
            node.is_clean = false;
        };
        assert_eq!(with(&dirty), 0);
    }

    #[test]
    fn a_holder_above_its_capacity_is_found() {
        let mut made = fixture::with_coverage();
        let before = made.state("gw-0");
        // Of 9 blocks, 4 blocks of 64 tokens fit.
        made.probe(0, "boot", 256);
        let after = made.state("gw-0");
        assert_eq!(check(&after, &made.oracle), []);
        assert_eq!(
            after
                .state
                .coverage
                .values()
                .map(|(_, blocks)| blocks.len())
                .sum::<usize>(),
            4
        );
        let uncut = NodeState {
            state: before.state,
            ..after
        };
        assert!(!check(&uncut, &made.oracle).is_empty());
    }
}
