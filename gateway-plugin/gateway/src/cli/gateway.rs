//! Flags of `covey gateway`: the settings that most gateways need. All settings are in the configuration file.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use clap::Args;
use covey::ANY_MODEL;

use crate::config::{Config, ConfigError, NO_ADDRESS, Settings, WorkerSettings};

fn address(text: &str) -> Result<SocketAddr, &'static str> {
    text.parse().map_err(|_| NO_ADDRESS)
}

/// Flags of `covey gateway`. They have precedence over the configuration file.
#[derive(Clone, Debug, Default, Args)]
pub struct GatewayArgs {
    /// Configuration file (TOML). Its paths are relative to it. SIGHUP reloads it. Default: none.
    #[arg(long, env = "COVEY_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Check a configuration file, and exit.
    #[arg(long, value_name = "FILE", conflicts_with = "config")]
    pub check: Option<PathBuf>,
    /// TCP address for clients. Default: 127.0.0.1:8080.
    #[arg(long, env = "COVEY_LISTEN", value_name = "ADDR:PORT", value_parser = address)]
    pub listen: Option<SocketAddr>,
    /// TCP address for operators: dashboard, metrics, health. Default: 127.0.0.1:9080.
    #[arg(long, env = "COVEY_ADMIN_LISTEN", value_name = "ADDR:PORT", value_parser = address)]
    pub admin_listen: Option<SocketAddr>,
    /// Inference worker (repeatable; comma-separated in the environment). Needed here or in the file. Default ID: the
    /// URL.
    #[arg(
        long,
        env = "COVEY_WORKER",
        value_delimiter = ',',
        value_name = "[ID=]URL"
    )]
    pub worker: Vec<String>,
    /// Model of the workers that report none (repeatable; comma-separated in the environment). Requests
    /// without a model mean the first. Default: none, the workers report their models.
    #[arg(long, env = "COVEY_MODEL", value_delimiter = ',', value_name = "NAME")]
    pub model: Vec<String>,
    /// Tokenizer of a model, or of all: `tokenizer.json`, or the directory that contains it (repeatable). Default:
    /// none, prompts are compared by their text.
    #[arg(
        long,
        env = "COVEY_TOKENIZER",
        value_delimiter = ',',
        value_name = "[MODEL=]PATH"
    )]
    pub tokenizer: Vec<String>,
    /// Directory in which the replica is saved, so that coverage and drains survive a restart of all gateways. Default:
    /// none.
    #[arg(long, env = "COVEY_STATE_DIR", value_name = "DIR")]
    pub state_dir: Option<PathBuf>,
    /// Name of this gateway, unique in the mesh. Default: the host's name.
    #[arg(
        long,
        env = "COVEY_MESH_NAME",
        help_heading = "Mesh",
        value_name = "NAME"
    )]
    pub mesh_name: Option<String>,
    /// UDP address for the other gateways. Default: 127.0.0.1:7080.
    #[arg(
        long,
        env = "COVEY_MESH_LISTEN",
        help_heading = "Mesh",
        value_name = "ADDR:PORT",
        value_parser = address
    )]
    pub mesh_listen: Option<SocketAddr>,
    /// Address under which the other gateways reach this one. Default: the address of --mesh-listen.
    #[arg(
        long,
        env = "COVEY_MESH_ADVERTISE",
        help_heading = "Mesh",
        value_name = "ADDR:PORT",
        value_parser = address
    )]
    pub mesh_advertise: Option<SocketAddr>,
    /// Addresses of other gateways (repeatable or comma-separated). Names are resolved at each attempt. Default: none,
    /// this is the first gateway.
    #[arg(
        long,
        env = "COVEY_MESH_SEEDS",
        help_heading = "Mesh",
        value_delimiter = ',',
        value_name = "HOST:PORT"
    )]
    pub mesh_seeds: Vec<String>,
    /// File with the secret that all gateways of the mesh share, at least 32 bytes. Default: none, the gateway is
    /// alone.
    #[arg(
        long,
        env = "COVEY_MESH_SECRET_FILE",
        help_heading = "Mesh",
        value_name = "FILE"
    )]
    pub mesh_secret_file: Option<PathBuf>,
    /// Allow operators to break the mesh thread. For tests; --admin-listen must be a loopback address.
    #[arg(long, hide = true)]
    pub test_hooks: bool,
}

impl GatewayArgs {
    /// Reads the configuration file, and applies the flags.
    ///
    /// # Errors
    /// [`ConfigError`] with the setting, the problem and the solution.
    pub fn load(&self) -> Result<Config, ConfigError> {
        self.config(&self.settings()?)
    }

    pub(super) fn settings(&self) -> Result<Settings, ConfigError> {
        let mut settings = match self.config.as_ref().or(self.check.as_ref()) {
            Some(path) => Settings::read(path)?,
            None => Settings::default(),
        };
        self.apply(&mut settings);
        Ok(settings)
    }

    pub(super) fn config(&self, settings: &Settings) -> Result<Config, ConfigError> {
        let config = Config::new(settings)?;
        if self.test_hooks && !cfg!(debug_assertions) {
            return Err(ConfigError::new(
                "--test-hooks",
                "only a debug build has them",
            ));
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

    fn apply(&self, settings: &mut Settings) {
        fn set<T: Clone>(setting: &mut T, flag: Option<&T>) {
            if let Some(value) = flag {
                setting.clone_from(value);
            }
        }
        let given = |texts: &[String]| -> Vec<String> {
            texts
                .iter()
                .map(|text| text.trim().to_owned())
                .filter(|text| !text.is_empty())
                .collect()
        };
        set(&mut settings.listen, self.listen.as_ref());
        set(&mut settings.admin_listen, self.admin_listen.as_ref());
        set(
            &mut settings.models,
            Some(given(&self.model))
                .filter(|models| !models.is_empty())
                .as_ref(),
        );
        let workers: Vec<_> = given(&self.worker)
            .iter()
            .map(|text| WorkerSettings::parse(text))
            .collect();
        set(
            &mut settings.workers,
            Some(workers).filter(|workers| !workers.is_empty()).as_ref(),
        );
        for text in given(&self.tokenizer) {
            // Paths may contain a `=`, too.
            let named = text.split_once('=').filter(|_| !Path::new(&text).exists());
            let (model, path) = named.unwrap_or((ANY_MODEL, &text));
            settings
                .tokens
                .tokenizers
                .insert(model.to_owned(), path.into());
        }
        settings.state_dir = self.state_dir.clone().or(settings.state_dir.take());
        let mesh = &mut settings.mesh;
        mesh.name = self.mesh_name.clone().or_else(|| mesh.name.take());
        set(&mut mesh.listen, self.mesh_listen.as_ref());
        mesh.advertise = self.mesh_advertise.or(mesh.advertise);
        set(
            &mut mesh.seeds,
            Some(given(&self.mesh_seeds))
                .filter(|seeds| !seeds.is_empty())
                .as_ref(),
        );
        mesh.secret_file = self
            .mesh_secret_file
            .clone()
            .or_else(|| mesh.secret_file.take());
    }
}
