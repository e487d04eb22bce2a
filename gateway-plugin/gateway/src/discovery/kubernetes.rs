//! Watches the pods of a Kubernetes Service or InferencePool.
//!
//! The API server sends a list, and then each change. If it cannot be reached, the last pods stay. A pod is listed
//! until it is deleted, so that its coverage stays while it is not ready.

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

/// Time after which the API server ends a watch, in seconds. The watch continues immediately. A lost connection is
/// detected five seconds later.
const WATCH_S: u32 = 30;
/// Time limit for any response. It is longer than a watch.
const READ_TIMEOUT: Duration = Duration::from_secs(45);
/// Shortest and longest pause after a failure.
const RETRY_PAUSE: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(8));
/// Time by which a request can take longer than the previous one to fail.
const FAILURE_MARGIN: Duration = Duration::from_secs(2);
/// Pause before the configuration of the client is read again.
const CONFIG_PAUSE: Duration = Duration::from_secs(5);
/// Status of the API server if a watch is too old to continue. The next list follows.
const EXPIRED: u16 = 410;

/// Annotation with the ports of a pod that are in use, separated by commas.
const ACTIVE_PORTS: &str = "inference.networking.k8s.io/active-ports";

/// Watches the service until the task is aborted.
pub(super) async fn watch(services: Arc<Services>, service: Service) {
    let lookup = services.failed_lookups.start(&service);
    let client = loop {
        match client(services.config.load_full().kubeconfig.as_deref()).await {
            Ok(client) => break client,
            Err(error) => {
                let why =
                    format!("there is no access to Kubernetes (setting `kubeconfig`): {error}");
                warn!(service.name, "{why}");
                lookup.fail(why);
            }
        }
        sleep(CONFIG_PAUSE).await;
    };
    lookup.succeed();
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
    follow(
        lookup,
        slices,
        selector,
        |slice| of_slice(slice, &service),
        |slices| services.record(&service, union(slices)),
    )
    .await;
}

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

/// Watches objects. After each complete change, calls `changed` with the converted objects by name.
async fn follow<K, T>(
    lookup: Lookup,
    objects: Api<K>,
    selector: watcher::Config,
    read: impl Fn(K) -> T,
    mut changed: impl FnMut(&BTreeMap<String, T>),
) where
    K: Resource + Clone + DeserializeOwned + Debug + Send + 'static,
{
    let url = objects.resource_url().to_owned();
    let start = || watcher(objects.clone(), selector.clone().timeout(WATCH_S));
    let mut events = pin!(start());
    let (mut all, mut listed) = (BTreeMap::new(), BTreeMap::new());
    let mut health = WatchHealth::new(lookup, &url);
    let mut pause = RETRY_PAUSE.0;
    while let Some(event) = health.next(&mut events).await {
        match event {
            Ok(event) => {
                match event {
                    watcher::Event::Init => {
                        listed.clear();
                        continue;
                    }
                    watcher::Event::InitApply(object) => {
                        listed.insert(object.name_any(), read(object));
                        continue;
                    }
                    watcher::Event::InitDone => all = std::mem::take(&mut listed),
                    watcher::Event::Apply(object) => {
                        drop(all.insert(object.name_any(), read(object)))
                    }
                    watcher::Event::Delete(object) => drop(all.remove(&object.name_any())),
                }
                // `Init` precedes each list request, so it is no sign of success.
                pause = RETRY_PAUSE.0;
                health.succeed();
                changed(&all);
            }
            Err(watcher::Error::WatchError(status)) if status.code == EXPIRED => {
                debug!(url, "the watch has expired")
            }
            // The watcher requests a new list after an error event, but not after an HTTP status.
            Err(watcher::Error::WatchStartFailed(kube::Error::Api(status)))
                if status.code == EXPIRED =>
            {
                debug!(url, "the watch has expired");
                sleep(pause).await;
                events.set(start());
            }
            Err(error) => {
                health.fail(&error);
                // The watch continues with the next poll.
                sleep(pause).await;
                pause = (2 * pause).min(RETRY_PAUSE.1);
            }
        }
    }
}

/// Determines whether a watch fails.
struct WatchHealth<'a> {
    lookup: Lookup,
    url: &'a str,
    /// Start of the wait for the last event.
    polled: Instant,
    /// The time that the last request took to fail; `None` while the watch works.
    failed_after: Option<Duration>,
}

impl<'a> WatchHealth<'a> {
    fn new(lookup: Lookup, url: &'a str) -> Self {
        Self {
            lookup,
            url,
            polled: Instant::now(),
            failed_after: None,
        }
    }

    /// Returns the next event of the watch.
    async fn next<S: Stream + Unpin>(&mut self, events: &mut S) -> Option<S::Item> {
        self.polled = Instant::now();
        if let Some(time) = self.failed_after {
            // A watch that continues has no event until an object changes. Only the lack of another error shows that it
            // works.
            match timeout(time + FAILURE_MARGIN, events.next()).await {
                Ok(event) => return event,
                Err(_) => self.succeed(),
            }
        }
        events.next().await
    }

    fn succeed(&mut self) {
        if self.failed_after.take().is_some() {
            info!(url = self.url, "the Kubernetes API responds again");
            self.lookup.succeed();
        }
    }

    fn fail(&mut self, error: &watcher::Error) {
        let time = self.polled.elapsed().min(READ_TIMEOUT);
        if self.failed_after.replace(time).is_some() {
            self.lookup.fail(error.to_string());
        } else {
            // A single lost connection is normal, so it is no incident.
            warn!(
                url = self.url,
                "the Kubernetes API cannot be read, the last workers stay: {error}"
            );
        }
    }
}

fn union(parts: &BTreeMap<String, Addresses>) -> Addresses {
    let mut all = Addresses::new();
    for (address, state) in parts.values().flatten() {
        all.entry(*address).or_insert(*state).is_ready |= state.is_ready;
    }
    if all.keys().any(SocketAddr::is_ipv4) {
        // A Service with both kinds of addresses has two slices for each pod, which is one worker.
        all.retain(|address, _| address.is_ipv4());
    }
    all
}

/// Returns the port of the pods for a URL without one: 80, or the port named `http`, or the first.
fn default_port(slice: &EndpointSlice) -> Option<u16> {
    let ports = slice.ports.as_deref()?;
    // A parsed URL does not show whether it contained `:80`.
    let port = (ports.iter().find(|port| port.port == Some(80)))
        .or_else(|| {
            ports
                .iter()
                .find(|port| port.name.as_deref() == Some("http"))
        })
        .or(ports.first())?;
    u16::try_from(port.port?).ok()
}

/// Returns the endpoints of a slice.
fn of_slice(slice: EndpointSlice, service: &Service) -> Addresses {
    let port = service.port.or_else(|| default_port(&slice));
    let port = port.unwrap_or(service.http_port());
    let endpoints = slice.endpoints.into_iter().filter_map(|endpoint| {
        let ip: IpAddr = endpoint.addresses.first()?.parse().ok()?;
        let conditions = endpoint.conditions.unwrap_or_default();
        let is_ready =
            conditions.ready.unwrap_or(true) && !conditions.terminating.unwrap_or_default();
        Some((
            SocketAddr::new(ip, port),
            AddressState {
                is_ready,
                rank: None,
            },
        ))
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
    let read = |object: DynamicObject| match Pool::deserialize(&object.data["spec"]) {
        Ok(pool) => Some(pool),
        Err(error) => {
            warn!(name, "the InferencePool cannot be read: {error}");
            None
        }
    };
    let mut pods = JoinSet::new();
    let mut known: Option<Option<Pool>> = None;
    let start = || services.failed_lookups.start(service);
    let existence = start();
    follow(start(), pools, selector, read, |pools| {
        let pool = pools.values().next().cloned().flatten();
        if known.as_ref() == Some(&pool) {
            return;
        }
        pods = JoinSet::new();
        match &pool {
            Some(pool) => pods.spawn(supervise("pod watch", {
                let services = Arc::clone(&services);
                let service = service.clone();
                let client = client.clone();
                let namespace = namespace.to_owned();
                let pool = pool.clone();
                move || {
                    watch_pods(
                        Arc::clone(&services),
                        service.clone(),
                        client.clone(),
                        namespace.clone(),
                        pool.clone(),
                    )
                }
            })),
            None => {
                warn!(name, namespace, "there is no InferencePool with this name");
                existence.fail(format!(
                    "namespace {namespace} has no valid InferencePool {name}"
                ));
                services.record(service, Addresses::new());
                return known = Some(None);
            }
        };
        existence.succeed();
        known = Some(pool);
    })
    .await;
}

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
    let mut ranks = pool.target_ports.iter().map(|port| port.number).zip(0..);
    let ports: Vec<_> = match service.port {
        Some(port) => vec![(
            port,
            ranks
                .find(|(target, _)| *target == port)
                .map(|(_, rank)| rank),
        )],
        None => ranks.map(|(port, rank)| (port, Some(rank))).collect(),
    };
    let selector = watcher::Config::default().labels(&labels.join(","));
    let pods = Api::<Pod>::namespaced(client, &namespace);
    follow(
        services.failed_lookups.start(&service),
        pods,
        selector,
        |pod| of_pod(&pod, &ports),
        |pods| services.record(&service, union(pods)),
    )
    .await;
}

/// Returns the endpoints of a pod: one for each port that is in use. `ports` contains each port with its rank.
fn of_pod(pod: &Pod, ports: &[(u16, Option<u16>)]) -> Addresses {
    let status = pod.status.as_ref();
    let has_ended = matches!(
        status.and_then(|status| status.phase.as_deref()),
        Some("Succeeded" | "Failed")
    );
    let ip = status.and_then(|status| status.pod_ip.as_deref()?.parse::<IpAddr>().ok());
    let Some(ip) = ip.filter(|_| !has_ended) else {
        return Addresses::new();
    };
    let conditions = status
        .and_then(|status| status.conditions.as_ref())
        .into_iter()
        .flatten();
    let is_ready = conditions
        .into_iter()
        .any(|condition| condition.type_ == "Ready" && condition.status == "True");
    let is_ready = is_ready && pod.metadata.deletion_timestamp.is_none();
    let active: Option<Vec<u16>> = pod.annotations().get(ACTIVE_PORTS).map(|text| {
        // Ports that are no number are not in use.
        text.split(',')
            .filter_map(|port| port.trim().parse().ok())
            .collect()
    });
    let used = ports
        .iter()
        .filter(|(port, _)| active.as_ref().is_none_or(|active| active.contains(port)));
    used.map(|&(port, rank)| (SocketAddr::new(ip, port), AddressState { is_ready, rank }))
        .collect()
}
