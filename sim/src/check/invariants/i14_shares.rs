//! I14: an API key takes at most its share of a gateway's waiting places and always gets this share. A request that a
//! worker rejects changes no coverage and leaves no pending prompt.
//!
//! The places are counted from the requests that the simulated clients see waiting, not from the router's own table.

use super::Violation;

/// The waiting places of one kind at a gateway, when a request asks for one.
#[derive(Clone, Copy, Debug)]
pub struct Places {
    /// Number of places.
    pub limit: usize,
    /// Whether the gateway has several keys.
    pub is_shared: bool,
    /// Places that all keys hold.
    pub taken: usize,
    /// Places that the key of the request holds.
    pub own: usize,
}

impl Places {
    /// Returns whether the key leaves as many places free as it held before, if it takes one.
    const fn has_share(self) -> bool {
        let reserved = if self.is_shared { self.own } else { 0 };
        self.taken + reserved < self.limit
    }

    /// Checks a request that has got one of these places.
    #[must_use]
    pub fn check_granted(self, name: &str) -> Option<Violation> {
        let what = || format!("{name} gave a key more than its share: {self:?}");
        (!self.has_share()).then(|| Violation::new("I14", what()))
    }

    /// Checks a request that has got no place. The gateway does not tell which kind it needed.
    #[must_use]
    pub fn check_refused(kinds: &[Self], name: &str) -> Option<Violation> {
        let what = || format!("{name} refused a key that has not used its share: {kinds:?}");
        let has_share = kinds.iter().all(|places| places.has_share());
        has_share.then(|| Violation::new("I14", what()))
    }
}

/// What a router has told the mesh about prompts.
#[derive(Clone, Copy, Debug)]
pub struct Published {
    /// Number of placements since its start.
    pub placements: u64,
    /// Number of its pending prompts.
    pub pending: usize,
}

impl Published {
    /// Compares the state before the selection of a worker with that after the worker has not taken the request. Other
    /// pending prompts can have ended.
    #[must_use]
    pub fn check_rejected(self, after: Self, name: &str) -> Option<Violation> {
        let what = || format!("{name}: a rejected request changed {self:?} to {after:?}");
        let is_changed = after.placements != self.placements || after.pending > self.pending;
        is_changed.then(|| Violation::new("I14", what()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn places(taken: usize, own: usize) -> Places {
        Places {
            limit: 8,
            is_shared: true,
            taken,
            own,
        }
    }

    #[test]
    fn a_flood_gets_half_of_the_places_and_a_modest_key_is_not_refused() {
        assert_eq!(places(3, 3).check_granted("gw-0"), None);
        assert!(places(4, 4).check_granted("gw-0").is_some());
        let refused = |queue| Places::check_refused(&[queue, places(0, 0)], "gw-0");
        assert_eq!(refused(places(4, 4)), None);
        assert!(refused(places(4, 0)).is_some());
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
