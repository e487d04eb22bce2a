//! The full embedding API: a router, its connection to the mesh, and their background tasks.
//!
//! *Coverage* is the replicated record of which workers have cached which prompt prefixes. A *lease* represents a
//! request's assignment to a worker, and counts as load until it ends.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use covey_crdt::id::WorkerId;
use covey_mesh::status::Phase;
use covey_mesh_net::{Mesh, Secrets};
use covey_prompt::{Api, Request, Tenant, Work};
use covey_router::workers::Drain;
use covey_router::{
    Config, Dispatch, IDLE_TICK, Lease, LimitReached, Permit, Quarantine, RateLimits, Rejection,
    Router, TICK, WorkerSpec, session,
};
use http::HeaderMap;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep_until, timeout};

use super::registry::{self, Registry};
use super::subscribers::{self, FeedBoard, Inbox, SubscriberView};
use super::{client, peers, probes};
use crate::member::{Leaving, Member};
use crate::start_error::StartError;
use crate::supervisor::supervise;

/// Everything that a gateway needs except the HTTP server. None of its methods block.
///
/// Dropping it stops the background tasks and the mesh thread without a graceful shutdown, which can block for up to
/// half a second. Existing leases stay valid, and queued requests fail with [`Rejection::NoWorker`].
///
/// A background task that panics is logged and restarted.
pub struct Covey {
    registry: Arc<Registry>,
    feeds: Arc<FeedBoard>,
    has_joined: AtomicBool,
    /// Keeps running after [`Self::leave`], because requests may still be queued.
    _ticker: JoinSet<()>,
    tasks: Mutex<JoinSet<()>>,
    /// Declared last, so that the tasks are dropped before the mesh.
    member: Member,
}

impl Covey {
    /// Joins the mesh and starts probing the workers. Must be called from within a tokio runtime.
    ///
    /// # Errors
    /// [`StartError`] if an address is in use or the configuration cannot be used.
    pub fn start(config: Config) -> Result<Self, StartError> {
        config.workers.iter().try_for_each(registry::check_url)?;
        let client = client::new(None).map_err(|error| StartError::Client(error.into()))?;

        let inbox = Arc::new(Inbox::default());
        let member = Member::start(config.clone(), Some(Arc::<Inbox>::clone(&inbox)))?;
        let router = Arc::clone(&member.router);
        let mesh = &member.mesh;
        let changed = Arc::clone(&inbox.records_changed);
        let registry = Arc::new(Registry::new(Arc::clone(&router), config, changed));
        let feeds = Arc::new(FeedBoard::default());

        // The ticker signals `changes` when the workers or settings change.
        let changes = watch::Sender::new(());
        let probe_context = probes::Context {
            router: Arc::clone(&router),
            client,
            registry: Arc::clone(&registry),
            starts: Semaphore::new(probes::STARTS_MAX),
        };
        let subscriber_context = subscribers::Context::new(&router, mesh, inbox, &feeds);

        let mut tasks = JoinSet::new();
        tasks.spawn(probes::run(probe_context, changes.subscribe()));
        tasks.spawn(subscribers::run(subscriber_context, changes.subscribe()));
        tasks.spawn(supervise("peer status", {
            let router = Arc::clone(&router);
            let mesh = mesh.clone();
            move || peers::watch(Arc::clone(&router), mesh.clone())
        }));
        tasks.spawn(supervise("worker registry", {
            let registry = Arc::clone(&registry);
            move || Arc::clone(&registry).watch()
        }));

        let mut ticker = JoinSet::new();
        ticker.spawn(supervise("ticker", move || {
            tick(Arc::clone(&router), changes.clone())
        }));

        Ok(Self {
            member,
            registry,
            feeds,
            has_joined: AtomicBool::new(false),
            _ticker: ticker,
            tasks: Mutex::new(tasks),
        })
    }

    /// Extracts the model, prompt and session ID from a request. Pass `None` as `api` for endpoints that do not
    /// generate text. This never fails: a request that cannot be parsed is simply routed by load.
    pub async fn read(&self, api: Option<Api>, headers: &HeaderMap, body: &Bytes) -> Request {
        let router = self.router();
        let mut request = if router.is_slow_to_read(api, body.len()) {
            let task_router = Arc::clone(router);
            let task_body = body.clone();
            let read = spawn_blocking(move || task_router.read(api, &task_body)).await;
            // If the task fails, for example during shutdown, continue without the prompt.
            read.unwrap_or_else(|_| router.read(None, body))
        } else {
            router.read(api, body)
        };

        request.session = session(headers, None).or(request.session);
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
        Permit::new(self.router(), client, limits)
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

    /// Returns the mesh-wide quarantine of requests that have crashed engines.
    #[must_use]
    pub fn quarantine(&self) -> &Quarantine {
        self.router().quarantine()
    }

    /// Returns the router. Its configuration includes the workers that operators added.
    #[must_use]
    #[doc(hidden)]
    pub const fn router(&self) -> &Arc<Router> {
        &self.member.router
    }

    /// Returns the mesh handle, which provides status, peers and addresses.
    #[must_use]
    #[doc(hidden)]
    pub const fn mesh(&self) -> &Mesh {
        &self.member.mesh
    }

    /// Replaces the configuration, without affecting requests in flight or workers that were added at runtime.
    ///
    /// # Errors
    /// [`StartError`] if the configuration cannot be used, or changes a setting that [needs a
    /// restart](Config::keep_fixed).
    pub fn reconfigure(&self, config: Config) -> Result<(), StartError> {
        self.registry.reconfigure(config)
    }

    /// Returns whether the gateway has synced with the mesh and has run a health check on every worker.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.has_joined() && self.member.router.unchecked_workers() == 0
    }

    /// Returns whether the gateway has synced with the mesh at least once. Until then, requests are routed by load.
    #[must_use]
    pub fn has_joined(&self) -> bool {
        if self.has_joined.load(Ordering::Acquire) {
            return true;
        }

        let has_joined = self.member.mesh.basic_status().phase == Phase::Clean;
        if has_joined {
            // Pick up workers that were added through other gateways first, or we would briefly reject their models.
            self.registry.sync_added_workers();
            self.has_joined.store(true, Ordering::Release);
        }
        has_joined
    }

    /// Stops probing and leaves the mesh gracefully. Also saves the replica if a state directory is configured.
    pub fn leave(&self) -> Leaving {
        self.tasks.lock().abort_all();
        self.member.leave()
    }

    /// Replaces the mesh secrets during a rotation. [`Self::reconfigure`] still expects the original mesh settings,
    /// which you can copy with [`Config::keep_fixed`].
    pub fn set_secrets(&self, secrets: Secrets) {
        self.member.mesh.set_secrets(secrets);
    }

    /// Adds a worker to all gateways in the mesh. The others start using it once this gateway has read its metrics.
    ///
    /// # Errors
    /// [`StartError::Worker`] if it cannot be used, for example because another worker has its ID
    /// or URL, or it is outside of [`Config::allowed_networks`].
    pub fn add_worker(&self, worker: WorkerSpec) -> Result<(), StartError> {
        self.registry.add(worker)
    }

    /// Returns the workers that were added through other gateways but lie outside [`Config::allowed_networks`].
    #[must_use]
    pub fn refused_workers(&self) -> Vec<WorkerSpec> {
        self.registry.refused()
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

    /// Removes a worker and its coverage from the mesh. Gateways that have it in their configuration
    /// continue to use it. Returns `false` if the mesh thread is busy.
    #[must_use]
    pub fn remove_worker(&self, worker: &WorkerId) -> bool {
        self.registry.remove(worker)
    }

    /// Discards a worker's coverage on all gateways. Returns `false` if the mesh thread is busy.
    #[must_use]
    pub fn forget_worker(&self, worker: &WorkerId) -> bool {
        self.member.forget_worker(worker)
    }

    /// Returns the status of each worker's KV event stream.
    #[must_use]
    #[doc(hidden)]
    pub fn subscribers(&self) -> Vec<SubscriberView> {
        self.feeds.views(&self.member.router)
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
