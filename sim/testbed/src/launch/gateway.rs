//! [`Gateway`]: a `covey gateway`, a `covey picker` or a third-party router, running as a child process.

use std::net::SocketAddr;
use std::process::Command;

use anyhow::Result;
use tempfile::TempDir;

use super::child::Child;
use super::ports::free_address;
use super::settings::Settings;

/// A running gateway. It keeps its addresses when it restarts.
#[derive(Debug)]
pub struct Gateway {
    /// The process. Its temporary directory contains the configuration file.
    pub child: Child,
    /// Address for clients.
    pub listen: SocketAddr,
    /// Address of the admin port.
    pub admin: SocketAddr,
}

impl Gateway {
    /// Starts `covey` on free ports. Call [`Self::ready`] before sending requests.
    pub fn start(name: &str, mut covey: Command, settings: &Settings) -> Result<Self> {
        let dir = super::directory()?;
        covey.args(settings.write(dir.path())?);
        Self::start_in(name, covey, dir)
    }

    /// Like [`Self::start`], for a command that already has its arguments and whose files are in `dir`.
    pub fn start_in(name: &str, mut command: Command, dir: TempDir) -> Result<Self> {
        let listen = free_address()?;
        let admin = free_address()?;
        command.arg(format!("--listen={listen}"));
        command.arg(format!("--admin-listen={admin}"));

        Ok(Self {
            child: Child::start(name, command, dir)?,
            listen,
            admin,
        })
    }

    /// Waits until the gateway is ready.
    pub async fn ready(&mut self) -> Result<()> {
        let url = format!("http://{}/readyz", self.admin);
        self.child.wait_for_ok(&url).await
    }
}
