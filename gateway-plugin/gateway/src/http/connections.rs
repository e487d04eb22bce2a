//! [`Connections`]: bounds the connections of one port, so that silent ones cannot lock clients out.
//!
//! A connection is *protected* from its first valid request, while its API key has a share of the connections left. At
//! the limit, a new connection replaces the oldest one that is not protected. If all are protected, it waits.
//!
//! Upholds I9 and I14.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use super::budget::{Budget, Share};

/// Time in which a new connection cannot be replaced. Otherwise, the clients of a burst would replace each other.
const GRACE: Duration = Duration::from_millis(100);
/// Time after which the limit is read again, because a reload can raise it.
const RECHECK: Duration = Duration::from_secs(1);

/// The open connections of one port.
#[derive(Debug)]
pub(crate) struct Connections {
    /// Has the limit of all connections, and counts the protected ones.
    budget: Budget,
    state: Mutex<State>,
    closed: Notify,
}

#[derive(Debug, Default)]
struct State {
    open: u64,
    accepted: u64,
    /// Oldest first, with the time of their start and the signal that closes them.
    unprotected: BTreeMap<u64, (Instant, Arc<Notify>)>,
}

/// The place of one connection.
#[derive(Debug)]
pub(crate) struct Slot {
    connections: Arc<Connections>,
    number: u64,
    replaced: Arc<Notify>,
    protection: OnceLock<Share>,
}

impl Connections {
    pub(crate) fn new(budget: Budget) -> Arc<Self> {
        Arc::new(Self {
            budget,
            state: Mutex::default(),
            closed: Notify::new(),
        })
    }

    /// Waits for a place for a connection that has been accepted. Only one task may call this.
    pub(crate) async fn admit(self: &Arc<Self>) -> Slot {
        loop {
            // Before the attempt, so that it misses no connection that closes.
            let closed = self.closed.notified();
            match self.try_admit() {
                Ok(slot) => return slot,
                Err(retry_at) => drop(timeout_at(retry_at, closed).await),
            }
        }
    }

    fn try_admit(self: &Arc<Self>) -> Result<Slot, Instant> {
        let (limit, now) = (self.budget.limit().amount, Instant::now());
        let mut state = self.state.lock();
        if state.open >= limit {
            match state.unprotected.first_entry() {
                Some(oldest) if now < oldest.get().0 + GRACE => return Err(oldest.get().0 + GRACE),
                Some(oldest) => oldest.remove().1.notify_one(),
                None => {}
            }
            return Err(now + RECHECK);
        }
        (state.open, state.accepted) = (state.open + 1, state.accepted + 1);
        let (number, replaced) = (state.accepted, Arc::new(Notify::new()));
        state
            .unprotected
            .insert(number, (now, Arc::clone(&replaced)));
        Ok(Slot {
            connections: Arc::clone(self),
            number,
            replaced,
            protection: OnceLock::new(),
        })
    }
}

impl Slot {
    /// Returns a number that no other connection of the port has.
    pub(crate) const fn number(&self) -> u64 {
        self.number
    }

    /// Records a valid request of a client.
    pub(crate) fn protect(&self, client: u64) {
        if self.protection.get().is_none()
            && let Some(share) = self.connections.budget.take_one(client)
            && self.protection.set(share).is_ok()
        {
            self.connections
                .state
                .lock()
                .unprotected
                .remove(&self.number);
        }
    }

    /// Runs the connection until it ends, or until a new one replaces it.
    pub(crate) async fn run(&self, connection: impl Future<Output = ()>) {
        tokio::select! {
            biased;
            () = self.replaced.notified() => {}
            () = connection => {}
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        drop(self.protection.take());
        let mut state = self.connections.state.lock();
        state.open -= 1;
        state.unprotected.remove(&self.number);
        self.connections.closed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use covey_router::Limit;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_oldest_connection_without_protection_is_replaced_after_its_grace() {
        let (amount, is_shared) = (4, true);
        let connections = Connections::new(Budget::new(Limit { amount, is_shared }));
        let mut tasks = Vec::new();
        // The first one is silent, and the last one exceeds the share of its key.
        for client in [None, Some(1), Some(1), Some(1)] {
            let slot = connections.admit().await;
            client.inspect(|client| slot.protect(*client));
            tasks.push(tokio::spawn(async move { slot.run(pending()).await }));
        }
        let (start, mut new) = (Instant::now(), Vec::new());
        for (client, expected) in [
            (2, [true, false, false, false]),
            (3, [true, false, false, true]),
        ] {
            let slot = connections.admit().await;
            slot.protect(client);
            new.push(slot);
            let closed: Vec<_> = tasks.iter().map(|task| task.is_finished()).collect();
            assert_eq!((&closed[..], start.elapsed()), (&expected[..], GRACE));
        }
        assert!(timeout(RECHECK * 9, connections.admit()).await.is_err());
    }
}
