//! The changes of a soak: workers come and go, engines and gateways are killed and restarted, and the configuration is
//! reloaded.
//!
//! Upholds: one change happens at a time, and the measured gateway is never killed.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use serde_json::json;

use tokio::time::sleep;

use super::MEASURED;
use crate::launch::Engine;
use crate::live::client::Client;
use crate::live::command;
use crate::live::fleet::{Fleet, engine_flags};
use crate::live::setup::Setup;

/// Pause between two changes.
const PAUSE: Duration = Duration::from_secs(10);
/// Time for which a killed process stays down.
const DOWNTIME: Duration = Duration::from_secs(5);

/// The processes of a soak.
pub(super) struct Churn<'a> {
    pub(super) fleet: Fleet,

    setup: &'a Setup<'a>,
    /// Binary of the engines.
    program: &'a Path,
}

impl<'a> Churn<'a> {
    /// Starts engines and gateways.
    pub(super) async fn start(
        setup: &'a Setup<'a>,
        program: &'a Path,
        client: &Client,
    ) -> Result<Self, String> {
        let mut engines = Vec::new();
        for index in 0..setup.options.workers {
            let flags = engine_flags(setup, &format!("w{index}"))?;
            engines.push(Engine::spawn(command(program), &[&flags]).await?);
        }
        Ok(Self {
            fleet: Fleet::in_front_of(engines, setup, client).await?,
            setup,
            program,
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
        // Its last requests end in the meantime.
        self.pause().await?;
        drop(added);
        self.admin("reload", "").await
    }

    /// Waits for the next change. Returns an error if a process has ended.
    async fn pause(&mut self) -> Result<(), String> {
        sleep(PAUSE).await;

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
        let (engine, steps) = (
            &mut self.fleet.engines[engine],
            &self.fleet.targets.restart_steps,
        );
        steps.fetch_add(1, Ordering::SeqCst);
        engine.kill()?;
        sleep(DOWNTIME).await;
        engine.restart().await?;
        steps.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }

    async fn restart_gateway(&mut self, cycle: usize) -> Result<(), String> {
        let others: Vec<_> = self.fleet.running().filter(|of| *of != MEASURED).collect();
        let Some(index) = cycle.checked_rem(others.len()) else {
            return Ok(());
        };
        self.fleet.kill(others[index]);
        sleep(DOWNTIME).await;
        self.fleet.restart(others[index]).await
    }
}
