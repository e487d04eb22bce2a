//! [`Router`] assembles the layers of this crate, and is the entry point for its drivers.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

use arc_swap::ArcSwap;
use covey_crdt::id::{ModelName, ReplicaId, WorkerId};
use covey_mesh::input::{Load, Local};
use covey_prompt::{Api, Preparation, PromptFormat, Request, Tenant, TokenizeError};
use parking_lot::Mutex;
use strum::{EnumCount as _, VariantArray as _};

use crate::clock::{Clock, Instant};
use crate::config::{Config, InvalidConfig, SharedConfig};
use crate::engine::any_model;
use crate::host::MeshHost;
use crate::index::UnknownRule;
use crate::mesh::{MeshEventCounts, MeshLink, Subscriptions};
use crate::probes::Probes;
use crate::registers::Topic;
use crate::rejection::{Rejection, UnknownWorker};
use crate::request::{Dispatch, Dispatcher, Lease};
use crate::scheduler::{Environment, Limits, QueueLengths, Schedulers};
use crate::scoring::{
    Attempt, Holder, PendingCounts, Scorer, WorkerStatus, find_holders, find_statuses,
};
use crate::tenants::{Accounts, RateLimiter};
use crate::workers::{Fleet, FleetSnapshot, Ineligible, ModelCard, Pool, Worker};

/// Maximum size of a body that is encoded without delaying other requests: 8 KiB of new text take about 2 ms.
const SHORT_BYTES_MAX: usize = 8 << 10;
/// Maximum size of a body that is read without a tokenizer on a thread that forwards requests. A conversation of this
/// size takes 0.2 ms. Below it, changing threads would be a large part of the work.
const UNTOKENIZED_BYTES_MAX: usize = 512 << 10;

/// Selects a worker for each request.
pub struct Router {
    config: SharedConfig,
    /// Held while the configuration and the pools are replaced, so that both belong together.
    configuring: Mutex<()>,
    clock: Clock,
    pub(crate) fleet: Arc<Fleet>,
    link: Arc<MeshLink>,
    rate_limiter: Arc<RateLimiter>,
    scorer: Arc<Scorer>,
    pub(crate) schedulers: Arc<Schedulers>,
    probes: Arc<Probes>,
    pub(crate) dispatcher: Arc<Dispatcher>,
    mesh_events: Arc<Mutex<MeshEventCounts>>,
    untokenized: [AtomicU64; TokenizeError::COUNT],
}

impl Router {
    /// Creates a router. Equal seeds, times and calls give equal decisions. Workers without models in their settings
    /// get requests when they have described themselves: see [`Self::probes`].
    ///
    /// # Errors
    /// [`InvalidConfig`] if the settings contradict each other.
    pub fn new(config: Config, seed: u64, clock: Clock) -> Result<Arc<Self>, InvalidConfig> {
        config.check()?;

        let fleet = Arc::new(Fleet::default());
        fleet.configure(&config);
        let link = Arc::new(MeshLink::new(&fleet));
        let accounts = Arc::new(Accounts::new(&link.registers));
        let scorer = Arc::new(Scorer::new(
            config.policy,
            clock.clone(),
            Arc::clone(&fleet),
            Arc::clone(&link),
        ));
        let config = Arc::new(ArcSwap::from_pointee(config));

        let schedulers = Arc::new(Schedulers::new(Environment {
            config: Arc::clone(&config),
            clock: clock.clone(),
            seed,
            fleet: Arc::clone(&fleet),
            link: Arc::clone(&link),
            accounts: Arc::clone(&accounts),
            scorer: Arc::clone(&scorer),
        }));
        let probes = Arc::new(Probes::new(Arc::clone(&schedulers)));
        let dispatcher = Arc::new(Dispatcher::new(
            Arc::clone(&schedulers),
            Arc::clone(&probes),
        ));
        let rate_limiter = Arc::new(RateLimiter {
            clock: clock.clone(),
            link: Arc::clone(&link),
            accounts,
        });

        Ok(Arc::new(Self {
            config,
            configuring: Mutex::default(),
            clock,
            fleet,
            link,
            rate_limiter,
            scorer,
            schedulers,
            probes,
            dispatcher,
            mesh_events: Arc::default(),
            untokenized: Default::default(),
        }))
    }

    /// Replaces the configuration. Workers that stay keep their state, and requests in flight continue.
    ///
    /// # Errors
    /// [`InvalidConfig`] if the settings contradict each other, or one needs a restart. Nothing has changed then.
    pub fn configure(&self, mut config: Config) -> Result<(), InvalidConfig> {
        let _configuring = self.configuring.lock();
        let old = self.config();
        let before = self.fleet_snapshot();
        if let Some(setting) = config.keep_fixed(&old) {
            return Err(InvalidConfig::NeedsRestart(setting));
        }
        config.check()?;

        let remote_before = remote_workers(&before);
        self.fleet.configure(&config);
        self.config.store(Arc::new(config));
        self.remove_unused_registers();
        for worker in self.fleet_snapshot().workers() {
            worker.probing_changed.raise();
        }
        self.want_tick();

        let after = self.fleet_snapshot();
        if after
            .workers()
            .any(|worker| !worker.description().has_known_models())
        {
            self.dispatcher.record_new_workers();
        }

        // The mesh removes a worker that its own zone has stopped listing. It must therefore hear that a worker is
        // unlisted before it hears that the worker is no longer remote.
        let announce = |worker: &Worker, is_listed| {
            self.link.submit(Local::Listed {
                worker: worker.id().clone(),
                is_listed,
            });
        };
        for worker in before.workers() {
            if !after.is_listed(worker.no()) {
                worker.record_unlisted(self.clock.now());
                announce(worker, false);
            }
        }
        for worker in after.workers() {
            if !before.is_listed(worker.no()) {
                announce(worker, true);
            }
        }

        let remote_after = remote_workers(&after);
        for worker in remote_before.symmetric_difference(&remote_after) {
            self.link.submit(Local::Remote {
                worker: worker.clone(),
                is_remote: remote_after.contains(worker),
            });
        }
        Ok(())
    }

    /// Reads the body of a request. It cannot fail: other APIs (`None`), and prompts that cannot be read, are routed by
    /// their model and by load. The body can be incomplete.
    ///
    /// If [`Self::is_slow_to_read`] returns `true`, call this on a thread that may block.
    #[must_use]
    pub fn read(&self, api: Option<Api>, body: &[u8]) -> Request {
        self.read_prepared(api, body, Preparation::default())
    }

    /// Reads a request like [`Self::read`], for a caller that has parsed the body or has a cache salt for it.
    #[must_use]
    pub fn read_prepared(
        &self,
        api: Option<Api>,
        body: &[u8],
        preparation: Preparation<'_>,
    ) -> Request {
        let fleet = self.fleet_snapshot();
        let format_of = |name: Option<&str>| match fleet.models().find(name) {
            Some(model) => Cow::Borrowed(&model.format),
            None => {
                // The model can appear while the request waits.
                let config = self.config.load();
                let name = name.and_then(ModelCard::name_of);
                Cow::Owned(PromptFormat::text(
                    name.unwrap_or_else(any_model),
                    config.mesh.block_bytes,
                    config.mesh.hash_key,
                ))
            }
        };

        let now_us = &|| self.clock.now().as_micros();
        let read = || Request::read_with(api, body, preparation, format_of, now_us);
        // A fault in reading a prompt must not fail its request (I11).
        let request = catch_unwind(AssertUnwindSafe(read))
            .unwrap_or_else(|_| Request::read(None, body, format_of, now_us));

        if let Some(why) = request.prompt.untokenized {
            self.untokenized[why as usize].fetch_add(1, Ordering::Relaxed);
        }
        request
    }

    /// Returns whether reading a body of this size can delay other requests.
    #[must_use]
    pub fn is_slow_to_read(&self, api: Option<Api>, body_bytes: usize) -> bool {
        let is_tokenized = || api.is_some() && !self.config.load().tokens.tokenizers.is_empty();
        body_bytes > UNTOKENIZED_BYTES_MAX || (body_bytes > SHORT_BYTES_MAX && is_tokenized())
    }

    /// Starts dispatching a request, with queueing and retries.
    #[must_use]
    pub fn dispatch(&self, request: Request) -> Dispatch {
        Dispatch::new(&self.dispatcher, request)
    }

    /// Selects a worker now, for drivers that neither wait nor retry. The request counts as load, but no limit applies to it.
    ///
    /// # Errors
    /// [`Rejection`] if no worker is eligible.
    pub fn route(&self, request: &Arc<Request>) -> Result<Lease, Rejection> {
        let attempt = Attempt {
            number: 1,
            ..Attempt::default()
        };
        Lease::immediate(
            &self.dispatcher,
            request,
            request.model.as_deref(),
            &attempt,
            Limits::Ignored,
        )
    }

    /// Returns the listed workers that have a prefix of the request's prompt cached or pending, longest prefix first.
    #[must_use]
    pub fn holders(&self, request: &Request) -> Vec<Holder> {
        find_holders(&self.scorer, &self.config.load(), request)
    }

    /// Returns the eligibility and the load of every listed worker, for a request that has these [`Self::holders`].
    #[must_use]
    pub fn worker_statuses(&self, request: &Request, holders: &[Holder]) -> Vec<WorkerStatus> {
        find_statuses(&self.scorer, &self.clock, request, holders)
    }

    /// Starts an attempt at a worker that the driver has chosen with its own policy, whatever that worker's state.
    ///
    /// # Errors
    /// [`UnknownWorker`] if this gateway does not list the worker.
    pub fn record(
        &self,
        request: &Arc<Request>,
        worker: &WorkerId,
    ) -> Result<Lease, UnknownWorker> {
        let attempt = Attempt {
            number: 1,
            ..Attempt::default()
        };
        let model = request.model.as_deref();
        let mut lease = Lease::imposed(&self.dispatcher, request, model, worker, &attempt)?;

        // Such a driver also drops the lease when it sheds the request, or retries it elsewhere.
        lease.stays_pending = false;
        Ok(lease)
    }

    /// Applies the workers' new descriptions, wakes waiting requests, ends pending prompts and runs self-checks. Call
    /// it when [`Self::poll_tick`] completes, or after [`IDLE_TICK`](crate::IDLE_TICK). Returns whether the pools have changed.
    pub fn tick(&self) -> bool {
        let has_changed = self.fleet.is_outdated() && {
            let _configuring = self.configuring.lock();
            self.fleet.refresh(&self.config.load())
        };

        let now = self.clock.now();
        let has_sleepers = self.dispatcher.waiting_room.wake_until(now);
        if self.scorer.pending.lock().expire(now) {
            self.link.load_changed();
        }
        self.dispatcher.self_checks.poll(&self.link, now);
        let has_backlog = self.schedulers.tick();

        // A worker's probe task can write once more while the worker is removed, so this is repeated.
        if self.rate_limiter.accounts.sweep(now) || has_changed {
            self.remove_unused_registers();
        }
        self.probes.owners.tick(self.link.is_stale(), now);
        self.link.registers.set(Topic::Stalled, None);
        if self.link.registers.has_changes() {
            self.link.load_changed();
        }

        if self.link.is_joining()
            || has_sleepers
            || has_backlog
            || self.dispatcher.self_checks.is_waiting()
        {
            self.want_tick();
        }
        has_changed
    }

    /// Rejects all requests that wait, now or later. Call it when [`Self::tick`] is no longer called.
    pub fn close(&self) {
        self.schedulers.close();
        self.dispatcher.waiting_room.wake_until(Instant::NEVER);
    }

    /// Makes the schedulers check their invariants after every event, and panic on a violation. This is too slow for
    /// anything but tests and simulations.
    pub fn enable_invariant_checks(&self) {
        self.schedulers.set_invariant_checks(true);
    }

    /// Makes room for a request in a full gateway. If another tenant or pool has clearly more requests queued, the last
    /// of them is rejected. Returns whether this happened.
    #[must_use]
    pub fn push_out_for(&self, request: &Request) -> bool {
        let fleet = self.fleet_snapshot();
        let model = fleet.models().find(request.model.as_deref());
        let pool = model.map(|model| model.pool().as_ref());
        self.schedulers.push_out(pool, request.tenant)
    }

    /// Returns how many requests are queued in all pools together.
    #[must_use]
    pub fn queue_lengths(&self, tenant: Tenant) -> QueueLengths {
        self.schedulers.queue_lengths(tenant)
    }

    /// Returns how many requests have been waiting for a pool's capacity since before `time`.
    #[must_use]
    pub fn waiting_since(&self, pool: &Pool, time: Instant) -> usize {
        let scheduler = self.schedulers.find(pool);
        scheduler.map_or(0, |scheduler| scheduler.lock().waiting_since(time))
    }

    /// Completes if the next tick should come as soon as [`TICK`](crate::TICK) allows, for example because requests wait.
    pub fn poll_tick(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.fleet.tick_wanted.poll_take(cx)
    }

    /// Makes [`Self::poll_tick`] complete.
    pub fn want_tick(&self) {
        self.fleet.tick_wanted.raise();
    }

    /// Withdraws the registers about pools and workers that this gateway no longer has.
    fn remove_unused_registers(&self) {
        let fleet = self.fleet_snapshot();
        let pools = fleet.models().pools().map(|pool| pool.id);
        let ids: BTreeSet<u64> = pools
            .chain(fleet.workers().map(|worker| worker.probing.lock().topic))
            .collect();

        self.probes.owners.retain(&ids);
        self.link.registers.retain(|topic| match topic {
            Topic::Queue(id) | Topic::Probe(id) | Topic::Description(id) => ids.contains(&id),
            Topic::Account(_)
            | Topic::RelayedUsage(_)
            | Topic::UsageRequest
            | Topic::WebSockets(_)
            | Topic::Stalled
            | Topic::Settings => true,
        });
    }

    /// Returns the inputs for health checks, descriptions and metrics of workers.
    #[must_use]
    pub const fn probes(&self) -> &Arc<Probes> {
        &self.probes
    }

    /// Returns the limiter for the tenants' requests and tokens.
    #[must_use]
    pub const fn rate_limiter(&self) -> &Arc<RateLimiter> {
        &self.rate_limiter
    }

    /// Returns the receiver of the outputs of a new mesh node. The index is empty and stale until that node is clean.
    /// Earlier hosts have no effect from now on.
    #[must_use]
    pub fn mesh_host(
        &self,
        replica_id: ReplicaId,
        subscriptions: Option<Arc<dyn Subscriptions>>,
    ) -> MeshHost {
        MeshHost::new(
            self.schedulers.environment(),
            &self.probes.owners,
            &self.mesh_events,
            replica_id,
            subscriptions,
        )
    }

    /// Returns the router's side of the mesh.
    #[must_use]
    pub fn link(&self) -> &MeshLink {
        &self.link
    }

    /// Returns the current configuration.
    #[must_use]
    pub fn config(&self) -> Arc<Config> {
        self.config.load_full()
    }

    /// Returns the clock.
    #[must_use]
    pub const fn clock(&self) -> &Clock {
        &self.clock
    }

    /// Returns the current workers, models and pools.
    #[must_use]
    pub fn fleet_snapshot(&self) -> Arc<FleetSnapshot> {
        self.fleet.snapshot()
    }

    /// Returns a worker, even if only other gateways list it.
    #[must_use]
    pub fn worker(&self, id: &WorkerId) -> Option<Arc<Worker>> {
        self.fleet.find(id)
    }

    /// Returns all workers of the pool to which a model belongs, whatever their state; all listed workers for `None`.
    ///
    /// # Errors
    /// [`Rejection`] if the model is unknown, or there are no such workers.
    pub fn workers_of_pool(&self, model: Option<&str>) -> Result<Vec<Arc<Worker>>, Rejection> {
        let fleet = self.fleet_snapshot();
        let workers: Vec<_> = match model.map(|name| fleet.models().find(Some(name))) {
            None => fleet.workers().cloned().collect(),
            Some(Some(model)) => fleet.resolve(model.pool().workers()).cloned().collect(),
            Some(None) => return Err(self.dispatcher.unknown_model(&fleet, model)),
        };
        if workers.is_empty() {
            Err(Rejection::NoWorker(BTreeMap::new()))
        } else {
            Ok(workers)
        }
    }

    /// Returns whether a worker could get a request for one of its models now.
    ///
    /// # Errors
    /// The reason why not. A worker that is being readmitted after an ejection is eligible.
    pub fn eligibility(&self, worker: &Worker) -> Result<(), Ineligible> {
        self.dispatcher.eligibility(worker)
    }

    /// Returns whether an operator has drained, disabled or removed a worker. A pod that is merely not ready does not
    /// count.
    #[must_use]
    pub fn is_in_maintenance(&self, worker: &Worker) -> bool {
        let index = self.link.index_snapshot();
        let record = index.record(worker);
        let is_removed = record.is_some_and(|record| record.incarnation.is_removed());
        is_removed || worker.operator_drain(record).is_some()
    }

    /// Tells the router which base models each worker served before this gateway started. They only explain failures, and
    /// no request is routed by them. Only the first call has an effect.
    pub fn set_earlier_models(&self, by_worker: BTreeMap<String, BTreeSet<String>>) {
        self.fleet.earlier_models.get_or_init(|| by_worker);
    }

    /// Returns what [`Self::set_earlier_models`] says about a worker, unless its current models are known.
    #[must_use]
    pub fn earlier_models(&self, worker: &Worker) -> Option<&BTreeSet<String>> {
        self.fleet.earlier_models_of(worker)
    }

    /// Returns the number of listed workers whose first health check and probe have not been applied yet.
    #[must_use]
    pub fn unchecked_workers(&self) -> usize {
        let unchecked = self
            .fleet_snapshot()
            .workers()
            .filter(|worker| !worker.is_known())
            .count();
        unchecked.max(usize::from(self.fleet.is_outdated()))
    }

    /// Returns the load that the worker reports beyond that of all connected gateways.
    #[must_use]
    pub fn external_load(&self, worker: &Worker) -> Load {
        worker.load.external(
            self.link.mesh_load(worker).queued_tokens,
            &worker.prefill_rate(),
            self.clock.now(),
        )
    }

    /// Returns the most requests that all gateways together may send a worker, or `None` if no limit is enforced. A
    /// learned limit is enforced only with admission control or several tenants.
    #[must_use]
    pub fn concurrency_limit(&self, worker: &Worker) -> Option<u32> {
        let fleet = self.fleet_snapshot();
        let scheduler = self.schedulers.get(fleet.pool_of(worker)?);
        scheduler.handle(|scheduler, context| scheduler.concurrency_limit(context, worker))
    }

    /// Returns the tokens of a pool's live conversations as a share of its caches. `None`: their sizes are unknown, or
    /// too few conversations return soon.
    #[must_use]
    pub fn working_set_ratio(&self, pool: &Pool) -> Option<f64> {
        let scheduler = self.schedulers.find(pool)?;
        scheduler.handle(|scheduler, context| scheduler.working_set_ratio(context))
    }

    /// Like [`Self::working_set_ratio`], but with each cache size multiplied by its [`Worker::kv_budget_ratio`].
    #[must_use]
    pub fn kv_budget_utilization(&self, pool: &Pool) -> Option<f64> {
        let scheduler = self.schedulers.find(pool)?;
        scheduler.handle(|scheduler, context| scheduler.kv_budget_utilization(context))
    }

    /// Returns [`Self::kv_budget_utilization`], or else [`Self::pinned_ratio`], for a single worker.
    #[must_use]
    pub fn cache_utilization(&self, worker: &Worker) -> Option<f64> {
        let fleet = self.fleet_snapshot();
        let scheduler = self.schedulers.find(fleet.pool_of(worker)?);
        let of_budget = scheduler.and_then(|scheduler| {
            scheduler.handle(|scheduler, context| scheduler.cache_utilization(context, worker))
        });
        if of_budget.is_some() {
            return of_budget;
        }

        let index = self.link.index_snapshot();
        let size = index.worker(worker.no())?.capacity_tokens?;
        Some(self.link.mesh_load(worker).pinned_tokens as f64 / size.max(1) as f64)
    }

    /// Returns the tokens of the requests in flight as a share of a pool's caches; `None` if their sizes are unknown.
    #[must_use]
    pub fn pinned_ratio(&self, pool: &Pool) -> Option<f64> {
        let fleet = self.fleet_snapshot();
        let index = self.link.index_snapshot();

        let mut pinned = 0.0;
        let mut size = 0.0;
        for worker in fleet.resolve(pool.workers()) {
            if self.eligibility(worker).is_err() {
                continue;
            }
            size += index.worker(worker.no())?.capacity_tokens? as f64;
            pinned += self.link.mesh_load(worker).pinned_tokens as f64;
        }
        (size > 0.0).then(|| pinned / size)
    }

    /// Returns the number of requests that wait for a cold start, by model. Models without such requests are missing.
    #[must_use]
    pub fn cold_start_demand(&self) -> BTreeMap<ModelName, usize> {
        self.dispatcher.demands.by_model()
    }

    /// Returns the counts of the mesh node's events, over all its replica IDs.
    #[must_use]
    pub fn mesh_events(&self) -> MeshEventCounts {
        self.mesh_events.lock().clone()
    }

    /// Returns how many requests were routed without their worker's KV events, because `rule` is unknown.
    #[must_use]
    pub fn unknown_rule_requests(&self, rule: UnknownRule) -> u64 {
        self.scorer.unknown_rule_requests(rule)
    }

    /// Returns the numbers of this gateway's pending prompts.
    #[must_use]
    pub fn pending_prompts(&self) -> PendingCounts {
        self.scorer.pending.lock().counts()
    }

    /// Returns the number of prompts that were read as text although the block size in tokens is known, by reason.
    pub fn untokenized(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let counts = self
            .untokenized
            .iter()
            .map(|count| count.load(Ordering::Relaxed));
        TokenizeError::VARIANTS
            .iter()
            .map(|why| why.name())
            .zip(counts)
    }
}

/// Returns the listed workers that are in other zones.
fn remote_workers(fleet: &FleetSnapshot) -> BTreeSet<WorkerId> {
    let remote = fleet.workers().filter(|worker| worker.is_remote());
    remote.map(|worker| worker.id().clone()).collect()
}
