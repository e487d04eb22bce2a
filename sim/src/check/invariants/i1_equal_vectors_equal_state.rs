//! I1: equal clean vectors imply equal states and digests.

use std::collections::BTreeMap;

use covey_crdt::id::WorkerId;
use covey_crdt::replica::Expanded;
use covey_crdt::worker::WorkerRecord;

use super::{NodeState, Violation};
use crate::check::oracle::Oracle;

pub(super) fn check(nodes: &[NodeState], oracle: &Oracle) -> Vec<Violation> {
    let mut found = Vec::new();
    let clean: Vec<&NodeState> = nodes.iter().filter(|node| node.is_clean).collect();
    for (nth, one) in clean.iter().enumerate() {
        for other in &clean[nth + 1..] {
            if one.digest == other.digest && one.state != other.state {
                let what = format!(
                    "{} and {} have equal digests and different states",
                    one.name, other.name
                );
                found.push(Violation::new("I1", what));
            }
            let is_comparable =
                oracle.is_exact() && one.vector == other.vector && same_feeds(one, other);
            let has_other_digest = one.digest != other.digest && one.state == other.state;
            if is_comparable && (has_other_digest || !are_equal(&one.state, &other.state)) {
                let what = format!(
                    "{} and {} have equal clean vectors and different states",
                    one.name, other.name
                );
                found.push(Violation::new("I1", what));
            }
        }
    }
    found
}

/// Returns whether two states are equal except for records without content and coverage. A repair session transfers the
/// record of a worker before its feed, and the feed can be the only origin of the record.
#[must_use]
pub fn are_equal(one: &Expanded, other: &Expanded) -> bool {
    let records = |state: &Expanded| {
        let is_used = |(worker, record): &(&WorkerId, &WorkerRecord)| {
            **record != WorkerRecord::new(record.incarnation.clone())
                || state.feeds.contains_key(*worker)
                || state.coverage.keys().any(|key| key.worker == **worker)
        };
        let used = state.records.iter().filter(is_used);
        used.map(|(worker, record)| (worker.clone(), record.clone()))
            .collect::<Vec<_>>()
    };
    one == other
        || (records(one) == records(other)
            && (&one.coverage, &one.feeds, one.tombstone_watermark)
                == (&other.coverage, &other.feeds, other.tombstone_watermark))
}

/// Returns whether both nodes have the same position in every feed.
fn same_feeds(one: &NodeState, other: &NodeState) -> bool {
    let keys = |node: &NodeState| -> BTreeMap<_, _> {
        node.state
            .feeds
            .iter()
            .map(|(worker, feed)| (worker.clone(), feed.key.clone()))
            .collect()
    };
    keys(one) == keys(other)
}

#[cfg(test)]
mod tests {
    use covey_crdt::digest::Digest;
    use covey_crdt::id::Incarnation;

    use super::*;
    use crate::check::invariants::fixture;

    #[test]
    fn a_record_without_content_is_no_difference_until_its_worker_has_coverage() {
        let state = fixture::with_coverage().state("gw-0").state;
        let mut other = state.clone();
        let (new, incarnation) = (
            WorkerId::new("new", 0).expect("a name"),
            Incarnation::unknown(),
        );
        other.records.insert(new, WorkerRecord::new(incarnation));
        assert!(are_equal(&state, &other));
        other
            .records
            .retain(|worker, _| state.coverage.keys().all(|key| key.worker != *worker));
        assert!(
            !are_equal(&state, &other),
            "a worker with coverage has no record"
        );
    }

    #[test]
    fn clean_replicas_with_equal_vectors_and_different_states_are_found() {
        let (one, other) = (
            fixture::with_coverage().state("gw-0"),
            fixture::with_coverage().state("gw-1"),
        );
        let check = |nodes: &[NodeState]| check(nodes, &Oracle::default());
        assert_eq!(check(&[one.clone(), other.clone()]), []);
        let digest = NodeState {
            digest: Digest(1),
            ..other.clone()
        };
        assert_eq!(check(&[one.clone(), digest]).len(), 1);
        let mut state = other;
        state.state.coverage.clear();
        assert_eq!(
            check(&[one.clone(), state.clone()]).len(),
            2,
            "by the vectors, and by the equal digests"
        );
        let dirty = NodeState {
            is_clean: false,
            ..state.clone()
        };
        assert_eq!(
            check(&[one.clone(), dirty]),
            [],
            "the vector of a dirty replica does not describe its state"
        );
        state.vector.values_mut().for_each(|seq| *seq += 1);
        assert_eq!(
            check(&[one.clone(), state.clone()]).len(),
            1,
            "equal digests imply equal states"
        );
        state.digest = Digest(1);
        assert_eq!(
            check(&[one, state]),
            [],
            "different vectors allow different states"
        );
    }
}
