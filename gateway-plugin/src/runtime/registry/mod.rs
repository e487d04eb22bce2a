//! Tracks the workers that operators add and remove at runtime.
//!
//! The mesh replicates a *record* for each worker. An added worker's settings are stored in the record's labels, so
//! every gateway picks them up.
//!
//! If a worker is removed and added again, a gateway can miss the tombstone in between. The labels therefore include
//! the worker's *incarnation* counter, which grows with every restart or removal, and the highest counter wins.
//!
//! Any mesh member can write labels, so each gateway checks added workers against its own [`Config::allowed_networks`].
//! It also ignores workers in zones that its configuration leaves out, so that an addition in one zone does not make
//! the other zones send their prompts there.

mod labels;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use covey_crdt::change::WorkerView;
use covey_crdt::id::WorkerId;
use covey_mesh::input::Local;
use covey_mesh::status::Phase;
use covey_mesh_net::Mesh;
use covey_router::workers::Drain;
use covey_router::{Config, InvalidConfig, MESH_WORKERS_MAX, Router, WorkerSpec};
use http::Uri;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::client::check_ca_bundle;
use crate::member::{HostedWorkers, Member};
use crate::start_error::StartError;

/// The delay between a change and the next sync. It batches changes, and gives the mesh thread time to publish them.
const SYNC_DELAY: Duration = Duration::from_millis(250);
/// The longest interval between syncs.
const SYNC_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// The error message for a worker outside the allowed networks.
pub const NOT_ALLOWED: &str = "the worker's addresses must be IP addresses within engines.allowed_networks; \
    add its network there on each gateway, or add the worker to the configuration";

/// The error message for a worker in a zone that the configuration leaves out.
const ZONE_NOT_LISTED: &str = "this gateway sends no requests to the worker's zone, because its configuration lists \
    no worker there; check the zone's name, or add the worker through a gateway in that zone";

/// The error message for a worker that would exceed [`MESH_WORKERS_MAX`].
const NO_ROOM: &str = "the mesh has reached its limit of 4096 workers, counting each data-parallel rank; \
    remove a worker, or split the fleet into several meshes";
const _: () = assert!(MESH_WORKERS_MAX == 4_096);

/// Combines the caller's configuration with the added workers, and passes the result to the router.
pub(super) struct Registry {
    router: Arc<Router>,
    mesh: Mesh,
    workers: Arc<HostedWorkers>,
    state: Mutex<State>,
    /// Notified when the added workers should be synced with the records.
    changed: Arc<Notify>,
}

struct State {
    /// The caller's configuration.
    configured: Config,
    added: BTreeMap<WorkerId, Addition>,
}

/// An added worker.
struct Addition {
    spec: WorkerSpec,
    /// Whether the worker was just added here and has no live record yet. If so, an existing tombstone is ignored.
    is_new: bool,
    /// The worker's first incarnation counter after it was added, or 0 while it is new.
    counter: u64,
}

impl Registry {
    pub(super) fn new(member: &Member, configured: Config) -> Self {
        Self {
            router: Arc::clone(member.router()),
            mesh: member.mesh().clone(),
            workers: Arc::clone(&member.workers),
            changed: Arc::clone(&member.subscribers.inbox.records_changed),
            state: Mutex::new(State {
                configured,
                added: BTreeMap::new(),
            }),
        }
    }

    /// Replaces the caller's configuration, keeping the added workers.
    pub(super) fn reconfigure(&self, configured: Config) -> Result<(), StartError> {
        configured.workers.iter().try_for_each(check_url)?;
        let mut state = self.state.lock();
        self.configure(&configured, &state.added)?;
        state.configured = configured;
        Ok(())
    }

    /// Validates a worker and starts using it on this gateway. A later sync publishes it to the mesh.
    pub(super) fn add(&self, spec: WorkerSpec) -> Result<(), StartError> {
        check_url(&spec)?;
        let mut state = self.state.lock();

        let reject = |reason| {
            Err(StartError::Worker {
                worker: spec.id.clone(),
                reason,
            })
        };
        if conflicts(&self.router.config().workers, &spec) {
            return reject("the ID or URL belongs to another worker");
        }
        // The router does not know the workers that were added in zones that this gateway does not list.
        if let Some(other) = state.added.get(&spec.id)
            && other.spec.zone != spec.zone
        {
            return reject("the ID belongs to a worker in another zone; choose a different ID");
        }
        if !is_zone_listed(&state.configured, &spec) {
            return reject(ZONE_NOT_LISTED);
        }
        if !is_allowed(&state.configured, &spec) {
            return reject(NOT_ALLOWED);
        }
        if !labels::fits(&spec) {
            return reject(
                "the settings are too long for the mesh; add the worker to the configuration",
            );
        }

        let link = self.router.link();
        let needs_record = link.incarnation(&spec.id).counter == 0;
        if self.router.config().workers.len() >= MESH_WORKERS_MAX
            || (needs_record && link.is_full())
        {
            return reject(NO_ROOM);
        }

        self.end_earlier_drain(&spec.id);
        state.added.insert(
            spec.id.clone(),
            Addition {
                spec,
                is_new: true,
                counter: 0,
            },
        );
        self.changed.notify_one();
        Ok(self.configure(&state.configured, &state.added)?)
    }

    /// Ends the drain that an unlisted worker with this ID may have left behind. The later sync cannot do that, because
    /// the operator may drain the new worker before it runs.
    fn end_earlier_drain(&self, worker: &WorkerId) {
        let link = self.router.link();
        let mut records = link.records().into_iter();
        let Some(mut record) = records.find(|record| record.worker == *worker) else {
            return;
        };

        if Drain::from_record(&record).is_some() {
            record
                .labels
                .retain(|label| Drain::from_label(label).is_none());
            link.submit(Local::Labelled {
                worker: record.worker,
                labels: record.labels,
            });
        }
    }

    /// Removes a worker from the mesh. Returns `false` if the mesh thread's queue is full.
    pub(super) fn remove(&self, worker: &WorkerId) -> bool {
        let mut state = self.state.lock();
        if state.added.remove(worker).is_some() {
            // Removing a worker cannot make a valid configuration invalid.
            let _ = self.configure(&state.configured, &state.added);
        }
        self.changed.notify_one();
        self.router.link().submit(Local::Removed {
            worker: worker.clone(),
        })
    }

    pub(super) fn is_added(&self, worker: &WorkerId) -> bool {
        self.state.lock().added.contains_key(worker)
    }

    /// Returns whether this gateway may bring back a removed worker, because the worker is in its configuration or was
    /// added here after the removal.
    pub(super) fn may_restore(&self, worker: &WorkerId) -> bool {
        let state = self.state.lock();
        state.added.get(worker).is_some_and(|entry| entry.is_new)
            || state
                .configured
                .workers
                .iter()
                .any(|configured| configured.id == *worker)
    }

    /// Returns the added workers that are unused because they lie outside the allowed networks.
    pub(super) fn refused(&self) -> Vec<WorkerSpec> {
        let State { configured, added } = &*self.state.lock();
        let specs = added.values().map(|entry| &entry.spec);
        specs
            .filter(|spec| is_refused(configured, spec))
            .cloned()
            .collect()
    }

    /// Returns whether an added worker would be unused, because it lies outside the allowed networks.
    pub(super) fn refuses(&self, spec: &WorkerSpec) -> bool {
        is_refused(&self.state.lock().configured, spec)
    }

    /// Keeps the added workers in sync with the mesh, until the task is aborted.
    pub(super) async fn watch(self: Arc<Self>) {
        let mut backoff = SYNC_DELAY;
        loop {
            // A slow mesh thread may publish a change only after our sync, so keep syncing with exponential backoff.
            if timeout(backoff, self.changed.notified()).await.is_ok() {
                backoff = SYNC_DELAY;
                sleep(SYNC_DELAY).await;
            } else {
                backoff = SYNC_INTERVAL_MAX.min(2 * backoff);
            }
            self.sync_added_workers();
        }
    }

    /// Syncs the added workers with the replicated records, and reconfigures the router if they changed.
    pub(super) fn sync_added_workers(&self) {
        // A joining gateway's records can come from an old state file. If it adopted such an addition, it could publish
        // that again over a later one.
        if self.mesh.basic_status().phase == Phase::Joining {
            return self.changed.notify_one();
        }

        let mut state = self.state.lock();
        let mut has_changed = false;
        for record in self.router.link().records() {
            if !self.reconcile(&mut state.added, &record) {
                continue;
            }
            has_changed = true;

            let entry = state.added.get(&record.worker);
            if let Some(Addition { spec, .. }) = entry
                && is_refused(&state.configured, spec)
            {
                warn!(worker = %record.worker, "a worker that was added on another gateway is not used: {NOT_ALLOWED}");
            }
        }

        if has_changed && let Err(error) = self.configure(&state.configured, &state.added) {
            warn!("a worker that was added on another gateway cannot be used: {error}");
        }
    }

    /// Configures the router with the caller's workers, plus the added workers that are allowed and fit.
    fn configure(
        &self,
        configured: &Config,
        added: &BTreeMap<WorkerId, Addition>,
    ) -> Result<(), InvalidConfig> {
        let specs = added.values().map(|entry| &entry.spec);
        let mut usable: Vec<_> = specs
            .filter(|spec| is_wanted(configured, spec) && is_allowed(configured, spec))
            .collect();

        // Additions on other gateways must not make this configuration invalid, because that would block every reload.
        let current = self.router.config();
        let in_use: BTreeSet<_> = current.workers.iter().map(|spec| &spec.id).collect();
        let hosted = current.workers.iter().filter(|spec| spec.is_hosted).count();
        let kept = usable
            .iter()
            .filter(|spec| in_use.contains(&spec.id))
            .count();
        let mut count = configured.workers.len() + hosted + kept;
        usable.retain(|spec| {
            if in_use.contains(&spec.id) {
                return true;
            }
            count += 1;
            if count > MESH_WORKERS_MAX {
                warn!(worker = %spec.id, "a worker that was added on another gateway is not used: {NO_ROOM}");
            }
            count <= MESH_WORKERS_MAX
        });

        let mut config = configured.clone();
        config.workers.extend(usable.into_iter().cloned());
        self.workers.set_base(config)
    }

    /// Reconciles one worker's record with `added`, updating whichever is out of date. Returns whether the router must
    /// be reconfigured.
    fn reconcile(&self, added: &mut BTreeMap<WorkerId, Addition>, record: &WorkerView) -> bool {
        let id = &record.worker;
        if record.incarnation.is_removed() {
            // A tombstone does not apply to a worker that was just added again on this gateway.
            if added.get(id).is_none_or(|entry| entry.is_new) {
                return false;
            }
            info!(worker = %id, "the worker was removed on another gateway");
            added.remove(id);
            return true;
        }

        let Some(entry) = added.get_mut(id) else {
            let Some(entry) = Addition::from_record(record) else {
                return false;
            };
            info!(worker = %id, url = entry.spec.url, "the worker was added on another gateway");
            added.insert(id.clone(), entry);
            return true;
        };
        if entry.is_new {
            entry.is_new = false;
            entry.counter = record.incarnation.counter;
        }

        match Addition::from_record(record) {
            Some(published) if published.order() == entry.order() => false,
            Some(published) if published.order() > entry.order() => {
                info!(worker = %id, url = published.spec.url, "the worker was added again on another gateway");
                *entry = published;
                true
            }
            // The record's labels are missing or older than ours, for example after an engine restart. Publish ours.
            Some(_) | None => {
                // Schedule another sync, which retries if the mesh thread's queue is full.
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
    /// Decodes a record's labels. Returns `None` if the worker was not added at runtime.
    fn from_record(record: &WorkerView) -> Option<Self> {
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

    /// Returns the record's labels, with any previous settings replaced by this addition's.
    fn labels(&self, record: &WorkerView) -> Vec<Arc<str>> {
        let counter = format!("added={}", self.counter).into();
        labels::others(record)
            .chain(labels::encode(&self.spec))
            .chain([counter])
            .collect()
    }
}

/// Checks that this host has the CA certificates that the worker's URL requires.
pub(super) fn check_url(spec: &WorkerSpec) -> Result<(), StartError> {
    check_ca_bundle(&spec.url).map_err(|reason| StartError::Worker {
        worker: spec.id.clone(),
        reason,
    })
}

/// Returns whether an added worker is meant for this gateway. It is not if its zone is left out, or if a configured
/// worker has the same ID or URL and so takes precedence. Neither case is a fault.
fn is_wanted(config: &Config, spec: &WorkerSpec) -> bool {
    is_zone_listed(config, spec) && !conflicts(&config.workers, spec)
}

fn is_refused(config: &Config, spec: &WorkerSpec) -> bool {
    is_wanted(config, spec) && !is_allowed(config, spec)
}

/// Returns whether the configuration lets this gateway send requests to the worker's zone. A worker without a zone is
/// allowed everywhere. A gateway without a zone gets no such exception, or a forgotten setting would let its prompts go
/// to any zone.
fn is_zone_listed(config: &Config, spec: &WorkerSpec) -> bool {
    let Some(zone) = &spec.zone else {
        return true;
    };

    let is_local = config.mesh.zone == spec.zone;
    let has_worker = config.workers.iter().any(|listed| listed.zone == spec.zone);
    is_local || has_worker || config.allowed_zones.contains(zone)
}

/// Returns whether the worker's URL and KV event endpoints all lie within the allowed networks.
fn is_allowed(config: &Config, spec: &WorkerSpec) -> bool {
    let sources = spec.events.iter();
    let mut endpoints = sources.flat_map(|source| source.replay.iter().chain([&source.events]));
    is_address_allowed(config, &spec.url)
        && endpoints.all(|endpoint| is_address_allowed(config, endpoint.authority()))
}

/// Checks one URL or `host:port`. Host names other than `localhost` are rejected to prevent DNS rebinding.
fn is_address_allowed(config: &Config, address: &str) -> bool {
    let Some(ip) = literal_ip(address) else {
        return false;
    };
    config
        .allowed_networks
        .iter()
        .any(|network| network.contains(&ip.to_canonical()))
}

fn literal_ip(address: &str) -> Option<IpAddr> {
    let uri: Uri = address.parse().ok()?;
    match uri.host()? {
        "localhost" => Some(IpAddr::V4(Ipv4Addr::LOCALHOST)),
        host => host.trim_matches(['[', ']']).parse().ok(),
    }
}

fn conflicts(workers: &[WorkerSpec], spec: &WorkerSpec) -> bool {
    workers
        .iter()
        .any(|other| other.id == spec.id || other.url == spec.url)
}
