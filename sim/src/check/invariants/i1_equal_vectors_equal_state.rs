//! I1: clean replicas with equal version vectors have equal states and equal digests (state hashes).
//!
//! A replica is *clean* if its version vector describes its state exactly. The state consists of worker records,
//! *coverage* (cached blocks inferred from routed requests) and *feeds* (cached blocks reported by KV events). The
//! version vector does not count feed ops, so feed positions are compared separately.

use covey_crdt::id::WorkerId;
use covey_crdt::replica::Expanded;
use covey_crdt::stored::StoredKey;
use covey_crdt::worker::WorkerRecord;

use super::{NodeState, Violation};
use crate::check::oracle::Oracle;

/// Compares every pair of clean nodes.
pub(super) fn check(nodes: &[NodeState], oracle: &Oracle) -> Vec<Violation> {
    let clean: Vec<&NodeState> = nodes.iter().filter(|node| node.is_clean).collect();

    let mut violations = Vec::new();
    for (index, one) in clean.iter().enumerate() {
        for other in &clean[index + 1..] {
            let mut report = |symptom: &str| {
                let message = format!("{} and {} have {symptom}", one.name, other.name);
                violations.push(Violation::new("I1", message));
            };
            if one.digest == other.digest && one.state != other.state {
                report("equal digests and different states");
            }

            // After some faults, such as ops lost with their writer, vectors no longer determine states. The oracle
            // then stops being exact.
            let must_match = oracle.is_exact()
                && one.vector == other.vector
                && feed_positions(one).eq(feed_positions(other));
            let only_digests_differ = one.digest != other.digest && one.state == other.state;
            if must_match && (only_digests_differ || !are_equal(&one.state, &other.state)) {
                report("equal clean vectors and different states");
            }
        }
    }
    violations
}

/// Returns whether two states are equal, ignoring unused worker records.
///
/// A worker's record may exist only because of its feed. Repair transfers the record first, so a replica can have such
/// a record without the feed.
#[must_use]
pub fn are_equal(one: &Expanded, other: &Expanded) -> bool {
    if one == other {
        return true;
    }

    used_records(one).eq(used_records(other))
        && one.coverage == other.coverage
        && one.feeds == other.feeds
        && one.tombstone_watermark == other.tombstone_watermark
}

/// Returns the records that hold more than an incarnation, or whose worker has a feed or coverage.
fn used_records(state: &Expanded) -> impl Iterator<Item = (&WorkerId, &WorkerRecord)> {
    state.records.iter().filter(|&(worker, record)| {
        *record != WorkerRecord::new(record.incarnation.clone())
            || state.feeds.contains_key(worker)
            || state.coverage.keys().any(|key| key.worker == *worker)
    })
}

/// Returns each of the node's feeds with its position.
fn feed_positions(node: &NodeState) -> impl Iterator<Item = (&WorkerId, &StoredKey)> {
    let feeds = &node.state.feeds;
    feeds.iter().map(|(worker, feed)| (worker, &feed.key))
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
