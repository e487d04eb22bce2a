//! Kubernetes service discovery: watches the pods of a Service or an InferencePool with list-and-watch.
//!
//! If the API server is unreachable, the last known pods are kept. A pod that is not ready stays in the list until it
//! is deleted, so that the gateway remembers what it has cached. Failures are reported to operators as incidents,
//! through [`Lookup`].

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use covey::internal::supervise;
use futures_util::{Stream, StreamExt as _};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::{Api, ApiResource, DynamicObject, GroupVersionKind};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::runtime::watcher;
use kube::{Client, Resource, ResourceExt as _};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, info, warn};

use super::lookup::Lookup;
use super::services::Services;
use crate::config::{AddressState, Addresses, Discovery, Service};

/// Server-side timeout of a watch request, in seconds, after which the watch resumes immediately. A lost connection is
/// detected five seconds after this timeout.
const WATCH_TIMEOUT_S: u32 = 30;
/// Client-side read timeout. Must exceed the watch timeout.
const READ_TIMEOUT: Duration = Duration::from_secs(45);
/// Bounds on the exponential backoff after a failure.
const BACKOFF_MIN: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(8);
/// A retry counts as successful once it has lasted this much longer than the previous attempt took to fail.
const FAILURE_MARGIN: Duration = Duration::from_secs(2);
/// Delay between attempts to load the kubeconfig.
const CONFIG_RETRY_DELAY: Duration = Duration::from_secs(5);
/// HTTP 410 Gone: the watch's resource version is too old, and the objects must be listed again.
const EXPIRED: u16 = 410;

/// The pod annotation with a comma-separated list of the ports in use.
const ACTIVE_PORTS: &str = "inference.networking.k8s.io/active-ports";

/// Keeps the addresses of a Service or InferencePool up to date until the task is aborted.
pub(super) async fn watch(services: Arc<Services>, service: Service) {
    let lookup = services.failed_lookups.start(&service);
    let client = loop {
        match client(services.config.load_full().kubeconfig.as_deref()).await {
            Ok(client) => break client,
            Err(error) => {
                let reason = format!("cannot access Kubernetes (setting `kubeconfig`): {error}");
                warn!(service.name, "{reason}");
                lookup.fail(reason);
            }
        }
        sleep(CONFIG_RETRY_DELAY).await;
    };
    lookup.succeed();

    // The service name has the form NAME or NAME.NAMESPACE.
    let mut names = service.name.split('.');
    let name = names.next().unwrap_or_default();
    let namespace = names
        .next()
        .unwrap_or(client.default_namespace())
        .to_owned();
    if service.discovery == Discovery::Pool {
        return watch_pool(services, &service, client.clone(), name, &namespace).await;
    }

    let slices = Api::<EndpointSlice>::namespaced(client, &namespace);
    let selector = watcher::Config::default().labels(&format!("kubernetes.io/service-name={name}"));
    watch_objects(
        lookup,
        slices,
        selector,
        |slice| slice_addresses(slice, &service),
        |slices| services.record(&service, union(slices)),
    )
    .await;
}

/// Creates an API client from the given kubeconfig file, or from the environment.
async fn client(kubeconfig: Option<&Path>) -> Result<Client, kube::Error> {
    let invalid = |error: &dyn std::fmt::Display| kube::Error::Service(error.to_string().into());
    let mut config = match kubeconfig {
        None => kube::Config::infer()
            .await
            .map_err(|error| invalid(&error))?,
        Some(path) => {
            let file = Kubeconfig::read_from(path).map_err(|error| invalid(&error))?;
            let config =
                kube::Config::from_custom_kubeconfig(file, &KubeConfigOptions::default()).await;
            config.map_err(|error| invalid(&error))?
        }
    };

    config.read_timeout = Some(READ_TIMEOUT);
    config.reset_reader_on_write = true;
    Client::try_from(config)
}

/// Mirrors the objects that match `selector` into a map by name, storing `convert(object)` for each. Calls `on_change`
/// after every complete list and every later change, and retries errors with exponential backoff.
async fn watch_objects<K, T>(
    lookup: Lookup,
    objects: Api<K>,
    selector: watcher::Config,
    convert: impl Fn(K) -> T,
    mut on_change: impl FnMut(&BTreeMap<String, T>),
) where
    K: Resource + Clone + DeserializeOwned + Debug + Send + 'static,
{
    let url = objects.resource_url().to_owned();
    let start_watch = || watcher(objects.clone(), selector.clone().timeout(WATCH_TIMEOUT_S));
    let mut events = pin!(start_watch());
    let mut health = WatchHealth::new(lookup, &url);
    let mut backoff = BACKOFF_MIN;

    // A list is staged until it is complete, so that `on_change` never sees a partial one.
    let mut current = BTreeMap::new();
    let mut staged = BTreeMap::new();

    while let Some(event) = health.next(&mut events).await {
        match event {
            Ok(event) => {
                match event {
                    // `Init` is emitted before the list request, so it does not indicate success.
                    watcher::Event::Init => {
                        staged.clear();
                        continue;
                    }
                    watcher::Event::InitApply(object) => {
                        staged.insert(object.name_any(), convert(object));
                        continue;
                    }
                    watcher::Event::InitDone => current = std::mem::take(&mut staged),
                    watcher::Event::Apply(object) => {
                        current.insert(object.name_any(), convert(object));
                    }
                    watcher::Event::Delete(object) => {
                        current.remove(&object.name_any());
                    }
                }

                backoff = BACKOFF_MIN;
                health.succeed();
                on_change(&current);
            }
            Err(watcher::Error::WatchError(status)) if status.code == EXPIRED => {
                debug!(url, "the watch has expired")
            }
            // The watcher relists by itself after a 410 event, but not after a 410 HTTP response.
            Err(watcher::Error::WatchStartFailed(kube::Error::Api(status)))
                if status.code == EXPIRED =>
            {
                debug!(url, "the watch has expired");
                sleep(backoff).await;
                events.set(start_watch());
            }
            Err(error) => {
                health.fail(&error);
                // The watcher retries when it is polled again.
                sleep(backoff).await;
                backoff = (2 * backoff).min(BACKOFF_MAX);
            }
        }
    }
}

/// Tracks whether a watch is failing, and reports an incident from the second consecutive error on.
struct WatchHealth<'a> {
    lookup: Lookup,
    url: &'a str,
    /// When the most recent wait for an event began.
    wait_started: Instant,
    /// How long the last request took to fail, or `None` while the watch is healthy.
    failed_after: Option<Duration>,
}

impl<'a> WatchHealth<'a> {
    fn new(lookup: Lookup, url: &'a str) -> Self {
        Self {
            lookup,
            url,
            wait_started: Instant::now(),
            failed_after: None,
        }
    }

    /// Waits for the next event, and detects recovery from a failure in the meantime.
    async fn next<S: Stream + Unpin>(&mut self, events: &mut S) -> Option<S::Item> {
        self.wait_started = Instant::now();
        if let Some(time_to_failure) = self.failed_after {
            // A resumed watch emits nothing until an object changes, so the only sign of recovery is the absence of
            // another error.
            match timeout(time_to_failure + FAILURE_MARGIN, events.next()).await {
                Ok(event) => return event,
                Err(_) => self.succeed(),
            }
        }
        events.next().await
    }

    fn succeed(&mut self) {
        if self.failed_after.take().is_some() {
            info!(url = self.url, "the Kubernetes API is reachable again");
            self.lookup.succeed();
        }
    }

    fn fail(&mut self, error: &watcher::Error) {
        let time_to_failure = self.wait_started.elapsed().min(READ_TIMEOUT);
        if self.failed_after.replace(time_to_failure).is_some() {
            self.lookup.fail(error.to_string());
        } else {
            // A single lost connection is normal, so it is only logged.
            warn!(
                url = self.url,
                "the Kubernetes API cannot be read, keeping the last known workers: {error}"
            );
        }
    }
}

/// Merges the addresses of several objects. An address is ready if any of them reports it as ready.
fn union(parts: &BTreeMap<String, Addresses>) -> Addresses {
    let mut all = Addresses::new();
    for (address, state) in parts.values().flatten() {
        all.entry(*address).or_insert(*state).is_ready |= state.is_ready;
    }

    if all.keys().any(SocketAddr::is_ipv4) {
        // A dual-stack Service lists each pod twice. Keep only IPv4, so that each pod is one worker.
        all.retain(|address, _| address.is_ipv4());
    }
    all
}

/// Chooses the pod port if the URL has none: port 80, or else the port named `http`, or else the first one.
fn default_port(slice: &EndpointSlice) -> Option<u16> {
    let ports = slice.ports.as_deref()?;
    // Port 80 comes first, because URL parsing drops an explicit `:80`.
    let port = (ports.iter().find(|port| port.port == Some(80)))
        .or_else(|| {
            ports
                .iter()
                .find(|port| port.name.as_deref() == Some("http"))
        })
        .or(ports.first())?;
    u16::try_from(port.port?).ok()
}

/// Returns the addresses in an EndpointSlice. Terminating endpoints count as not ready.
fn slice_addresses(slice: EndpointSlice, service: &Service) -> Addresses {
    let port = service.port.or_else(|| default_port(&slice));
    let port = port.unwrap_or(service.http_port());

    let endpoints = slice.endpoints.into_iter().filter_map(|endpoint| {
        let ip: IpAddr = endpoint.addresses.first()?.parse().ok()?;
        let conditions = endpoint.conditions.unwrap_or_default();
        let is_ready =
            conditions.ready.unwrap_or(true) && !conditions.terminating.unwrap_or_default();
        let state = AddressState {
            is_ready,
            rank: None,
        };
        Some((SocketAddr::new(ip, port), state))
    });
    endpoints.collect()
}

/// The part of an InferencePool that determines its endpoints.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Pool {
    selector: Selector,
    target_ports: Vec<TargetPort>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Selector {
    match_labels: BTreeMap<String, String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
struct TargetPort {
    number: u16,
}

/// Watches an InferencePool, and restarts the watch on its pods whenever its selector or ports change.
async fn watch_pool(
    services: Arc<Services>,
    service: &Service,
    client: Client,
    name: &str,
    namespace: &str,
) {
    let kind = GroupVersionKind::gvk("inference.networking.k8s.io", "v1", "InferencePool");
    let kind = ApiResource::from_gvk_with_plural(&kind, "inferencepools");
    let pools = Api::<DynamicObject>::namespaced_with(client.clone(), namespace, &kind);
    let selector = watcher::Config::default().fields(&format!("metadata.name={name}"));

    let mut pod_watch = JoinSet::new();
    // `None` before the first list, and `Some(None)` while there is no valid pool.
    let mut last_seen: Option<Option<Pool>> = None;
    // A missing pool and an unreachable API server are reported independently.
    let pool_lookup = services.failed_lookups.start(service);
    let api_lookup = services.failed_lookups.start(service);

    let convert = |object| parse_pool(&object, name);
    watch_objects(api_lookup, pools, selector, convert, |pools| {
        let pool = pools.values().next().cloned().flatten();
        if last_seen.as_ref() == Some(&pool) {
            return;
        }
        last_seen = Some(pool.clone());

        // Dropping the old set aborts the previous pod watch.
        pod_watch = JoinSet::new();
        let Some(pool) = pool else {
            warn!(name, namespace, "there is no InferencePool with this name");
            pool_lookup.fail(format!(
                "namespace {namespace} has no valid InferencePool {name}"
            ));
            services.record(service, Addresses::new());
            return;
        };

        let services = Arc::clone(&services);
        let service = service.clone();
        let client = client.clone();
        let namespace = namespace.to_owned();
        pod_watch.spawn(supervise("pod watch", move || {
            watch_pods(
                Arc::clone(&services),
                service.clone(),
                client.clone(),
                namespace.clone(),
                pool.clone(),
            )
        }));
        pool_lookup.succeed();
    })
    .await;
}

/// Parses an InferencePool's spec, logging a warning if it is invalid.
fn parse_pool(object: &DynamicObject, name: &str) -> Option<Pool> {
    Pool::deserialize(&object.data["spec"])
        .inspect_err(|error| warn!(name, "the InferencePool cannot be read: {error}"))
        .ok()
}

/// A port on which each pod may run a worker.
struct WorkerPort {
    number: u16,
    /// The worker's data-parallel rank: the port's index among the pool's target ports, if it is one of them.
    rank: Option<u16>,
}

/// Returns the port from the service URL if there is one, and otherwise all of the pool's target ports.
fn worker_ports(pool: &Pool, url_port: Option<u16>) -> Vec<WorkerPort> {
    let mut targets = pool
        .target_ports
        .iter()
        .zip(0..)
        .map(|(port, rank)| WorkerPort {
            number: port.number,
            rank: Some(rank),
        });
    let Some(number) = url_port else {
        return targets.collect();
    };

    let target = targets.find(|target| target.number == number);
    vec![target.unwrap_or(WorkerPort { number, rank: None })]
}

/// Watches the pods that an InferencePool selects, and records their addresses.
async fn watch_pods(
    services: Arc<Services>,
    service: Service,
    client: Client,
    namespace: String,
    pool: Pool,
) {
    let labels: Vec<_> = pool
        .selector
        .match_labels
        .iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    let selector = watcher::Config::default().labels(&labels.join(","));
    let pods = Api::<Pod>::namespaced(client, &namespace);
    let ports = worker_ports(&pool, service.port);

    watch_objects(
        services.failed_lookups.start(&service),
        pods,
        selector,
        |pod| pod_addresses(&pod, &ports),
        |pods| services.record(&service, union(pods)),
    )
    .await;
}

/// Returns one address for each of the pod's active ports, or none if the pod has terminated or has no IP yet.
fn pod_addresses(pod: &Pod, ports: &[WorkerPort]) -> Addresses {
    let Some(status) = &pod.status else {
        return Addresses::new();
    };
    if matches!(status.phase.as_deref(), Some("Succeeded" | "Failed")) {
        return Addresses::new();
    }
    let Some(Ok(ip)) = status.pod_ip.as_deref().map(str::parse::<IpAddr>) else {
        return Addresses::new();
    };

    let mut conditions = status.conditions.iter().flatten();
    let is_ready = conditions
        .any(|condition| condition.type_ == "Ready" && condition.status == "True")
        && pod.metadata.deletion_timestamp.is_none();

    let mut addresses = Addresses::new();
    for &WorkerPort { number, rank } in ports {
        if is_port_active(pod, number) {
            addresses.insert(SocketAddr::new(ip, number), AddressState { is_ready, rank });
        }
    }
    addresses
}

/// Returns whether the pod's [`ACTIVE_PORTS`] annotation lists `port`. Without the annotation, all ports are active.
fn is_port_active(pod: &Pod, port: u16) -> bool {
    let Some(list) = pod.annotations().get(ACTIVE_PORTS) else {
        return true;
    };
    list.split(',')
        .any(|entry| entry.trim().parse() == Ok(port))
}
