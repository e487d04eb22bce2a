//! Shares the schedulers between threads. Each [`Scheduler`] is behind one lock, and handles one event at a time.
//!
//! While that lock is held, a scheduler takes only short leaf locks, such as those of a worker's capacity and of the
//! usage accounts. It never takes another scheduler's lock, and it wakes tasks only after releasing its own.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Waker;

use covey_prompt::Tenant;
use parking_lot::{Mutex, MutexGuard, RwLock};

use super::context::Context;
use super::environment::Environment;
use super::grant::Reservation;
use super::queue::TicketId;
use super::{QueueStatus, Scheduler};
use crate::random::mix;
use crate::workers::{Pool, Worker};

/// The schedulers of a gateway, by pool ID.
pub(crate) struct Schedulers {
    by_pool: RwLock<BTreeMap<u64, SharedScheduler>>,
    common: Arc<Common>,
}

/// What all schedulers of a gateway have in common.
struct Common {
    environment: Environment,
    is_closed: AtomicBool,
    checks_invariants: AtomicBool,
}

impl Schedulers {
    pub(crate) fn new(environment: Environment) -> Self {
        Self {
            by_pool: RwLock::default(),
            common: Arc::new(Common {
                environment,
                is_closed: AtomicBool::new(false),
                checks_invariants: AtomicBool::new(cfg!(test)),
            }),
        }
    }

    pub(crate) fn environment(&self) -> &Environment {
        &self.common.environment
    }

    pub(crate) fn set_invariant_checks(&self, is_enabled: bool) {
        self.common
            .checks_invariants
            .store(is_enabled, Ordering::Relaxed);
    }

    /// Returns a pool's scheduler, if it has one already.
    pub(crate) fn find(&self, pool: &Pool) -> Option<SharedScheduler> {
        self.by_pool.read().get(&pool.id).cloned()
    }

    /// Returns a pool's scheduler, creating it if necessary.
    pub(crate) fn get(&self, pool: &Arc<Pool>) -> SharedScheduler {
        if let Some(scheduler) = self.find(pool) {
            return scheduler;
        }

        let environment = self.environment();
        let scheduler = Scheduler::new(Arc::clone(pool), environment.seed);
        let new = SharedScheduler(Arc::new(Shared {
            scheduler: Mutex::new(scheduler),
            common: Arc::clone(&self.common),
        }));
        self.by_pool.write().entry(pool.id).or_insert(new).clone()
    }

    fn all(&self) -> Vec<SharedScheduler> {
        self.by_pool.read().values().cloned().collect()
    }

    /// Ticks every scheduler. Returns whether requests are waiting at any gateway.
    pub(crate) fn tick(&self) -> bool {
        let fleet = self.environment().fleet.snapshot();
        let current: Vec<_> = fleet.models().pools().map(|pool| self.get(pool)).collect();

        // A removed pool's scheduler lives on while requests refer to it.
        if self.by_pool.read().len() > current.len() {
            self.by_pool
                .write()
                .retain(|_, scheduler| Arc::strong_count(&scheduler.0) > 1);
        }

        // Pools that share workers take turns at going first.
        let mut schedulers = self.all();
        if fleet.models().has_overlap() {
            let first = mix(self.environment().clock.now().as_micros()) as usize % schedulers.len();
            schedulers.rotate_left(first);
        }

        let mut has_backlog = false;
        for scheduler in schedulers {
            has_backlog |= scheduler.handle(|scheduler, context| {
                scheduler.on_tick(context);
                scheduler.queue.all().len() > 0
            });
        }
        has_backlog
    }

    /// Releases the reservation of an attempt that has ended, and passes its slot on to a queued request.
    pub(crate) fn complete(&self, scheduler: &SharedScheduler, reservation: Reservation) {
        let worker = Arc::clone(reservation.worker());
        let random = mix(reservation.id.0);
        drop(reservation);
        self.environment().link.load_changed();

        let is_awaited = scheduler.lock().on_completion();
        if self.environment().fleet.peek().models().has_overlap() {
            self.offer_to_all_pools(&worker, random);
        } else if is_awaited {
            scheduler.handle(|scheduler, context| scheduler.on_free_slot(context, &worker));
        }
    }

    /// Offers a worker's slots to all of its pools. A random one goes first, so that no pool can starve another.
    fn offer_to_all_pools(&self, worker: &Worker, random: u64) {
        let fleet = self.environment().fleet.snapshot();
        let description = worker.description();
        let mut pools: Vec<_> = description
            .models
            .iter()
            .filter_map(|card| fleet.models().pool(&card.base))
            .collect();
        pools.sort_by_key(|pool| mix(pool.id ^ random));
        pools.dedup_by_key(|pool| pool.id);

        for pool in pools.into_iter().filter(|pool| pool.waiting() > 0) {
            let scheduler = self.get(pool);
            scheduler.handle(|scheduler, context| scheduler.on_free_slot(context, worker));
        }
    }

    /// Rejects one request from the longest queue that an API key has in any pool, to make room for a tenant's request
    /// for `pool`. Returns `false` if no queue is clearly longer than that tenant's.
    pub(crate) fn push_out(&self, pool: Option<&Pool>, tenant: Tenant) -> bool {
        let own = pool.and_then(|pool| self.find(pool));
        let held = own
            .as_ref()
            .map_or(0, |own| own.lock().queue.own().key_len(tenant.id));

        let fullest = self
            .all()
            .into_iter()
            .max_by_key(|scheduler| scheduler.lock().queue.longest_key_queue());
        if fullest.is_some_and(|fullest| fullest.handle(|scheduler, _| scheduler.on_overflow(held)))
        {
            return true;
        }
        own.is_some_and(|own| own.handle(|scheduler, _| scheduler.on_overflow_within_key(tenant)))
    }

    pub(crate) fn queue_lengths(&self, tenant: Tenant) -> QueueLengths {
        let mut lengths = QueueLengths::default();
        for scheduler in self.all() {
            let scheduler = scheduler.lock();
            let queue = scheduler.queue.own();

            lengths.total += queue.len();
            lengths.of_tenant += if tenant.share_id() == tenant.id {
                queue.key_len(tenant.id)
            } else {
                queue.tenant_len(tenant.share_id())
            };
        }
        lengths
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.common.is_closed.load(Ordering::Acquire)
    }

    /// Rejects all requests that are queued, now or later.
    pub(crate) fn close(&self) {
        self.common.is_closed.store(true, Ordering::Release);
        for scheduler in self.all() {
            scheduler.handle(|scheduler, _| scheduler.on_close());
        }
    }
}

/// The requests that are queued at one gateway.
#[derive(Clone, Copy, Debug, Default)]
pub struct QueueLengths {
    /// The requests of all tenants.
    pub total: usize,
    /// The requests of one API key. If the gateway has no other key, named tenants are counted separately.
    pub of_tenant: usize,
}

/// A reference to one pool's scheduler.
#[derive(Clone)]
pub(crate) struct SharedScheduler(Arc<Shared>);

struct Shared {
    scheduler: Mutex<Scheduler>,
    common: Arc<Common>,
}

impl SharedScheduler {
    /// Runs an event under the lock, and then wakes the requests that it has affected.
    pub(crate) fn handle<T>(&self, event: impl FnOnce(&mut Scheduler, &Context<'_>) -> T) -> T {
        let common = &self.0.common;
        let environment = &common.environment;
        let mut scheduler = self.lock();

        // Load the index before the fleet, so that the worker numbers in the index have not been reused.
        let index = environment.link.index_snapshot();
        let fleet = environment.fleet.peek();
        let pool = fleet
            .models()
            .pool_by_id(scheduler.pool.id)
            .unwrap_or(&scheduler.pool)
            .clone();
        let context = Context {
            environment,
            pool: &pool,
            fleet: &fleet,
            index: &index,
            is_stale: environment.link.is_stale(),
            is_closed: common.is_closed.load(Ordering::Acquire),
            now: environment.clock.now(),
        };

        let result = event(&mut scheduler, &context);
        if common.checks_invariants.load(Ordering::Relaxed) {
            scheduler.assert_invariants(&context);
        }

        let own = scheduler.queue.own();
        pool.state
            .set_queue_lengths(own.len(), own.needing_headroom());
        scheduler.pool = pool;

        let wakers = std::mem::take(&mut scheduler.wakers);
        drop(scheduler);
        for waker in wakers {
            waker.wake();
        }
        result
    }

    /// Locks the scheduler for a query, or for an event that needs no context and does not affect the queue.
    pub(crate) fn lock(&self) -> MutexGuard<'_, Scheduler> {
        self.0.scheduler.lock()
    }
}

/// A request's reference to its queue entry. Dropping it cancels the request.
pub(crate) struct QueueHandle {
    scheduler: SharedScheduler,
    /// The ticket ID, until the verdict has been collected.
    id: Option<TicketId>,
}

impl QueueHandle {
    pub(crate) fn new(scheduler: &SharedScheduler, id: TicketId) -> Self {
        Self {
            scheduler: scheduler.clone(),
            id: Some(id),
        }
    }

    /// Returns the request's status, and wakes `waker` when it changes. Do not call this again after the verdict.
    pub(crate) fn poll(&mut self, waker: &Waker) -> QueueStatus {
        let id = self.id.expect("a verdict should be collected once");

        let status = self.scheduler.lock().on_poll(id, waker);
        if matches!(status, QueueStatus::Decided(..)) {
            self.id = None;
        }
        status
    }
}

impl Drop for QueueHandle {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.scheduler
                .handle(|scheduler, context| scheduler.on_cancel(context, id));
        }
    }
}
