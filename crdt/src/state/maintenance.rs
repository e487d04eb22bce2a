//! Maintenance records, which keep a worker out of service until an operator enables it again (I25).
//!
//! A worker's own record ends with its engine, and disappears with a gap in service discovery. Its maintenance state
//! therefore has a record of its own, under an ID that no worker can have. No gateway lists or probes that ID. Gateways of
//! release 0.1.0 replicate and save such a record like that of any unlisted worker, and removing it enables no worker.

use crate::id::{NameError, WorkerId};

/// The label of a disabled worker's maintenance record. With a grace period, it is `disabled=@END`, where `END` is a mesh
/// time in milliseconds. An enabled worker's record has no labels.
pub const DISABLED: &str = "disabled";

const NAME_PREFIX: &str = "maintenance:";
/// No engine has this data-parallel rank, because ranks count from 0 and their number is a `u16`.
const RANK: u16 = u16::MAX;

/// Returns the ID of the maintenance record for the worker that operators call `name`.
///
/// # Errors
/// [`NameError`] if the name is unprintable, or leaves no room for the prefix.
pub fn maintenance_id(name: &str) -> Result<WorkerId, NameError> {
    WorkerId::new(&format!("{NAME_PREFIX}{name}"), RANK)
}

/// Returns the name of the worker that a maintenance record concerns, or `None` if `id` belongs to a worker.
#[must_use]
pub fn maintained_worker(id: &WorkerId) -> Option<&str> {
    if id.rank() != RANK {
        return None;
    }
    id.name().strip_prefix(NAME_PREFIX)
}

/// Returns whether `id` belongs to a maintenance record instead of a worker.
#[must_use]
pub fn is_maintenance(id: &WorkerId) -> bool {
    maintained_worker(id).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_worker_is_mistaken_for_a_maintenance_record() {
        let id = maintenance_id("w0").expect("a name");
        // State files contain this ID.
        assert_eq!(id.to_string(), "maintenance:w0#65535");
        assert_eq!(maintained_worker(&id), Some("w0"));
        assert!(!is_maintenance(&id.with_rank(0)));
    }
}
