//! [`Covey`] adds probing to a [`Member`]: health checks, model lists, metrics scrapes and KV event subscriptions.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use covey_crdt::id::WorkerId;
use covey_router::{Config, WorkerSpec};
use tokio::sync::Semaphore;

use super::registry::{self, Registry};
use super::{client, model_memory, probes};
use crate::member::Member;
use crate::start_error::StartError;
use crate::supervisor::supervise;

/// Everything that a gateway needs except the HTTP server: a [`Member`] that watches its HTTP workers itself.
///
/// It dereferences to the member, whose methods route the requests.
pub struct Covey {
    registry: Arc<Registry>,
    has_joined: AtomicBool,
    member: Member,
}

impl Covey {
    /// Joins the mesh and starts probing the workers.
    ///
    /// # Errors
    /// [`StartError`] if an address is in use or the configuration cannot be used.
    pub fn start(config: Config) -> Result<Self, StartError> {
        config.workers.iter().try_for_each(registry::check_url)?;
        let client = client::new(None).map_err(|error| StartError::Client(error.into()))?;

        let member = Member::launch(config.clone())?;
        if let Some(state) = &config.mesh.state {
            member.spawn(model_memory::start(
                member.router(),
                &state.dir,
                member.changes(),
            ));
        }

        let registry = Arc::new(Registry::new(&member, config));
        let probe_context = probes::Context {
            router: Arc::clone(member.router()),
            client,
            registry: Arc::clone(&registry),
            starts: Semaphore::new(probes::STARTS_MAX),
        };

        member.spawn(probes::run(probe_context, member.changes()));
        member.spawn(supervise("worker registry", {
            let registry = Arc::clone(&registry);
            move || Arc::clone(&registry).watch()
        }));

        Ok(Self {
            registry,
            has_joined: AtomicBool::new(false),
            member,
        })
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
        self.has_joined() && self.member.is_ready()
    }

    /// Returns whether the gateway has synced with the mesh at least once. Until then, requests are routed by load.
    #[must_use]
    pub fn has_joined(&self) -> bool {
        if self.has_joined.load(Ordering::Acquire) {
            return true;
        }

        let has_joined = self.member.has_joined();
        if has_joined {
            // Pick up workers that were added through other gateways first, or we would briefly reject their models.
            self.registry.sync_added_workers();
            self.has_joined.store(true, Ordering::Release);
        }
        has_joined
    }

    /// Adds a worker to all gateways in the mesh that allow its address and its zone. The others start using it once
    /// this gateway has read its metrics.
    ///
    /// # Errors
    /// [`StartError::Worker`] if it cannot be used, for example because another worker has its ID
    /// or URL, or it is outside of [`Config::allowed_networks`] or [`Config::allowed_zones`].
    pub fn add_worker(&self, worker: WorkerSpec) -> Result<(), StartError> {
        self.registry.add(worker)
    }

    /// Returns whether a worker was added at runtime, through any gateway.
    #[must_use]
    pub fn is_added(&self, worker: &WorkerId) -> bool {
        self.registry.is_added(worker)
    }

    /// Returns the workers that were added through other gateways but lie outside [`Config::allowed_networks`].
    #[must_use]
    pub fn refused_workers(&self) -> Vec<WorkerSpec> {
        self.registry.refused()
    }

    /// Returns whether a worker that is added on another gateway would be among the [`Self::refused_workers`].
    #[must_use]
    #[doc(hidden)]
    pub fn refuses(&self, spec: &WorkerSpec) -> bool {
        self.registry.refuses(spec)
    }

    /// Removes a worker and its coverage from the mesh. Gateways that have it in their configuration
    /// continue to use it. Returns `false` if the mesh thread is busy.
    #[must_use]
    pub fn remove_worker(&self, worker: &WorkerId) -> bool {
        self.registry.remove(worker)
    }
}

impl Deref for Covey {
    type Target = Member;

    fn deref(&self) -> &Member {
        &self.member
    }
}
