//! I6: a replica contains no phantom blocks.
//!
//! Every block in a worker's *coverage* (the cached blocks inferred from routed requests) must come from a request that
//! the worker accepted in its current *incarnation* (the current lifetime of its cache). A stored response lasts
//! for as long as the engine process. The oracle records all accepted requests.

use super::{NodeState, Violation};
use crate::check::oracle::Oracle;

/// Reports the first phantom block in each cache, and any coverage that belongs to an unknown worker.
pub(super) fn check(node: &NodeState, oracle: &Oracle) -> Vec<Violation> {
    let paths = &oracle.paths;
    let mut mismatches = Vec::new();
    for (key, (_, blocks)) in &node.state.coverage {
        let worker = &key.worker;
        let Some(record) = node.state.records.get(worker) else {
            mismatches.push(format!("coverage of unknown {worker}"));
            continue;
        };

        let incarnation = &record.incarnation;
        let phantom = blocks.keys().find(|path| {
            if key.keyspace.is_kv_cache() {
                !paths.was_accepted(worker, incarnation, **path)
            } else {
                !paths.was_accepted_by(worker, &incarnation.boot_id, **path)
            }
        });
        if let Some(path) = phantom {
            mismatches.push(format!(
                "{worker} never accepted {path:?} in {incarnation:?}"
            ));
        }
    }
    Violation::for_each("I6", &node.name, mismatches)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::invariants::fixture::{self, chain, worker};

    #[test]
    fn a_block_without_an_accepted_request_is_found() {
        let made = fixture::with_coverage();
        let sound = made.state("gw-0");
        assert_eq!(check(&sound, &made.oracle), []);
        assert_eq!(
            check(&sound, &Oracle::default()).len(),
            1,
            "no request was accepted"
        );
        let mut other = Oracle::default();
        let incarnation = sound.state.records[&worker(0)].incarnation.clone();
        other.accept(&worker(0), &incarnation, &chain(0, 6));
        assert_eq!(
            check(&sound, &other).len(),
            1,
            "the second chain was not accepted"
        );
        other.accept(
            &worker(0),
            &incarnation.next(incarnation.boot_id.clone()),
            &chain(1, 3),
        );
        assert_eq!(
            check(&sound, &other).len(),
            1,
            "it was accepted in another incarnation"
        );
        let mut unknown = sound;
        unknown.state.records.clear();
        assert_eq!(check(&unknown, &made.oracle).len(), 1);
    }
}
