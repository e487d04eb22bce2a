//! [`Gateway`]: the state that all requests and tasks share.
//!
//! Not here: starting and stopping (`run`), handling a request (`proxy`).

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use covey::Covey;
use covey::router::Plugin;
use covey::runtime::workers::{Worker, Workers};
use covey_mesh::net::Mesh;
use covey_mesh::status::{Phase, Status};
use tokio::sync::{Notify, Semaphore};
use tokio::time::timeout;
use tower::retry::budget::TpsBudget;

use super::clock::unix_ms;
use crate::config::{Config, ConfigError, Found};
use crate::http::keys::{KeyUsage, Keys};
use crate::http::request_id::RequestIds;
use crate::http::upload::Budget;
use crate::proxy::admission::Admission;
use crate::proxy::prompt::Encoding;
use crate::proxy::upstream::Upstream;
use crate::status::warnings;
use crate::telemetry::counters::Counters;
use crate::telemetry::decisions::Decisions;

/// Limit of requests that are sent again after a busy response: a fifth of all requests in ten seconds, plus ten per second.
const RETRIES_WINDOW: Duration = Duration::from_secs(10);
const RETRIES_PER_S: u32 = 10;
const RETRIES_SHARE: f32 = 0.2;

/// Time limit for requesting the current status from the mesh thread.
const STATUS_TIMEOUT: Duration = Duration::from_millis(100);

/// Whether clients can use this gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Readiness {
    /// Clients can use it.
    Ready,
    /// The replica has not been clean yet: its view of the mesh is empty or partial.
    Joining(Phase),
    /// This many workers have not been checked for the first time.
    Checking(usize),
    /// Every worker is down or drained, or none was found.
    NoWorker,
    /// The gateway is shutting down.
    Draining,
}

impl Readiness {
    /// Returns the reason in one line.
    #[must_use]
    pub fn reason(self) -> String {
        match self {
            Self::Ready => "ready".to_owned(),
            Self::Joining(phase) => {
                let phase = match phase {
                    Phase::Joining => "joining",
                    Phase::Clean => "clean",
                    Phase::Dirty => "dirty",
                };
                format!(
                    "the replica is {phase}: waiting until it has all coverage of the mesh, or is alone"
                )
            }
            Self::Checking(workers) => format!("{workers} workers have not been checked yet"),
            Self::NoWorker => "no worker can be used".to_owned(),
            Self::Draining => "shutting down: requests in flight are completed".to_owned(),
        }
    }
}

/// Reads the configuration again.
pub type ConfigSource = Box<dyn Fn() -> Result<Config, ConfigError> + Send + Sync>;

/// A running gateway.
pub struct Gateway {
    pub(crate) config: ArcSwap<Config>,
    pub(crate) source: ConfigSource,
    pub(crate) reloading: Mutex<()>,
    /// Notified after a reload, so that the new services are looked up.
    pub(crate) reloaded: Notify,
    /// Addresses of services, as they were last found.
    pub(crate) found: Mutex<Found>,
    /// Notified when they have changed.
    pub(crate) found_changed: Notify,
    pub(crate) keys: ArcSwap<Keys>,
    pub(crate) connections: ArcSwap<Semaphore>,
    pub(crate) body_memory: ArcSwap<Budget>,
    covey: Arc<Covey>,
    counters: Arc<Counters>,
    upstream: Upstream,
    retries: TpsBudget,
    admission: Admission,
    encoding: Encoding,
    decisions: Decisions,
    request_ids: RequestIds,
    draining: AtomicBool,
    started: Instant,
    started_unix: u64,
    was_ready: AtomicBool,
}

impl Gateway {
    pub(crate) fn new(config: Config, source: ConfigSource, covey: Arc<Covey>) -> Self {
        let start = format!(
            "{} {} {}",
            covey.config().mesh.name,
            std::process::id(),
            unix_ms()
        );
        let seed = xxhash_rust::xxh3::xxh3_64(start.as_bytes());
        Self {
            counters: Arc::default(),
            upstream: Upstream::new(covey.config().connect_timeout),
            covey,
            keys: ArcSwap::from_pointee(Keys::new(&config.keys, &Keys::default())),
            connections: ArcSwap::from_pointee(Semaphore::new(config.limits.connections)),
            body_memory: ArcSwap::from_pointee(Budget::new(config.limits.body_memory)),
            retries: TpsBudget::new(RETRIES_WINDOW, RETRIES_PER_S, RETRIES_SHARE),
            admission: Admission::default(),
            encoding: Encoding::default(),
            decisions: Decisions::new(config.decisions),
            request_ids: RequestIds::new(seed),
            draining: AtomicBool::new(false),
            started: Instant::now(),
            started_unix: unix_ms() / 1_000,
            config: ArcSwap::from_pointee(config),
            source,
            reloading: Mutex::new(()),
            reloaded: Notify::new(),
            found: Mutex::default(),
            found_changed: Notify::new(),
            was_ready: AtomicBool::new(false),
        }
    }

    /// Returns the current configuration.
    #[must_use]
    pub fn config(&self) -> Arc<Config> {
        self.config.load_full()
    }

    /// Returns the use of each API key.
    #[must_use]
    pub fn keys(&self) -> Vec<Arc<KeyUsage>> {
        self.keys.load().usage().cloned().collect()
    }

    /// Returns the routing library.
    #[must_use]
    pub const fn covey(&self) -> &Arc<Covey> {
        &self.covey
    }

    /// Returns the routing state.
    #[must_use]
    pub fn plugin(&self) -> &Plugin {
        self.covey.plugin()
    }

    /// Returns the member of the mesh.
    #[must_use]
    pub fn mesh(&self) -> &Mesh {
        self.covey.mesh()
    }

    /// Returns the current status of the mesh member, or the last one if the mesh thread is slow.
    pub(crate) async fn status(&self) -> Arc<Status> {
        timeout(STATUS_TIMEOUT, self.mesh().fresh_status())
            .await
            .unwrap_or_else(|_| self.mesh().status())
    }

    /// Returns the workers.
    #[must_use]
    pub fn workers(&self) -> Arc<Workers> {
        self.covey.workers()
    }

    /// Returns the counters.
    #[must_use]
    pub const fn counters(&self) -> &Arc<Counters> {
        &self.counters
    }

    pub(crate) const fn upstream(&self) -> &Upstream {
        &self.upstream
    }

    /// Budget of requests that are sent again after a worker answered that it is busy.
    pub(crate) const fn retries(&self) -> &TpsBudget {
        &self.retries
    }

    /// Requests that wait for a worker.
    pub(crate) const fn admission(&self) -> &Admission {
        &self.admission
    }

    /// Returns the number of requests that wait for a worker.
    #[must_use]
    pub fn waiting(&self) -> u64 {
        self.admission.len()
    }

    /// Returns the time since the start.
    #[must_use]
    pub fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    /// Returns the time of the start, in seconds since 1970.
    #[must_use]
    pub const fn started_unix(&self) -> u64 {
        self.started_unix
    }

    /// Limit of prompts that are encoded at the same time.
    pub(crate) const fn encoding(&self) -> &Encoding {
        &self.encoding
    }

    /// Returns the last decisions.
    #[must_use]
    pub const fn decisions(&self) -> &Decisions {
        &self.decisions
    }

    pub(crate) const fn request_ids(&self) -> &RequestIds {
        &self.request_ids
    }

    /// Starts the shutdown: clients should use another gateway.
    pub(crate) fn drain(&self) {
        self.draining.store(true, Ordering::Release);
    }

    /// Returns whether the gateway is shutting down.
    pub(crate) fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Acquire)
    }

    /// Returns the readiness and the text of `/readyz`: the reason, and the warnings of the mesh.
    pub(crate) fn readiness_text(&self) -> (Readiness, String) {
        let readiness = self.readiness();
        let (down, all) = (self.workers().down(), self.workers().all().len());
        let down = (down > 0).then(|| format!("{down} of {all} workers are down"));
        let workers = self.workers();
        let disputed = workers.all().iter().filter(|worker| worker.is_disputed());
        let disputed = disputed
            .map(|worker| format!("other gateways use the ID {} for another worker", worker.id));
        let warnings = down
            .into_iter()
            .chain(disputed)
            .chain(warnings(&self.mesh().status()));
        let lines: String = warnings.map(|text| format!("warning: {text}\n")).collect();
        (readiness, format!("{}\n{lines}", readiness.reason()))
    }

    /// Returns whether clients can use this gateway. After the replica was clean once, its temporary gaps do not matter here: they are
    /// reported for each request.
    #[must_use]
    pub fn readiness(&self) -> Readiness {
        if self.is_draining() {
            return Readiness::Draining;
        }
        if !self.covey.has_joined() {
            return Readiness::Joining(self.mesh().condition().phase);
        }
        let workers = self.workers();
        let is_usable = |worker: &Arc<Worker>| {
            worker.is_up() != Some(false) && !self.plugin().is_drained(&worker.id)
        };
        match workers.unknown() {
            // Workers that are found later are checked while the others are used.
            unknown if unknown > 0 && !self.was_ready.load(Ordering::Relaxed) => {
                Readiness::Checking(unknown)
            }
            _ if !workers.all().iter().any(is_usable) => Readiness::NoWorker,
            _ => {
                self.was_ready.store(true, Ordering::Relaxed);
                Readiness::Ready
            }
        }
    }
}
