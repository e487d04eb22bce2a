//! I5: coverage that a watermark or the removal of a worker retired does not return.

use covey_crdt::timestamp::Rank;

use super::{NodeState, Violation};

pub(super) fn check(node: &NodeState) -> Vec<Violation> {
    let mut found = Vec::new();
    for (key, (watermark, blocks)) in &node.state.coverage {
        let below = blocks
            .values()
            .filter(|(timestamp, depth)| {
                Rank {
                    timestamp: *timestamp,
                    depth: *depth,
                } <= *watermark
            })
            .count();
        if below > 0 {
            let what = format!(
                "{}: {below} blocks of {} are at or below its watermark",
                node.name, key.worker
            );
            found.push(Violation::new("I5", what));
        }
        let is_removed = node
            .state
            .records
            .get(&key.worker)
            .is_none_or(|record| record.incarnation.is_removed());
        if is_removed && !blocks.is_empty() {
            found.push(Violation::new(
                "I5",
                format!("{}: removed {} covers blocks", node.name, key.worker),
            ));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use covey_crdt::id::BootId;

    use super::*;
    use crate::check::invariants::fixture::{self, worker};

    #[test]
    fn coverage_below_the_watermark_or_of_a_removed_worker_is_found() {
        let sound = fixture::with_coverage().state("gw-0");
        assert_eq!(check(&sound), []);
        let mut below = sound.clone();
        for (watermark, blocks) in below.state.coverage.values_mut() {
            let oldest = blocks
                .values()
                .map(|(timestamp, _)| *timestamp)
                .min()
                .expect("blocks");
            *watermark = Rank::whole(oldest);
        }
        let found = check(&below);
        assert!(
            found.len() == 1 && found[0].what.contains("6 blocks"),
            "the older chain: {found:?}"
        );
        let mut removed = sound.clone();
        removed
            .state
            .records
            .get_mut(&worker(0))
            .expect("a record")
            .incarnation
            .boot_id = BootId::removed();
        assert_eq!(check(&removed).len(), 1);
        let mut unknown = sound;
        unknown.state.records.clear();
        assert_eq!(check(&unknown).len(), 1);
    }
}
