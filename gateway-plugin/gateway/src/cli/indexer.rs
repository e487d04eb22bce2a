//! Flags of `covey indexer`.

use std::net::SocketAddr;

use clap::Args;

use super::gateway::GatewayArgs;
use crate::config::{Config, ConfigError, Settings};

/// Default port of SGLang's own indexer.
const PORT: u16 = 50_051;

/// Flags of `covey indexer`.
#[derive(Clone, Debug, Args)]
#[command(
    mut_arg("listen", |arg| arg.help("Loopback TCP address for SGLang's router. Default: 127.0.0.1:50051"))
)]
pub struct IndexerArgs {
    /// The settings that an indexer shares with a gateway.
    #[command(flatten)]
    pub gateway: GatewayArgs,
}

impl IndexerArgs {
    /// Reads the configuration file, and applies the flags.
    ///
    /// # Errors
    /// [`ConfigError`] with the setting, the problem and the solution.
    pub fn load(&self) -> Result<Config, ConfigError> {
        let mut settings = self.gateway.settings()?;
        let file = self.gateway.config.as_ref().or(self.gateway.check.as_ref());
        if self.gateway.listen.is_none()
            && !file.is_some_and(|file| Settings::contains(file, "listen"))
        {
            settings.listen = SocketAddr::from(([127, 0, 0, 1], PORT));
        }
        self.gateway.config(&settings)?.into_indexer()
    }
}
