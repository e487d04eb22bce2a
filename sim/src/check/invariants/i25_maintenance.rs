//! I25: only an operator returns a disabled worker to service.
//!
//! Once a running gateway has known that a worker is disabled, it must still know that after the mesh has converged,
//! whatever has happened to the worker's engine, its record or the mesh time. [I23](super::i23_commands) covers restarts.

use std::collections::BTreeSet;

use covey_crdt::replica::Replica;
use covey_crdt::worker::maintained_worker;

use super::{Violation, has_labels};

/// The names of the workers that a gateway's replica has ever shown as disabled.
#[derive(Clone, Debug, Default)]
pub(crate) struct KnownDisabled(BTreeSet<String>);

impl KnownDisabled {
    /// Adds the workers that are disabled in `replica` now.
    pub(crate) fn observe(&mut self, replica: &Replica) {
        for (id, record) in replica.records() {
            if let Some(name) = maintained_worker(id)
                && has_labels(record)
            {
                self.0.insert(name.to_owned());
            }
        }
    }

    /// Reports the first worker that `replica` no longer shows as disabled, unless an operator `has_enabled` it.
    pub(crate) fn check(
        &self,
        gateway: &str,
        replica: &Replica,
        has_enabled: impl Fn(&str) -> bool,
    ) -> Option<Violation> {
        let mut present = Self::default();
        present.observe(replica);

        let mut lost = self.0.difference(&present.0);
        let worker = lost.find(|name| !has_enabled(name))?;
        let message = format!("{gateway} has forgotten that {worker} is disabled");
        Some(Violation::new("I25", message))
    }
}
