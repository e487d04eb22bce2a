//! The workers of this gateway: health, metrics and the time of the last activity.
//!
//! Health is local: if this gateway cannot reach a worker, only this gateway stops using it. Not here: load (`load`), coverage
//! (`index`).

pub(crate) mod client;
mod health;
mod probe;
mod spec;

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use covey_crdt::id::{Incarnation, WorkerId};
use http::Uri;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

pub use self::client::{POOL_IDLE, check_ca_bundle, http_client, is_local};
pub(crate) use self::health::{unreachable, watch_health, watch_metrics};
pub use self::probe::Requests;
pub use self::spec::{InvalidWorker, WorkerSpec, is_localhost};
use crate::fleet::Role;
use crate::router::Detector;

/// Health checks that must fail in a row before a worker is unhealthy.
const FAILURES_MAX: u32 = 2;

/// Number of probes that differ from the mesh's record after which a name counts as used twice. A restart can cause one.
const DISPUTES: u32 = 2;
/// Time for which a name that is used twice is reported. The mesh ignores changes that follow each other too quickly for a minute. In this
/// time, it has only one of the two engines.
const DISPUTED: Duration = Duration::from_secs(90);

/// Change of a worker's health.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HealthChange {
    /// It can be used again.
    Up,
    /// It cannot be used.
    Down,
}

/// Metrics of a worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Probed {
    /// Identifies the engine process.
    pub boot_id: String,
    /// Cache size in tokens, if the engine reports it.
    pub capacity_tokens: Option<u64>,
    /// Its requests, if the engine reports them.
    pub requests: Option<Requests>,
}

#[derive(Debug, Default)]
struct State {
    /// `None` before the first check.
    up: Option<bool>,
    failures: u32,
    checked: bool,
    probe_tried: bool,
    probed: Option<Probed>,
    /// Grows with each probe after which the mesh has another engine under this name, and shrinks with each other probe.
    disputes: u32,
    disputed_until: Option<Instant>,
}

/// State that all ranks of one engine share.
#[derive(Debug)]
struct Address {
    uri: Uri,
    created: Instant,
    /// Milliseconds from `created` to the last activity.
    last_seen_ms: AtomicU64,
    probe_requested: Notify,
    report_requested: Notify,
}

impl Address {
    fn new(url: &str) -> Self {
        let uri = url.parse().expect("a URL that was parsed before");
        Self {
            uri,
            created: Instant::now(),
            last_seen_ms: AtomicU64::new(0),
            probe_requested: Notify::new(),
            report_requested: Notify::new(),
        }
    }
}

/// One worker.
#[derive(Debug)]
pub struct Worker {
    /// ID in the mesh.
    pub id: WorkerId,
    /// Address, without a slash at the end.
    pub url: String,
    /// Data-parallel rank; `None` if the engine has only one.
    pub rank: Option<u16>,
    /// The part of a request that it processes.
    pub role: Role,
    /// Port on which a prefill worker of SGLang offers KV blocks.
    pub bootstrap_port: u16,
    address: Arc<Address>,
    state: Mutex<State>,
    detector: Mutex<Detector>,
}

impl Worker {
    fn new(spec: &WorkerSpec, address: &Arc<Address>) -> Self {
        Self {
            id: spec.id.clone(),
            url: spec.url.clone(),
            rank: spec.sent_rank(),
            role: spec.role,
            bootstrap_port: spec.bootstrap_port,
            address: Arc::clone(address),
            state: Mutex::default(),
            detector: Mutex::default(),
        }
    }

    /// Returns the URI of a path, with a query if it has one, at the worker.
    pub fn uri(&self, path: &str) -> Uri {
        let base = &self.address.uri;
        let mut parts = base.clone().into_parts();
        let whole = format!("{}{path}", base.path().trim_end_matches('/'));
        parts.path_and_query = Some(whole.parse().expect("a path that was parsed before"));
        Uri::from_parts(parts).expect("a scheme, an authority and a path")
    }

    /// Records activity: the worker sent bytes or answered a probe.
    pub fn record_activity(&self) {
        let now_ms = u64::try_from(self.address.created.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.address.last_seen_ms.store(now_ms, Ordering::Relaxed);
    }

    /// Returns the time since the last activity.
    pub fn silent_for(&self) -> Duration {
        let last_seen = Duration::from_millis(self.address.last_seen_ms.load(Ordering::Relaxed));
        self.address.created.elapsed().saturating_sub(last_seen)
    }

    /// Requests a probe of the worker's address now.
    pub(crate) fn request_probe(&self) {
        self.address.probe_requested.notify_one();
    }

    /// Requests a new report of the engine's requests, which may take some time.
    pub fn request_report(&self) {
        self.address.report_requested.notify_one();
    }

    /// Waits until a probe is requested. Reports are requested only after `pause`.
    pub(crate) async fn probe_requested(&self, pause: Duration) {
        let report = async {
            sleep(pause).await;
            self.address.report_requested.notified().await;
        };
        tokio::select! {
            () = self.address.probe_requested.notified() => {}
            () = report => {}
        }
    }

    /// Returns the comparison of predicted and reported tokens.
    pub fn detector(&self) -> MutexGuard<'_, Detector> {
        self.detector.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the result of a health check.
    pub(crate) fn checked(&self, healthy: bool) -> Option<HealthChange> {
        let mut state = self.state();
        state.checked = true;
        if healthy {
            state.failures = 0;
            return (state.up.replace(true) != Some(true)).then_some(HealthChange::Up);
        }
        state.failures = state.failures.saturating_add(1);
        let down = state.failures >= FAILURES_MAX && state.up != Some(false);
        down.then(|| {
            state.up = Some(false);
            HealthChange::Down
        })
    }

    /// Records that no connection can be established, without waiting for the next health check.
    pub(crate) fn unreachable(&self) -> Option<HealthChange> {
        let mut state = self.state();
        (state.up.replace(false) != Some(false)).then_some(HealthChange::Down)
    }

    /// Records the result of reading its metrics.
    pub(crate) fn probed(&self, found: Option<Probed>) {
        let mut state = self.state();
        state.probe_tried = true;
        if let Some(found) = found {
            let before = state.probed.replace(found.clone());
            drop(state);
            if before.is_some_and(|before| before.boot_id != found.boot_id) {
                // Reports of the previous process do not apply to this one.
                self.detector().forget();
            }
        }
    }

    /// Compares the engine that was found with the one that the mesh had under this name before the probe. If the engine here stays
    /// the same and the mesh has another one, other gateways use the name for another worker.
    pub(crate) fn compared(&self, mesh: &Incarnation, found: &Probed) {
        let is_same = self
            .last_probe()
            .is_some_and(|before| before.boot_id == found.boot_id);
        let is_known = mesh.counter > 0 && !mesh.is_removed();
        let differs = is_same && is_known && mesh.boot_id.as_str() != found.boot_id;
        let mut state = self.state();
        state.disputes = if differs {
            state.disputes + 1
        } else {
            state.disputes.saturating_sub(1)
        };
        if state.disputes >= DISPUTES {
            state.disputes = DISPUTES;
            state.disputed_until = Some(Instant::now() + DISPUTED);
        }
    }

    /// Returns whether other gateways use this worker's name for another worker.
    #[must_use]
    pub fn is_disputed(&self) -> bool {
        self.state()
            .disputed_until
            .is_some_and(|until| Instant::now() < until)
    }

    /// Returns whether it is healthy; `None` before the first check.
    #[must_use]
    pub fn is_up(&self) -> Option<bool> {
        self.state().up
    }

    /// Returns the last metrics.
    #[must_use]
    pub fn last_probe(&self) -> Option<Probed> {
        self.state().probed.clone()
    }

    /// Returns whether it was checked and, if it is healthy, whether its metrics were requested.
    fn is_known(&self) -> bool {
        let state = self.state();
        state.checked && (state.up != Some(true) || state.probe_tried)
    }
}

/// All workers, in the order of the configuration.
#[derive(Debug)]
pub struct Workers {
    list: Vec<Arc<Worker>>,
    by_id: HashMap<WorkerId, Arc<Worker>>,
}

impl Workers {
    /// Creates the workers of a configuration. Workers with the same URL are the ranks of one engine. Workers that were configured in
    /// the same way before keep their state.
    #[must_use]
    pub fn new(specs: &[WorkerSpec], previous: Option<&Self>) -> Self {
        let addresses = specs
            .chunk_by(|one, next| one.url == next.url)
            .flat_map(|ranks| {
                let known = previous.and_then(|previous| previous.behind(&ranks[0].url).next());
                let address = known.map_or_else(
                    || Arc::new(Address::new(&ranks[0].url)),
                    |known| Arc::clone(&known.address),
                );
                ranks.iter().map(move |spec| {
                    let known = previous.and_then(|previous| previous.find(&spec.id));
                    let same = known.filter(|known| {
                        known.url == spec.url
                            && known.rank == spec.sent_rank()
                            && (known.role, known.bootstrap_port)
                                == (spec.role, spec.bootstrap_port)
                    });
                    same.map_or_else(|| Arc::new(Worker::new(spec, &address)), Arc::clone)
                })
            });
        let list: Vec<_> = addresses.collect();
        let by_id = list
            .iter()
            .map(|worker| (worker.id.clone(), Arc::clone(worker)))
            .collect();
        Self { list, by_id }
    }

    /// Returns the workers.
    #[must_use]
    pub fn all(&self) -> &[Arc<Worker>] {
        &self.list
    }

    /// Returns the workers at each address, in the order of their ranks.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = &[Arc<Worker>]> {
        self.list.chunk_by(|one, next| one.url == next.url)
    }

    /// Returns the workers at one address.
    pub fn behind(&self, url: &str) -> impl Iterator<Item = &Arc<Worker>> {
        self.list.iter().filter(move |worker| worker.url == url)
    }

    /// Returns the worker with this id.
    #[must_use]
    pub fn find(&self, id: &WorkerId) -> Option<&Arc<Worker>> {
        self.by_id.get(id)
    }

    /// Returns the number of workers that are down.
    pub fn down(&self) -> usize {
        self.list
            .iter()
            .filter(|worker| worker.is_up() == Some(false))
            .count()
    }

    /// Returns the number of workers that were not checked yet.
    pub fn unknown(&self) -> usize {
        self.list.iter().filter(|worker| !worker.is_known()).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn worker() -> Worker {
        Worker::new(
            &WorkerSpec::parse("w=http://h:1").expect("a spec"),
            &Arc::new(Address::new("http://h:1")),
        )
    }

    #[test]
    fn two_failed_checks_mask_a_worker_and_a_successful_one_unmasks_it() {
        let worker = worker();
        assert_eq!(worker.checked(true), Some(HealthChange::Up));
        assert_eq!(worker.checked(false), None);
        assert_eq!(worker.checked(true), None, "failures must be in a row");
        assert_eq!(worker.checked(false), None);
        assert_eq!(worker.checked(false), Some(HealthChange::Down));
        assert_eq!(worker.checked(false), None);
        assert_eq!(worker.checked(true), Some(HealthChange::Up));
    }

    #[test]
    fn a_failed_connection_masks_a_worker_immediately() {
        let worker = worker();
        let _ = worker.checked(true);
        assert_eq!(worker.unreachable(), Some(HealthChange::Down));
        assert_eq!(worker.unreachable(), None);
        assert_eq!(worker.checked(true), Some(HealthChange::Up));
    }

    #[test]
    fn a_worker_is_unknown_until_it_is_down_or_probed() {
        let workers = Workers::new(&[WorkerSpec::parse("w=http://h:1").expect("a spec")], None);
        assert_eq!(workers.unknown(), 1);
        let _ = workers.all()[0].checked(true);
        assert_eq!(workers.unknown(), 1);
        workers.all()[0].probed(None);
        assert_eq!(workers.unknown(), 0);
    }

    #[test]
    fn workers_that_stay_in_the_configuration_keep_their_state() {
        let specs = |texts: &[&str]| -> Vec<WorkerSpec> {
            texts
                .iter()
                .map(|text| WorkerSpec::parse(text).expect("a spec"))
                .collect()
        };
        let old = Workers::new(&specs(&["a=http://h:1", "b=http://h:2"]), None);
        let new = Workers::new(
            &specs(&["b=http://h:3", "a=http://h:1", "c=http://h:4"]),
            Some(&old),
        );
        assert!(Arc::ptr_eq(&new.all()[1], &old.all()[0]));
        assert!(
            !Arc::ptr_eq(&new.all()[0], &old.all()[1]),
            "another engine has the name now"
        );
    }
}
