//! [`Maintenance`] lists the workers that operators have disabled, including those that no gateway lists at the moment.

use std::collections::BTreeMap;

use covey_crdt::id::WorkerId;

use super::drain::Drain;

/// The drains of the disabled workers, by the name that the operator used. A name without a data-parallel rank covers all
/// ranks.
#[derive(Clone, Debug, Default)]
pub(crate) struct Maintenance(pub(crate) BTreeMap<String, Drain>);

impl Maintenance {
    /// Disables a name, or enables it if `drain` is `None`.
    pub(super) fn set(&mut self, name: &str, drain: Option<Drain>) {
        match drain {
            Some(drain) => self.0.insert(name.to_owned(), drain),
            None => self.0.remove(name),
        };
    }

    /// Returns the strictest drain that applies to a worker.
    pub(super) fn drain_of(&self, worker: &WorkerId) -> Option<Drain> {
        if self.0.is_empty() {
            return None;
        }

        let drains = [self.0.get(worker.name()), self.0.get(&worker.to_string())];
        drains.into_iter().flatten().min().copied()
    }
}
