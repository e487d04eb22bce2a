//! [`Budget`]: a bounded resource of the gateway, of which each API key gets a share (I14). The rule is that of
//! [`Shares`].

use std::sync::Arc;

use covey_router::{Limit, Shares};
use parking_lot::Mutex;

/// A number of requests, connections or bytes. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Budget(Arc<Mutex<(Shares, Limit)>>);

/// The part of a budget that one request or connection holds, until it is dropped.
#[derive(Debug)]
pub(crate) struct Share {
    budget: Budget,
    client: u64,
    amount: u64,
}

impl Budget {
    pub(crate) fn new(limit: Limit) -> Self {
        Self(Arc::new(Mutex::new((Shares::default(), limit))))
    }

    /// Replaces the limit. Shares that exist stay, also if they exceed it.
    pub(crate) fn set_limit(&self, limit: Limit) {
        self.0.lock().1 = limit;
    }

    pub(crate) fn limit(&self) -> Limit {
        self.0.lock().1
    }

    /// Returns the amount that is taken.
    pub(crate) fn used(&self) -> u64 {
        self.0.lock().0.total()
    }

    /// Returns an empty share.
    pub(crate) fn share(&self, client: u64) -> Share {
        Share {
            budget: self.clone(),
            client,
            amount: 0,
        }
    }

    /// Takes one unit, unless the client has used its share.
    pub(crate) fn take_one(&self, client: u64) -> Option<Share> {
        let mut share = self.share(client);
        share.resize(1).then_some(share)
    }
}

impl Share {
    /// Sets the amount. Returns `false`, and changes nothing, if the client cannot get that much.
    pub(crate) fn resize(&mut self, amount: usize) -> bool {
        let amount = amount as u64;
        if amount != self.amount {
            let (shares, limit) = &mut *self.budget.0.lock();
            if amount < self.amount {
                shares.release(self.client, self.amount - amount);
            } else if !shares.take(self.client, amount - self.amount, *limit) {
                return false;
            }
            self.amount = amount;
        }
        true
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.resize(0);
    }
}
