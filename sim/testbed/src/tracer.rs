//! [`Tracer`]: runs `covey trace` to record the requests that a fleet's gateways handle.

use std::path::Path;

use anyhow::{Result, bail};
use rustix::process::Signal;

use crate::fleet::Fleet;
use crate::launch::{Child, directory};
use crate::setup::Setup;
use crate::until;

/// A running recording.
pub(crate) struct Tracer(Child);

impl Tracer {
    /// Starts recording to `file`, which must not exist yet, and waits until every gateway is being recorded.
    pub(crate) async fn start(setup: &Setup<'_>, fleet: &Fleet, file: &Path) -> Result<Self> {
        if file.exists() {
            bail!("{} already exists", file.display());
        }

        let admins: Vec<_> = fleet
            .running()
            .map(|gateway| fleet.admin_url(gateway))
            .collect();
        let mut command = crate::command(setup.method.program(setup.options)?);
        command
            .args(["trace", "--timeout=20s", "--admin", &admins.join(",")])
            .arg(file);
        let child = Child::start("covey trace", command, directory()?)?;

        // `covey trace` creates the file only after all gateways have responded.
        until("the recording starts", async || file.exists())
            .await
            .map_err(|timeout| child.error(&timeout.to_string()))?;
        Ok(Self(child))
    }

    /// Stops the recording with SIGINT. Returns an error if `covey trace` fails, for example because it missed
    /// requests.
    pub(crate) async fn finish(mut self) -> Result<()> {
        self.0.signal(Signal::INT);
        if self.0.exit_code().await? == Some(0) {
            return Ok(());
        }
        self.0.check()
    }
}
