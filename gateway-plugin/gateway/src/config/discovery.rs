//! [`WorkerList`]: the workers in the configuration, and the services that stand for workers: DNS names, and objects in Kubernetes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use covey::{ModelName, WorkerSpec};
use url::{Host, Url};

use super::error::ConfigError;
use super::settings::{Discovery, EngineSettings, Settings, WorkerSettings};
use super::workers;

/// A service that stands for workers.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Service {
    /// The host name in the URL. In Kubernetes, it is `NAME.NAMESPACE`, or `NAME` in the namespace of the gateway.
    pub name: String,
    /// Port of the workers, if the URL contains one.
    pub port: Option<u16>,
    /// Where it is looked up.
    pub discovery: Discovery,
}

impl Service {
    /// Returns the port in the URL, or 80.
    pub(crate) fn http_port(&self) -> u16 {
        self.port.unwrap_or(80)
    }
}

/// State of one address of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AddressState {
    /// Whether it is ready for requests.
    pub is_ready: bool,
    /// Position of its port among the target ports of a pool, including those that are not active.
    pub rank: Option<u16>,
}

/// Addresses of a service.
pub type Addresses = BTreeMap<SocketAddr, AddressState>;

/// Addresses of the services, as they were last found.
pub type Found = BTreeMap<Service, Addresses>;

/// The workers in the configuration.
#[derive(Clone, Debug)]
pub struct WorkerList {
    listed: Vec<WorkerSettings>,
    services: Vec<(Service, WorkerSettings)>,
    engines: EngineSettings,
    has_remote_peers: bool,
}

impl WorkerList {
    pub(crate) fn new(settings: &Settings, has_remote_peers: bool) -> Result<Self, ConfigError> {
        let (found, listed): (Vec<_>, Vec<_>) = settings
            .workers
            .iter()
            .cloned()
            .partition(|worker| worker.discover.is_some());
        // Without any, operators add them later.
        if !settings.workers.is_empty()
            && !settings
                .workers
                .iter()
                .any(|worker| worker.role.generates())
        {
            let problem =
                "no worker generates responses; add one with the role `decode`, or remove `role`";
            return Err(ConfigError::new("workers", problem));
        }
        for worker in &found {
            let error = |problem| ConfigError::new("workers", format!("{}: {problem}", worker.url));
            covey::internal::check_ca_bundle(&worker.url).map_err(error)?;
        }
        let services = found
            .into_iter()
            .map(|worker| Ok((service(&worker)?, worker)))
            .collect::<Result<_, _>>()?;
        Ok(Self {
            listed,
            services,
            engines: settings.engines.clone(),
            has_remote_peers,
        })
    }

    /// Returns the services that stand for workers.
    pub fn services(&self) -> impl Iterator<Item = &Service> {
        self.services.iter().map(|(service, _)| service)
    }

    /// Returns the names of the listed workers and the services in sorted order, for a comparison between gateways.
    pub(crate) fn names(&self) -> Vec<&str> {
        let listed = (self.listed.iter()).map(|worker| worker.id.as_ref().unwrap_or(&worker.url));
        let services = self.services.iter().map(|(_, worker)| &worker.url);
        let names = listed
            .chain(services)
            .map(|name| name.trim_end_matches('/'));
        let mut names: Vec<&str> = names.collect();
        names.sort_unstable();
        names
    }

    /// Returns the models of the services. They exist while a service has no worker.
    pub(super) fn expected_models(&self) -> Result<Vec<ModelName>, ConfigError> {
        let mut models = Vec::new();
        for (_, worker) in &self.services {
            models.extend(workers::overrides(worker)?.0);
        }
        Ok(models)
    }

    /// Returns the listed workers and those that were found.
    ///
    /// # Errors
    /// [`ConfigError`] if two workers are in conflict.
    pub fn with(&self, found: &Found) -> Result<Vec<WorkerSpec>, ConfigError> {
        let canonical =
            |url: &str| WorkerSpec::parse(url).map_or_else(|_| url.to_owned(), |spec| spec.url);
        let mut all = self.listed.clone();
        let mut urls: BTreeSet<String> = all.iter().map(|worker| canonical(&worker.url)).collect();
        let mut drained = BTreeSet::new();
        for (nth, (service, worker)) in self.services.iter().enumerate() {
            let first = self.earlier_ports(nth);
            let mut last: Option<(IpAddr, u16)> = None;
            for (address, state) in found.get(service).into_iter().flatten() {
                // The ports of a pod are its data-parallel ranks. Each rank has the next ports for its events.
                let rank = last
                    .filter(|(ip, _)| *ip == address.ip())
                    .map_or(first, |(_, rank)| rank + 1);
                let rank = state.rank.unwrap_or(rank);
                last = Some((address.ip(), rank));
                let url = canonical(&format!("http://{address}"));
                if !urls.insert(url.clone()) {
                    continue;
                }
                if !state.is_ready {
                    drained.insert(url.clone());
                }
                let events_of = |port: Option<u16>| {
                    let port = port?.checked_add(rank).filter(|_| rank > 0)?;
                    Some(format!("tcp://{}", SocketAddr::new(address.ip(), port)))
                };
                let (events, replay) = (
                    events_of(self.engines.events_port),
                    events_of(self.engines.replay_port),
                );
                all.push(WorkerSettings {
                    url,
                    discover: None,
                    events,
                    replay,
                    ..worker.clone()
                });
            }
        }
        let mut workers = workers::parse(&all, &self.engines, self.has_remote_peers)?;
        workers
            .iter_mut()
            .for_each(|worker| worker.is_drained = drained.contains(&worker.url));
        Ok(workers)
    }

    /// Returns the number of earlier services that are other ports of the same pods, with the same role.
    fn earlier_ports(&self, nth: usize) -> u16 {
        let (service, worker) = &self.services[nth];
        let earlier = self.services[..nth].iter().filter(|(other, settings)| {
            (&other.name, other.discovery, settings.role)
                == (&service.name, service.discovery, worker.role)
        });
        u16::try_from(earlier.count()).unwrap_or(u16::MAX)
    }

    /// Returns the same as [`Self::with`], or the workers of `current` if no worker could generate a response only
    /// because a service has not been looked up.
    ///
    /// # Errors
    /// [`ConfigError`] if two workers are in conflict.
    pub fn replacing(
        &self,
        current: &covey::Config,
        found: &Found,
    ) -> Result<Vec<WorkerSpec>, ConfigError> {
        if self.listed.is_empty() && self.services.is_empty() && !current.workers.is_empty() {
            // The file can be empty because it is being written.
            let problem = "a reload cannot remove all of them; drain them, or restart the gateway";
            return Err(ConfigError::new("workers", problem));
        }
        let workers = self.with(found)?;
        let is_pending = self.services().any(|service| !found.contains_key(service));
        if is_pending && !workers.iter().any(|worker| worker.role.generates()) {
            return Ok(current.workers.clone());
        }
        Ok(workers)
    }

    /// Returns a worker that an operator adds, with the endpoints of its events.
    ///
    /// # Errors
    /// [`ConfigError`] if `text` is not `[ID=]URL`, or the address cannot be used.
    pub fn added(&self, text: &str) -> Result<WorkerSpec, ConfigError> {
        let mut parsed = workers::parse(
            &[WorkerSettings::parse(text)],
            &self.engines,
            self.has_remote_peers,
        )?;
        if self.has_remote_peers && parsed.iter().any(|worker| worker.loopback) {
            return Err(ConfigError::new(
                "workers",
                format!("{text}: on the other hosts, this address is another engine"),
            ));
        }
        Ok(parsed.remove(0))
    }
}

fn service(worker: &WorkerSettings) -> Result<Service, ConfigError> {
    let error = |problem: &str| ConfigError::new("workers", format!("{}: {problem}", worker.url));
    let url = Url::parse(&worker.url).map_err(|cause| error(&cause.to_string()))?;
    let Some(Host::Domain(name)) = url.host() else {
        return Err(error("`discover` needs a name"));
    };
    if url.scheme() != "http" || !["", "/v1"].contains(&url.path().trim_end_matches('/')) {
        return Err(error("with `discover`, the URL must be http://NAME:PORT"));
    }
    if worker.id.is_some() || worker.events.is_some() || worker.replay.is_some() {
        let problem = "`discover` finds several workers, which cannot have the same id or endpoint; use engines.events_port";
        return Err(error(problem));
    }
    let discovery = worker.discover.unwrap_or(Discovery::Dns);
    if cfg!(not(feature = "kubernetes"))
        && matches!(discovery, Discovery::Endpoints | Discovery::Pool)
    {
        return Err(error(
            "this program was built without Kubernetes; build it with --features kubernetes",
        ));
    }
    Ok(Service {
        name: name.to_owned(),
        port: url.port(),
        discovery,
    })
}
