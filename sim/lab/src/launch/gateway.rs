//! [`Gateway`]: a gateway or a picker as a process.

use std::net::SocketAddr;
use std::process::Command;

use tempfile::TempDir;

use super::child::Child;
use super::ports::free_address;
use super::settings::Settings;

/// A running gateway. It keeps its addresses when it restarts.
#[derive(Debug)]
pub struct Gateway {
    /// Its directory contains the configuration file.
    pub child: Child,
    /// Address for clients.
    pub listen: SocketAddr,
    /// Address of the admin port.
    pub admin: SocketAddr,
}

impl Gateway {
    /// Starts the program `covey` on free ports. It is not ready yet.
    pub fn start(name: &str, mut covey: Command, settings: &Settings) -> Result<Self, String> {
        let dir = super::directory()?;
        covey.args(settings.write(dir.path())?);
        Self::start_in(name, covey, dir)
    }

    /// Does the same for a command with its arguments, and with its files in `dir`.
    pub fn start_in(name: &str, mut command: Command, dir: TempDir) -> Result<Self, String> {
        let (listen, admin) = (free_address()?, free_address()?);
        command.arg(format!("--listen={listen}"));
        command.arg(format!("--admin-listen={admin}"));
        Ok(Self {
            child: Child::start(name, command, dir)?,
            listen,
            admin,
        })
    }

    /// Waits until the gateway is ready.
    pub async fn ready(&mut self) -> Result<(), String> {
        let url = format!("http://{}/readyz", self.admin);
        self.child.until_ok(&url).await
    }
}
