//! Applies a new configuration to a running gateway. Requests in flight continue.
//!
//! Not here: reading the configuration (`config`), the workers (`covey`).

use std::sync::Arc;

use tracing::{info, warn};

use super::gateway::Gateway;
use crate::config::{Config, ConfigError};

impl Gateway {
    /// Reads the configuration again and applies it. Returns the settings that differ and need a restart. This may read large files.
    ///
    /// # Errors
    /// [`ConfigError`] if the configuration is invalid. Nothing has changed then.
    pub fn reload(&self) -> Result<Vec<&'static str>, ConfigError> {
        let _lock = self.reloading.lock();
        let result = (self.source)().and_then(|new| self.apply(new));
        // Also after an error in another setting, because a revocation must not wait.
        self.reload_secrets();
        match &result {
            Ok(fixed) if fixed.is_empty() => info!("configuration reloaded"),
            Ok(fixed) => warn!(
                settings = fixed.join(", "),
                "configuration reloaded; these settings need a restart"
            ),
            Err(error) => warn!("the configuration is invalid, nothing has changed: {error}"),
        }
        result
    }

    fn apply(&self, new: Config) -> Result<Vec<&'static str>, ConfigError> {
        let old = self.config();
        let fixed = old.fixed_differences(&new);
        let found = self.found.lock().clone();
        let workers = new.workers.replacing(&old.covey, &found)?;
        let covey = covey::Config {
            workers,
            ..new.covey.clone()
        };
        let reconfigured = self.covey().reconfigure(covey.clone());
        reconfigured.map_err(|error| ConfigError::new("configuration", error))?;
        self.keys.replace(&new.keys);
        self.budgets.configure(&new);
        self.config.store(Arc::new(Config {
            listen: old.listen,
            admin_listen: old.admin_listen,
            covey: covey::Config {
                workers: covey.workers,

                // Without the settings that need a restart.
                ..(*self.router().config()).clone()
            },
            decisions: old.decisions,
            log: old.log.clone(),
            traces: old.traces.clone(),
            protocol: old.protocol,
            test_hooks: old.test_hooks,
            ..new
        }));
        self.reloaded.notify_one();
        Ok(fixed)
    }
}
