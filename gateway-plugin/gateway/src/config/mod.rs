//! Turns raw [`Settings`] into a validated [`Config`], loading the files that they refer to.
//!
//! ```text
//! file ──Settings::read──▶ Settings ──Config::new──▶ Config
//! flags ──────────────────────┘
//! ```

mod comparison;
mod credentials;
mod discovery;
mod endpoint;
mod error;
mod key_file;
mod mesh;
mod models;
mod paths;
pub(crate) mod quantity;
mod secrets;
mod settings;
mod slo;
#[cfg(test)]
mod tests;
mod tls;
mod tokens;
mod traces;
mod truncation;
mod workers;
pub(crate) mod zones;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use axum::http::{HeaderName, HeaderValue};
use covey::Transfer;
use covey_crdt::id::ModelName;
use covey_crdt::limits::BLOCK_UNITS_MAX;
use covey_mesh::net_config::Seed;
use covey_mesh_net::StateConfig;
use rustls::ServerConfig;
use tracing_subscriber::EnvFilter;

pub(crate) use self::credentials::CredentialFiles;
use self::credentials::Credentials;
pub use self::discovery::{AddressState, Addresses, Found, Service, WorkerList};
pub(crate) use self::endpoint::endpoint;
pub(crate) use self::error::NO_ADDRESS;
pub use self::error::{ConfigError, flag_for_setting};
pub(crate) use self::key_file::valid_keys;
pub(crate) use self::mesh::{is_remote, read_secret_file, wildcard};
pub use self::secrets::{ApiKey, Isolate, Secret};
pub use self::settings::{
    Discovery, LimitSettings, LogFormat, LogSettings, Settings, WorkerSettings,
};
pub use self::traces::Traces;

/// Maximum number of routing decisions kept for `covey explain`.
const DECISIONS_MAX: usize = 100_000;
/// The highest value of `named_tenants_max`.
const NAMED_TENANTS_MAX: usize = 4_096;

const HIDDEN_QUEUE_WARNING: &str = "with admission control, several tenants or stated slots, requests can wait in the gateways. \
    An autoscaler that reads only the engines' queues (vllm:num_requests_waiting) may then remove workers during an overload. \
    Scale on covey_fleet_model_waiting_requests, which counts both queues (see docs/autoscaling.md)";

/// Loads the configuration. Called again on every reload.
pub type ConfigSource = Box<dyn Fn() -> Result<Config, ConfigError> + Send + Sync>;

/// The current configuration. A reload replaces it.
pub(crate) type SharedConfig = Arc<ArcSwap<Config>>;

/// A gateway's validated configuration.
#[derive(Clone, Debug)]
pub struct Config {
    /// Address for clients.
    pub listen: SocketAddr,
    /// Address of the admin port.
    pub admin_listen: SocketAddr,
    /// Address that serves only the metrics and health checks.
    pub metrics_listen: Option<SocketAddr>,
    /// Configuration of the routing library: workers, models, mesh and policy.
    pub covey: covey::Config,
    /// File with the mesh secret and the hash key, or `None` if the mesh is off.
    pub secret_file: Option<PathBuf>,
    /// The static workers and the services to discover. `covey.workers` is the resolved list.
    pub workers: WorkerList,
    /// DNS server for service discovery, or `None` for the system's resolvers.
    pub dns_server: Option<SocketAddr>,
    /// Kubeconfig file, or `None` to try `$KUBECONFIG`, `~/.kube/config` and the in-cluster configuration.
    pub kubeconfig: Option<PathBuf>,
    /// Maps model aliases to models.
    pub aliases: BTreeMap<String, ModelName>,
    /// A custom session ID header, in addition to the ones that common agents send.
    pub session_header: Option<HeaderName>,
    /// The header in which a trusted proxy names the tenant.
    pub tenant_header: Option<HeaderName>,
    /// How many named tenants each API key can have at a time.
    pub named_tenants_max: usize,
    /// Whether responses describe the routing decision in `x-covey-*` headers.
    pub exposes_decisions: bool,
    /// Number of recent routing decisions to keep.
    pub decisions: usize,
    /// Additional paths that are forwarded. Each starts with a slash and does not end with one.
    pub allowed_paths: Vec<String>,
    /// Whether clients may send the fields and headers that control KV transfers between engines.
    pub allows_transfer_fields: bool,
    /// API keys. If there are none, authentication is off.
    pub keys: Vec<ApiKey>,
    /// Whether a gateway without keys serves anyone, even if other gateways of its zone have keys.
    pub allows_unauthenticated: bool,
    /// TLS configuration of the client port, or `None` for plain HTTP.
    pub tls: Option<Arc<ServerConfig>>,
    /// Origins allowed by CORS.
    pub cors_origins: Vec<HeaderValue>,
    /// The tokens of which an admin request that changes state needs one, or `None` if no token is configured.
    pub admin_tokens: Option<Vec<Secret>>,
    /// Host names of the admin port.
    pub admin_hosts: Vec<String>,
    /// Resource limits and timeouts.
    pub limits: LimitSettings,
    /// Logging settings. The filter has been validated.
    pub log: LogSettings,
    /// OpenTelemetry trace export, if enabled.
    pub traces: Option<Traces>,
    /// The protocol served on the client port.
    pub protocol: ClientProtocol,
    /// Maximum number of addresses in a picker's response, at least 1.
    pub endpoints_max: usize,
    /// Whether the admin port can inject faults into the mesh thread. For tests only.
    pub test_hooks: bool,
    /// Whether a picker lets clients use any path and choose their workers, as the conformance tests of the Gateway API
    /// Inference Extension require.
    pub conformance_testing: bool,
    /// The settings in effect, in the form in which gateways compare them.
    pub(crate) compared: BTreeMap<String, String>,
    /// The changed settings that take effect only after a restart.
    pub(crate) needs_restart: Vec<&'static str>,
    pub(crate) settings: Arc<Settings>,
    pub(crate) credentials: Credentials,
}

/// The protocol served on the client port.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClientProtocol {
    /// HTTP: the gateway proxies client requests to workers.
    #[default]
    Gateway,
    /// gRPC: Envoy asks which worker to use, and forwards the request itself.
    Picker {
        /// Address for health checks over gRPC.
        health_listen: SocketAddr,
    },
    /// None: Covey runs inside another gateway, which serves the clients.
    Embedded,
}

impl Config {
    /// Validates the settings and loads the files that they refer to.
    ///
    /// # Errors
    /// [`ConfigError`] with the setting, the problem and the solution.
    pub fn new(settings: &Settings) -> Result<Self, ConfigError> {
        check_values(settings)?;
        let (mesh, has_remote_peers) = mesh::parse(&settings.mesh)?;
        let keys = secrets::api_keys(&settings.keys)?;
        let credentials = Credentials::load(settings)?;
        let mut worker_list = WorkerList::new(settings, has_remote_peers)?;
        worker_list.keys.clone_from(&credentials.worker_keys);

        let mut covey = library_config(settings, &worker_list)?;
        covey.mesh = mesh;
        covey.mesh.zone = zones::parse("zone", settings.zone.as_deref())?;
        covey.mesh.state = state(settings)?;
        covey.mesh.block_bytes = settings.block_bytes;
        covey.mesh.placement_ttl = settings.placement_ttl;

        let mut config = Self {
            listen: settings.listen,
            admin_listen: settings.admin_listen,
            metrics_listen: settings.metrics_listen,
            aliases: models::aliases(&settings.aliases, &covey)?,
            covey,
            secret_file: settings.mesh.secret_file.clone(),
            workers: worker_list,
            dns_server: settings.dns_server,
            kubeconfig: settings.kubeconfig.clone(),
            session_header: session_header(settings)?,
            tenant_header: tenant_header(settings)?,
            named_tenants_max: settings.named_tenants_max,
            exposes_decisions: settings.expose_decisions,
            decisions: settings.decisions,
            allowed_paths: settings
                .allow_paths
                .iter()
                .map(|path| allowed_path(path))
                .collect::<Result<_, _>>()?,
            allows_transfer_fields: settings.engines.allow_transfer_fields,
            keys,
            allows_unauthenticated: settings.allow_unauthenticated,
            tls: credentials.tls.clone(),
            cors_origins: settings
                .cors_origins
                .iter()
                .map(|origin| cors_origin(origin))
                .collect::<Result<_, _>>()?,
            admin_tokens: None,
            admin_hosts: settings.admin.hosts.clone(),
            limits: settings.limits.clone(),
            log: settings.log.clone(),
            traces: Traces::parse(&settings.traces)?,
            protocol: ClientProtocol::Gateway,
            endpoints_max: endpoints_max(settings)?,
            test_hooks: false,
            conformance_testing: false,
            compared: comparison::values(settings),
            needs_restart: Vec::new(),
            settings: Arc::new(settings.clone()),
            credentials,
        };
        config.use_credentials();
        Ok(config)
    }

    /// Returns this configuration with what is usable in the credential `files`, and what is not. The caller has to
    /// resolve the workers again.
    pub(crate) fn with_credential_files(&self, files: CredentialFiles) -> (Self, Vec<ConfigError>) {
        let mut config = self.clone();
        let errors = config.credentials.update(&self.settings, files);
        config.use_credentials();

        // A picker can be told to use no TLS, and offers only HTTP/2.
        if let (Some(_), Some(new)) = (&self.tls, &config.credentials.tls) {
            config.tls = Some(match self.protocol {
                ClientProtocol::Picker { .. } => tls::grpc(new),
                ClientProtocol::Gateway | ClientProtocol::Embedded => Arc::clone(new),
            });
        }
        (config, errors)
    }

    /// Hands the keys and tokens in `self.credentials` to the settings that use them.
    fn use_credentials(&mut self) {
        let Self {
            credentials,
            settings,
            ..
        } = self;

        for key in &mut self.keys {
            let file = &credentials.tenant_keys[&key.name];
            key.secrets.clone_from(&file.valid);
            key.salt_key.clone_from(&file.first);
        }

        let token_file = settings.admin.token_file.as_ref();
        self.admin_tokens = token_file.map(|_| credentials.admin_tokens.valid.clone());

        let worker_key_file = settings.engines.api_key_file.as_ref();
        self.covey.worker_authorization =
            worker_key_file.map(|path| credentials.worker_keys[path].clone());
        self.workers.keys.clone_from(&credentials.worker_keys);
    }

    /// Returns the seeds. After a reload, they can differ from those in `self.covey`, with which the mesh has started.
    pub(crate) fn seeds(&self) -> Vec<Seed> {
        Seed::parse_list(&self.settings.mesh.seeds).expect("the seeds should have been validated")
    }

    /// Resets the settings that need a restart to their values in `running`, and lists those that differed.
    pub(crate) fn keep_fixed(&mut self, running: &Self) {
        self.needs_restart = running.fixed_differences(self);
        for (name, value) in &running.compared {
            let table = name.split('.').next().unwrap_or(name);
            if self
                .needs_restart
                .iter()
                .any(|fixed| [name, table].contains(fixed))
            {
                self.compared.insert(name.clone(), value.clone());
            }
        }

        self.covey.keep_fixed(&running.covey);
        self.listen = running.listen;
        self.admin_listen = running.admin_listen;
        self.metrics_listen = running.metrics_listen;
        self.decisions = running.decisions;
        self.traces.clone_from(&running.traces);
        self.protocol = running.protocol;
        self.test_hooks = running.test_hooks;
    }

    /// Converts a gateway configuration into one for an Envoy endpoint picker. Unless `is_plaintext` is set, the picker
    /// uses TLS, with a self-signed certificate if none is configured.
    ///
    /// # Errors
    /// [`ConfigError`] if a setting is Envoy's responsibility, or a worker URL is not an IP address and port.
    pub fn into_picker(
        mut self,
        health_listen: SocketAddr,
        is_plaintext: bool,
    ) -> Result<Self, ConfigError> {
        let envoy_features = [
            ("aliases", !self.aliases.is_empty()),
            ("keys", !self.keys.is_empty()),
            ("cors_origins", !self.cors_origins.is_empty()),
        ];
        if let Some((setting, _)) = envoy_features.into_iter().find(|(_, is_set)| *is_set) {
            return Err(ConfigError::new(
                setting,
                "not supported by a picker; configure it in Envoy",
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
            _ if is_plaintext => None,
            None => Some(tls::grpc(tls::self_signed()?.as_ref())),
            Some(configured) => Some(tls::grpc(&configured)),
        };
        self.protocol = ClientProtocol::Picker { health_listen };
        Ok(self)
    }

    /// Converts a gateway configuration into one for a member that runs inside another gateway.
    ///
    /// # Errors
    /// [`ConfigError`] if a setting is that gateway's responsibility.
    pub fn into_embedded(mut self) -> Result<Self, ConfigError> {
        let host_features = [
            ("workers", !self.workers.names().is_empty()),
            (
                "engines.allowed_networks",
                !self.covey.allowed_networks.is_empty(),
            ),
            ("aliases", !self.aliases.is_empty()),
            ("keys", !self.keys.is_empty()),
            ("tenant_header", self.tenant_header.is_some()),
            ("cors_origins", !self.cors_origins.is_empty()),
            ("tls", self.tls.is_some()),
        ];
        if let Some((setting, _)) = host_features.into_iter().find(|(_, is_set)| *is_set) {
            let problem = "has no effect inside another gateway; remove it, and configure that gateway instead";
            return Err(ConfigError::new(setting, problem));
        }

        self.protocol = ClientProtocol::Embedded;
        Ok(self)
    }

    /// Returns whether this is a proxy that could give other hosts a way around the API keys of its peers.
    pub(crate) fn needs_key_check(&self) -> bool {
        self.protocol == ClientProtocol::Gateway
            && self.keys.is_empty()
            && !self.allows_unauthenticated
            && self.covey.mesh.net.is_some()
            && !self.listen.ip().to_canonical().is_loopback()
    }

    /// Completes the phrase "authentication is" for the log.
    pub(crate) fn authentication(&self) -> &'static str {
        match self.protocol {
            ClientProtocol::Gateway if self.keys.is_empty() => "off",
            ClientProtocol::Gateway => "on",
            ClientProtocol::Picker { .. } => "left to Envoy",
            ClientProtocol::Embedded => "left to the host",
        }
    }

    /// Returns the problems that do not stop the gateway: tokenizer warnings, incomplete zone settings, a leftover
    /// opt-out, and a queue that an autoscaler may overlook.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for (model, tokenizer) in &self.covey.tokens.tokenizers {
            for warning in tokenizer.warnings() {
                warnings.push(format!("the tokenizer of {model}: {warning}"));
            }
        }

        let entries: Vec<_> = self.workers.entries().collect();
        warnings.extend(zones::warning(self.covey.mesh.zone.as_ref(), &entries));
        warnings.extend(zones::missing_slo_warning(&self.covey, &entries));
        if self.traces.is_none() {
            warnings.extend(traces::environment_warning());
        }

        if self.allows_unauthenticated && !self.keys.is_empty() {
            warnings.push(
                "`allow_unauthenticated` has no effect, because there are API keys; remove it, so that losing the keys \
                 cannot open this gateway"
                    .to_owned(),
            );
        }

        let has_admission_control = self.covey.admission_control.values().any(|is_on| *is_on);
        let has_several_tenants = self.keys.len() > 1 || self.tenant_header.is_some();
        let has_stated_slots = entries.iter().any(|entry| entry.slots.is_some());
        if has_admission_control || has_several_tenants || has_stated_slots {
            warnings.extend(self.hidden_queue_warning());
        }
        warnings
    }

    /// Returns the warning for a gateway at which requests can wait, if it discovers its workers. Such workers are
    /// often autoscaled.
    pub(crate) fn hidden_queue_warning(&self) -> Option<String> {
        let discovers_workers = self.workers.services().next().is_some();
        discovers_workers.then(|| HIDDEN_QUEUE_WARNING.to_owned())
    }

    /// Returns what `--check` prints for a valid file: where requests will be sent, where model names come from, and
    /// whether mesh mode is on.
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

        let entries: Vec<_> = self.workers.entries().collect();
        lines.extend(zones::summary(self.covey.mesh.zone.as_ref(), &entries));

        let models: Vec<_> = self.covey.models.iter().map(ModelName::as_str).collect();
        lines.push(match &models[..] {
            [] => "  models: as reported by the workers".to_owned(),
            models => format!(
                "  models: as reported by the workers, or else {}",
                models.join(", ")
            ),
        });
        lines.push(mesh::summary(&self.covey.mesh));
        lines.join("\n")
    }

    /// Returns the settings that differ in `new` and cannot change while the gateway runs.
    #[must_use]
    pub fn fixed_differences(&self, new: &Self) -> Vec<&'static str> {
        let old_mesh = &self.covey.mesh;
        let new_mesh = &new.covey.mesh;
        let old_state = old_mesh.state.as_ref();
        let new_state = new_mesh.state.as_ref();
        let differences = [
            ("listen", self.listen != new.listen),
            ("admin_listen", self.admin_listen != new.admin_listen),
            ("metrics_listen", self.metrics_listen != new.metrics_listen),
            ("zone", old_mesh.zone != new_mesh.zone),
            ("mesh", !has_same_membership(old_mesh, new_mesh)),
            (
                "the hash key in mesh.secret_file",
                old_mesh.hash_key != new_mesh.hash_key,
            ),
            (
                "state_dir",
                old_state.map(|it| &it.dir) != new_state.map(|it| &it.dir),
            ),
            (
                "save_interval",
                old_state
                    .zip(new_state)
                    .is_some_and(|(old, new)| old.interval != new.interval),
            ),
            ("policy", self.covey.policy != new.covey.policy),
            ("block_bytes", old_mesh.block_bytes != new_mesh.block_bytes),
            (
                "placement_ttl",
                old_mesh.placement_ttl != new_mesh.placement_ttl,
            ),
            (
                "tokens.block_tokens",
                self.covey.tokens.block_tokens != new.covey.tokens.block_tokens,
            ),
            ("decisions", self.decisions != new.decisions),
            ("traces", self.traces != new.traces),
        ];

        differences
            .into_iter()
            .filter(|(_, differs)| *differs)
            .map(|(name, _)| name)
            .collect()
    }
}

/// Returns whether two mesh configurations have the same names and addresses. Secrets and seeds are not compared, because
/// they can change at run time.
fn has_same_membership(old: &covey::MeshSettings, new: &covey::MeshSettings) -> bool {
    let has_same_addresses = match (&old.net, &new.net) {
        (Some(old), Some(new)) => old.listen == new.listen && old.advertise == new.advertise,
        (None, None) => true,
        (Some(_), None) | (None, Some(_)) => false,
    };
    old.name == new.name && old.cluster == new.cluster && has_same_addresses
}

/// Validates the settings that need no conversion.
fn check_values(settings: &Settings) -> Result<(), ConfigError> {
    if !(1..=BLOCK_UNITS_MAX).contains(&settings.block_bytes) {
        return Err(ConfigError::new(
            "block_bytes",
            "must be between 1 and 65536; the default is 256",
        ));
    }

    if settings.listen == settings.admin_listen && settings.listen.port() != 0 {
        let problem = format!(
            "{} is already used by `listen`; choose different ports",
            settings.listen
        );
        return Err(ConfigError::new("admin_listen", problem));
    }

    if let Some(address) = settings.metrics_listen
        && address.port() != 0
        && [settings.listen, settings.admin_listen].contains(&address)
    {
        let problem = format!(
            "{address} is already used by `listen` or `admin_listen`; choose different ports"
        );
        return Err(ConfigError::new("metrics_listen", problem));
    }

    if settings.engines.capacity_tokens == Some(0) {
        let problem = "must be at least 1; without this setting, the workers report their capacity";
        return Err(ConfigError::new("engines.capacity_tokens", problem));
    }
    tokens::check_costs(&settings.engines)?;

    if settings.decisions > DECISIONS_MAX {
        return Err(ConfigError::new(
            "decisions",
            "must be at most 100000; use 0 to store no decisions",
        ));
    }
    EnvFilter::try_new(&settings.log.filter)
        .map_err(|error| ConfigError::new("log.filter", error))?;
    Ok(())
}

/// Builds the routing library's configuration, except for its mesh settings.
fn library_config(
    settings: &Settings,
    worker_list: &WorkerList,
) -> Result<covey::Config, ConfigError> {
    let Settings {
        engines, limits, ..
    } = settings;
    let models = models::names("models", &settings.models)?;
    if models.is_empty() && !settings.adapters.is_empty() {
        let problem =
            "the adapters' base model is missing; set `models`, or set a worker's `adapters`";
        return Err(ConfigError::new("adapters", problem));
    }

    let mut config = covey::Config::new(worker_list.with_discovered(&Found::new())?);
    config.adapters = models::adapters("adapters", &settings.adapters, &models)?;
    config.models = models;
    config.expected_models = worker_list.expected_models()?;
    config.allowed_zones = worker_list.service_zones()?;

    config.tokens = tokens::parse(settings)?;
    config.discovers_events = engines.discover_events;
    config.worker_capacity_tokens = engines.capacity_tokens;
    config.worker_offload_tokens = engines.offload_tokens;
    config.host_cost = engines.host_cost;
    config.storage_cost = engines.storage_cost;

    config.policy = settings.policy;
    settings.slo.apply(&mut config)?;
    config.admission_control = models::admission_control(&settings.admission_control)?;
    config.routing_mode = models::routing_modes(&settings.routing_mode)?;

    config.transfer = engines.transfer;
    // SGLang decode workers cannot prefill, so even the shortest prompt needs a prefill worker.
    config.prefill_tokens_min = match engines.transfer {
        Transfer::Vllm => engines.prefill_tokens_min,
        Transfer::Sglang => 0,
    };

    config.waiting_max = usize::try_from(limits.requests).unwrap_or(usize::MAX);
    config.queue_timeout = limits.queue_timeout;
    config
        .allowed_networks
        .clone_from(&worker_list.allowed_networks);
    config.cold_start_timeout = limits.cold_start_timeout;
    config.first_token_timeout = limits.first_token_timeout;
    config.retry_started = limits.retry_started;
    config.eject_outliers = limits.eject_outliers;
    config.autoscaling_hold = settings.autoscaling_hold;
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
    let Some(name) = &settings.session_header else {
        return Ok(None);
    };

    HeaderName::try_from(name).map(Some).map_err(|_| {
        let problem = format!("{name:?} is not a header name; for example, use x-session-id");
        ConfigError::new("session_header", problem)
    })
}

/// Validates the settings for named tenants, and returns their header.
fn tenant_header(settings: &Settings) -> Result<Option<HeaderName>, ConfigError> {
    if !(1..=NAMED_TENANTS_MAX).contains(&settings.named_tenants_max) {
        return Err(ConfigError::new(
            "named_tenants_max",
            "must be between 1 and 4096; the default is 256",
        ));
    }

    let error = |problem: &str| ConfigError::new("tenant_header", problem);
    let has_proxy_key = settings.keys.iter().any(|key| key.trusted_proxy);
    match &settings.tenant_header {
        None if has_proxy_key => Err(error(
            "is needed by the key with `trusted_proxy`; for example, use x-covey-tenant",
        )),
        None => Ok(None),
        Some(_) if !has_proxy_key && !settings.keys.is_empty() => Err(error(
            "no key may use it; set `trusted_proxy = true` on the proxy's key",
        )),
        Some(name) => match HeaderName::try_from(name) {
            Ok(name) if ["authorization", "x-api-key"].contains(&name.as_str()) => Err(error(
                "must not contain API keys, because tenant names are logged",
            )),
            Ok(name) => Ok(Some(name)),
            Err(_) => Err(error(&format!(
                "{name:?} is not a header name; for example, use x-covey-tenant"
            ))),
        },
    }
}

/// Returns where and how often the coverage is saved for warm restarts, or `None` if `state_dir` is unset or empty.
fn state(settings: &Settings) -> Result<Option<StateConfig>, ConfigError> {
    let interval = settings.save_interval;
    if !(Duration::from_secs(1)..=Duration::from_secs(12 * 3_600)).contains(&interval) {
        return Err(ConfigError::new(
            "save_interval",
            "must be between 1s and 12h; the default is 30s",
        ));
    }

    let dir = settings
        .state_dir
        .clone()
        .filter(|dir| !dir.as_os_str().is_empty());
    Ok(dir.map(|dir| StateConfig { dir, interval }))
}

/// Validates an entry of `allow_paths` and strips its trailing slashes.
fn allowed_path(path: &str) -> Result<String, ConfigError> {
    if path.starts_with('/') && path.len() > 1 && !path.contains(['?', '#', '%']) {
        return Ok(path.trim_end_matches('/').to_owned());
    }
    Err(ConfigError::new(
        "allow_paths",
        format!("{path:?} is not a path; for example, use /flush_cache"),
    ))
}

/// Validates an entry of `cors_origins`: either `*` or an origin spelled exactly as browsers send it.
fn cors_origin(origin: &str) -> Result<HeaderValue, ConfigError> {
    let is_origin =
        url::Url::parse(origin).is_ok_and(|url| url.origin().ascii_serialization() == origin);
    if (origin == "*" || is_origin)
        && let Ok(value) = HeaderValue::from_str(origin)
    {
        return Ok(value);
    }

    let problem =
        format!("{origin:?} is not an origin; for example, use https://chat.example.com, or *");
    Err(ConfigError::new("cors_origins", problem))
}
