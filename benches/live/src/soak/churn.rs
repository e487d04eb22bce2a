//! Generates churn during a soak test: adds and removes workers, restarts engines and gateways, and reloads the
//! configuration.
//!
//! Only one change happens at a time, and the gateway that is checked for leaks ([`MEASURED_GATEWAY`]) is never killed.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, Result};
use covey_testbed::client::Client;
use covey_testbed::command;
use covey_testbed::fleet::{Fleet, engine_flags};
use covey_testbed::launch::Engine;
use covey_testbed::setup::Setup;
use serde_json::json;
use tokio::time::sleep;

use super::MEASURED_GATEWAY;

/// Pause between two changes.
const PAUSE: Duration = Duration::from_secs(10);
/// How long a killed process stays down.
const DOWNTIME: Duration = Duration::from_secs(5);

/// A fleet whose processes are repeatedly restarted and reconfigured.
pub(super) struct Churn<'a> {
    pub(super) fleet: Fleet,
    setup: &'a Setup<'a>,
    /// The `covey-sim` binary that runs the engines.
    program: &'a Path,
}

impl<'a> Churn<'a> {
    /// Starts the fleet. The engines run as child processes, so that they can be killed.
    pub(super) async fn start(
        setup: &'a Setup<'a>,
        program: &'a Path,
        client: &Client,
    ) -> Result<Self> {
        let mut engines = Vec::new();
        for index in 0..setup.options.workers {
            let flags = engine_flags(setup, &format!("w{index}"))?;
            engines.push(Engine::spawn(command(program), &[&flags]).await?);
        }

        Ok(Self {
            fleet: Fleet::with_engines(engines, setup, client).await?,
            setup,
            program,
        })
    }

    /// Repeats the cycle of changes until one fails, and returns that error.
    pub(super) async fn run(&mut self) -> anyhow::Error {
        let mut cycle = 0;
        loop {
            if let Err(error) = self.cycle(cycle).await {
                return error;
            }
            cycle += 1;
        }
    }

    /// Makes each change once. This takes about a minute.
    async fn cycle(&mut self, cycle: usize) -> Result<()> {
        self.pause().await?;

        // Give each added worker a new name and new ports, so that any leftover per-worker state shows up as a leak.
        let name = format!("added{cycle}");
        let flags = engine_flags(self.setup, &name)?;
        let added = Engine::spawn(command(self.program), &[&flags]).await?;
        let spec = format!("{name}={}", added.url());
        self.admin("workers/add", &spec).await?;

        self.pause().await?;
        self.restart_engine(cycle % self.fleet.engines.len())
            .await?;

        self.pause().await?;
        self.restart_gateway(cycle).await?;

        self.pause().await?;
        self.admin("workers/remove", &name).await?;
        // Let the removed worker's in-flight requests finish before stopping it.
        self.pause().await?;
        drop(added);

        self.admin("reload", "").await
    }

    /// Waits until the next change is due. Returns an error if a process exited unexpectedly.
    async fn pause(&mut self) -> Result<()> {
        sleep(PAUSE).await;
        self.fleet.check()
    }

    /// Sends a command to the admin port of the measured gateway.
    async fn admin(&self, path: &str, worker: &str) -> Result<()> {
        let url = format!("{}/{path}", self.fleet.admin_url(MEASURED_GATEWAY));
        let body = json!({"worker": worker}).to_string();
        self.fleet.client.post_json(&url, body).await.context(url)?;
        Ok(())
    }

    /// Kills an engine, and restarts it after [`DOWNTIME`].
    async fn restart_engine(&mut self, engine: usize) -> Result<()> {
        let engine = &mut self.fleet.engines[engine];

        // Clients retry requests that fail between the two increments of `restart_sequence`.
        let sequence = &self.fleet.targets.restart_sequence;
        sequence.fetch_add(1, Ordering::SeqCst);
        engine.kill()?;
        sleep(DOWNTIME).await;
        engine.restart().await?;
        sequence.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }

    /// Kills a gateway, and restarts it after [`DOWNTIME`]. Successive cycles rotate through the unmeasured gateways.
    async fn restart_gateway(&mut self, cycle: usize) -> Result<()> {
        let other_gateways: Vec<_> = self
            .fleet
            .running()
            .filter(|gateway| *gateway != MEASURED_GATEWAY)
            .collect();
        let Some(index) = cycle.checked_rem(other_gateways.len()) else {
            return Ok(());
        };

        self.fleet.kill(other_gateways[index]);
        sleep(DOWNTIME).await;
        self.fleet.restart(other_gateways[index]).await
    }
}
