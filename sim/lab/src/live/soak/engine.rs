//! An engine model as a separate process, so that a soak can kill it.
//!
//! Upholds: an engine keeps its addresses when it restarts.

use std::path::{Path, PathBuf};

use covey::Role;

use crate::live::client::Client;
use crate::live::fleet::{PAGE_MAX, engine_arguments};
use crate::live::gateway::Worker;
use crate::live::process::{Process, free_addresses};
use crate::live::setup::Setup;
use crate::live::until;

/// A running `covey-sim worker`.
#[derive(Debug)]
pub(super) struct Engine {
    pub(super) worker: Worker,
    pub(super) process: Process,
    command: Vec<String>,
    logs: PathBuf,
}

impl Engine {
    /// Starts an engine on free ports, and waits until it serves.
    pub(super) async fn start(
        setup: &Setup<'_>,
        program: &Path,
        name: String,
        logs: &Path,
        client: &Client,
    ) -> Result<Self, String> {
        let addresses = free_addresses(3)?;
        let ports = [0, 1, 2].map(|index| addresses[index].port());
        let mut command = vec![program.display().to_string()];
        command.extend(engine_arguments(setup, &name, ports));
        let engine = Self {
            process: Process::start(&name, &command, logs)?,
            worker: Worker {
                name,
                url: format!("http://{}", addresses[0]),
                events: Some(format!("tcp://{}", addresses[1])),
                replay: Some(format!("tcp://{}", addresses[2])),
                ranks: 1,
                role: Role::Both,
            },
            command,
            logs: logs.to_owned(),
        };
        engine.ready(client).await?;
        Ok(engine)
    }

    /// Starts a killed engine again, and waits until it serves.
    pub(super) async fn restart(&mut self, client: &Client) -> Result<(), String> {
        self.process = Process::start(&self.worker.name, &self.command, &self.logs)?;
        self.ready(client).await
    }

    async fn ready(&self, client: &Client) -> Result<(), String> {
        let url = format!("{}/health", self.worker.url);
        let serves = async || client.page(&url, PAGE_MAX).await.is_ok();
        let ready = until("the engine serves", serves).await;
        ready
            .map(drop)
            .map_err(|why| format!("{why}. {}", self.process.tail()))
    }
}
