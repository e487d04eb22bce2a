//! [`Registry`]: the workers that operators add, drain and remove while gateways run. The labels of
//! a worker's record contain its settings and state, so that every gateway of the mesh applies them.
//!
//! A gateway can miss the tombstone between a removal and a new addition. The labels therefore
//! contain the counter of the incarnation at the addition, and the highest counter wins.
//!
//! Any member of the mesh can write labels. So each gateway uses an added worker only if its own
//! [`Config::allowed_networks`] contain it.

mod labels;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use covey_crdt::change::WorkerView;
use covey_crdt::id::WorkerId;
use covey_mesh::input::Local;
use covey_router::{Config, InvalidConfig, Router, WorkerSpec};
use http::Uri;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::client::check_ca_bundle;
use crate::start_error::StartError;

/// Pause between a change and the comparison of the records with the workers of this gateway. It combines changes, and
/// lets the mesh thread publish them in the index.
const PAUSE: Duration = Duration::from_millis(250);
/// Longest time between two comparisons.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Reason why an added worker is not used.
pub const NOT_ALLOWED: &str = "its addresses must be IP addresses within engines.allowed_networks; \
    add its network there on each gateway, or put the worker into the configuration";

/// Combines the caller's configuration with the added workers, and passes the result to the router.
pub(super) struct Registry {
    router: Arc<Router>,
    state: Mutex<State>,
    /// Notified when a comparison is due.
    changed: Arc<Notify>,
}

struct State {
    /// The caller's configuration.
    given: Config,
    added: BTreeMap<WorkerId, Addition>,
}

/// An added worker.
struct Addition {
    spec: WorkerSpec,
    /// Whether it was added here, and has no record yet. Only then, an earlier removal does not
    /// apply to it.
    is_new: bool,
    /// Counter of the worker's first incarnation after the addition; 0 while it is new.
    counter: u64,
}

impl Registry {
    pub(super) fn new(router: Arc<Router>, given: Config, changed: Arc<Notify>) -> Self {
        Self {
            router,
            changed,
            state: Mutex::new(State {
                given,
                added: BTreeMap::new(),
            }),
        }
    }

    pub(super) fn reconfigure(&self, given: Config) -> Result<(), StartError> {
        given.workers.iter().try_for_each(check_url)?;
        let mut state = self.state.lock();
        self.configure(&given, &state.added)?;
        state.given = given;
        Ok(())
    }

    pub(super) fn add(&self, spec: WorkerSpec) -> Result<(), StartError> {
        check_url(&spec)?;
        let mut state = self.state.lock();
        let reject = |why| {
            Err(StartError::Worker {
                worker: spec.id.clone(),
                why,
            })
        };
        if conflicts(&self.router.config().workers, &spec) {
            return reject("its ID or URL belongs to another worker");
        }
        if !is_allowed(&state.given, &spec) {
            return reject(NOT_ALLOWED);
        }
        if !labels::fits(&spec) {
            return reject("its settings are too long for the mesh; put it into the configuration");
        }
        state.added.insert(
            spec.id.clone(),
            Addition {
                spec,
                is_new: true,
                counter: 0,
            },
        );
        self.changed.notify_one();
        Ok(self.configure(&state.given, &state.added)?)
    }

    pub(super) fn remove(&self, worker: &WorkerId) -> bool {
        let mut state = self.state.lock();
        if state.added.remove(worker).is_some() {
            // The configuration was valid with this worker.
            let _ = self.configure(&state.given, &state.added);
        }
        self.changed.notify_one();
        self.router.link().submit(Local::Removed {
            worker: worker.clone(),
        })
    }

    /// Returns whether a removed worker can return because this gateway reaches it: it is in the
    /// configuration, or was added here after its removal.
    pub(super) fn may_return(&self, worker: &WorkerId) -> bool {
        let state = self.state.lock();
        state.added.get(worker).is_some_and(|entry| entry.is_new)
            || state.given.workers.iter().any(|given| given.id == *worker)
    }

    pub(super) fn refused(&self) -> Vec<WorkerSpec> {
        let State { given, added } = &*self.state.lock();
        let specs = added.values().map(|entry| &entry.spec);
        let is_refused =
            |spec: &&WorkerSpec| !conflicts(&given.workers, spec) && !is_allowed(given, spec);
        specs.filter(is_refused).cloned().collect()
    }

    /// Uses the workers that other gateways added, until the task is aborted.
    pub(super) async fn watch(self: Arc<Self>) {
        let mut backoff = PAUSE;
        loop {
            // A late mesh thread can publish a change after the comparison, so that is repeated with a backoff.
            if timeout(backoff, self.changed.notified()).await.is_ok() {
                backoff = PAUSE;
                sleep(PAUSE).await;
            } else {
                backoff = PAUSE_MAX.min(2 * backoff);
            }
            self.use_added();
        }
    }

    /// Applies the additions and removals in the records.
    pub(super) fn use_added(&self) {
        let mut state = self.state.lock();
        let mut has_changed = false;
        for record in self.router.link().records() {
            if self.compare(&mut state.added, &record) {
                has_changed = true;
                let entry = state.added.get(&record.worker);
                if entry.is_some_and(|entry| !is_allowed(&state.given, &entry.spec)) {
                    warn!(worker = %record.worker, "a worker that was added on another gateway is not used: {NOT_ALLOWED}");
                }
            }
        }
        if has_changed && let Err(error) = self.configure(&state.given, &state.added) {
            warn!("a worker that was added on another gateway cannot be used: {error}");
        }
    }

    fn configure(
        &self,
        given: &Config,
        added: &BTreeMap<WorkerId, Addition>,
    ) -> Result<(), InvalidConfig> {
        let mut config = given.clone();
        // The configuration wins over an addition.
        let specs = added.values().map(|entry| &entry.spec);
        config.workers.extend(
            specs
                .filter(|spec| !conflicts(&given.workers, spec) && is_allowed(given, spec))
                .cloned(),
        );
        self.router.configure(config)
    }

    /// Compares the added workers with a record. Returns whether they have changed.
    fn compare(&self, added: &mut BTreeMap<WorkerId, Addition>, record: &WorkerView) -> bool {
        let (id, is_removed) = (&record.worker, record.incarnation.is_removed());
        let Some(entry) = added.get_mut(id) else {
            let Some(entry) = Addition::of(record).filter(|_| !is_removed) else {
                return false;
            };
            info!(worker = %id, url = entry.spec.url, "the worker was added on another gateway");
            added.insert(id.clone(), entry);
            return true;
        };
        if is_removed {
            if entry.is_new {
                return false;
            }
            info!(worker = %id, "the worker was removed on another gateway");
            added.remove(id);
            return true;
        }
        if std::mem::take(&mut entry.is_new) {
            entry.counter = record.incarnation.counter;
        }
        match Addition::of(record) {
            Some(published) if published.order() == entry.order() => false,
            Some(published) if published.order() > entry.order() => {
                info!(worker = %id, url = published.spec.url, "the worker was added again on another gateway");
                *entry = published;
                true
            }
            // The record is new, the engine has restarted, or another gateway has published an
            // earlier addition.
            Some(_) | None => {
                // If the mesh thread is busy, the next comparison repeats it.
                self.changed.notify_one();
                self.router.link().submit(Local::Labelled {
                    worker: id.clone(),
                    labels: entry.labels(record),
                });
                false
            }
        }
    }
}

impl Addition {
    /// Returns the entry of a record; `None` if no operator added the worker.
    fn of(record: &WorkerView) -> Option<Self> {
        let counter = labels::values(record, "added").find_map(|counter| counter.parse().ok());
        Some(Self {
            spec: labels::decode(record)?,
            is_new: false,
            counter: counter.unwrap_or_default(),
        })
    }

    /// Returns the key that orders additions with the same ID. The labels break ties between
    /// concurrent additions.
    fn order(&self) -> (u64, Vec<Arc<str>>) {
        (self.counter, labels::encode(&self.spec))
    }

    /// Returns the labels of the record, with this addition instead of any other.
    fn labels(&self, record: &WorkerView) -> Vec<Arc<str>> {
        let counter = format!("added={}", self.counter).into();
        labels::others(record)
            .chain(labels::encode(&self.spec))
            .chain([counter])
            .collect()
    }
}

/// Checks that this host can connect to the worker's URL.
pub(super) fn check_url(spec: &WorkerSpec) -> Result<(), StartError> {
    check_ca_bundle(&spec.url).map_err(|why| StartError::Worker {
        worker: spec.id.clone(),
        why,
    })
}

/// Returns whether all addresses of an added worker are within the allowed networks. The owner of a host name could
/// change its address after the check, so names are not allowed.
fn is_allowed(config: &Config, spec: &WorkerSpec) -> bool {
    let is_within = |address: &str| {
        let ip = address.parse().ok().and_then(|uri: Uri| match uri.host()? {
            "localhost" => Some(IpAddr::V4(Ipv4Addr::LOCALHOST)),
            host => host.trim_matches(['[', ']']).parse().ok(),
        });
        ip.is_some_and(|ip| {
            config
                .allowed_networks
                .iter()
                .any(|network| network.contains(&ip.to_canonical()))
        })
    };
    let sources = spec.events.iter();
    let mut endpoints = sources.flat_map(|source| source.replay.iter().chain([&source.events]));
    is_within(&spec.url) && endpoints.all(|endpoint| is_within(endpoint.authority()))
}

fn conflicts(workers: &[WorkerSpec], spec: &WorkerSpec) -> bool {
    workers
        .iter()
        .any(|other| other.id == spec.id || other.url == spec.url)
}
