//! [`Settings`] mirrors the TOML configuration file, before validation. `docs/covey.toml` documents every key and its
//! default.
//!
//! Gateways [compare](super::comparison) every setting that is serialized. A setting has `skip_serializing` only if it
//! belongs to a host, or if [`covey_status::own::shared_settings`] compares it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use covey::{Policy, Role, Transfer};
use covey_router::ReuseSettings;
use covey_status::small_file::{self, SETTINGS_MIB_MAX};
use serde::{Deserialize, Deserializer, Serialize};
use toml::de::DeTable;

use super::error::ConfigError;
use super::mesh::MeshSettings;
use super::paths;
use super::quantity::{bytes, duration, duration_or_zero, optional_duration};
use super::slo::SloSettings;

/// All settings of a gateway.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Settings {
    /// TCP address for clients.
    #[serde(skip_serializing)]
    pub listen: SocketAddr,
    /// TCP address of the admin port: metrics, dashboard and health checks.
    #[serde(skip_serializing)]
    pub admin_listen: SocketAddr,
    /// TCP address that serves only the metrics and health checks.
    #[serde(skip_serializing)]
    pub metrics_listen: Option<SocketAddr>,
    /// The zone that this gateway is in. It prefers the workers of the same zone.
    #[serde(skip_serializing)]
    pub zone: Option<String>,
    /// Models assumed for workers that report none. The first is the default for requests without a model.
    pub models: Vec<String>,
    /// LoRA adapters of the first model, for workers that report no models.
    pub adapters: Vec<String>,
    /// Model aliases, which the gateway rewrites in requests.
    pub aliases: BTreeMap<String, String>,
    /// Inference workers.
    pub workers: Vec<WorkerSettings>,
    /// DNS server for service discovery. Default: the system's resolvers.
    #[serde(skip_serializing)]
    pub dns_server: Option<SocketAddr>,
    /// Kubeconfig file. Default: `$KUBECONFIG`, `~/.kube/config`, then the in-cluster configuration.
    #[serde(skip_serializing)]
    pub kubeconfig: Option<PathBuf>,
    /// Settings that apply to all workers.
    pub engines: EngineSettings,
    /// The load balancing policy.
    #[serde(deserialize_with = "policy", skip_serializing)]
    pub policy: Policy,
    /// Routing mode by model: `on`, `off` or `shadow`. `*` stands for all models.
    #[serde(skip_serializing)]
    pub routing_mode: BTreeMap<String, String>,
    /// Whether new conversations queue while active ones fill the KV caches, by model. `*` stands for all models.
    #[serde(skip_serializing)]
    pub admission_control: BTreeMap<String, bool>,
    /// The service level objective.
    #[serde(skip_serializing)]
    pub slo: SloSettings,
    /// How long the number of needed workers keeps its earlier value during an outage.
    #[serde(deserialize_with = "duration_or_zero")]
    pub autoscaling_hold: Duration,
    /// A custom header that carries the session ID.
    pub session_header: Option<String>,
    /// The header in which a trusted proxy names the tenant.
    pub tenant_header: Option<String>,
    /// How many named tenants each API key can have at a time.
    pub named_tenants_max: usize,
    /// Additional paths that clients can use.
    pub allow_paths: Vec<String>,
    /// Whether responses have headers about the routing decision.
    pub expose_decisions: bool,
    /// Number of decisions that `covey explain` can show.
    pub decisions: usize,
    /// Size of the text blocks in which prompts are hashed. Must be the same on all gateways in a mesh.
    #[serde(skip_serializing)]
    pub block_bytes: u32,
    /// How long an unused prompt is assumed to stay in a worker's cache.
    #[serde(deserialize_with = "duration")]
    pub placement_ttl: Duration,
    /// Directory in which the coverage is saved for warm restarts.
    #[serde(skip_serializing)]
    pub state_dir: Option<PathBuf>,
    /// How often the coverage is saved.
    #[serde(deserialize_with = "duration")]
    pub save_interval: Duration,
    /// Tokenization.
    pub tokens: TokenSettings,
    /// The gateway mesh. Without a secret, the gateway runs standalone.
    #[serde(skip_serializing)]
    pub mesh: MeshSettings,
    /// The tenants' API keys. If there are none, authentication is off.
    pub keys: Vec<KeySettings>,
    /// Whether a gateway without keys serves anyone, even if other gateways of its zone have keys.
    #[serde(skip_serializing)]
    pub allow_unauthenticated: bool,
    /// TLS certificate for the client port.
    pub tls: Option<TlsSettings>,
    /// Origins allowed by CORS, or `*` for all.
    pub cors_origins: Vec<String>,
    /// The admin port.
    pub admin: AdminSettings,
    /// Settings of `covey picker`.
    pub picker: PickerSettings,
    /// Resource limits and timeouts.
    pub limits: LimitSettings,
    /// Logging.
    #[serde(skip_serializing)]
    pub log: LogSettings,
    /// OpenTelemetry tracing.
    pub traces: TraceSettings,
    /// Whether the settings come from a file that contains nothing, not even a comment.
    #[serde(skip)]
    pub(crate) is_blank: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            listen: SocketAddr::from(([127, 0, 0, 1], 8080)),
            admin_listen: SocketAddr::from(([127, 0, 0, 1], 9080)),
            metrics_listen: None,
            zone: None,
            models: Vec::new(),
            adapters: Vec::new(),
            aliases: BTreeMap::new(),
            workers: Vec::new(),
            dns_server: None,
            kubeconfig: None,
            engines: EngineSettings::default(),
            policy: Policy::default(),
            routing_mode: BTreeMap::new(),
            admission_control: BTreeMap::new(),
            slo: SloSettings::default(),
            autoscaling_hold: covey::Config::AUTOSCALING_HOLD,
            session_header: None,
            tenant_header: None,
            named_tenants_max: 256,
            allow_paths: Vec::new(),
            expose_decisions: false,
            decisions: 4_096,
            block_bytes: 256,
            placement_ttl: Duration::from_secs(3_600),
            state_dir: None,
            save_interval: covey_mesh_net::StateConfig::INTERVAL,
            tokens: TokenSettings::default(),
            mesh: MeshSettings::default(),
            keys: Vec::new(),
            allow_unauthenticated: false,
            tls: None,
            cors_origins: Vec::new(),
            admin: AdminSettings::default(),
            picker: PickerSettings::default(),
            limits: LimitSettings::default(),
            log: LogSettings::default(),
            traces: TraceSettings::default(),
            is_blank: false,
        }
    }
}

/// A `[[workers]]` entry: a single engine, or a service that resolves to several.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct WorkerSettings {
    /// Name in the mesh. Default: the URL.
    pub id: Option<String>,
    /// Address of the engine.
    pub url: String,
    /// The service discovery method, if the URL refers to a service.
    pub discover: Option<Discovery>,
    /// The zone that the worker is in. Default: none, which counts as local in every zone.
    pub zone: Option<String>,
    /// Overrides the models that the worker reports.
    pub models: Vec<String>,
    /// Overrides the LoRA adapters of the worker's first model.
    pub adapters: Vec<String>,
    /// Overrides the reported context length, in tokens.
    pub context_tokens: Option<u64>,
    /// Tokens that each rank can offload to host memory or disk. Default: `engines.offload_tokens`.
    pub offload_tokens: Option<u64>,
    /// Maximum concurrent requests per rank. Default: reported by the worker, or estimated.
    pub slots: Option<u32>,
    /// File with the worker's API key. Default: `engines.api_key_file`.
    pub api_key_file: Option<PathBuf>,
    /// Number of data-parallel ranks behind the address.
    pub data_parallel: Option<u16>,
    /// The worker's role in prefill/decode (P/D) disaggregation.
    pub role: Role,
    /// The KV transfer bootstrap port of an SGLang prefill worker.
    pub bootstrap_port: Option<u16>,
    /// Endpoint of the engine's KV events.
    pub events: Option<String>,
    /// Endpoint that replays missed KV events.
    pub replay: Option<String>,
}

/// A service discovery method.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Discovery {
    /// One worker per A record (or AAAA record, if there are no A records), on the URL's port.
    Dns,
    /// One worker per SRV target, on the record's port.
    Srv,
    /// One worker per pod of a Kubernetes Service, on the URL's port.
    Endpoints,
    /// One worker per pod and target port of a Kubernetes InferencePool.
    Pool,
}

impl WorkerSettings {
    /// Parses the command-line form `[ID=]URL`. An `=` inside the URL is not a separator.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        match text.split_once('=').filter(|(id, _)| !id.contains("://")) {
            Some((id, url)) => Self {
                id: Some(id.trim().to_owned()),
                url: url.trim().to_owned(),
                ..Self::default()
            },
            None => Self {
                url: text.to_owned(),
                ..Self::default()
            },
        }
    }
}

/// The `[engines]` table: settings that apply to all workers.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct EngineSettings {
    /// File with the API key that the workers require.
    pub api_key_file: Option<PathBuf>,
    /// Networks in which workers may be added at run time, such as `10.0.0.0/8`. If there are any, they also restrict
    /// discovered workers.
    pub allowed_networks: Vec<String>,
    /// KV cache size per worker, in tokens. Default: read from the worker's metrics.
    pub capacity_tokens: Option<u64>,
    /// Tokens that each worker can offload to host memory or disk. Default: derived from its metrics.
    pub offload_tokens: Option<u64>,
    /// Cost of loading a token from host memory, relative to recomputing it.
    pub host_cost: f64,
    /// Cost of loading a token from storage, relative to recomputing it.
    pub storage_cost: f64,
    /// How a prefill worker transfers KV blocks to a decode worker.
    pub transfer: Transfer,
    /// Whether clients may send the fields and headers that control KV transfers between engines.
    pub allow_transfer_fields: bool,
    /// Minimum prompt length, in tokens, for using a separate prefill worker.
    pub prefill_tokens_min: u64,
    /// Whether to subscribe to the KV event endpoints that workers report.
    pub discover_events: bool,
    /// KV event port for workers that do not set `events`.
    pub events_port: Option<u16>,
    /// KV event replay port for workers that do not set `replay`.
    pub replay_port: Option<u16>,
    /// Topic prefix for KV event subscriptions.
    pub events_topic: String,
}

impl Default for EngineSettings {
    fn default() -> Self {
        Self {
            api_key_file: None,
            allowed_networks: Vec::new(),
            capacity_tokens: None,
            offload_tokens: None,
            host_cost: ReuseSettings::default().host_cost,
            storage_cost: ReuseSettings::default().storage_cost,
            transfer: Transfer::default(),
            allow_transfer_fields: false,
            prefill_tokens_min: 512,
            discover_events: true,
            events_port: None,
            replay_port: None,
            events_topic: String::new(),
        }
    }
}

/// The `[tokens]` table: how prompts are tokenized.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TokenSettings {
    /// By model: `tokenizer.json`, or the directory that contains it. `*` stands for all models.
    #[serde(skip_serializing)]
    pub tokenizers: BTreeMap<String, PathBuf>,
    /// KV block size in tokens, used until the workers report theirs.
    pub block_tokens: Option<u32>,
    /// Chunk size of chunked local attention in tokens, by model. `*` stands for all models.
    pub attention_chunks: BTreeMap<String, u32>,
    /// Size of each tokenizer's cache of encoded text, in bytes.
    #[serde(deserialize_with = "bytes")]
    pub cache: u64,
    /// Whether chat templates in requests are rendered.
    pub trust_request_chat_template: bool,
}

impl Default for TokenSettings {
    fn default() -> Self {
        Self {
            tokenizers: BTreeMap::new(),
            block_tokens: None,
            attention_chunks: BTreeMap::new(),
            cache: 64 << 20,
            trust_request_chat_template: false,
        }
    }
}

/// A `[[keys]]` entry: a tenant's API key, rate limits and permissions.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeySettings {
    /// The tenant's name in metrics and logs.
    pub name: String,
    /// File with the tenant's keys, one per line.
    pub file: PathBuf,
    /// Maximum in-flight requests, across all gateways.
    pub max_requests: Option<u64>,
    /// Request rate limit, across all gateways.
    pub requests_per_minute: Option<u64>,
    /// Rate limit for prompt and output tokens, across all gateways.
    pub tokens_per_minute: Option<u64>,
    /// Fair queueing weight, relative to other tenants of the same priority. Default: 1.
    pub weight: Option<f64>,
    /// The models, adapters and aliases that the tenant may use and list. Default: all.
    pub models: Option<Vec<String>>,
    /// The tenant's default priority, and the most urgent one it may request. Lower numbers go first.
    #[serde(default)]
    pub priority: i32,
    /// `true` refuses requests whose engine cannot keep the tenant's cached prompts apart, and `false` shares the
    /// cache. Default: with several tenants, prompts are kept apart as far as the engine allows.
    pub isolate: Option<bool>,
    /// Whether the tenant may send the engine commands in `allow_paths`, which affect all tenants.
    #[serde(default)]
    pub allow_commands: bool,
    /// Whether the key belongs to a proxy that may name tenants in `tenant_header`.
    #[serde(default)]
    pub trusted_proxy: bool,
}

/// The `[tls]` table: the certificate for the client port.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TlsSettings {
    /// PEM file with the certificate chain.
    pub cert_file: PathBuf,
    /// PEM file with the private key.
    pub key_file: PathBuf,
}

/// The admin port.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AdminSettings {
    /// File with the tokens for admin requests that change state, one per line.
    pub token_file: Option<PathBuf>,
    /// Host names that operators use to reach the admin port.
    #[serde(skip_serializing)]
    pub hosts: Vec<String>,
}

/// Settings of `covey picker`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PickerSettings {
    /// Maximum number of addresses in a response: the selected worker and its fallbacks.
    pub endpoints_max: usize,
}

impl Default for PickerSettings {
    fn default() -> Self {
        Self { endpoints_max: 4 }
    }
}

/// The `[limits]` table: resource limits and timeouts.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LimitSettings {
    /// Maximum client connections.
    pub connections: usize,
    /// Maximum in-flight requests, including queued ones.
    pub requests: u64,
    /// Memory for request bodies, and for responses that clients have not read yet.
    #[serde(deserialize_with = "bytes")]
    pub body_memory: u64,
    /// Maximum request body size, in bytes.
    #[serde(deserialize_with = "bytes")]
    pub body_size: u64,
    /// How long a request may queue while all engines are full.
    #[serde(deserialize_with = "duration")]
    pub queue_timeout: Duration,
    /// How long a client may go without reading its response.
    #[serde(deserialize_with = "duration")]
    pub send_timeout: Duration,
    /// Timeout for connecting to a worker.
    #[serde(deserialize_with = "duration")]
    pub connect_timeout: Duration,
    /// Timeout for the first token, measured from the first worker selection.
    #[serde(deserialize_with = "optional_duration")]
    pub first_token_timeout: Option<Duration>,
    /// Maximum gap between two tokens of a stream.
    #[serde(deserialize_with = "optional_duration")]
    pub inter_token_timeout: Option<Duration>,
    /// How long a stream may be silent before the gateway sends a keep-alive, preceded by the response headers if
    /// necessary. Zero disables keep-alives.
    #[serde(deserialize_with = "duration_or_zero")]
    pub keep_alive_interval: Duration,
    /// How long an idle client connection stays open.
    #[serde(deserialize_with = "duration")]
    pub idle_timeout: Duration,
    /// Whether to retry a request that failed before any output, even if the worker may have started it.
    pub retry_started: bool,
    /// Whether the circuit breaker ejects workers that stall, or fail far more requests than their pool.
    pub eject_outliers: bool,
    /// How long a request waits if its model has no healthy worker.
    #[serde(deserialize_with = "duration_or_zero")]
    pub cold_start_timeout: Duration,
    /// How long the gateway keeps accepting connections after SIGTERM.
    #[serde(deserialize_with = "duration_or_zero")]
    pub drain_delay: Duration,
    /// How long in-flight requests get to finish after `drain_delay`.
    #[serde(deserialize_with = "duration_or_zero")]
    pub drain_timeout: Duration,
    /// Interval between worker health checks.
    #[serde(deserialize_with = "duration")]
    pub health_interval: Duration,
    /// How often a worker's models and metrics are scraped.
    #[serde(deserialize_with = "duration")]
    pub probe_interval: Duration,
}

impl Default for LimitSettings {
    fn default() -> Self {
        Self {
            // A tenant or model whose queue takes all of `requests` must leave connections for the others.
            connections: 20_000,
            requests: 10_000,
            body_memory: 1 << 30,
            body_size: 128 << 20,
            queue_timeout: Duration::from_mins(9),
            send_timeout: Duration::from_secs(60),
            connect_timeout: Duration::from_secs(2),
            first_token_timeout: None,
            inter_token_timeout: None,
            keep_alive_interval: Duration::from_secs(15),
            // Exceeds the 60 s of common load balancers, so that they close idle connections before the gateway does.
            idle_timeout: Duration::from_secs(90),
            retry_started: true,
            eject_outliers: true,
            cold_start_timeout: Duration::ZERO,
            drain_delay: Duration::from_secs(5),
            drain_timeout: Duration::from_secs(3_600),
            health_interval: Duration::from_secs(1),
            probe_interval: Duration::from_secs(3),
        }
    }
}

/// Format of log lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Plain text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// The `[log]` table.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LogSettings {
    /// Level, or a filter such as `info,covey_mesh=debug`.
    pub filter: String,
    /// Text or JSON.
    pub format: LogFormat,
    /// Whether to write an access log line for each request.
    pub access: bool,
}

impl Default for LogSettings {
    fn default() -> Self {
        Self {
            filter: "info".to_owned(),
            format: LogFormat::Text,
            access: false,
        }
    }
}

/// The `[traces]` table: OpenTelemetry tracing.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TraceSettings {
    /// URL of an OpenTelemetry collector (OTLP over HTTP).
    pub endpoint: Option<String>,
    /// Fraction of requests to trace, from 0 to 1. A client's sampling decision takes precedence.
    pub sample: f64,
}

impl Default for TraceSettings {
    fn default() -> Self {
        Self {
            endpoint: None,
            sample: 1.0,
        }
    }
}

impl Settings {
    /// Reads a configuration file. Relative paths in it are resolved against the file's directory.
    ///
    /// # Errors
    /// [`ConfigError`] if the file is unreadable or invalid.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        let text = small_file::read(path, SETTINGS_MIB_MAX).map_err(|error| {
            ConfigError::new("--config", format!("cannot read {path:?}: {error}"))
        })?;

        let directory = path.parent().unwrap_or(Path::new(""));
        let settings = Self::parse_in(&text, directory).map_err(|error| error.in_file(path))?;
        Ok(Self {
            is_blank: text.trim().is_empty(),
            ..settings
        })
    }

    /// Returns whether the file at `path` sets the top-level `key`. An unreadable or invalid file sets nothing.
    #[must_use]
    pub fn contains(path: &Path, key: &str) -> bool {
        let text = small_file::read(path, SETTINGS_MIB_MAX).unwrap_or_default();
        toml::from_str::<toml::Table>(&text).is_ok_and(|table| table.contains_key(key))
    }

    /// Parses TOML text. Relative paths stay relative to the working directory.
    ///
    /// # Errors
    /// [`ConfigError`] with the offending line.
    pub fn parse(text: &str) -> Result<Self, ConfigError> {
        Self::parse_in(text, Path::new(""))
    }

    /// Parses TOML text, resolving relative paths against `directory`.
    pub(super) fn parse_in(text: &str, directory: &Path) -> Result<Self, ConfigError> {
        let syntax_error = |error| ConfigError::syntax(text, &error, is_top_level_key);
        let mut document = DeTable::parse(text).map_err(syntax_error)?;

        paths::resolve_all(document.get_mut(), directory)?;

        Self::deserialize(toml::de::Deserializer::from(document)).map_err(syntax_error)
    }
}

/// Returns whether `key` is a top-level setting, by trying to deserialize a document that contains only that key.
fn is_top_level_key(key: &str) -> bool {
    let error = toml::from_str::<Settings>(&format!("{key:?} = 0")).err();
    error.is_none_or(|error| !error.message().starts_with("unknown field"))
}

fn policy<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Policy, D::Error> {
    String::deserialize(deserializer)?
        .parse()
        .map_err(serde::de::Error::custom)
}
