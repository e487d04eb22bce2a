//! The changes of a soak: workers come and go, engines and gateways are killed and restarted, and the configuration is reloaded.
//!
//! Upholds: one change happens at a time, and the measured gateway is never killed.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use serde_json::json;
use tempfile::TempDir;
use tokio::time::sleep;

use super::MEASURED;
use super::engine::Engine;
use crate::live::client::Client;
use crate::live::fleet::Fleet;
use crate::live::setup::Setup;

/// Pause between two changes.
const PAUSE: Duration = Duration::from_secs(10);
/// Time for which a killed process stays down.
const DOWNTIME: Duration = Duration::from_secs(5);

/// The processes of a soak.
pub(super) struct Churn<'a> {
    pub(super) fleet: Fleet,
    /// The engines in the configuration of the gateways.
    engines: Vec<Engine>,
    setup: &'a Setup<'a>,
    /// Binary of the engines.
    program: &'a Path,
    // Last: the engines write to it until they end.
    logs: TempDir,
}

impl<'a> Churn<'a> {
    /// Starts engines and gateways.
    pub(super) async fn start(
        setup: &'a Setup<'a>,
        program: &'a Path,
        client: &Client,
    ) -> Result<Self, String> {
        let logs = TempDir::new().map_err(|why| format!("no temporary directory: {why}"))?;
        let mut engines = Vec::new();
        for index in 0..setup.options.workers {
            let name = format!("w{index}");
            engines.push(Engine::start(setup, program, name, logs.path(), client).await?);
        }
        let workers = engines.iter().map(|engine| engine.worker.clone());
        Ok(Self {
            fleet: Fleet::in_front_of(workers.collect(), setup, client).await?,
            engines,
            setup,
            program,
            logs,
        })
    }

    /// Repeats all changes until one fails. Returns its error.
    pub(super) async fn run(&mut self) -> String {
        let mut cycle = 0;
        loop {
            if let Err(why) = self.cycle(cycle).await {
                return why;
            }
            cycle += 1;
        }
    }

    /// Makes each change once. This takes about a minute.
    async fn cycle(&mut self, cycle: usize) -> Result<(), String> {
        self.pause().await?;
        // Each added worker has a new name and new ports, so that everything that is stored per worker must be removed.
        let (name, client) = (format!("added{cycle}"), &self.fleet.client);
        let mut added =
            Engine::start(self.setup, self.program, name, self.logs.path(), client).await?;
        let spec = format!("{}={}", added.worker.name, added.worker.url);
        self.admin("workers/add", &spec).await?;
        self.pause().await?;
        self.restart_engine(cycle % self.engines.len()).await?;
        self.pause().await?;
        self.restart_gateway(cycle).await?;
        self.pause().await?;
        self.admin("workers/remove", &added.worker.name).await?;
        // Its last requests end in the meantime.
        self.pause().await?;
        added.process.kill().await?;
        self.admin("reload", "").await
    }

    /// Waits for the next change. Returns an error if a process has ended.
    async fn pause(&mut self) -> Result<(), String> {
        sleep(PAUSE).await;
        for engine in &mut self.engines {
            engine.process.check()?;
        }
        self.fleet.check()
    }

    /// Sends a command to the admin port of the measured gateway.
    async fn admin(&self, path: &str, worker: &str) -> Result<(), String> {
        let url = format!("{}/{path}", self.fleet.admin(MEASURED));
        let body = json!({"worker": worker}).to_string();
        let reply = self.fleet.client.post_json(&url, body).await;
        reply.map(drop).map_err(|why| format!("{url}: {why}"))
    }

    async fn restart_engine(&mut self, engine: usize) -> Result<(), String> {
        let (engine, steps) = (&mut self.engines[engine], &self.fleet.targets.restart_steps);
        steps.fetch_add(1, Ordering::SeqCst);
        engine.process.kill().await?;
        sleep(DOWNTIME).await;
        engine.restart(&self.fleet.client).await?;
        steps.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }

    async fn restart_gateway(&mut self, cycle: usize) -> Result<(), String> {
        let others: Vec<_> = self.fleet.running().filter(|of| *of != MEASURED).collect();
        let Some(index) = cycle.checked_rem(others.len()) else {
            return Ok(());
        };
        self.fleet.kill(others[index]).await?;
        sleep(DOWNTIME).await;
        self.fleet.restart(others[index]).await
    }
}
