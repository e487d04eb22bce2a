//! [`Config`]: the checked configuration of a gateway. Everything in it can be started.
//!
//! ```text
//! file ──Settings::read──▶ Settings ──Config::new──▶ Config
//! flags ──────────────────────┘
//! ```

mod discovery;
mod endpoint;
mod error;
mod key_path;
mod mesh;
mod models;
mod paths;
pub(crate) mod quantity;
mod renamed;
mod secret_files;
mod secrets;
mod settings;
mod slo;
#[cfg(test)]
mod tests;
mod tokens;
mod traces;
mod workers;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use axum::http::{HeaderName, HeaderValue};
use covey::Transfer;
use covey_crdt::id::ModelName;
use covey_crdt::limits::BLOCK_UNITS_MAX;
use covey_mesh_net::StateConfig;
use ipnet::IpNet;
use rustls::ServerConfig;
use tracing_subscriber::EnvFilter;

pub use self::discovery::{AddressState, Addresses, Found, Service, WorkerList};
pub(crate) use self::endpoint::endpoint;
pub(crate) use self::error::NO_ADDRESS;
pub use self::error::{ConfigError, flag_of};
pub(crate) use self::mesh::{is_remote, split_seed};
pub(crate) use self::secret_files::MeshKeys;
pub use self::secret_files::SecretFiles;
pub use self::secrets::{ApiKey, Secret};
pub use self::settings::{
    Discovery, LimitSettings, LogFormat, LogSettings, Settings, WorkerSettings,
};
pub use self::traces::Traces;

/// Maximum number of decisions that a gateway keeps.
const DECISIONS_MAX: usize = 100_000;

/// Reads the configuration again.
pub type ConfigSource = Box<dyn Fn() -> Result<Config, ConfigError> + Send + Sync>;

/// The current configuration. A reload replaces it.
pub(crate) type SharedConfig = Arc<ArcSwap<Config>>;

/// The configuration of a gateway.
#[derive(Clone, Debug)]
pub struct Config {
    /// Address for clients.
    pub listen: SocketAddr,
    /// Address for operators.
    pub admin_listen: SocketAddr,
    /// The library: workers, models, mesh and policy.
    pub covey: covey::Config,
    /// Files with the secrets and the hash key of the mesh; `None` if the mesh is off.
    pub secret_files: Option<SecretFiles>,
    /// Workers, and services that stand for workers. `covey` contains those that were found.
    pub workers: WorkerList,
    /// DNS server for these services; `None` for those of the system.
    pub dns_server: Option<SocketAddr>,
    /// File with the address of the Kubernetes API; `None` for the usual places: `$KUBECONFIG`, `~/.kube/config`, and
    /// the cluster of the pod.
    pub kubeconfig: Option<PathBuf>,
    /// Models by their other names.
    pub aliases: BTreeMap<String, ModelName>,
    /// Header that names the session of a request, in addition to those of common agents.
    pub session_header: Option<HeaderName>,
    /// Whether responses have headers about the decision.
    pub exposes_decisions: bool,
    /// Number of decisions that are kept.
    pub decisions: usize,
    /// Additional paths that are forwarded. Each starts with a slash and does not end with one.
    pub allowed_paths: Vec<String>,
    /// Whether the fields and headers of clients that describe a transfer between engines are forwarded.
    pub allows_transfer_fields: bool,
    /// API keys. If there is none, every client has access.
    pub keys: Vec<ApiKey>,
    /// Certificate for clients; `None` for plain HTTP.
    pub tls: Option<Arc<ServerConfig>>,
    /// Origins of web pages that can use the gateway.
    pub cors_origins: Vec<HeaderValue>,
    /// Token for operators' requests that change something.
    pub admin_token: Option<Secret>,
    /// Host names of the admin port.
    pub admin_hosts: Vec<String>,
    /// Limits of resources and time.
    pub limits: LimitSettings,
    /// Log lines. The filter can be parsed.
    pub log: LogSettings,
    /// Receiver of traces.
    pub traces: Option<Traces>,
    /// Protocol of the port for clients.
    pub protocol: ClientProtocol,
    /// Maximum number of addresses in a picker's response, at least 1.
    pub endpoints_max: usize,
    /// Whether operators can break the mesh thread. For tests.
    pub test_hooks: bool,
    /// Whether the clients of a picker can use any path and select their workers. For the extension's conformance
    /// tests.
    pub conformance_testing: bool,
    /// Warnings about deprecated keys in the configuration file.
    pub deprecations: Vec<String>,
}

/// Protocol of the port for clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClientProtocol {
    /// Clients send requests.
    #[default]
    Gateway,
    /// Envoy requests workers, and sends the requests of clients itself.
    Picker {
        /// Address for health checks over gRPC.
        health_listen: SocketAddr,
    },
}

impl Config {
    /// Checks the settings and reads the files that they name.
    ///
    /// # Errors
    /// [`ConfigError`] with the setting, the problem and the solution.
    pub fn new(settings: &Settings) -> Result<Self, ConfigError> {
        check_values(settings)?;
        let (mesh, has_remote_peers) = mesh::parse(&settings.mesh)?;
        let list = WorkerList::new(settings, has_remote_peers)?;
        let mut covey = library(settings, &list)?;
        covey.mesh = mesh;
        covey.mesh.state = state(settings)?;
        covey.mesh.block_bytes = settings.block_bytes;
        covey.mesh.placement_ttl = settings.placement_ttl;
        Ok(Self {
            listen: settings.listen,
            admin_listen: settings.admin_listen,
            aliases: models::aliases(&settings.aliases, &covey)?,
            covey,
            secret_files: mesh::secret_files(&settings.mesh),
            workers: list,
            dns_server: settings.dns_server,
            kubeconfig: settings.kubeconfig.clone(),
            session_header: session_header(settings)?,
            exposes_decisions: settings.expose_decisions,
            decisions: settings.decisions,
            allowed_paths: settings
                .allow_paths
                .iter()
                .map(|path| allowed_path(path))
                .collect::<Result<_, _>>()?,
            allows_transfer_fields: settings.engines.allow_transfer_fields,
            keys: secrets::api_keys(&settings.keys)?,
            tls: settings
                .tls
                .as_ref()
                .map(secrets::certificate)
                .transpose()?,
            cors_origins: settings
                .cors_origins
                .iter()
                .map(|origin| cors_origin(origin))
                .collect::<Result<_, _>>()?,
            admin_token: settings
                .admin
                .token_file
                .as_deref()
                .map(secrets::admin_token)
                .transpose()?,
            admin_hosts: settings.admin.hosts.clone(),
            limits: settings.limits.clone(),
            log: settings.log.clone(),
            traces: Traces::parse(&settings.traces)?,
            protocol: ClientProtocol::Gateway,
            endpoints_max: endpoints_max(settings)?,
            test_hooks: false,
            conformance_testing: false,
            deprecations: settings.deprecations.clone(),
        })
    }

    /// Turns the configuration of a gateway into that of an endpoint picker. Without a certificate, it uses TLS with a
    /// new self-signed one, unless `is_plain`.
    ///
    /// # Errors
    /// [`ConfigError`] if Envoy has to do what a setting requests, or a worker has no address that Envoy can use.
    pub fn into_picker(
        mut self,
        health_listen: SocketAddr,
        is_plain: bool,
    ) -> Result<Self, ConfigError> {
        let of_envoy = [
            ("aliases", !self.aliases.is_empty()),
            ("keys", !self.keys.is_empty()),
            ("cors_origins", !self.cors_origins.is_empty()),
        ];
        if let Some((setting, _)) = of_envoy.into_iter().find(|(_, is_set)| *is_set) {
            return Err(ConfigError::new(
                setting,
                "a picker does not support it; configure it in Envoy",
            ));
        }
        if let Some(worker) = self
            .covey
            .workers
            .iter()
            .find(|worker| endpoint(&worker.url).is_none())
        {
            let problem = format!(
                "{} is not http://IP:PORT; Envoy needs the address of a worker",
                worker.url
            );
            return Err(ConfigError::new("workers", problem));
        }
        self.tls = match self.tls {
            _ if is_plain => None,
            None => Some(secrets::grpc(secrets::self_signed()?.as_ref())),
            Some(tls) => Some(secrets::grpc(&tls)),
        };
        self.protocol = ClientProtocol::Picker { health_listen };
        Ok(self)
    }

    /// Returns the problems that do not stop the gateway: deprecated settings and tokenizer warnings.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = self.deprecations.clone();
        for (model, tokenizer) in &self.covey.tokens.tokenizers {
            let named = |warning| format!("the tokenizer of {model}: {warning}");
            warnings.extend(tokenizer.warnings().iter().map(named));
        }
        warnings
    }

    /// Returns what `--check` prints about a valid file: the addresses of the workers as they are
    /// used, and the source of the models.
    #[must_use]
    pub fn summary(&self) -> String {
        let mut lines = vec![format!(
            "{} workers, {} services",
            self.covey.workers.len(),
            self.workers.services().count()
        )];
        for worker in &self.covey.workers {
            lines.push(format!(
                "  worker {}: requests go to {}/v1/...",
                worker.id, worker.url
            ));
        }
        for service in self.workers.services() {
            let port = service
                .port
                .map(|port| format!(":{port}"))
                .unwrap_or_default();
            lines.push(format!(
                "  service {}: requests go to http://ADDRESS{port}/v1/...",
                service.name
            ));
        }
        let models: Vec<_> = self.covey.models.iter().map(ModelName::as_str).collect();
        lines.push(match &models[..] {
            [] => "  models: as the workers report them".to_owned(),
            models => format!(
                "  models: as the workers report them, or else {}",
                models.join(", ")
            ),
        });
        lines.join("\n")
    }

    /// Returns the settings that differ in `new` and cannot change while the gateway runs.
    #[must_use]
    pub fn fixed_differences(&self, new: &Self) -> Vec<&'static str> {
        let mesh = |config: &Self| {
            let mesh = &config.covey.mesh;
            let net = mesh
                .net
                .as_ref()
                .map(|net| (net.listen, net.advertise, net.seeds.clone()));
            (mesh.name.clone(), mesh.cluster.clone(), net)
        };
        let differences = [
            ("listen", self.listen != new.listen),
            ("admin_listen", self.admin_listen != new.admin_listen),
            ("mesh", mesh(self) != mesh(new)),
            (
                "mesh.hash_key_file",
                self.covey.mesh.hash_key != new.covey.mesh.hash_key,
            ),
            (
                "state_dir and save_interval",
                self.covey.mesh.state != new.covey.mesh.state,
            ),
            ("policy", self.covey.policy != new.covey.policy),
            (
                "block_bytes",
                self.covey.mesh.block_bytes != new.covey.mesh.block_bytes,
            ),
            (
                "placement_ttl",
                self.covey.mesh.placement_ttl != new.covey.mesh.placement_ttl,
            ),
            (
                "tokens.block_tokens",
                self.covey.tokens.block_tokens != new.covey.tokens.block_tokens,
            ),
            (
                "limits.connect_timeout",
                self.limits.connect_timeout != new.limits.connect_timeout,
            ),
            ("decisions", self.decisions != new.decisions),
            ("log", self.log != new.log),
            ("traces", self.traces != new.traces),
        ];
        differences
            .into_iter()
            .filter(|(_, differs)| *differs)
            .map(|(name, _)| name)
            .collect()
    }
}

/// Checks the settings that are used as they are.
fn check_values(settings: &Settings) -> Result<(), ConfigError> {
    if !(1..=BLOCK_UNITS_MAX).contains(&settings.block_bytes) {
        return Err(ConfigError::new(
            "block_bytes",
            "must be 1 to 65536; the default is 256",
        ));
    }
    if settings.listen == settings.admin_listen && settings.listen.port() != 0 {
        let problem = format!(
            "{} is also `listen`; choose different ports",
            settings.listen
        );
        return Err(ConfigError::new("admin_listen", problem));
    }
    if settings.engines.capacity_tokens == Some(0) {
        let problem = "must be at least 1; without this setting, the workers report their capacity";
        return Err(ConfigError::new("engines.capacity_tokens", problem));
    }
    tokens::check_costs(&settings.engines)?;
    if settings.decisions > DECISIONS_MAX {
        return Err(ConfigError::new(
            "decisions",
            "must be at most 100000; 0 keeps none",
        ));
    }
    EnvFilter::try_new(&settings.log.filter)
        .map_err(|error| ConfigError::new("log.filter", error))?;
    Ok(())
}

/// Returns the settings of the library, without the mesh.
fn library(settings: &Settings, list: &WorkerList) -> Result<covey::Config, ConfigError> {
    let (engines, limits) = (&settings.engines, &settings.limits);
    let models = models::names("models", &settings.models)?;
    if models.is_empty() && !settings.adapters.is_empty() {
        let problem = "their base model is missing; set `models`, or set `adapters` of a worker";
        return Err(ConfigError::new("adapters", problem));
    }
    let worker_key = engines.api_key_file.as_deref();
    let mut config = covey::Config::new(list.with(&Found::new())?);
    config.adapters = models::adapters("adapters", &settings.adapters, &models)?;
    config.models = models;
    config.expected_models = list.expected_models()?;
    config.worker_authorization = worker_key
        .map(|path| secrets::authorization("engines.api_key_file", path))
        .transpose()?;
    config.tokens = tokens::parse(settings)?;
    config.discovers_events = engines.discover_events;
    config.worker_capacity_tokens = engines.capacity_tokens;
    config.worker_offload_tokens = engines.offload_tokens;
    config.host_cost = engines.host_cost;
    config.storage_cost = engines.storage_cost;
    config.policy = settings.policy;
    settings.slo.apply(&mut config)?;
    config.admission = models::admission_control(&settings.admission_control)?;
    config.routing_mode = models::routing_modes(&settings.routing_mode)?;
    config.transfer = engines.transfer;
    // A decode worker of SGLang cannot compute a prompt.
    config.prefill_tokens_min = match engines.transfer {
        Transfer::Vllm => engines.prefill_tokens_min,
        Transfer::Sglang => 0,
    };
    config.waiting_max = usize::try_from(limits.requests).unwrap_or(usize::MAX);
    config.queue_timeout = limits.queue_timeout;
    config.allowed_networks = engines
        .allowed_networks
        .iter()
        .map(|text| network(text))
        .collect::<Result<_, _>>()?;
    config.cold_start_timeout = limits.cold_start_timeout;
    config.first_token_timeout = limits.first_token_timeout;
    config.retry_started = limits.retry_started;
    config.connect_timeout = limits.connect_timeout;
    config.health_interval = limits.health_interval;
    config.probe_interval = limits.probe_interval;
    Ok(config)
}

fn endpoints_max(settings: &Settings) -> Result<usize, ConfigError> {
    match settings.picker.endpoints_max {
        0 => Err(ConfigError::new(
            "picker.endpoints_max",
            "must be at least 1; the default is 4, and agentgateway needs 1",
        )),
        count => Ok(count),
    }
}

fn session_header(settings: &Settings) -> Result<Option<HeaderName>, ConfigError> {
    match &settings.session_header {
        None => Ok(None),
        Some(name) => HeaderName::try_from(name).map(Some).map_err(|_| {
            ConfigError::new(
                "session_header",
                format!("{name:?} is not the name of a header; write for example x-session-id"),
            )
        }),
    }
}

fn state(settings: &Settings) -> Result<Option<StateConfig>, ConfigError> {
    let interval = settings.save_interval;
    // Gateways ignore a file that is older than a day.
    if !(Duration::from_secs(1)..=Duration::from_secs(12 * 3_600)).contains(&interval) {
        return Err(ConfigError::new(
            "save_interval",
            "must be 1s to 12h; the default is 30s",
        ));
    }
    let dir = settings
        .state_dir
        .clone()
        .filter(|dir| !dir.as_os_str().is_empty());
    Ok(dir.map(|dir| StateConfig { dir, interval }))
}

fn network(text: &str) -> Result<IpNet, ConfigError> {
    let single = |_| text.parse::<IpAddr>().map(IpNet::from);
    text.parse().or_else(single).map_err(|_| {
        let problem = format!("{text:?} is not a network; write for example 10.0.0.0/8");
        ConfigError::new("engines.allowed_networks", problem)
    })
}

fn allowed_path(path: &str) -> Result<String, ConfigError> {
    if path.starts_with('/') && path.len() > 1 && !path.contains(['?', '#', '%']) {
        return Ok(path.trim_end_matches('/').to_owned());
    }
    Err(ConfigError::new(
        "allow_paths",
        format!("{path:?} is not a path; write for example /flush_cache"),
    ))
}

fn cors_origin(origin: &str) -> Result<HeaderValue, ConfigError> {
    let is_origin =
        url::Url::parse(origin).is_ok_and(|url| url.origin().ascii_serialization() == origin);
    let value = HeaderValue::from_str(origin)
        .ok()
        .filter(|_| origin == "*" || is_origin);
    value.ok_or_else(|| {
        ConfigError::new(
            "cors_origins",
            format!(
                "{origin:?} is not an origin; write for example https://chat.example.com, or *"
            ),
        )
    })
}
