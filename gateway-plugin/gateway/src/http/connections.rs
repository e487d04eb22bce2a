//! A per-port connection limit that idle connections cannot abuse to lock clients out (Slowloris protection).
//!
//! A connection becomes *protected* with its first valid request, provided that its tenant is within its fair share of
//! connections. At the limit, a new connection evicts the oldest unprotected one, or waits if all are protected.
//!
//! Upholds I9 (resources are bounded) and I14 (no tenant can monopolize a gateway).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, timeout_at};

use super::budget::{Allocation, Budget};

/// How long a new connection is safe from eviction. Without this, the clients in a burst would evict each other.
const GRACE_PERIOD: Duration = Duration::from_millis(100);
/// How often a waiting connection rechecks the limit, which a reload may have raised.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The open connections of one port.
#[derive(Debug)]
pub(crate) struct Connections {
    /// Provides the limit for all connections, but only counts the protected ones.
    budget: Budget,
    state: Mutex<State>,
    closed: Notify,
}

#[derive(Debug, Default)]
struct State {
    open: u64,
    accepted: u64,
    /// Keyed by connection number, so the oldest comes first.
    unprotected: BTreeMap<u64, Unprotected>,
}

#[derive(Debug)]
struct Unprotected {
    evictable_at: Instant,
    evict: oneshot::Sender<()>,
}

/// Counts one connection against the limit until it is dropped.
#[derive(Debug)]
pub(crate) struct ConnectionPermit {
    connections: Arc<Connections>,
    number: u64,
    /// Closed once the connection is protected. [`Self::run`] takes the receiver.
    evicted: Mutex<Option<oneshot::Receiver<()>>>,
    protection: OnceLock<Allocation>,
    /// The client's address, once the listener has set it.
    pub(crate) peer: Option<IpAddr>,
}

impl Connections {
    pub(crate) fn new(budget: Budget) -> Arc<Self> {
        Arc::new(Self {
            budget,
            state: Mutex::default(),
            closed: Notify::new(),
        })
    }

    /// Waits until a newly accepted connection fits within the limit. Only one task may call this.
    pub(crate) async fn admit(self: &Arc<Self>) -> ConnectionPermit {
        loop {
            // Subscribe before trying, so that a connection closing in between is not missed.
            let closed = self.closed.notified();
            match self.try_admit() {
                Ok(permit) => return permit,
                Err(retry_at) => drop(timeout_at(retry_at, closed).await),
            }
        }
    }

    /// Admits a connection if the port is below its limit. Otherwise, signals the oldest evictable connection to close,
    /// and returns the latest time at which to try again.
    fn try_admit(self: &Arc<Self>) -> Result<ConnectionPermit, Instant> {
        let limit = self.budget.limit().amount;
        let now = Instant::now();
        let mut state = self.state.lock();

        if state.open >= limit {
            if let Some(oldest) = state.unprotected.first_entry() {
                let evictable_at = oldest.get().evictable_at;
                if now < evictable_at {
                    return Err(evictable_at);
                }
                // The connection may be closing already.
                let _ = oldest.remove().evict.send(());
            }
            return Err(now + RECHECK_INTERVAL);
        }

        state.open += 1;
        state.accepted += 1;
        let number = state.accepted;
        let (evict, evicted) = oneshot::channel();
        let entry = Unprotected {
            evictable_at: now + GRACE_PERIOD,
            evict,
        };
        state.unprotected.insert(number, entry);

        Ok(ConnectionPermit {
            connections: Arc::clone(self),
            number,
            evicted: Mutex::new(Some(evicted)),
            protection: OnceLock::new(),
            peer: None,
        })
    }
}

impl ConnectionPermit {
    /// Returns the connection's number, which is unique on its port.
    pub(crate) const fn number(&self) -> u64 {
        self.number
    }

    /// Protects the connection from eviction after a valid request, unless the tenant has used up its fair share.
    pub(crate) fn protect(&self, tenant_id: u64) {
        if self.protection.get().is_none()
            && let Some(allocation) = self.connections.budget.take_one(tenant_id)
            && self.protection.set(allocation).is_ok()
        {
            self.connections
                .state
                .lock()
                .unprotected
                .remove(&self.number);
        }
    }

    /// Runs the connection until it ends or is evicted.
    pub(crate) async fn run(&self, connection: impl Future<Output = ()>) {
        let evicted = self.evicted.lock().take();
        let evicted = evicted.expect("a connection should run only once");

        // Protection disables the first branch, so that a stream does not check for eviction with every token.
        tokio::select! {
            biased;
            Ok(()) = evicted => {}
            () = connection => {}
        }
    }
}

impl Drop for ConnectionPermit {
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
        let connections = Connections::new(Budget::new(Limit {
            amount,
            is_multi_tenant: is_shared,
        }));
        let mut tasks = Vec::new();
        // The first one is silent, and the last one exceeds the share of its key.
        for tenant_id in [None, Some(1), Some(1), Some(1)] {
            let permit = connections.admit().await;
            tenant_id.inspect(|tenant_id| permit.protect(*tenant_id));
            tasks.push(tokio::spawn(async move { permit.run(pending()).await }));
        }
        let (start, mut new) = (Instant::now(), Vec::new());
        for (tenant_id, expected) in [
            (2, [true, false, false, false]),
            (3, [true, false, false, true]),
        ] {
            let permit = connections.admit().await;
            permit.protect(tenant_id);
            new.push(permit);
            let closed: Vec<_> = tasks.iter().map(|task| task.is_finished()).collect();
            assert_eq!(
                (&closed[..], start.elapsed()),
                (&expected[..], GRACE_PERIOD)
            );
        }
        assert!(
            timeout(RECHECK_INTERVAL * 9, connections.admit())
                .await
                .is_err()
        );
    }
}
