//! [`Tracer`]: `covey trace` for all gateways of a fleet.

use std::path::Path;

use tempfile::TempDir;

use super::fleet::Fleet;
use super::process::Process;
use super::setup::Setup;
use super::until;

/// A running recording.
pub(super) struct Tracer {
    process: Process,
    _logs: TempDir,
}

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
        let command = [
            setup.arm.program(setup.options)?.display().to_string(),
            "trace".to_owned(),
            format!("--admin={}", admins.join(",")),
            "--timeout=20s".to_owned(),
            file.display().to_string(),
        ];
        let logs = TempDir::new().map_err(|why| format!("no temporary directory: {why}"))?;
        let process = Process::start("covey trace", &command, logs.path())?;
        // It creates the file after all gateways have responded.
        let started = until("covey trace records", async || file.exists()).await;
        started.map_err(|why| format!("{why}. {}", process.tail()))?;
        Ok(Self {
            process,
            _logs: logs,
        })
    }

    /// Ends the recording as Ctrl-C does. Returns an error if it lacks requests.
    pub(super) async fn finish(mut self) -> Result<(), String> {
        self.process.interrupt().await
    }
}
