//! [`Member`] is the embedding API for a gateway that owns its workers, called the *host*.
//!
//! *Coverage* is the replicated record of which workers have cached which prompt prefixes. A *lease* represents a
//! request's assignment to a worker, and counts as load until it ends. No call waits for a peer or for the mesh thread
//! (I11: a mesh fault never fails a request).

mod hosted;
mod lookup;
mod node;
mod peers;
mod prompt;
mod task_runtime;
#[cfg(test)]
mod tests;

use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use covey_crdt::id::WorkerId;
use covey_mesh::input::Local;
use covey_mesh_net::{Mesh, Secrets};
use covey_prompt::{Api, Request, Tenant, Work};
use covey_router::workers::Drain;
use covey_router::{
    Config, Dispatch, EngineMetrics, IDLE_TICK, InvalidConfig, Lease, LimitReached, Permit,
    RateLimits, Rejection, Router, TICK, UnknownWorker, WorkerSpec, is_client_retry, session,
};
use http::HeaderMap;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

pub(crate) use self::hosted::HostedWorkers;
pub use self::lookup::{IntoRequest, Lookup};
pub use self::node::Leaving;
use self::node::Node;
pub use self::prompt::Prompt;
use self::task_runtime::TaskRuntime;
use crate::start_error::StartError;
use crate::subscribers::{self, Inbox, KvEventFeed, SubscriberView};
use crate::supervisor::supervise;

/// A member of the mesh, with cache-aware routing and admission control. It never contacts a worker.
///
/// Dropping it stops the background tasks and the mesh thread without a graceful shutdown, which can block for up to
/// half a second. Existing leases stay valid, and queued requests fail with [`Rejection::NoWorker`].
///
/// A background task that panics is logged and restarted.
pub struct Member {
    pub(crate) workers: Arc<HostedWorkers>,
    pub(crate) subscribers: Arc<subscribers::Context>,
    /// Signalled when the workers, their KV event sources or the settings change.
    changes: watch::Sender<()>,
    /// Set by [`peers::watch`].
    has_joined: Arc<AtomicBool>,
    /// Keeps running after [`Self::leave`], because requests may still be queued.
    _ticker: JoinSet<()>,
    tasks: Mutex<JoinSet<()>>,
    /// Declared after the tasks, so that they are dropped before the mesh.
    node: Node,
    runtime: TaskRuntime,
}

impl Member {
    /// Starts joining the mesh and returns immediately. `config.workers` are passed to [`Self::set_workers`].
    ///
    /// The background tasks run on the current tokio runtime, which needs timers. Outside a runtime, they get a thread.
    ///
    /// # Errors
    /// [`StartError`] if an address is in use or the configuration cannot be used.
    pub fn start(mut config: Config) -> Result<Self, StartError> {
        let workers = std::mem::take(&mut config.workers);
        let member = Self::launch(config)?;
        member.set_workers(workers)?;
        Ok(member)
    }

    /// Starts a member without hosted workers. The caller has to probe `config.workers`.
    pub(crate) fn launch(config: Config) -> Result<Self, StartError> {
        let runtime = TaskRuntime::current_or_new().map_err(StartError::Thread)?;
        let inbox = Arc::new(Inbox::default());
        let node = Node::start(config.clone(), Arc::<Inbox>::clone(&inbox), &runtime.handle)?;
        let changes = watch::Sender::new(());

        let start_ticker = {
            let router = Arc::clone(&node.router);
            let changes = changes.clone();
            move || tick(Arc::clone(&router), changes.clone())
        };
        let mut ticker = JoinSet::new();
        ticker.spawn_on(supervise("ticker", start_ticker), &runtime.handle);

        let member = Self {
            workers: Arc::new(HostedWorkers::new(&node.router, config, &runtime.handle)),
            subscribers: Arc::new(subscribers::Context::new(&node.router, &node.mesh, inbox)),
            changes,
            has_joined: Arc::default(),
            _ticker: ticker,
            tasks: Mutex::default(),
            node,
            runtime,
        };

        member.spawn(subscribers::run(
            Arc::clone(&member.subscribers),
            member.changes(),
        ));
        member.spawn(supervise("peer status", {
            let router = Arc::clone(member.router());
            let mesh = member.mesh().clone();
            let has_joined = Arc::clone(&member.has_joined);
            move || peers::watch(Arc::clone(&router), mesh.clone(), Arc::clone(&has_joined))
        }));
        Ok(member)
    }

    /// Runs a task until the member leaves the mesh.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.lock().spawn_on(task, &self.runtime.handle);
    }

    /// Returns a receiver that is signalled now, and whenever the workers or the settings change.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        let mut changes = self.changes.subscribe();
        changes.mark_changed();
        changes
    }

    /// Replaces the host's workers. Workers that stay keep their state, and new ones start out healthy.
    ///
    /// All gateways must use the same ID for a worker. The URL can be empty or have any scheme. A worker without
    /// [`WorkerSpec::models`] serves [`Config::models`], or else any model. The mesh discards a worker's coverage a
    /// minute after the gateways in its zone have stopped listing it, unless another gateway still does.
    /// A worker without a [`WorkerSpec::zone`] counts as local in every zone.
    ///
    /// # Errors
    /// [`InvalidConfig`] if two workers have the same ID, or there are more than 4,096. Nothing has changed then.
    pub fn set_workers(&self, workers: Vec<WorkerSpec>) -> Result<(), InvalidConfig> {
        self.workers.set(workers)
    }

    /// Reports a worker's health, which affects only this gateway. An unhealthy worker gets requests only if no worker
    /// is healthy. Workers that were not passed to [`Self::set_workers`] are ignored.
    pub fn report_health(&self, worker: &WorkerId, is_healthy: bool) {
        self.workers
            .report(worker, |reporter| reporter.set_health(is_healthy));
    }

    /// Reports a worker's cache size, boot ID or load. Each report replaces the previous one as a whole.
    ///
    /// Call this right after reading the values, and never repeat old gauges: they override Covey's own estimates.
    /// Gauges expire after about 15 s. Workers that were not passed to [`Self::set_workers`] are ignored.
    pub fn report_metrics(&self, worker: &WorkerId, metrics: EngineMetrics) {
        self.workers
            .report(worker, |reporter| reporter.record_metrics(metrics));
    }

    /// Waits until a worker's metrics should be read, and returns that worker. This method is cancel-safe.
    ///
    /// Hosts may poll on their own schedule instead. But with this one, only two gateways read each worker, and they do
    /// so up to five times per second while requests are queued.
    pub async fn next_metrics_request(&self) -> WorkerId {
        self.workers.next_metrics_request().await
    }

    /// Discards a worker's coverage and cache size on all gateways, but keeps its drain and stored responses. Call this
    /// to apply a larger cache size, or when an engine restarts and you report neither boot IDs nor token counters.
    ///
    /// Returns `false` if the mesh thread is busy.
    #[must_use]
    pub fn forget_worker(&self, worker: &WorkerId) -> bool {
        let worker = worker.clone();
        self.router()
            .link()
            .submit(Local::RaiseIncarnation { worker })
    }

    /// Opens the feed for a worker's KV events, replacing any earlier one. Drop it when the event stream breaks.
    #[must_use]
    pub fn kv_event_feed(&self, worker: &WorkerId) -> KvEventFeed {
        self.subscribers.feeds.open(worker, &self.changes)
    }

    /// Drains a worker on all gateways until its engine restarts. Existing conversations can keep using it for the
    /// `grace` period. Returns `false` if the mesh thread is busy.
    #[must_use]
    pub fn drain_worker(&self, worker: &WorkerId, grace: Duration) -> bool {
        let drain = Drain::new(grace, self.router().clock());
        self.router().link().set_drain(worker, Some(drain))
    }

    /// Returns a drained worker to service. Returns `false` if the mesh thread is busy.
    #[must_use]
    pub fn undrain_worker(&self, worker: &WorkerId) -> bool {
        self.router().link().set_drain(worker, None)
    }

    /// Keeps a worker out of service on all gateways, with all its data-parallel ranks, until [`Self::enable_worker`].
    /// Unlike a drain, this outlasts engine restarts and gaps in service discovery. Returns `false` if the mesh thread is
    /// busy, or if the worker's name is longer than 244 bytes.
    #[must_use]
    pub fn disable_worker(&self, worker: &WorkerId, grace: Duration) -> bool {
        let drain = Drain::new(grace, self.router().clock());
        self.router()
            .link()
            .set_maintenance(worker.name(), Some(drain))
            == Ok(true)
    }

    /// Ends [`Self::disable_worker`]. Returns `false` if the mesh thread is busy.
    #[must_use]
    pub fn enable_worker(&self, worker: &WorkerId) -> bool {
        self.router().link().set_maintenance(worker.name(), None) == Ok(true)
    }

    /// Finds the workers that have a prefix of a prompt cached or in flight, for a host with its own routing policy.
    /// Choose one of the [`Lookup::workers`], and pass it to [`Self::record`].
    ///
    /// `prompt` is a [`Prompt`], or a request from [`Self::request`] or [`Self::read`]. There are no holders while the
    /// member is joining the mesh, or its mesh thread is stalled.
    #[must_use]
    pub fn lookup(&self, prompt: impl IntoRequest) -> Lookup {
        let request = prompt.into_request(self.router());
        Lookup {
            holders: self.router().holders(&request),
            request: Arc::new(request),
            router: Arc::clone(self.router()),
        }
    }

    /// Records that the host sends a prompt to `worker`, even if that worker is unhealthy, drained or full, or lacks the
    /// model. For a retry, call this again with the same lookup.
    ///
    /// While the lease exists, all gateways see the request's load, and report its prompt as pending. The prompt counts
    /// as cached from [`Lease::first_token`] or [`End::Completed`](crate::End::Completed) on. If the lease fails or is
    /// dropped before that, the worker is no longer a holder. A [decode worker](crate::Role::Decode) only gets the load,
    /// and so does a request for a model that no worker serves.
    ///
    /// # Errors
    /// [`UnknownWorker`] if the worker is not among this gateway's [workers](Self::set_workers).
    pub fn record(&self, lookup: &Lookup, worker: &WorkerId) -> Result<Lease, UnknownWorker> {
        self.router().record(&lookup.request, worker)
    }

    /// Hashes a prompt of text or token IDs. Set the tenant, the priority and the candidate workers on the result.
    ///
    /// If you will not report the first token when it arrives, also clear [`Request::is_stream`].
    #[must_use]
    pub fn request(&self, prompt: Prompt<'_>) -> Request {
        prompt.hash(self.router())
    }

    /// Extracts the model, prompt and session ID from a request. Pass `None` as `api` for endpoints that do not
    /// generate text. This never fails: a request that cannot be parsed is simply routed by load.
    pub async fn read(&self, api: Option<Api>, headers: &HeaderMap, body: &Bytes) -> Request {
        let router = self.router();
        let mut request = if router.is_slow_to_read(api, body.len()) {
            let task_router = Arc::clone(router);
            let task_body = body.clone();
            let read = self
                .runtime
                .handle
                .spawn_blocking(move || task_router.read(api, &task_body))
                .await;
            // If the task fails, for example during shutdown, continue without the prompt.
            read.unwrap_or_else(|_| router.read(None, body))
        } else {
            router.read(api, body)
        };

        request.session = session(headers, None).or(request.session);
        request.is_client_retry = is_client_retry(headers);
        if api.is_none() {
            request.work = Work::Computation;
        }
        request
    }

    /// Counts a request against its tenant's rate limits, which apply across all gateways. To enforce a token quota,
    /// also call [`Permit::reserve`] and [`Dispatch::with_permit`].
    ///
    /// # Errors
    /// Returns [`LimitReached`] if the tenant is over a limit. The gateway should respond with status 429.
    pub fn permit(&self, client: Tenant, limits: RateLimits) -> Result<Permit, LimitReached> {
        self.router().rate_limiter().permit(client, limits)
    }

    /// Starts routing a request, with queueing and failover.
    #[must_use]
    pub fn dispatch(&self, request: Request) -> Dispatch {
        self.router().dispatch(request)
    }

    /// Selects a worker immediately, without queueing or failover.
    ///
    /// # Errors
    /// [`Rejection`] if no worker is eligible.
    pub fn route(&self, request: Request) -> Result<Lease, Rejection> {
        self.router().route(&Arc::new(request))
    }

    /// Returns the router. Its configuration includes the workers that operators added.
    #[must_use]
    #[doc(hidden)]
    pub const fn router(&self) -> &Arc<Router> {
        &self.node.router
    }

    /// Returns the mesh handle, which provides status, peers and addresses.
    #[must_use]
    #[doc(hidden)]
    pub const fn mesh(&self) -> &Mesh {
        &self.node.mesh
    }

    /// Replaces the settings, without affecting requests in flight. `config.workers` is ignored.
    ///
    /// # Errors
    /// [`StartError`] if the configuration cannot be used, or changes a setting that [needs a
    /// restart](Config::keep_fixed).
    pub fn reconfigure(&self, config: Config) -> Result<(), StartError> {
        Ok(self.workers.set_settings(config)?)
    }

    /// Replaces the mesh secrets during a rotation. [`Self::reconfigure`] still expects the original mesh settings,
    /// which you can copy with [`Config::keep_fixed`].
    pub fn set_secrets(&self, secrets: Secrets) {
        self.node.mesh.set_secrets(secrets);
    }

    /// Returns whether the gateway has synced with the mesh at least once. Until then, requests are routed by load.
    #[must_use]
    pub fn has_joined(&self) -> bool {
        self.has_joined.load(Ordering::Acquire)
    }

    /// Returns whether the gateway has joined the mesh, and the mesh knows all of its healthy workers.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.has_joined() && self.router().unchecked_workers() == 0 && self.workers.are_registered()
    }

    /// Returns the address that other gateways can use as a seed, or `None` if this gateway runs standalone.
    #[must_use]
    pub fn address(&self) -> Option<SocketAddr> {
        self.mesh().advertised_address()
    }

    /// Leaves the mesh gracefully, so that peers do not report this gateway as dead. Also saves the replica if a state
    /// directory is configured.
    pub fn leave(&self) -> Leaving {
        self.tasks.lock().abort_all();
        self.node.leave()
    }

    /// Returns the status of each worker's KV event stream.
    #[must_use]
    #[doc(hidden)]
    pub fn subscribers(&self) -> Vec<SubscriberView> {
        self.subscribers.views()
    }
}

/// Drives the router's periodic work. Signals `changes` when the configuration or the worker pools have changed.
async fn tick(router: Arc<Router>, changes: watch::Sender<()>) {
    let mut previous_config = None;
    loop {
        let last_tick = Instant::now();
        let config = router.config();
        let config_changed =
            previous_config.is_none_or(|previous| !Arc::ptr_eq(&previous, &config));
        previous_config = Some(config);

        let pools_changed = router.tick();
        if pools_changed || config_changed {
            changes.send_replace(());
        }

        // Tick every `IDLE_TICK`, or sooner if the router asks for it, but at most once per `TICK`.
        let requested = timeout(IDLE_TICK, poll_fn(|cx| router.poll_tick(cx))).await;
        if requested.is_ok() {
            sleep_until(last_tick + TICK).await;
        }
    }
}
