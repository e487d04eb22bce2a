//! Flags of `covey gateway`. They cover the most common settings, and override the configuration file.
//!
//! Loading has two steps: the file and the flags are merged into raw [`Settings`], which are then validated into a
//! [`Config`].

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use clap::Args;
use covey::ANY_MODEL;

use crate::config::{Config, ConfigError, NO_ADDRESS, Settings, WorkerSettings};

/// The configuration file that `covey init` writes, and that commands look for in the working directory.
pub(super) const DEFAULT_FILE: &str = "covey.toml";

/// Returns the default configuration file, if the working directory has one. A dangling link counts, so that it causes
/// an error.
pub(super) fn default_file() -> Option<PathBuf> {
    let path = PathBuf::from(DEFAULT_FILE);
    path.symlink_metadata().is_ok().then_some(path)
}

fn parse_address(text: &str) -> Result<SocketAddr, &'static str> {
    text.parse().map_err(|_| NO_ADDRESS)
}

/// Flags of `covey gateway`, which take precedence over the configuration file.
#[derive(Clone, Debug, Default, Args)]
pub struct GatewayArgs {
    /// TOML configuration file, reloaded on SIGHUP. Paths in the file are relative to its directory. Default:
    /// ./covey.toml, unless workers are given.
    #[arg(long, env = "COVEY_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Check that a gateway could start with this configuration, and exit. FILE takes the place of --config.
    #[arg(long, value_name = "FILE")]
    pub check: Option<Option<PathBuf>>,
    /// TCP address for client requests. Default: 127.0.0.1:8080.
    #[arg(long, env = "COVEY_LISTEN", value_name = "ADDR:PORT", value_parser = parse_address)]
    pub listen: Option<SocketAddr>,
    /// TCP address for the admin API, dashboard, metrics and health checks. Default: 127.0.0.1:9080.
    #[arg(long, env = "COVEY_ADMIN_LISTEN", value_name = "ADDR:PORT", value_parser = parse_address)]
    pub admin_listen: Option<SocketAddr>,
    /// TCP address that serves only the metrics and health checks, for Prometheus on another host. Default: none.
    #[arg(long, env = "COVEY_METRICS_LISTEN", value_name = "ADDR:PORT", value_parser = parse_address)]
    pub metrics_listen: Option<SocketAddr>,
    /// The zone that this gateway is in. It prefers the workers whose `zone` setting is the same. Default: none (all
    /// workers count as local).
    #[arg(long, env = "COVEY_ZONE", value_name = "NAME")]
    pub zone: Option<String>,
    /// Inference worker (repeatable or comma-separated). The URL is used as the ID if none is given. Default: the
    /// workers in the configuration file.
    #[arg(
        long,
        env = "COVEY_WORKER",
        value_delimiter = ',',
        value_name = "[ID=]URL"
    )]
    pub worker: Vec<String>,
    /// Model to assume for workers that do not report one (repeatable or comma-separated). Requests that omit the model
    /// use the first. Default: the models that the workers report.
    #[arg(long, env = "COVEY_MODEL", value_delimiter = ',', value_name = "NAME")]
    pub model: Vec<String>,
    /// Path to `tokenizer.json` or its directory, for one model or for all models (repeatable). Default: none
    /// (prompts are matched by their text).
    #[arg(
        long,
        env = "COVEY_TOKENIZER",
        value_delimiter = ',',
        value_name = "[MODEL=]PATH"
    )]
    pub tokenizer: Vec<String>,
    /// Directory for saving the mesh state, so that the coverage and worker drains survive a restart of all
    /// gateways. Default: none.
    #[arg(long, env = "COVEY_STATE_DIR", value_name = "DIR")]
    pub state_dir: Option<PathBuf>,
    /// Serve anyone if this gateway has no API keys, even though other gateways of its zone have some. Default: such a
    /// gateway serves nobody, unless it listens on loopback.
    #[arg(long, env = "COVEY_ALLOW_UNAUTHENTICATED")]
    pub allow_unauthenticated: bool,
    /// Log level, or a filter such as "info,covey_router=debug". Default: info.
    #[arg(long, env = "RUST_LOG", value_name = "FILTER")]
    pub log_filter: Option<String>,
    /// This gateway's name, which must be unique in the mesh. Default: the host name.
    #[arg(
        long,
        env = "COVEY_MESH_NAME",
        help_heading = "Mesh mode",
        value_name = "NAME"
    )]
    pub mesh_name: Option<String>,
    /// UDP address for traffic between gateways. Default: port 7080, on all interfaces if a seed is on another host, and
    /// otherwise on loopback.
    #[arg(
        long,
        env = "COVEY_MESH_LISTEN",
        help_heading = "Mesh mode",
        value_name = "ADDR:PORT",
        value_parser = parse_address
    )]
    pub mesh_listen: Option<SocketAddr>,
    /// Name or address that other gateways use to reach this one. Default: the --mesh-listen address or, for a
    /// wildcard, the local address of the route to a seed.
    #[arg(
        long,
        env = "COVEY_MESH_ADVERTISE",
        help_heading = "Mesh mode",
        value_name = "HOST[:PORT]"
    )]
    pub mesh_advertise: Option<String>,
    /// A DNS name that lists the gateways, or the addresses of several of them (repeatable or comma-separated). The port
    /// defaults to 7080. Default: none.
    #[arg(
        long,
        env = "COVEY_MESH_SEEDS",
        help_heading = "Mesh mode",
        value_name = "HOST[:PORT]"
    )]
    pub mesh_seeds: Vec<String>,
    /// The secret file from `covey init`, which turns on mesh mode. Default: none (the gateway runs standalone).
    #[arg(
        long,
        env = "COVEY_MESH_SECRET_FILE",
        help_heading = "Mesh mode",
        value_name = "FILE"
    )]
    pub mesh_secret_file: Option<PathBuf>,
    /// Enable admin endpoints that inject faults into the mesh thread. For tests only; --admin-listen must be a
    /// loopback address.
    #[arg(long, hide = true)]
    pub test_hooks: bool,
}

impl GatewayArgs {
    /// Falls back to `./covey.toml` if neither a configuration file nor a worker is given, and returns a note for the
    /// operator about that file. `has_other_workers` tells whether a flag other than `--worker` names workers.
    ///
    /// Call this once at startup, so that a reload never switches to another file.
    ///
    /// # Errors
    /// Returns [`ConfigError`] if `--check` has nothing to validate.
    pub fn choose_file(
        &mut self,
        has_other_workers: bool,
    ) -> Result<Option<&'static str>, ConfigError> {
        if self.file().is_some() {
            return Ok(None);
        }

        let has_workers = has_other_workers || !non_blank(&self.worker).is_empty();
        match default_file() {
            Some(_) if has_workers => Ok(Some(
                "ignoring ./covey.toml, because workers are given; to use it, add --config covey.toml",
            )),
            Some(path) => {
                self.config = Some(path);
                Ok(Some("using ./covey.toml"))
            }
            None if self.check.is_some() && !has_workers => Err(ConfigError::new(
                "--check",
                "there is no ./covey.toml; name the file with --config FILE, or add --worker URL",
            )),
            None => Ok(None),
        }
    }

    /// Returns the configuration file, if there is one.
    pub(crate) fn file(&self) -> Option<&Path> {
        let checked = self.check.as_ref().and_then(Option::as_deref);
        checked.or(self.config.as_deref())
    }

    /// Reads the configuration file, applies the flags and validates the result.
    ///
    /// # Errors
    /// Returns [`ConfigError`] if a file is unreadable or a setting is invalid.
    pub fn load(&self) -> Result<Config, ConfigError> {
        self.config(&self.settings()?)
    }

    /// Reads the configuration file, if there is one, and applies the flags.
    pub(super) fn settings(&self) -> Result<Settings, ConfigError> {
        let mut settings = match self.file() {
            Some(path) => Settings::read(path)?,
            None => Settings::default(),
        };
        self.apply(&mut settings);
        Ok(settings)
    }

    /// Validates `settings`. Test hooks can disrupt a gateway, so they require a debug build and a loopback admin
    /// address.
    pub(super) fn config(&self, settings: &Settings) -> Result<Config, ConfigError> {
        if settings.is_blank && settings.workers.is_empty() {
            return Err(ConfigError::blank_file());
        }
        let config = Config::new(settings)?;

        if self.test_hooks && !cfg!(debug_assertions) {
            return Err(ConfigError::new("--test-hooks", "requires a debug build"));
        }
        if self.test_hooks && !config.admin_listen.ip().is_loopback() {
            return Err(ConfigError::new(
                "--test-hooks",
                "--admin-listen must be a loopback address",
            ));
        }

        Ok(Config {
            test_hooks: self.test_hooks,
            ..config
        })
    }

    /// Overrides `settings` with the flags that were given. List flags replace the file's list, except that tokenizers
    /// are merged by model.
    fn apply(&self, settings: &mut Settings) {
        if let Some(listen) = self.listen {
            settings.listen = listen;
        }
        if let Some(admin_listen) = self.admin_listen {
            settings.admin_listen = admin_listen;
        }
        settings.metrics_listen = self.metrics_listen.or(settings.metrics_listen);
        if let Some(zone) = &self.zone
            && !zone.trim().is_empty()
        {
            settings.zone = Some(zone.clone());
        }
        settings.allow_unauthenticated |= self.allow_unauthenticated;
        if let Some(state_dir) = &self.state_dir {
            settings.state_dir = Some(state_dir.clone());
        }
        if let Some(filter) = &self.log_filter
            && !filter.trim().is_empty()
        {
            settings.log.filter.clone_from(filter);
        }

        let models = non_blank(&self.model);
        if !models.is_empty() {
            settings.models = models;
        }

        let workers = non_blank(&self.worker);
        if !workers.is_empty() {
            settings.workers = workers
                .iter()
                .map(|worker| WorkerSettings::parse(worker))
                .collect();
        }

        for tokenizer in non_blank(&self.tokenizer) {
            let (model, path) = split_tokenizer(&tokenizer);
            settings
                .tokens
                .tokenizers
                .insert(model.to_owned(), path.into());
        }

        self.apply_mesh_flags(settings);
    }

    /// Overrides the `[mesh]` settings with the `--mesh-*` flags that were given.
    fn apply_mesh_flags(&self, settings: &mut Settings) {
        let mesh = &mut settings.mesh;
        if let Some(name) = &self.mesh_name {
            mesh.name = Some(name.clone());
        }
        if let Some(listen) = self.mesh_listen {
            mesh.listen = Some(listen);
        }
        if let Some(advertise) = &self.mesh_advertise {
            mesh.advertise = Some(advertise.clone());
        }
        if let Some(secret_file) = &self.mesh_secret_file {
            mesh.secret_file = Some(secret_file.clone());
        }

        let seeds = non_blank(&self.mesh_seeds);
        if !seeds.is_empty() {
            mesh.seeds = seeds;
        }
    }
}

/// Trims the values of a list flag and drops the empty ones.
fn non_blank(values: &[String]) -> Vec<String> {
    values
        .iter()
        .map(|value| value.trim().to_owned())
        .filter(|value| !value.is_empty())
        .collect()
}

/// Splits `[MODEL=]PATH` into the model and the path. Paths can contain `=` too, so an existing path is never split.
fn split_tokenizer(value: &str) -> (&str, &str) {
    match value.split_once('=') {
        Some((model, path)) if !Path::new(value).exists() => (model, path),
        _ => (ANY_MODEL, value),
    }
}
