//! I14: a tenant can always use its fair share of a gateway's queue, because in a full queue, the tenant with the most
//! entries loses one. Also, a request that a worker rejects leaves no trace in the mesh.
//!
//! Queue occupancy is counted from the requests that the simulated clients see waiting, so the check does not depend on
//! the router's bookkeeping.

use super::Violation;

/// The occupancy of one of a gateway's queues, just before a request tries to enter it.
#[derive(Clone, Copy, Debug)]
pub struct QueueOccupancy {
    /// The maximum number of waiting requests.
    pub limit: usize,
    /// Whether a tenant must leave as many entries free as it holds, because they cannot be pushed out.
    pub reserves_entries: bool,
    /// The number of waiting requests from all tenants.
    pub occupied: usize,
    /// The number of waiting requests from the new request's tenant.
    pub occupied_by_tenant: usize,
    /// How many of those are from the same named tenant. It is 0 if no proxy names the tenants within this API key.
    pub occupied_by_named_tenant: usize,
    /// The most waiting requests that any other tenant has.
    pub occupied_by_heaviest: usize,
    /// The most waiting requests that any other named tenant within the same API key has.
    pub occupied_by_heaviest_sibling: usize,
}

impl QueueOccupancy {
    /// Returns whether the tenant may queue another request without pushing one out.
    const fn has_free_entry(self) -> bool {
        let reserved = if self.reserves_entries {
            self.occupied_by_tenant
        } else {
            0
        };
        self.occupied + reserved < self.limit
    }

    const fn occupied_by_others(self) -> usize {
        self.occupied - self.occupied_by_tenant
    }

    /// Returns whether taking an entry from the heaviest tenant would make the two tenants more equal.
    const fn may_push_out(self) -> bool {
        self.occupied_by_heaviest > self.occupied_by_tenant + 1
    }

    const fn may_push_out_sibling(self) -> bool {
        self.occupied_by_heaviest_sibling > self.occupied_by_named_tenant + 1
    }

    /// Checks that gateway `name` was right to push the request out of the queue.
    #[must_use]
    pub fn check_pushed_out(self, name: &str) -> Option<Violation> {
        let is_heavy = self.occupied_by_tenant > 0 && !self.may_push_out();
        let message = format_args!("{name} took a queue entry from a light tenant: {self:?}");
        Violation::unless(is_heavy, "I14", message)
    }

    /// Checks that gateway `name` was right to queue the request. `before` still includes any entry that was pushed out.
    #[must_use]
    pub fn check_granted(self, before: Self, name: &str) -> Option<Violation> {
        let has_other_tenant_lost = self.occupied_by_others() < before.occupied_by_others();

        let has_sibling_lost = self.occupied_by_tenant < before.occupied_by_tenant;

        // Several requests can be pushed out in one instant. Those that this tenant has lost no longer count against it.
        let before = Self {
            occupied_by_tenant: self.occupied_by_tenant,
            occupied_by_named_tenant: self.occupied_by_named_tenant,
            ..before
        };
        let has_pushed_out = (has_other_tenant_lost && before.may_push_out())
            || (has_sibling_lost && before.may_push_out_sibling());
        let message = format_args!("{name} gave a tenant more than its fair share: {self:?}");
        Violation::unless(self.has_free_entry() || has_pushed_out, "I14", message)
    }

    /// Checks that gateway `name` was right not to queue the request.
    ///
    /// A rejection does not say which queue was full, so it is valid if the tenant has used up its share of any of
    /// them, and no heavier tenant could have made room.
    #[must_use]
    pub fn check_refused(queues: &[Self], name: &str) -> Option<Violation> {
        let is_full_for_tenant = |queue: &Self| {
            !queue.has_free_entry() && !queue.may_push_out() && !queue.may_push_out_sibling()
        };
        let message =
            format_args!("{name} rejected a tenant that is below its fair share: {queues:?}");
        Violation::unless(queues.iter().any(is_full_for_tenant), "I14", message)
    }
}

/// What a router has told the mesh about prompts.
#[derive(Clone, Copy, Debug)]
pub struct Published {
    /// The number of placements ("this worker accepted this prompt") since the router started.
    pub placements: u64,
    /// The number of in-flight prompts that the router currently announces.
    pub pending: usize,
}

impl Published {
    /// Checks that a request that its worker rejected left nothing published.
    ///
    /// `self` was captured before the worker was selected, and `after` once it rejected the request. The pending count
    /// may drop in between, because other requests can end.
    #[must_use]
    pub fn check_rejected(self, after: Self, name: &str) -> Option<Violation> {
        let is_unchanged = after.placements == self.placements && after.pending <= self.pending;
        let message = format_args!("{name}: a rejected request changed {self:?} to {after:?}");
        Violation::unless(is_unchanged, "I14", message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn places(occupied: usize, own: usize) -> QueueOccupancy {
        QueueOccupancy {
            limit: 8,
            reserves_entries: false,
            occupied_by_heaviest_sibling: 0,
            occupied,
            occupied_by_tenant: own,
            occupied_by_named_tenant: 0,
            occupied_by_heaviest: occupied - own,
        }
    }

    #[test]
    fn a_flood_gets_all_free_places_and_no_more() {
        assert_eq!(places(7, 7).check_granted(places(7, 7), "gw-0"), None);
        assert!(places(8, 8).check_granted(places(8, 8), "gw-0").is_some());

        let refused = |queue| QueueOccupancy::check_refused(&[queue, places(0, 0)], "gw-0");
        assert_eq!(refused(places(8, 8)), None);
        assert!(refused(places(7, 7)).is_some());
    }

    #[test]
    fn a_named_tenant_cannot_keep_out_the_other_tenants_of_its_key() {
        let flooded = QueueOccupancy {
            occupied_by_heaviest_sibling: 8,
            ..places(8, 8)
        };
        assert!(QueueOccupancy::check_refused(&[flooded], "gw-0").is_some());
    }

    #[test]
    fn only_the_heaviest_tenant_loses_an_entry_in_a_full_queue() {
        assert!(QueueOccupancy::check_refused(&[places(8, 0)], "gw-0").is_some());
        assert_eq!(places(7, 2).check_granted(places(8, 2), "gw-0"), None);
        assert!(places(8, 2).check_granted(places(8, 2), "gw-0").is_some());
        assert_eq!(places(8, 5).check_pushed_out("gw-0"), None);
        assert!(places(8, 2).check_pushed_out("gw-0").is_some());
    }

    #[test]
    fn a_tenant_that_just_lost_an_entry_may_only_push_out_a_heavier_tenant() {
        assert_eq!(places(9, 4).check_granted(places(11, 5), "gw-0"), None);
        assert!(places(8, 4).check_granted(places(10, 5), "gw-0").is_some());
        assert!(places(8, 2).check_granted(places(9, 3), "gw-0").is_some());
    }

    #[test]
    fn traces_of_a_rejected_request_are_found() {
        let published = |placements, pending| Published {
            placements,
            pending,
        };
        let is_found = |after| published(5, 2).check_rejected(after, "gw-0").is_some();
        let after = [published(5, 1), published(6, 2), published(5, 3)];
        assert_eq!(after.map(is_found), [false, true, true]);
    }
}
