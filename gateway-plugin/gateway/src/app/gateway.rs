//! [`Gateway`]: the state that all requests and tasks share.
//!
//! Not here: starting and stopping (`run`), handling a request (`proxy`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use axum::http::HeaderMap;
use covey::fleet::Ineligible;
use covey::runtime::NOT_ALLOWED;
use covey::{Api, Covey, Router, Worker};
use covey_mesh::net::Mesh;
use covey_mesh::status::{Phase, Status};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::clock::unix_ms;
use super::rotation::Rotation;
use crate::config::{Config, ConfigError, Found};
use crate::discovery::FailedLookups;
use crate::http::budgets::Budgets;
use crate::http::keys::{KeyUsage, Keys};
use crate::http::request_id::{RequestId, RequestIds};
use crate::http::routes::Route;
use crate::proxy::readers::Readers;
use crate::proxy::upstream::Upstream;
use crate::telemetry::counters::Counters;
use crate::telemetry::decisions::Decisions;
use crate::telemetry::record::{OTHER_ROUTE, Record};
use crate::traffic::recorders::Recorders;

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
    /// Every worker is down or drained, or none was found, and requests do not wait for a cold start.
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
                let phase = covey_status::phase_name(phase);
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
    pub(crate) rotation: Mutex<Rotation>,
    /// Notified after a reload, so that the new services are looked up.
    pub(crate) reloaded: Notify,
    /// Addresses of services, as they were last found.
    pub(crate) found: Mutex<Found>,
    /// Notified when they have changed.
    pub(crate) found_changed: Notify,
    pub(crate) failed_lookups: Arc<FailedLookups>,
    pub(crate) keys: Keys,
    pub(crate) budgets: Budgets,
    pub(crate) recorders: Arc<Recorders>,
    covey: Arc<Covey>,
    counters: Arc<Counters>,
    upstream: Upstream,
    readers: Readers,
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
            config.covey.mesh.name,
            std::process::id(),
            unix_ms()
        );
        let seed = xxhash_rust::xxh3::xxh3_64(start.as_bytes());
        let keys = Keys::default();
        keys.replace(&config.keys);
        Self {
            counters: Arc::default(),
            upstream: Upstream::new(config.covey.connect_timeout),
            covey,
            keys,
            budgets: Budgets::new(&config),
            recorders: Arc::default(),
            readers: Readers::default(),
            decisions: Decisions::new(config.decisions),
            request_ids: RequestIds::new(seed),
            draining: AtomicBool::new(false),
            started: Instant::now(),
            started_unix: unix_ms() / 1_000,
            rotation: Mutex::new(Rotation::new(&config)),
            config: ArcSwap::from_pointee(config),
            source,
            reloading: Mutex::new(()),
            reloaded: Notify::new(),
            found: Mutex::default(),
            found_changed: Notify::new(),
            failed_lookups: Arc::default(),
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
        self.keys.usage()
    }

    /// Returns the routing library.
    #[must_use]
    pub const fn covey(&self) -> &Arc<Covey> {
        &self.covey
    }

    /// Returns the router.
    #[must_use]
    pub fn router(&self) -> &Arc<Router> {
        self.covey.router()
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

    /// Returns the counters.
    #[must_use]
    pub const fn counters(&self) -> &Arc<Counters> {
        &self.counters
    }

    pub(crate) const fn upstream(&self) -> &Upstream {
        &self.upstream
    }

    /// Starts the record of a request that arrives now.
    pub(crate) fn record(&self, id: &RequestId, route: Route, headers: &HeaderMap) -> Record {
        let key = self.keys.usage_of(headers);
        Record::new(
            &self.counters,
            self.config.load().log.access,
            id,
            route.api().map_or(OTHER_ROUTE, Api::path),
            key,
        )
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

    pub(crate) const fn readers(&self) -> &Readers {
        &self.readers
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
        let warnings = covey_status::own::warnings(self.router(), &self.mesh().status());
        let warnings = warnings.into_iter().chain(self.refused_workers());
        let lines: String = warnings.map(|text| format!("warning: {text}\n")).collect();
        (readiness, format!("{}\n{lines}", readiness.reason()))
    }

    /// Returns a warning for each worker that another gateway has added and that this one must not use.
    pub(crate) fn refused_workers(&self) -> impl Iterator<Item = String> {
        let refused = self.covey.refused_workers().into_iter();
        refused.map(|spec| {
            format!(
                "the added worker {} at {} is not used: {NOT_ALLOWED}",
                spec.id, spec.url
            )
        })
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
        match self.router().unchecked_workers() {
            // Workers that are found later are checked while the others are used.
            unchecked if unchecked > 0 && !self.was_ready.load(Ordering::Relaxed) => {
                Readiness::Checking(unchecked)
            }
            _ if !accepts_requests(self.router()) => Readiness::NoWorker,
            _ => {
                self.was_ready.store(true, Ordering::Relaxed);
                Readiness::Ready
            }
        }
    }
}

/// Returns whether a request can be served now, or can lead to a worker that serves it.
fn accepts_requests(router: &Router) -> bool {
    // Only requests end an ejection or wake an engine, and an unready gateway gets none. A stalled
    // engine is stalled for all gateways, so another one could do no better.
    let is_usable = |worker: &Arc<Worker>| {
        matches!(
            router.eligibility(worker),
            Ok(()) | Err(Ineligible::Ejected | Ineligible::Asleep | Ineligible::Stalled)
        )
    };
    // Requests that wait for a cold start are the signal for the autoscaler.
    !router.config().cold_start_timeout.is_zero() || router.roster().workers().any(is_usable)
}
