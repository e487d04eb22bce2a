//! [`Shares`]: the use of one bounded resource by each client.
//!
//! A client leaves as much free as it takes. So one client gets half of the resource, `n` greedy clients get
//! `1 / (n + 1)` each, and a client that needs little always finds room. The rule needs no list of clients. Switches
//! divide their buffers by it ([Choudhury and Hahne, 1998](https://doi.org/10.1109/90.664262), with α = 1).
//!
//! Upholds I14.

use covey_crdt::table::Table;

/// The bound of a resource, in its unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limit {
    /// The amount for all clients together.
    pub amount: u64,
    /// Whether there are several clients. Otherwise, the only one can take everything.
    pub is_shared: bool,
}

/// The amounts of one resource that clients hold.
#[derive(Debug, Default)]
pub struct Shares {
    /// Entries are never 0.
    by_client: Table<u64, u64>,
    total: u64,
}

impl Shares {
    /// Returns the amount that all clients hold.
    #[must_use]
    pub const fn total(&self) -> u64 {
        self.total
    }

    /// Adds to the amount of a client. Returns `false`, and changes nothing, if that would exceed its share.
    #[must_use]
    pub fn take(&mut self, client: u64, amount: u64, limit: Limit) -> bool {
        if amount == 0 {
            return true;
        }
        let Some(free) = limit.amount.checked_sub(self.total.saturating_add(amount)) else {
            return false;
        };
        let own = self.by_client.get(&client).copied().unwrap_or_default() + amount;
        // Rounded up, so that a resource with one unit can be used.
        if limit.is_shared && own - 1 > free {
            return false;
        }
        self.by_client.insert(client, own);
        self.total += amount;
        true
    }

    /// Returns an amount that the client has taken.
    ///
    /// # Panics
    /// If the client holds less.
    pub fn release(&mut self, client: u64, amount: u64) {
        if amount == 0 {
            return;
        }
        let own = self.by_client.get_mut(&client).expect("it was taken");
        *own = own.checked_sub(amount).expect("it was taken");
        if *own == 0 {
            self.by_client.remove(&client);
        }
        self.total -= amount;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(shares: &mut Shares, client: u64, limit: Limit) -> usize {
        std::iter::from_fn(|| shares.take(client, 1, limit).then_some(())).count()
    }

    #[test]
    fn greedy_clients_leave_room_for_others_and_an_only_client_gets_everything() {
        let limit = |is_shared| Limit {
            amount: 64,
            is_shared,
        };
        assert_eq!(fill(&mut Shares::default(), 1, limit(false)), 64);
        let mut shares = Shares::default();
        assert!(!shares.take(1, 33, limit(true)) && !shares.take(1, u64::MAX, limit(true)));
        let taken = [1, 2, 3].map(|client| fill(&mut shares, client, limit(true)));
        assert_eq!((taken, shares.total()), ([32, 16, 8], 56));
        shares.release(1, 32);
        assert_eq!(fill(&mut shares, 2, limit(true)), 12);
        assert!(!shares.by_client.contains_key(&1));
    }
}
