//! I5: evicted blocks, and the blocks of removed workers, never reappear in a replica.
//!
//! A block's *rank* is its position in the eviction order, given by its timestamp and its depth in the prompt. Each
//! cache has a *watermark*: all blocks ranked at or below it are evicted.

use covey_crdt::timestamp::LruRank;

use super::{NodeState, Violation};

/// Reports each cache that has blocks at or below its watermark, or has blocks although its worker is gone.
pub(super) fn check(node: &NodeState) -> Vec<Violation> {
    let mut mismatches = Vec::new();

    for (key, (watermark, blocks)) in &node.state.coverage {
        let worker = &key.worker;
        let evicted = blocks
            .values()
            .map(|&(timestamp, depth)| LruRank { timestamp, depth })
            .filter(|rank| rank <= watermark)
            .count();
        if evicted > 0 {
            mismatches.push(format!(
                "{evicted} blocks of {worker} are at or below its watermark"
            ));
        }

        let record = node.state.records.get(worker);
        let is_removed = record.is_none_or(|record| record.incarnation.is_removed());
        if is_removed && !blocks.is_empty() {
            mismatches.push(format!("removed {worker} covers blocks"));
        }
    }
    Violation::for_each("I5", &node.name, mismatches)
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
            *watermark = LruRank::through(oldest);
        }
        let found = check(&below);
        assert!(
            found.len() == 1 && found[0].message.contains("6 blocks"),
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
