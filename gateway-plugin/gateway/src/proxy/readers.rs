//! [`ParserPool`] offloads the parsing and editing of expensive request bodies to blocking threads, so that it does not
//! stall other requests on the async runtime.
//!
//! With several tenants, each may use at most half of the threads, and its work stays counted until it finishes, even
//! if the client has disconnected. This upholds I14: no tenant can monopolize a gateway.

use std::panic::resume_unwind;
use std::sync::Arc;
use std::thread::available_parallelism;
use std::time::{Duration, Instant};

use covey_crdt::table::Table;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

use super::in_flight::InFlight;

/// Bodies up to this size parse in a fraction of [`SLOW_THRESHOLD`], so they are not timed.
const TINY_BYTES_MAX: usize = 8 << 10;
/// Inline parsing that takes this long counts as slow. Typical conversations take a tenth of it.
const SLOW_THRESHOLD: Duration = Duration::from_millis(2);
/// After a slow inline parse, the tenant's bodies are offloaded for this multiple of the time it took.
const PENALTY_FACTOR: u32 = 50;

/// Limits how many bodies are parsed concurrently on blocking threads.
#[derive(Debug)]
pub(crate) struct ParserPool {
    threads: usize,
    permits: Arc<Semaphore>,
    /// Per-tenant state, created on first use.
    tenants: Mutex<Table<u64, TenantState>>,
}

/// A body to be parsed.
pub(super) struct Job<'a> {
    pub(super) in_flight: &'a Arc<InFlight>,
    pub(super) body_bytes: usize,
    /// Whether the router already expects parsing to be slow.
    pub(super) is_slow: bool,
    pub(super) is_multi_tenant: bool,
}

#[derive(Debug)]
struct TenantState {
    permits: Arc<Semaphore>,
    penalized_until: Instant,
}

impl Default for ParserPool {
    fn default() -> Self {
        // Use at least two threads, so that one tenant cannot occupy all of them.
        let threads = available_parallelism().map_or(2, usize::from).max(2);
        Self {
            threads,
            permits: Arc::new(Semaphore::new(threads)),
            tenants: Mutex::default(),
        }
    }
}

impl ParserPool {
    /// Runs `work` inline if it should be quick. Offloads it if it is expected to be slow, or if the tenant recently
    /// sent a body that turned out to be slow.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        job: Job<'_>,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        if job.body_bytes <= TINY_BYTES_MAX && !job.is_slow {
            return work();
        }

        let tenant_id = job.in_flight.tenant.id;
        let start = Instant::now();
        if !job.is_slow && !self.is_penalized(tenant_id, start) {
            let result = work();
            let elapsed = start.elapsed();
            if elapsed >= SLOW_THRESHOLD {
                self.with_tenant(tenant_id, |tenant| {
                    tenant.penalized_until = start + elapsed * PENALTY_FACTOR
                });
            }
            return result;
        }

        // Acquire the tenant's permit first, so that one tenant cannot fill the shared queue for threads.
        let tenant_permit = if job.is_multi_tenant {
            let permits = self.with_tenant(tenant_id, |tenant| Arc::clone(&tenant.permits));
            permits.acquire_owned().await.ok()
        } else {
            None
        };
        let thread_permit = Arc::clone(&self.permits).acquire_owned().await;

        // The blocking task owns the guards, because it keeps running if this future is dropped.
        let guards = (tenant_permit, thread_permit, Arc::clone(job.in_flight));
        let task = spawn_blocking(move || {
            let _guards = guards;
            work()
        });
        match task.await.map_err(tokio::task::JoinError::try_into_panic) {
            Ok(result) => result,
            Err(Ok(panic)) => resume_unwind(panic),
            // The runtime is shutting down.
            Err(Err(_)) => std::future::pending().await,
        }
    }

    fn is_penalized(&self, tenant_id: u64, now: Instant) -> bool {
        let tenants = self.tenants.lock();
        tenants
            .get(&tenant_id)
            .is_some_and(|tenant| now < tenant.penalized_until)
    }

    fn with_tenant<T>(&self, tenant_id: u64, action: impl FnOnce(&mut TenantState) -> T) -> T {
        let mut tenants = self.tenants.lock();
        let tenant = tenants.entry(tenant_id).or_insert_with(|| TenantState {
            permits: Arc::new(Semaphore::new(self.threads / 2)),
            penalized_until: Instant::now(),
        });
        action(tenant)
    }
}
