//! I2: a clean replica records exactly the most recently used blocks that fit into each worker's cache.
//!
//! A replica is *clean* if its version vector describes its state exactly. The oracle replays the ops that the vector
//! counts to get each worker's *incarnation* (the current lifetime of its cache) and *coverage* (its cached blocks, up
//! to the capacity and above the eviction watermark). Workers that the oracle cannot predict are left to `i2_bounds`.

use std::collections::BTreeMap;

use covey_crdt::change::HolderKey;
use covey_crdt::id::{Incarnation, WorkerId};

use super::{NodeState, Violation};
use crate::check::oracle::{Coverage, Oracle};

/// Compares a clean node's incarnations and coverage with the oracle's prediction.
pub(super) fn check(node: &NodeState, oracle: &Oracle) -> Vec<Violation> {
    if !node.is_clean {
        return Vec::new();
    }

    let (incarnations, coverage) =
        oracle.expected_state(&node.vector, &feed_incarnations(node, oracle));

    let mut mismatches = Vec::new();
    for (worker, expected) in &incarnations {
        let record = node.state.records.get(worker);
        let actual = record.map(|record| &record.incarnation);
        if actual != Some(expected) {
            mismatches.push(format!(
                "{worker} has incarnation {actual:?}, expected {expected:?}"
            ));
        }
    }
    mismatches.extend(coverage_mismatches(node, oracle, &coverage));

    Violation::for_each("I2", &node.name, mismatches)
}

/// Returns the incarnations that the node may have learned from KV event feeds, which its version vector does not
/// count.
///
/// The node need not have the feed yet, because repair can transfer an incarnation before its feed.
fn feed_incarnations(node: &NodeState, oracle: &Oracle) -> BTreeMap<WorkerId, Incarnation> {
    node.state
        .records
        .iter()
        .filter(|(worker, record)| oracle.has_feed(worker, &record.incarnation))
        .map(|(worker, record)| (worker.clone(), record.incarnation.clone()))
        .collect()
}

/// Describes each cache for which the node records the wrong blocks, and then each one that it lacks entirely.
fn coverage_mismatches(
    node: &NodeState,
    oracle: &Oracle,
    expected: &BTreeMap<HolderKey, Coverage>,
) -> Vec<String> {
    let actual = &node.state.coverage;
    let mut mismatches = Vec::new();

    for (key, (_, blocks)) in actual {
        if blocks.is_empty() || !oracle.is_certain(&key.worker) {
            continue;
        }
        if expected.get(key) != Some(blocks) {
            let expected_count = expected.get(key).map_or(0, BTreeMap::len);
            mismatches.push(format!(
                "{} covers {} blocks, expected {expected_count}",
                key.worker,
                blocks.len()
            ));
        }
    }

    for key in expected.keys() {
        if actual.get(key).is_none_or(|(_, blocks)| blocks.is_empty()) {
            mismatches.push(format!("{} lost all its coverage", key.worker));
        }
    }
    mismatches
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
