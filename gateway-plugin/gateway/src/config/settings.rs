//! [`Settings`]: a configuration file in TOML. `docs/covey.toml` lists every key with its default.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use covey::{Policy, Role, Transfer};
use covey_router::index::ReuseSettings;
use serde::{Deserialize, Deserializer};
use toml::de::DeTable;

use super::error::ConfigError;
use super::key_path::KeyPath;
use super::mesh::MeshSettings;
use super::quantity::{bytes, duration, duration_or_zero, optional_duration};
use super::slo::SloSettings;
use super::{paths, renamed};

/// All settings of a gateway.
#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Settings {
    /// TCP address for clients.
    pub listen: SocketAddr,
    /// TCP address for operators: metrics, dashboard, health.
    pub admin_listen: SocketAddr,
    /// Models of the workers that report none. Requests without a model mean the first.
    pub models: Vec<String>,
    /// LoRA adapters of the first model, at the workers that report no model.
    pub adapters: Vec<String>,
    /// Other names of models: the gateway replaces them in requests.
    pub aliases: BTreeMap<String, String>,
    /// Inference workers.
    pub workers: Vec<WorkerSettings>,
    /// DNS server for workers with `discover`. Default: those of the system.
    pub dns_server: Option<SocketAddr>,
    /// Kubeconfig file for workers in Kubernetes. Default: `$KUBECONFIG`, `~/.kube/config`, then the cluster of the
    /// pod.
    pub kubeconfig: Option<PathBuf>,
    /// Settings of all workers.
    pub engines: EngineSettings,
    /// Selection of workers.
    #[serde(deserialize_with = "policy")]
    pub policy: Policy,
    /// Routing mode by model: `on`, `off` or `shadow`. `*` stands for all models.
    pub routing_mode: BTreeMap<String, String>,
    /// Whether new conversations wait while live ones fill the caches, by model. `*` stands for all models.
    pub admission_control: BTreeMap<String, bool>,
    /// The SLO.
    pub slo: SloSettings,
    /// Header that names the session of a request.
    pub session_header: Option<String>,
    /// Additional paths that clients can use.
    pub allow_paths: Vec<String>,
    /// Whether responses have headers about the routing decision.
    pub expose_decisions: bool,
    /// Number of decisions that `covey explain` can show.
    pub decisions: usize,
    /// Bytes of text in a block, the same on all gateways of a mesh.
    pub block_bytes: u32,
    /// Time after which an unused placement expires.
    #[serde(deserialize_with = "duration")]
    pub placement_ttl: Duration,
    /// Directory in which the replica is saved for the next start.
    pub state_dir: Option<PathBuf>,
    /// Time between two saves of the replica.
    #[serde(deserialize_with = "duration")]
    pub save_interval: Duration,
    /// Token ids of prompts.
    pub tokens: TokenSettings,
    /// The mesh. Without a secret, the gateway is alone.
    pub mesh: MeshSettings,
    /// API keys of clients. Without keys, every client has access.
    pub keys: Vec<KeySettings>,
    /// Certificate of the port for clients.
    pub tls: Option<TlsSettings>,
    /// Origins of web pages that can use the gateway; `*` for all.
    pub cors_origins: Vec<String>,
    /// The admin port.
    pub admin: AdminSettings,
    /// Settings of `covey picker`.
    pub picker: PickerSettings,
    /// Limits of resources and time.
    pub limits: LimitSettings,
    /// Log lines.
    pub log: LogSettings,
    /// Traces of decisions.
    pub traces: TraceSettings,
    /// Warnings about deprecated keys in the file. Filled in by the parser; not a setting.
    #[serde(skip)]
    pub deprecations: Vec<String>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            listen: SocketAddr::from(([127, 0, 0, 1], 8080)),
            admin_listen: SocketAddr::from(([127, 0, 0, 1], 9080)),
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
            session_header: None,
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
            tls: None,
            cors_origins: Vec::new(),
            admin: AdminSettings::default(),
            picker: PickerSettings::default(),
            limits: LimitSettings::default(),
            log: LogSettings::default(),
            traces: TraceSettings::default(),
            deprecations: Vec::new(),
        }
    }
}

/// A worker.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct WorkerSettings {
    /// Name in the mesh. Default: the URL.
    pub id: Option<String>,
    /// Address of the engine.
    pub url: String,
    /// Whether the URL contains the name of a service that stands for several workers.
    pub discover: Option<Discovery>,
    /// Its models, instead of those that it reports.
    pub models: Vec<String>,
    /// LoRA adapters of its first model, instead of those that it reports.
    pub adapters: Vec<String>,
    /// Its context length in tokens, instead of the one that it reports.
    pub context_tokens: Option<u64>,
    /// Tokens that each of its ranks caches in host memory or on disk. Default: `engines.offload_tokens`.
    pub offload_tokens: Option<u64>,
    /// Number of requests that each of its ranks runs at the same time. Default: the reported or estimated one.
    pub slots: Option<u32>,
    /// File with its API key. Default: `engines.api_key_file`.
    pub api_key_file: Option<KeyPath>,
    /// Number of data-parallel ranks behind the address.
    pub data_parallel: Option<u16>,
    /// The part of a request that the worker processes.
    pub role: Role,
    /// Port on which a prefill worker of SGLang offers KV blocks.
    pub bootstrap_port: Option<u16>,
    /// Endpoint of the engine's KV events.
    pub events: Option<String>,
    /// Endpoint for events that were missed.
    pub replay: Option<String>,
}

/// How the addresses of workers are found.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Discovery {
    /// Each address of the host is a worker, with the port of the URL: A records, or AAAA records if there are none.
    Dns,
    /// Each target of the service (SRV records) is a worker, with its own port.
    Srv,
    /// Each pod of a Kubernetes Service is a worker, with the port of the URL.
    Endpoints,
    /// Each pod of a Kubernetes InferencePool is a worker for each of the pool's target ports.
    Pool,
}

impl WorkerSettings {
    /// Reads `[ID=]URL`.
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

/// Settings of all workers.
#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct EngineSettings {
    /// File with the API key that the workers require.
    pub api_key_file: Option<PathBuf>,
    /// Networks of the workers that can be added at run time, such as `10.0.0.0/8`.
    pub allowed_networks: Vec<String>,
    /// Cache size of each worker, in tokens. Default: the workers' metrics contain it.
    pub capacity_tokens: Option<u64>,
    /// Tokens that each worker caches in host memory or on disk. Default: by the workers' metrics.
    pub offload_tokens: Option<u64>,
    /// Cost of loading a token from host memory, as a part of computing it.
    pub host_cost: f64,
    /// The same for storage.
    pub storage_cost: f64,
    /// How a prefill worker transfers KV blocks to a decode worker.
    pub transfer: Transfer,
    /// Whether clients can send the fields and headers that describe a transfer between engines.
    pub allow_transfer_fields: bool,
    /// Length of a prompt in tokens from which a prefill worker computes it for a decode worker.
    pub prefill_tokens_min: u64,
    /// Whether the endpoints of KV events that workers report are used.
    pub discover_events: bool,
    /// Port of the KV events of workers without `events`.
    pub events_port: Option<u16>,
    /// Port of missed events of workers without `replay`.
    pub replay_port: Option<u16>,
    /// Prefix of the topics of events.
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

/// Token ids of prompts.
#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TokenSettings {
    /// By model: `tokenizer.json`, or the directory that contains it. `*` stands for all models.
    pub tokenizers: BTreeMap<String, PathBuf>,
    /// Tokens in a block, until the workers report it.
    pub block_tokens: Option<u32>,
    /// By model: tokens in a chunk of chunked local attention. `*` stands for all models.
    pub attention_chunks: BTreeMap<String, u32>,
    /// Memory of each tokenizer for text that was encoded before.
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

/// An API key of clients.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeySettings {
    /// Name of the key in metrics and logs.
    pub name: String,
    /// File with the key.
    pub file: PathBuf,
    /// Maximum number of requests in flight. Like the next two limits, it is for all gateways together.
    pub max_requests: Option<u64>,
    /// Maximum number of requests in a minute.
    pub requests_per_minute: Option<u64>,
    /// Maximum number of prompt and output tokens in a minute.
    pub tokens_per_minute: Option<u64>,
    /// Its share of an overloaded pool, relative to other keys of the same priority. The default is 1.
    pub weight: Option<f64>,
    /// The models, adapters and aliases that it can use and list. The default is all.
    pub models: Option<Vec<String>>,
    /// The most urgent priority that its requests can claim, and their default. Lower numbers go first.
    #[serde(default)]
    pub priority: i32,
    /// Whether its requests get their own cache salt.
    #[serde(default)]
    pub isolate: bool,
    /// Whether it can send the commands in `allow_paths`, which affect all keys.
    #[serde(default)]
    pub allow_commands: bool,
}

/// Certificate of the port for clients.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TlsSettings {
    /// PEM file with the certificate chain.
    pub cert_file: PathBuf,
    /// PEM file with the private key.
    pub key_file: PathBuf,
}

/// The admin port.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AdminSettings {
    /// File with the token for requests that change something.
    pub token_file: Option<PathBuf>,
    /// Host names under which operators reach the port.
    pub hosts: Vec<String>,
}

/// Settings of `covey picker`.
#[derive(Clone, Debug, Deserialize)]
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

/// Limits of resources and time.
#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LimitSettings {
    /// Client connections.
    pub connections: usize,
    /// Requests in flight, including those that wait for a worker.
    pub requests: u64,
    /// Memory for request bodies, and for responses that clients have not read yet.
    #[serde(deserialize_with = "bytes")]
    pub body_memory: u64,
    /// Size of one request body.
    #[serde(deserialize_with = "bytes")]
    pub body_size: u64,
    /// Time for which a request waits while all engines are full.
    #[serde(deserialize_with = "duration")]
    pub queue_timeout: Duration,
    /// Time for which a client can read nothing of its response.
    #[serde(deserialize_with = "duration")]
    pub send_timeout: Duration,
    /// Time for connecting to a worker.
    #[serde(deserialize_with = "duration")]
    pub connect_timeout: Duration,
    /// Time from the first selection of a worker until the first token must arrive.
    #[serde(deserialize_with = "optional_duration")]
    pub first_token_timeout: Option<Duration>,
    /// Time after one token of a stream in which the next one must arrive.
    #[serde(deserialize_with = "optional_duration")]
    pub inter_token_timeout: Option<Duration>,
    /// A stream that has been silent for this long gets a keep-alive, and its head if it has none yet. Zero turns both off.
    #[serde(deserialize_with = "duration_or_zero")]
    pub keep_alive_interval: Duration,
    /// Time after which a client connection without a request is closed.
    #[serde(deserialize_with = "duration")]
    pub idle_timeout: Duration,
    /// Whether a request is sent to a second worker if the first one may have started it, and fails before any output.
    pub retry_started: bool,
    /// Time for which a request waits if its model has no healthy worker.
    #[serde(deserialize_with = "duration_or_zero")]
    pub cold_start_timeout: Duration,
    /// Time after SIGTERM in which the gateway accepts connections.
    #[serde(deserialize_with = "duration_or_zero")]
    pub drain_delay: Duration,
    /// Time for requests in flight to end after that.
    #[serde(deserialize_with = "duration_or_zero")]
    pub drain_timeout: Duration,
    /// Time between two health checks of a worker.
    #[serde(deserialize_with = "duration")]
    pub health_interval: Duration,
    /// Time between two reads of a worker's models and metrics.
    #[serde(deserialize_with = "duration")]
    pub probe_interval: Duration,
}

impl Default for LimitSettings {
    fn default() -> Self {
        Self {
            connections: 10_000,
            requests: 10_000,
            body_memory: 1 << 30,
            body_size: 128 << 20,
            queue_timeout: Duration::from_secs(600),
            send_timeout: Duration::from_secs(60),
            connect_timeout: Duration::from_secs(2),
            first_token_timeout: None,
            inter_token_timeout: None,
            keep_alive_interval: Duration::from_secs(15),
            // Longer than that of common load balancers (60 s), so that they close idle connections, not the gateway.
            idle_timeout: Duration::from_secs(90),
            retry_started: true,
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
    /// One JSON object in each line.
    Json,
}

/// Log lines.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LogSettings {
    /// Level, or a filter such as `info,covey_mesh=debug`.
    pub filter: String,
    /// Text or JSON.
    pub format: LogFormat,
    /// Whether each request has a line.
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

/// Traces of decisions.
#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TraceSettings {
    /// URL of an OpenTelemetry collector (OTLP over HTTP).
    pub endpoint: Option<String>,
    /// Share of requests that are traced, 0 to 1. The sampling decision of a client has precedence.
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
        let text = std::fs::read_to_string(path).map_err(|error| {
            ConfigError::new("--config", format!("cannot read {path:?}: {error}"))
        })?;

        let directory = path.parent().unwrap_or(Path::new(""));
        let mut settings = Self::parse_in(&text, directory).map_err(|error| error.in_file(path))?;
        for warning in &mut settings.deprecations {
            *warning = format!("{}, {warning}", path.display());
        }
        Ok(settings)
    }

    /// Returns whether the file at `path` sets the top-level `key`. An unreadable or invalid file sets nothing.
    #[must_use]
    pub fn contains(path: &Path, key: &str) -> bool {
        let text = std::fs::read_to_string(path).unwrap_or_default();
        toml::from_str::<toml::Table>(&text).is_ok_and(|table| table.contains_key(key))
    }

    /// Parses TOML text. Relative paths stay relative to the working directory.
    ///
    /// # Errors
    /// [`ConfigError`] with the offending line.
    pub fn parse(text: &str) -> Result<Self, ConfigError> {
        Self::parse_in(text, Path::new(""))
    }

    /// Parses TOML text, accepting renamed keys and resolving relative paths against `directory`.
    pub(super) fn parse_in(text: &str, directory: &Path) -> Result<Self, ConfigError> {
        let syntax_error = |error| ConfigError::syntax(text, &error, is_top_level_key);
        let mut document = DeTable::parse(text).map_err(syntax_error)?;

        let deprecations = renamed::migrate(document.get_mut(), text)?;
        paths::resolve_all(document.get_mut(), directory)?;

        let settings =
            Self::deserialize(toml::de::Deserializer::from(document)).map_err(syntax_error)?;
        Ok(Self {
            deprecations,
            ..settings
        })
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
