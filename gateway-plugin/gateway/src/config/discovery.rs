//! [`WorkerList`] combines statically configured workers with those found by service discovery.
//!
//! A *service* is a `[[workers]]` entry with `discover` set: a DNS name or Kubernetes object that resolves to several
//! addresses. Each address becomes a worker that inherits the entry's settings.
//!
//! Whoever controls a service decides where prompts go, so a non-empty `engines.allowed_networks` restricts its addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use axum::http::HeaderValue;
use covey::{InvalidConfig, ModelName, WorkerSpec, ZoneName};
use covey_router::MESH_WORKERS_MAX;
use covey_status::text::list;
use ipnet::IpNet;
use url::{Host, Url};

use super::endpoint::endpoint;
use super::error::ConfigError;
use super::settings::{Discovery, EngineSettings, Settings, WorkerSettings};
use super::{workers, zones};

/// A DNS name or Kubernetes object that resolves to workers.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Service {
    /// The URL's host name. In Kubernetes, this is `NAME.NAMESPACE`, or just `NAME` in the gateway's namespace.
    pub name: String,
    /// Port of the workers, if the URL contains one.
    pub port: Option<u16>,
    /// How the service is resolved.
    pub discovery: Discovery,
}

impl Service {
    /// Returns the port in the URL, or 80.
    pub(crate) fn http_port(&self) -> u16 {
        self.port.unwrap_or(80)
    }
}

/// What discovery knows about an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AddressState {
    /// Whether the address is ready for requests.
    pub is_ready: bool,
    /// The data-parallel rank, if known: the port's index among all target ports of an InferencePool.
    pub rank: Option<u16>,
}

/// Addresses of a service.
pub type Addresses = BTreeMap<SocketAddr, AddressState>;

/// The most recently discovered addresses of each service.
pub type Found = BTreeMap<Service, Addresses>;

/// The configured workers and services.
#[derive(Clone, Debug)]
pub struct WorkerList {
    static_workers: Vec<WorkerSettings>,
    services: Vec<(Service, WorkerSettings)>,
    engines: EngineSettings,
    /// The parsed `engines.allowed_networks`.
    pub(super) allowed_networks: Vec<IpNet>,
    has_remote_peers: bool,
    /// The `Authorization` header for each file with a worker's key.
    pub(super) keys: BTreeMap<PathBuf, HeaderValue>,
}

impl WorkerList {
    /// Splits the `[[workers]]` entries into static workers and services, and validates the services.
    pub(crate) fn new(settings: &Settings, has_remote_peers: bool) -> Result<Self, ConfigError> {
        // An empty list is valid, because operators can add workers at run time.
        let entries = &settings.workers;
        if !entries.is_empty() && !entries.iter().any(|worker| worker.role.generates()) {
            let problem =
                "no worker generates responses; add one with the role `decode`, or remove `role`";
            return Err(ConfigError::new("workers", problem));
        }

        let (service_entries, static_workers): (Vec<_>, Vec<_>) = entries
            .iter()
            .cloned()
            .partition(|worker| worker.discover.is_some());
        for entry in &service_entries {
            let error = |problem| ConfigError::new("workers", format!("{}: {problem}", entry.url));
            covey::internal::check_ca_bundle(&entry.url).map_err(error)?;
        }
        let services = service_entries
            .into_iter()
            .map(|entry| Ok((parse_service(&entry)?, entry)))
            .collect::<Result<_, _>>()?;

        let networks = settings.engines.allowed_networks.iter();
        let allowed_networks = networks
            .map(|text| parse_network(text))
            .collect::<Result<_, _>>()?;

        Ok(Self {
            static_workers,
            services,
            engines: settings.engines.clone(),
            allowed_networks,
            has_remote_peers,
            keys: BTreeMap::new(),
        })
    }

    /// Returns the services to discover.
    pub fn services(&self) -> impl Iterator<Item = &Service> {
        self.services.iter().map(|(service, _)| service)
    }

    /// Returns the `[[workers]]` entries: first the static workers, and then the services.
    pub(super) fn entries(&self) -> impl Iterator<Item = &WorkerSettings> {
        let services = self.services.iter().map(|(_, entry)| entry);
        self.static_workers.iter().chain(services)
    }

    /// Returns the sorted names of the static workers and services, which gateways compare to detect config drift.
    /// A name is followed by its zone, if it has one.
    pub(crate) fn names(&self) -> Vec<String> {
        let static_workers = (self.static_workers.iter())
            .map(|worker| (worker.id.as_ref().unwrap_or(&worker.url), &worker.zone));
        let services = (self.services.iter()).map(|(_, worker)| (&worker.url, &worker.zone));

        let mut names = Vec::new();
        for (name, zone) in static_workers.chain(services) {
            let name = name.trim_end_matches('/');
            names.push(match zone {
                Some(zone) => format!("{name} in {zone}"),
                None => name.to_owned(),
            });
        }
        names.sort_unstable();
        names
    }

    /// Returns the models configured for services. These models exist even while a service is scaled to zero.
    pub(super) fn expected_models(&self) -> Result<Vec<ModelName>, ConfigError> {
        let mut models = Vec::new();
        for (_, worker) in &self.services {
            models.extend(workers::overrides(worker)?.models);
        }
        Ok(models)
    }

    /// Returns the zones of the services. These zones are listed even while a service is scaled to zero.
    pub(super) fn service_zones(&self) -> Result<Vec<ZoneName>, ConfigError> {
        let mut names = Vec::new();
        for (_, entry) in &self.services {
            names.extend(zones::parse("workers.zone", entry.zone.as_deref())?);
        }
        Ok(names)
    }

    /// Returns whether a discovered address may become a worker. Without allowed networks, every address may.
    pub(crate) fn allows(&self, address: &SocketAddr) -> bool {
        let ip = address.ip().to_canonical();
        let networks = &self.allowed_networks;
        networks.is_empty() || networks.iter().any(|network| network.contains(&ip))
    }

    /// Returns the discovered addresses outside the allowed networks, for each service that has any.
    pub(crate) fn refused_addresses(&self, found: &Found) -> BTreeMap<&Service, Vec<String>> {
        let mut refused = BTreeMap::new();
        for service in self.services() {
            let addresses = found.get(service).into_iter().flat_map(Addresses::keys);
            let outside: Vec<String> = addresses
                .filter(|address| !self.allows(address))
                .map(ToString::to_string)
                .collect();
            if !outside.is_empty() {
                refused.insert(service, outside);
            }
        }
        refused
    }

    /// Returns a warning for each service that has found addresses outside the allowed networks.
    pub(crate) fn refusal_warnings(&self, found: &Found) -> Vec<String> {
        let mut warnings = Vec::new();
        for (service, addresses) in self.refused_addresses(found) {
            warnings.push(format!(
                "the service {} leads outside engines.allowed_networks, so no requests go to {}",
                service.name,
                list(&addresses)
            ));
        }
        warnings
    }

    /// Returns a warning for each service that has found an address which an earlier entry lists in another zone.
    ///
    /// [`Self::with_discovered`] keeps the earlier entry. An error there would stop all discovery, although the clash
    /// may only mean that a deleted pod's address has been reused.
    pub(crate) fn zone_clashes(&self, found: &Found) -> Vec<String> {
        let mut first_entries: BTreeMap<String, &WorkerSettings> = self
            .static_workers
            .iter()
            .map(|entry| (canonical_url(&entry.url), entry))
            .collect();

        let mut warnings = Vec::new();
        for (service, entry) in &self.services {
            let mut clash = None;
            let addresses = found.get(service).into_iter().flat_map(Addresses::keys);
            for address in addresses.filter(|address| self.allows(address)) {
                let first = *first_entries.entry(address_url(address)).or_insert(entry);
                if first.zone != entry.zone {
                    clash.get_or_insert((address, first));
                }
            }

            if let Some((address, first)) = clash {
                warnings.push(format!(
                    "{address} is listed both {} ({}) and {} ({}), and only the first entry is used; \
                     a worker can be in only one zone, and the zones' address ranges must not overlap",
                    zones::describe(first.zone.as_deref()),
                    first.url,
                    zones::describe(entry.zone.as_deref()),
                    entry.url
                ));
            }
        }
        warnings
    }

    /// Returns the static workers, followed by one worker per discovered address. Addresses that are duplicates or
    /// lie outside the allowed networks are skipped, and workers that are not ready are marked as drained.
    ///
    /// # Errors
    /// [`ConfigError`] if two workers conflict, or if there are too many static ones.
    pub fn with_discovered(&self, found: &Found) -> Result<Vec<WorkerSpec>, ConfigError> {
        let mut entries = self.static_workers.clone();
        let mut seen_urls: BTreeSet<String> = entries
            .iter()
            .map(|worker| canonical_url(&worker.url))
            .collect();
        let mut unready_urls = BTreeSet::new();

        for (index, (service, template)) in self.services.iter().enumerate() {
            let first_rank = self.first_rank(index);
            let mut previous: Option<(IpAddr, u16)> = None;

            for (address, state) in found.get(service).into_iter().flatten() {
                // A pod has one port per data-parallel rank. Addresses are sorted, so its ports are adjacent.
                let ip = address.ip();
                let inferred_rank = match previous {
                    Some((previous_ip, previous_rank)) if previous_ip == ip => previous_rank + 1,
                    _ => first_rank,
                };
                let rank = state.rank.unwrap_or(inferred_rank);
                previous = Some((ip, rank));

                let url = address_url(address);
                if !self.allows(address) || !seen_urls.insert(url.clone()) {
                    continue;
                }
                if !state.is_ready {
                    unready_urls.insert(url.clone());
                }
                entries.push(WorkerSettings {
                    url,
                    discover: None,
                    events: rank_endpoint(ip, self.engines.events_port, rank),
                    replay: rank_endpoint(ip, self.engines.replay_port, rank),
                    ..template.clone()
                });
            }
        }

        let mut workers =
            workers::parse(&entries, &self.engines, self.has_remote_peers, &self.keys)?;
        if self.static_count() > MESH_WORKERS_MAX {
            let problem = InvalidConfig::TooManyWorkers(self.static_count());
            return Err(ConfigError::new("workers", problem));
        }
        for worker in &mut workers {
            worker.is_drained = unready_urls.contains(&worker.url);
        }
        Ok(workers)
    }

    /// Returns the number of static workers, counting each rank.
    fn static_count(&self) -> usize {
        let entries = self.static_workers.iter();
        entries
            .map(|entry| usize::from(entry.data_parallel.unwrap_or(1)))
            .sum()
    }

    /// Removes the newly discovered engines that would make `workers` longer than `count_max`, and returns their URLs.
    /// `workers` is the result of [`Self::replacing`].
    ///
    /// Refusing the whole list would leave a starting gateway without workers, and a running one with those that are gone.
    pub(crate) fn remove_excess(
        &self,
        workers: &mut Vec<WorkerSpec>,
        current: &[WorkerSpec],
        count_max: usize,
    ) -> Vec<String> {
        if workers.len() <= count_max {
            return Vec::new();
        }

        let static_workers = workers.iter().take(self.static_count());
        let protected: BTreeSet<_> = (current.iter().chain(static_workers))
            .map(|worker| worker.url.clone())
            .collect();

        // An engine's ranks are adjacent, and are refused together.
        let mut excess = Vec::new();
        let mut count = workers.len();
        for ranks in workers.chunk_by(|rank, next| rank.url == next.url).rev() {
            if count > count_max && !protected.contains(&ranks[0].url) {
                count -= ranks.len();
                excess.push(ranks[0].url.clone());
            }
        }

        excess.sort_unstable();
        workers.retain(|worker| excess.binary_search(&worker.url).is_err());
        excess
    }

    /// Returns the first data-parallel rank of the service at `index`. A service may be listed once per port, so each
    /// earlier entry with the same name and role takes one rank.
    fn first_rank(&self, index: usize) -> u16 {
        let (service, worker) = &self.services[index];
        let earlier = self.services[..index].iter().filter(|(other, settings)| {
            (&other.name, other.discovery, settings.role)
                == (&service.name, service.discovery, worker.role)
        });
        u16::try_from(earlier.count()).unwrap_or(u16::MAX)
    }

    /// Returns the workers that should replace those in `current`.
    ///
    /// Usually this is [`Self::with_discovered`]. But if no new worker could generate responses while a service is still waiting
    /// for its first lookup, the current workers are kept, as far as the allowed networks permit.
    ///
    /// # Errors
    /// [`ConfigError`] if two workers conflict, or if all workers would be removed from the configuration.
    pub fn replacing(
        &self,
        current: &covey::Config,
        found: &Found,
    ) -> Result<Vec<WorkerSpec>, ConfigError> {
        if self.static_workers.is_empty() && self.services.is_empty() && !current.workers.is_empty()
        {
            // The file may only look empty because it is being rewritten.
            let problem = "a reload cannot remove all workers; drain them, or restart the gateway";
            return Err(ConfigError::new("workers", problem));
        }

        let workers = self.with_discovered(found)?;
        let is_pending = self.services().any(|service| !found.contains_key(service));
        if is_pending && !workers.iter().any(|worker| worker.role.generates()) {
            // The reload that has added the pending service may also have narrowed the allowed networks.
            let mut kept = current.workers.clone();
            kept.retain(|worker| {
                let is_listed = workers.iter().any(|listed| listed.url == worker.url);
                is_listed || endpoint(&worker.url).is_none_or(|address| self.allows(&address))
            });
            return Ok(kept);
        }
        Ok(workers)
    }

    /// Parses a worker that an operator adds at run time, applying the defaults in `[engines]`.
    ///
    /// # Errors
    /// [`ConfigError`] if `text` is not `[ID=]URL`, or the address or the zone cannot be used.
    pub fn added(&self, text: &str, zone: Option<&str>) -> Result<WorkerSpec, ConfigError> {
        let entry = WorkerSettings::parse(text);
        let mut parsed =
            workers::parse(&[entry], &self.engines, self.has_remote_peers, &self.keys)?;

        if self.has_remote_peers && parsed.iter().any(|worker| worker.loopback) {
            return Err(ConfigError::new(
                "workers",
                format!("{text}: on the other hosts, this address refers to a different engine"),
            ));
        }

        let mut spec = parsed.remove(0);
        spec.zone = zones::parse("zone", zone)?;
        Ok(spec)
    }
}

/// Parses a network in CIDR notation, or a single IP address.
fn parse_network(text: &str) -> Result<IpNet, ConfigError> {
    let single = |_| text.parse::<IpAddr>().map(IpNet::from);
    text.parse().or_else(single).map_err(|_| {
        let problem = format!("{text:?} is not a network; for example, use 10.0.0.0/8");
        ConfigError::new("engines.allowed_networks", problem)
    })
}

/// Normalizes a worker URL. An invalid URL is returned unchanged and rejected later.
fn canonical_url(url: &str) -> String {
    WorkerSpec::parse(url).map_or_else(|_| url.to_owned(), |spec| spec.url)
}

/// Returns the URL of a discovered worker.
fn address_url(address: &SocketAddr) -> String {
    canonical_url(&format!("http://{address}"))
}

/// Returns the KV event endpoint of a data-parallel rank, at `base_port + rank`. Rank 0 needs no explicit endpoint,
/// because the base port is already the default.
fn rank_endpoint(ip: IpAddr, base_port: Option<u16>, rank: u16) -> Option<String> {
    if rank == 0 {
        return None;
    }
    let port = base_port?.checked_add(rank)?;
    Some(format!("tcp://{}", SocketAddr::new(ip, port)))
}

/// Validates a `[[workers]]` entry that sets `discover`.
fn parse_service(worker: &WorkerSettings) -> Result<Service, ConfigError> {
    let error = |problem: &str| ConfigError::new("workers", format!("{}: {problem}", worker.url));

    let url = Url::parse(&worker.url).map_err(|cause| error(&cause.to_string()))?;
    let Some(Host::Domain(name)) = url.host() else {
        return Err(error(
            "`discover` needs a name in the URL, not an IP address",
        ));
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
