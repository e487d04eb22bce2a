//! I21: the operator decides where prompts go, and local work stays local.
//!
//! A request reaches only workers that its gateway lists, and its prefill and decode workers share a zone. In a settled
//! mesh, a worker's own zone probes it and subscribes to its KV events.

use super::Violation;

/// The number of gateways that probe a worker, or subscribe to its KV events, on behalf of the mesh.
const OWNERS: usize = 2;

/// One attempt of a request, at the moment when its gateway sends it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Attempt {
    pub(crate) is_unlisted: bool,
    /// Whether the attempt is a prefill for a decode worker in another zone.
    pub(crate) is_split_across_zones: bool,
}

impl Attempt {
    /// Checks that gateway `name` was allowed to send the attempt to `worker`.
    pub(crate) fn check(self, name: &str, worker: usize) -> Option<Violation> {
        let symptom = if self.is_unlisted {
            "which it does not list"
        } else if self.is_split_across_zones {
            "to prefill for a decode worker in another zone"
        } else {
            return None;
        };

        let message = format!("{name} sent a request to w{worker}, {symptom}");
        Some(Violation::new("I21", message))
    }
}

/// The gateways that do one job for a worker on behalf of the mesh.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Owners {
    /// The gateways in the worker's zone, all of which could do the job.
    pub(crate) local_gateways: usize,
    pub(crate) local_owners: usize,
    pub(crate) remote_owners: usize,
}

impl Owners {
    /// Checks that other zones only fill the places for which the worker's zone has too few gateways. `job` completes
    /// the message, as in "probe".
    pub(crate) fn check(self, job: &str, worker: usize) -> Option<Violation> {
        let local_places = self.local_gateways.min(OWNERS);
        let is_local =
            self.local_owners >= local_places && self.remote_owners <= OWNERS - local_places;
        let message = format_args!(
            "{} gateways in other zones {job} w{worker}, and {} of the {} in its own zone",
            self.remote_owners, self.local_owners, self.local_gateways
        );
        Violation::unless(is_local, "I21", message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_zones_own_a_worker_only_where_its_zone_lacks_gateways() {
        let is_found = |local_gateways, local_owners, remote_owners| {
            let owners = Owners {
                local_gateways,
                local_owners,
                remote_owners,
            };
            owners.check("probe", 0).is_some()
        };

        assert!(!is_found(3, 2, 0));
        assert!(!is_found(1, 1, 1));
        assert!(is_found(2, 1, 1));
        assert!(is_found(2, 2, 1));
        assert!(is_found(1, 0, 1));
    }
}
