//! Hot reload: [`Reloader`] applies new settings, credentials and discovered workers to a running gateway, without
//! interrupting in-flight requests.
//!
//! Credential files are polled rather than watched, because Kubernetes updates a mounted file by swapping a symlink higher
//! up in its path.

mod cache_sizes;
mod rotation;
mod stable;

use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use covey::Covey;
use covey::internal::supervise_blocking;
use covey_mesh_net::SecretFile;
use covey_router::MESH_WORKERS_MAX;
use covey_status::SecretProblem;
use covey_status::text::list;
use parking_lot::Mutex;
use tokio::task::spawn_blocking;
use tracing::{info, warn};

pub(crate) use self::cache_sizes::cache_size_warning;
pub(crate) use self::rotation::Rotation;
use self::stable::Stable;
use crate::client_gate::ClientGate;
use crate::config::{
    Config, ConfigError, ConfigSource, CredentialFiles, SharedConfig, read_secret_file,
};
use crate::discovery::Services;
use crate::http::budgets::Budgets;
use crate::http::keys::Keys;
use crate::proxy::upstream::Upstream;
use crate::telemetry::logging;
use crate::telemetry::record::Telemetry;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The only writer of the shared configuration and of the state derived from it.
pub(crate) struct Reloader {
    /// Loads the configuration. This lock also serializes all updates.
    pub(crate) source: Mutex<ConfigSource>,
    pub(crate) config: SharedConfig,
    pub(crate) covey: Arc<Covey>,
    pub(crate) keys: Arc<Keys>,
    pub(crate) gate: Arc<ClientGate>,
    pub(crate) budgets: Arc<Budgets>,
    pub(crate) services: Arc<Services>,
    pub(crate) rotation: Mutex<Rotation>,
    /// What is wrong with the credential files, other than the mesh's secret file.
    pub(crate) credential_errors: Mutex<Vec<ConfigError>>,
    pub(crate) telemetry: Arc<Telemetry>,
    pub(crate) upstream: Arc<Upstream>,
}

impl Reloader {
    /// Reloads the configuration and returns the changed settings that need a restart. Blocks while reading files,
    /// which can be large.
    pub(crate) fn reload(&self) -> Result<Vec<&'static str>, ConfigError> {
        let source = self.source.lock();
        let result = source().and_then(|new| self.apply(new));
        *self.telemetry.reload_error.lock() = result.as_ref().err().cloned();

        // Apply the secrets even if another setting is invalid, because revoking a secret must not wait.
        if let Some(read) = self.read_secrets() {
            self.rotation.lock().apply(self.covey.mesh(), read);
        }

        match &result {
            Ok(needs_restart) if needs_restart.is_empty() => info!("configuration reloaded"),
            Ok(needs_restart) => warn!(
                settings = needs_restart.join(", "),
                "configuration reloaded; these settings need a restart"
            ),
            Err(error) => warn!("the configuration is invalid, nothing has changed: {error}"),
        }
        if let Some(warning) = cache_size_warning(self.covey.router()) {
            warn!("{warning}");
        }
        result
    }

    /// Switches to the `new` configuration. Settings that need a restart are returned and do not take effect.
    fn apply(&self, mut new: Config) -> Result<Vec<&'static str>, ConfigError> {
        let old = self.config.load_full();
        if new.settings.is_blank && !old.settings.is_blank {
            return Err(ConfigError::blank_file());
        }

        new.credentials.continue_from(&old.credentials)?;
        new.keep_fixed(&old);
        self.gate.check_reload(&new)?;
        let new = self.switch(&old, new)?;
        self.credential_errors.lock().clear();

        if new.authentication() != old.authentication() {
            info!("authentication is now {}", new.authentication());
        }
        if new.seeds() != old.seeds() {
            self.covey.mesh().set_seeds(&new.seeds());
        }
        logging::apply(&new.log);
        self.telemetry.set_access_log(new.log.access);
        self.upstream
            .set_connect_timeout(new.limits.connect_timeout);
        self.budgets.configure(&new);
        self.gate.on_reload(&new);
        for key in &new.keys {
            self.covey
                .router()
                .rate_limiter()
                .apply(key.tenant(), key.limits);
        }

        self.services.reloaded.notify_one();
        self.telemetry.results.lock().record_reload();
        Ok(new.needs_restart.clone())
    }

    /// Hands the workers and keys of `new` to the router and the client port. After an error, nothing has changed.
    fn switch(&self, old: &Config, mut new: Config) -> Result<Arc<Config>, ConfigError> {
        let found = self.services.found.lock().clone();
        let mut workers = new.workers.replacing(&old.covey, &found)?;
        new.workers
            .remove_excess(&mut workers, &old.covey.workers, self.workers_max(old));
        new.covey.workers = workers;

        let reconfigured = self.covey.reconfigure(new.covey.clone());
        reconfigured.map_err(|error| ConfigError::new("configuration", error))?;
        let new = Arc::new(new);
        self.config.store(Arc::clone(&new));

        // Replacing the keys makes queued requests check their access, which needs the new model aliases.
        self.keys.replace(&new.keys);
        Ok(new)
    }

    /// Applies changed credential files to the settings in effect. Edits of the configuration file wait for a reload.
    fn apply_credentials(&self, files: CredentialFiles) {
        let old = self.config.load_full();
        if files == old.credentials.files {
            return;
        }

        let (new, mut errors) = old.with_credential_files(files);
        if new.credentials.kubeconfig != old.credentials.kubeconfig {
            self.services.reloaded.notify_one();
        }
        if let Err(error) = self.switch(&old, new.clone()) {
            // Discovery has found workers that cannot be used, which must not hold up a revocation.
            self.keys.replace(&new.keys);
            self.config.store(Arc::new(new));
            errors.push(error);
        }

        info!("the credential files have changed");
        for error in &errors {
            warn!("{}", SecretProblem::Credential.text(&error.to_string()));
        }
        *self.credential_errors.lock() = errors;
    }

    /// Updates the worker list from the latest service discovery results. Does nothing if the list is unchanged.
    pub(crate) fn apply_discovered(&self) -> Result<(), ConfigError> {
        let _lock = self.source.lock();
        let config = self.config.load_full();
        let found = self.services.found.lock().clone();
        let refusals = config.workers.refusal_warnings(&found);
        for warning in refusals
            .into_iter()
            .chain(config.workers.zone_clashes(&found))
        {
            warn!("{warning}");
        }

        let mut workers = config.workers.replacing(&config.covey, &found)?;
        let count_max = self.workers_max(&config);
        let excess = (config.workers).remove_excess(&mut workers, &config.covey.workers, count_max);
        if !excess.is_empty() {
            warn!(
                "discovery exceeds the limit of {MESH_WORKERS_MAX} workers, counting each data-parallel rank, \
                 so no requests go to {}",
                list(&excess)
            );
        }
        *self.services.excess.lock() = excess;

        if workers == config.covey.workers {
            return Ok(());
        }

        let count = workers.len();
        let not_ready = workers.iter().filter(|worker| worker.is_drained).count();

        let mut covey = config.covey.clone();
        covey.workers = workers;
        self.covey
            .reconfigure(covey.clone())
            .map_err(|error| ConfigError::new("workers", error))?;
        self.config.store(Arc::new(Config {
            covey,
            ..(*config).clone()
        }));

        info!(workers = count, not_ready, "the workers have changed");
        Ok(())
    }

    /// Returns how many static and discovered workers fit beside those that operators have added at run time.
    fn workers_max(&self, current: &Config) -> usize {
        let in_use = self.covey.router().config().workers.len();
        MESH_WORKERS_MAX - in_use.saturating_sub(current.covey.workers.len())
    }

    /// Polls the mesh secret file and all other credential files until the task is aborted.
    pub(crate) async fn watch_credentials(self: Arc<Self>) {
        // File reads can block, so the loop runs on a blocking thread. It also sleeps there, because a runtime timer
        // would wake three threads per poll. Aborting this task drops `_running`, which ends the loop.
        let (_running, aborted) = mpsc::channel::<()>();
        let poll = move || {
            let mut secret_file = Stable::new();
            let mut last_read = CredentialFiles::default();
            while aborted.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                // The lock prevents a concurrent reload from changing the paths.
                let _lock = self.source.lock();
                if let Some(read) = self.read_secrets().and_then(|read| secret_file.poll(read)) {
                    self.rotation.lock().apply(self.covey.mesh(), read);
                }

                let applied = &self.config.load_full().credentials.files;
                let read = applied.read_again();
                self.apply_credentials(applied.with_stable_changes(&last_read, &read));
                last_read = read;
            }
        };
        let _ = spawn_blocking(|| supervise_blocking("credential files", poll)).await;
    }

    /// Reads the mesh secret file. Returns `None` if the mesh is off.
    fn read_secrets(&self) -> Option<Result<SecretFile, String>> {
        self.covey.mesh().bound_address()?;
        let read = read_secret_file(self.config.load_full().secret_file.as_ref()?);
        Some(read.map_err(|error| error.to_string()))
    }
}
