//! [`Tracer`]: `covey trace` for all gateways of a fleet.

use std::path::Path;

use rustix::process::Signal;

use super::fleet::Fleet;
use super::setup::Setup;
use super::until;
use crate::launch::{Child, directory};

/// A running recording.
pub(super) struct Tracer(Child);

impl Tracer {
    /// Starts to record to a new file, and waits until all gateways record.
    pub(super) async fn start(
        setup: &Setup<'_>,
        fleet: &Fleet,
        file: &Path,
    ) -> Result<Self, String> {
        if file.exists() {
            return Err(format!("{} exists already", file.display()));
        }
        let admins: Vec<_> = fleet
            .running()
            .map(|gateway| fleet.admin(gateway))
            .collect();
        let mut command = super::command(setup.arm.program(setup.options)?);
        command
            .args(["trace", "--timeout=20s", "--admin", &admins.join(",")])
            .arg(file);
        let child = Child::start("covey trace", command, directory()?)?;
        // It creates the file after all gateways have responded.
        let started = until("covey trace records", async || file.exists()).await;
        started.map_err(|why| child.error(&why))?;
        Ok(Self(child))
    }

    /// Ends the recording as Ctrl-C does. Returns an error if it lacks requests.
    pub(super) async fn finish(mut self) -> Result<(), String> {
        self.0.signal(Signal::INT);
        if self.0.exit_code().await? == Some(0) {
            return Ok(());
        }
        self.0.check()
    }
}
