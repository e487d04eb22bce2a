//! [`Covey`]: a router, its member of the mesh, and the tasks that drive both.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use covey_crdt::id::WorkerId;
use covey_mesh::status::Phase;
use covey_mesh_net::{Mesh, Secrets};
use covey_prompt::{Api, Client, Request, Work};
use covey_router::fleet::Drain;
use covey_router::{
    Config, Dispatch, IDLE_TICK, KeyLimits, Lease, LimitReached, Permit, Rejection, Router, TICK,
    WorkerSpec, session,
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

/// A running gateway without its HTTP server. No method blocks.
///
/// Dropping it stops its tasks and the mesh thread, without notifying the peers. This blocks for at
/// most half a second. Leases stay valid. Requests that wait get [`Rejection::NoWorker`].
///
/// A background task that panics is logged and restarted.
pub struct Covey {
    registry: Arc<Registry>,
    feeds: Arc<FeedBoard>,
    has_joined: AtomicBool,
    /// Continues after [`Self::leave`], because requests can still wait for a worker.
    _ticker: JoinSet<()>,
    tasks: Mutex<JoinSet<()>>,
    /// The last field, so that the tasks end before the mesh.
    member: Member,
}

impl Covey {
    /// Joins the mesh and starts to probe the workers. Call it within a tokio runtime.
    ///
    /// # Errors
    /// [`StartError`] if an address is in use or the configuration cannot be used.
    pub fn start(config: Config) -> Result<Self, StartError> {
        config.workers.iter().try_for_each(registry::check_url)?;
        let client = client::new(None).map_err(|error| StartError::Client(error.into()))?;
        let inbox = Arc::new(Inbox::default());
        let member = Member::start(config.clone(), Some(Arc::<Inbox>::clone(&inbox)))?;
        let (router, mesh) = (Arc::clone(&member.router), &member.mesh);
        let changed = Arc::clone(&inbox.records_changed);
        let registry = Arc::new(Registry::new(Arc::clone(&router), config, changed));
        let feeds = Arc::new(FeedBoard::default());
        let (ticks, changes) = (watch::Sender::new(()), watch::Sender::new(()));
        let (mut ticker, mut tasks) = (JoinSet::new(), JoinSet::new());
        let probing = probes::Context {
            router: Arc::clone(&router),
            client,
            registry: Arc::clone(&registry),
            ticks: ticks.subscribe(),
            starts: Semaphore::new(probes::STARTS_MAX),
        };
        let subscribing = subscribers::Context::new(&router, mesh, inbox, &feeds);
        tasks.spawn(probes::run(probing, changes.subscribe()));
        tasks.spawn(subscribers::run(subscribing, changes.subscribe()));
        tasks.spawn(supervise("peer status", {
            let router = Arc::clone(&router);
            let mesh = mesh.clone();
            move || peers::watch(Arc::clone(&router), mesh.clone())
        }));
        tasks.spawn(supervise("worker registry", {
            let registry = Arc::clone(&registry);
            move || Arc::clone(&registry).watch()
        }));
        ticker.spawn(supervise("ticker", move || {
            tick(Arc::clone(&router), ticks.clone(), changes.clone())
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

    /// Reads the model, the prompt and the session of a request. `api` is `None` for APIs that generate no text. It
    /// cannot fail: a request whose prompt cannot be read is routed by load.
    pub async fn read(&self, api: Option<Api>, headers: &HeaderMap, body: &Bytes) -> Request {
        let router = self.router();
        let mut request = if router.is_slow_to_read(api, body.len()) {
            let (reader, whole) = (Arc::clone(router), body.clone());
            let read = spawn_blocking(move || reader.read(api, &whole)).await;
            // The runtime shuts down.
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

    /// Counts a request against the limits of its API key, which hold for all gateways together. For a limit of tokens,
    /// also call [`Permit::reserve`] and [`Dispatch::with_permit`].
    ///
    /// # Errors
    /// [`LimitReached`], for which the client should get status 429.
    pub fn permit(&self, client: Client, limits: KeyLimits) -> Result<Permit, LimitReached> {
        Permit::new(self.router(), client, limits)
    }

    /// Starts the course of a request, with waiting and retries.
    #[must_use]
    pub fn dispatch(&self, request: Request) -> Dispatch {
        self.router().dispatch(request)
    }

    /// Selects a worker now, for gateways that neither wait nor retry.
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
        &self.member.router
    }

    /// Returns the member of the mesh: its status, peers and addresses.
    #[must_use]
    #[doc(hidden)]
    pub const fn mesh(&self) -> &Mesh {
        &self.member.mesh
    }

    /// Replaces the configuration. Requests in flight continue, and workers that operators added stay.
    ///
    /// # Errors
    /// [`StartError`] if the configuration cannot be used, or changes a setting that [needs a
    /// restart](Config::keep_fixed).
    pub fn reconfigure(&self, config: Config) -> Result<(), StartError> {
        self.registry.reconfigure(config)
    }

    /// Returns whether the gateway has received the coverage of the mesh and has checked every
    /// worker.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.has_joined() && self.member.router.unchecked_workers() == 0
    }

    /// Returns whether the gateway has received the coverage of the mesh at least once. Until then,
    /// requests are routed by load.
    #[must_use]
    pub fn has_joined(&self) -> bool {
        if self.has_joined.load(Ordering::Acquire) {
            return true;
        }
        let has_joined = self.member.mesh.condition().phase == Phase::Clean;
        if has_joined {
            // Otherwise, a ready gateway would reject the models of added workers for a moment.
            self.registry.use_added();
            self.has_joined.store(true, Ordering::Release);
        }
        has_joined
    }

    /// Stops the probes, tells the peers that this gateway leaves, and saves the replica if that is configured.
    pub fn leave(&self) -> Leaving {
        self.tasks.lock().abort_all();
        self.member.leave()
    }

    /// Replaces the secrets of the mesh, for a rotation. [`Self::reconfigure`] still expects the mesh settings of the
    /// start, which [`Config::keep_fixed`] copies.
    pub fn set_secrets(&self, secrets: Secrets) {
        self.member.mesh.set_secrets(secrets);
    }

    /// Adds a worker on all gateways of the mesh. The others use it when this gateway has read its
    /// metrics.
    ///
    /// # Errors
    /// [`StartError::Worker`] if it cannot be used, for example because another worker has its ID
    /// or URL, or it is outside of [`Config::allowed_networks`].
    pub fn add_worker(&self, worker: WorkerSpec) -> Result<(), StartError> {
        self.registry.add(worker)
    }

    /// Returns the workers that other gateways have added, and that are outside of [`Config::allowed_networks`].
    #[must_use]
    pub fn refused_workers(&self) -> Vec<WorkerSpec> {
        self.registry.refused()
    }

    /// Makes all gateways send no new requests to a worker, until its engine restarts. Its conversations can continue
    /// for the time `grace`. Returns `false` if the mesh thread is busy.
    #[must_use]
    pub fn drain_worker(&self, worker: &WorkerId, grace: Duration) -> bool {
        let drain = Drain::new(grace, self.router().clock());
        self.router().link().set_drain(worker, Some(drain))
    }

    /// Ends the drain of a worker. Returns `false` if the mesh thread is busy.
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

    /// Removes all coverage of a worker from the mesh. Returns `false` if the mesh thread is busy.
    #[must_use]
    pub fn forget_worker(&self, worker: &WorkerId) -> bool {
        self.member.forget_worker(worker)
    }

    /// Returns the feeds of this gateway's workers: the state of the subscribers, and the replicated
    /// state.
    #[must_use]
    #[doc(hidden)]
    pub fn subscribers(&self) -> Vec<SubscriberView> {
        self.feeds.views(&self.member.router)
    }
}

/// Calls [`Router::tick`]. Reports each call to `ticks`, and new workers, settings or descriptions
/// to `changes`.
async fn tick(router: Arc<Router>, ticks: watch::Sender<()>, changes: watch::Sender<()>) {
    let mut config = None;
    loop {
        let ticked = Instant::now();
        let current = router.config();
        let is_same = config.is_some_and(|config| Arc::ptr_eq(&config, &current));
        config = Some(current);
        if router.tick() || !is_same {
            changes.send_replace(());
        }
        ticks.send_replace(());
        if timeout(IDLE_TICK, poll_fn(|cx| router.poll_tick(cx)))
            .await
            .is_ok()
        {
            sleep_until(ticked + TICK).await;
        }
    }
}
